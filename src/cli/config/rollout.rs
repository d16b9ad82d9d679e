//! Waits until the members have applied or rejected a revision of the cluster configuration.
//!
//! A change is committed at once, but PostgreSQL validates it a moment later, and a rejected change
//! is rolled back. Without waiting, the operator would see success and never learn of the rollback.

use std::time::Duration;

use quorate_pb::v1;
use tokio::time::{Instant, sleep};
use v1::{MemberRole, Reachability};

use crate::CommandContext;
use crate::failure::Failure;
use crate::inspect::awaited::is_awaited;
use crate::render::output;
use crate::render::progress::Progress;

/// Interval between status requests while waiting for members to apply a configuration revision.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long to keep polling after a member rejects a configuration revision, to learn whether it is
/// rolled back.
const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(2);

/// How far the members have applied a revision of the cluster configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
enum RolloutState {
    /// The listed members have not reported the new configuration revision yet.
    Pending(Vec<String>),
    /// All running members have applied the configuration revision. The listed members are not
    /// running or not reporting.
    Applied(Vec<String>),
    /// A member rejected the configuration revision. Holds the member's name and the reason.
    Rejected(String, String),
    /// A later configuration revision has replaced the awaited one.
    Replaced,
}

/// Waits until all running members have applied a revision of the cluster configuration.
pub(crate) async fn wait_until_applied(
    context: &mut CommandContext,
    cluster: &str,
    revision: u64,
) -> Result<(), Failure> {
    let deadline = Instant::now() + context.timeout;
    let mut progress = Progress::new(context.format);
    let mut rejected_at: Option<Instant> = None;
    let mut pending = Vec::new();
    while Instant::now() < deadline {
        let state = cluster_status(context, cluster).await?.map(|c| rollout_state(&c, revision));
        match state {
            Some(RolloutState::Applied(absent)) => {
                progress.clear();
                return match absent.as_slice() {
                    [] => Ok(()),
                    _ => output::note(&format!(
                        "these members are stopped or unreachable, and will apply the change \
                         when they return: {}",
                        absent.join(", ")
                    )),
                };
            }
            Some(RolloutState::Replaced) => {
                progress.clear();
                return report_replacement(context, cluster, revision).await;
            }
            Some(RolloutState::Rejected(member, reason))
                if rejected_at.get_or_insert_with(Instant::now).elapsed() >= ROLLBACK_TIMEOUT =>
            {
                progress.clear();
                return Err(Failure::refused(
                    format!("PostgreSQL on {member} rejected revision {revision}: {reason}"),
                    "the member keeps its previous settings. `hactl config show` lists the \
                     members that lack the revision; `hactl config rollback REVISION` reverts it",
                ));
            }
            Some(RolloutState::Pending(members)) => {
                progress.show(&format!("waiting for {} to apply the change", members.join(", ")));
                pending = members;
            }
            Some(RolloutState::Rejected(..)) | None => {}
        }
        sleep(POLL_INTERVAL).await;
    }
    progress.clear();
    Err(Failure::RevisionPending { revision, members: pending })
}

/// Returns the status of a cluster, or `None` while the Raft leader may be changing.
pub(super) async fn cluster_status(
    context: &mut CommandContext,
    cluster: &str,
) -> Result<Option<v1::Cluster>, Failure> {
    match context.client.status(cluster).await {
        Ok(status) => Ok(status.clusters.into_iter().next()),
        Err(quorate_client::Error::NoLeader(_) | quorate_client::Error::Unreachable(_)) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

fn rollout_state(cluster: &v1::Cluster, revision: u64) -> RolloutState {
    if cluster.spec_revision > revision {
        return RolloutState::Replaced;
    }
    let is_running = |m: &&v1::Member| {
        m.reachability() == Reachability::Reporting
            && matches!(m.role(), MemberRole::Primary | MemberRole::Standby)
    };
    let (running, absent): (Vec<_>, Vec<_>) = cluster.members.iter().partition(is_running);
    for member in &running {
        if let Some(refused) = member.refused_spec.as_ref().filter(|r| r.revision == revision) {
            return RolloutState::Rejected(member.name.clone(), refused.why.clone());
        }
    }
    let names = |members: Vec<&v1::Member>| members.iter().map(|m| m.name.clone()).collect();
    let mut late: Vec<_> = running.into_iter().filter(|m| m.spec_revision < revision).collect();
    late.extend(absent.iter().filter(|m| is_awaited(m)));
    match late.is_empty() {
        true => RolloutState::Applied(names(absent)),
        false => RolloutState::Pending(names(late)),
    }
}

/// Reports whether the submitted configuration revision was rolled back or superseded by another
/// change.
async fn report_replacement(
    context: &mut CommandContext,
    cluster: &str,
    revision: u64,
) -> Result<(), Failure> {
    let request = v1::SpecHistoryRequest { cluster: cluster.to_owned() };
    let history = context.client.read(|mut c| {
        let request = request.clone();
        async move { c.spec_history(request).await }
    });
    let history = history.await?;
    let next = history.revisions.into_iter().find(|r| r.revision == revision + 1);
    match next {
        Some(next) if !next.why.is_empty() => Err(Failure::refused(
            format!("revision {revision} was rejected and rolled back: {}", next.why),
            format!(
                "revision {} restores the previous configuration; see `hactl config history`",
                next.revision
            ),
        )),
        _ => output::note("a newer revision has replaced this one: see `hactl config history`"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(name: &str, role: MemberRole, spec_revision: u64) -> v1::Member {
        v1::Member {
            name: name.to_owned(),
            role: role.into(),
            reachability: Reachability::Reporting.into(),
            spec_revision,
            ..Default::default()
        }
    }

    fn cluster(members: Vec<v1::Member>) -> v1::Cluster {
        v1::Cluster { spec_revision: 3, members, ..Default::default() }
    }

    #[test]
    fn waits_only_for_running_members() {
        use MemberRole::{Down, Primary, Standby};
        let mut all = cluster(vec![member("a", Primary, 2), member("b", Standby, 3)]);
        assert_eq!(rollout_state(&all, 3), RolloutState::Pending(vec!["a".into()]));
        all.members[0].spec_revision = 3;
        all.members.push(member("c", Down, 0));
        assert_eq!(rollout_state(&all, 3), RolloutState::Applied(vec!["c".into()]));
        assert_eq!(rollout_state(&all, 2), RolloutState::Replaced);
        all.members[1].refused_spec =
            Some(v1::RefusedSpec { revision: 3, why: "no".into(), ..Default::default() });
        assert_eq!(rollout_state(&all, 3), RolloutState::Rejected("b".into(), "no".into()));
    }

    #[test]
    fn waits_for_members_whose_state_is_not_known_yet() {
        let unheard = |reachability: Reachability| v1::Member {
            reachability: reachability.into(),
            ..member("a", MemberRole::Unknown, 0)
        };
        let state = |reachability| rollout_state(&cluster(vec![unheard(reachability)]), 3);
        for reachability in [Reachability::Awaited, Reachability::Unknown] {
            assert_eq!(state(reachability), RolloutState::Pending(vec!["a".into()]));
        }
        for reachability in [Reachability::Silent, Reachability::NeverHeard] {
            assert_eq!(state(reachability), RolloutState::Applied(vec!["a".into()]));
        }
    }
}
