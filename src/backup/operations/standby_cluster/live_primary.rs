//! Keeps a forced promotion from starting a second primary beside one that can be reached.
//!
//! The repositories would stop the first one only after both have accepted writes.

use std::fmt::Display;
use std::time::Duration;

use quorate_client::Client;
use quorate_pb::v1;
use quorate_postgres::source::primary_search::{NoPrimary, PrimarySearch};
use quorate_types::SystemId;
use tokio::time::{Instant, sleep};

use super::upgrade::read_upgrades;
use super::{LocalClusterMember, POLL_INTERVAL};
use crate::operations::error::{Error, Refusal};
use crate::operations::{BackupContext, ProgressReporter, Step};

/// Time after which no member reports that it streams from a lost primary. It covers the members'
/// `wal_receiver_timeout`, and the expiry of a hung backup process's status.
const STREAM_END_TIMEOUT: Duration = Duration::from_secs(25);

/// Fails if this host or a member reaches a server that is, or may be, the other primary.
pub(super) async fn refuse(
    client: &mut Client,
    context: &BackupContext,
    local: &LocalClusterMember<'_>,
    reporter: &impl ProgressReporter,
) -> Result<(), Error> {
    let checks =
        async { tokio::try_join!(check_host(local), check_members(client, &local.cluster)) };
    if let (Some(errors), ()) = reporter.track(checks, Step::FindPrimary).await? {
        context.note(&format!("found no other primary; make sure that none runs: {errors}"))?;
    }
    Ok(())
}

/// The member itself may be stopped, or waiting for the repositories to get a new timeline.
async fn check_host(local: &LocalClusterMember<'_>) -> Result<Option<NoPrimary>, Error> {
    let Some(settings) = local.member.stream.clone() else { return Ok(None) };
    // The member may not have followed a major version upgrade.
    let current = read_upgrades(&local.repository).await?.current().parse().map(SystemId);
    let search = PrimarySearch {
        settings,
        member: local.member.clone(),
        binaries: local.binaries.clone(),
        user: local.user.clone(),
        systems: current.into_iter().chain([local.control.system_id]).collect(),
        timeline: None,
        run_dir: local.node.member_run_dir(local.member),
    };
    match search.run().await {
        Ok(primary) => Err(accepts_writes(primary.address)),
        Err(none) => match none.0.iter().find(|server| server.is_role_unknown) {
            Some(server) => Err(Refusal::PrimaryMayBeAlive { error: server.to_string() }.into()),
            None => Ok(Some(none)),
        },
    }
}

async fn check_members(client: &mut Client, cluster: &str) -> Result<(), Error> {
    let started = Instant::now();
    loop {
        let clusters = client.status(cluster).await?.clusters;
        let sources = clusters.iter().filter_map(|cluster| cluster.source.as_ref());
        if let Some(primary) = sources.flat_map(|source| &source.servers).find(|it| it.is_primary) {
            return Err(accepts_writes(&primary.address));
        }
        // A member of a cluster with a source may stream from one of that source's standbys.
        let unconnected = clusters.iter().filter(|c| c.phase() != v1::ClusterPhase::Following);
        let mut members = unconnected.flat_map(|cluster| &cluster.members);
        let Some(member) = members.find(|m| m.following.is_some_and(|it| it.streaming)) else {
            return Ok(());
        };
        if started.elapsed() > STREAM_END_TIMEOUT {
            let evidence = format!("member {} streams from it", member.name);
            return Err(Refusal::PrimaryIsAlive { evidence }.into());
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn accepts_writes(address: impl Display) -> Error {
    Refusal::PrimaryIsAlive { evidence: format!("{address} accepts writes") }.into()
}
