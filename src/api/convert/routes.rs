//! Reduces a cluster's status to the fields that proxies route by.

use std::time::Duration;

use quorate_pb::v1;

/// Returns the part of a cluster's status that connection routing needs. `lsn_age` is the time for
/// which agents may hold back a new LSN.
pub(crate) fn routes(cluster: v1::Cluster, lsn_age: Duration) -> v1::Cluster {
    // Rounded, so that a new cluster does not change the routes of all others.
    let lsn_age_ms = u64::try_from(lsn_age.as_millis().next_multiple_of(500)).ok();
    let has_operation = cluster.operation.is_some();
    let member = |member: v1::Member| v1::Member {
        tags: member.tags.map(|tags| v1::Tags {
            noloadbalance: tags.noloadbalance || member.reads_withheld,
            delay_ms: tags.delay_ms,
            ..Default::default()
        }),
        name: member.name,
        address: member.address,
        zone: member.zone,
        role: member.role,
        reachability: member.reachability,
        fencing: member.fencing,
        leaving: member.leaving,
        // This also moves the sessions that it already has.
        drained: member.drained || member.collation_mismatch,
        shutting_down: member.shutting_down,
        former_data: member.former_data,
        flush_lsn: member.flush_lsn,
        replay_lsn: member.replay_lsn,
        report_age_ms: lsn_age_ms,
        replay_lag_bytes: member.replay_lag_bytes,
        following: member.following,
        preparing_shutdown: member.preparing_shutdown.filter(|_| has_operation),
        // Older proxies read this instead.
        problems: if has_operation { member.problems } else { Vec::new() },
        ..Default::default()
    };
    v1::Cluster {
        name: cluster.name,
        system_id: cluster.system_id,
        epoch: cluster.epoch,
        primary: cluster.primary,
        summary: cluster.summary,
        tenure: cluster.tenure,
        source: cluster.source.map(|source| v1::Source {
            stage: source.stage,
            servers: source.servers.into_iter().filter(|s| s.address == source.primary).collect(),
            primary: source.primary,
            ..Default::default()
        }),
        members: cluster.members.into_iter().map(member).collect(),
        host_rules: cluster.host_rules,
        restored_after_timeline: cluster.restored_after_timeline,
        upgrade_pause_limit_ms: cluster.upgrade_pause_limit_ms,
        upgrade_stops_standbys: cluster.upgrade_stops_standbys,
        timing: cluster.timing.map(|t| v1::Timing { ttl_ms: t.ttl_ms, ..Default::default() }),
        sync_policy: cluster.sync_policy.map(|policy| v1::SyncPolicy {
            failover_slots: policy.failover_slots,
            ..Default::default()
        }),
        operation: cluster.operation.map(|operation| v1::Operation {
            kind: operation.kind,
            state: operation.state,
            epoch: operation.epoch,
            target: operation.target,
            ..Default::default()
        }),
        upgrade: cluster.upgrade.map(|upgrade| v1::Upgrade {
            operation: upgrade.operation,
            reverted: upgrade.reverted,
            ..Default::default()
        }),
        ..Default::default()
    }
}

/// Returns a cluster's routes without the fields that every commit changes.
pub(crate) fn without_replay_lag(routes: &v1::Cluster) -> v1::Cluster {
    let mut routes = routes.clone();
    if let Some(source) = &mut routes.source {
        source.servers.clear();
    }
    for member in &mut routes.members {
        member.flush_lsn.clear();
        member.replay_lsn.clear();
        member.replay_lag_bytes = None;
        if let Some(following) = &mut member.following {
            following.lag_ms = 0;
        }
    }
    routes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_proxy_version_avoids_a_member_whose_reads_are_withheld() {
        let route = |reads_withheld, collation_mismatch| {
            let tags = Some(Default::default());
            let member =
                v1::Member { tags, reads_withheld, collation_mismatch, ..Default::default() };
            let cluster = v1::Cluster { members: vec![member], ..Default::default() };
            let member = routes(cluster, Duration::ZERO).members.remove(0);
            (member.tags.unwrap().noloadbalance, member.drained)
        };
        assert_eq!(route(false, false), (false, false));
        assert_eq!(route(true, false), (true, false));
        assert_eq!(route(true, true), (true, true));
    }
}
