//! Keeps a forced promotion from starting a second primary beside one that can be reached.
//!
//! The repositories would stop the first one only after both have accepted writes.

use std::fmt::Display;
use std::time::Duration;

use quorate_client::Client;
use quorate_pb::v1;
use quorate_postgres::source::primary_search::PrimarySearch;
use quorate_types::SystemId;
use tokio::time::{Instant, sleep};

use super::upgrade::read_upgrades;
use super::{LocalClusterMember, POLL_INTERVAL};
use crate::operations::error::{Error, Refusal};

/// Time after which no member reports that it streams from a lost primary. It covers the members'
/// `wal_receiver_timeout`, and the expiry of a hung backup process's status.
const STREAM_END_TIMEOUT: Duration = Duration::from_secs(25);

/// Fails if this host or a member reaches the primary of the other data center. Returns the errors of
/// this host's attempts, because a rejected login does not show that the primary is down.
pub(super) async fn refuse(
    client: &mut Client,
    local: &LocalClusterMember<'_>,
) -> Result<Option<String>, Error> {
    let (errors, ()) = tokio::try_join!(check_host(local), check_members(client, &local.cluster))?;
    Ok(errors)
}

/// The member itself may be stopped, or waiting for the repositories to get a new timeline.
async fn check_host(local: &LocalClusterMember<'_>) -> Result<Option<String>, Error> {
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
        Err(errors) => Ok(Some(errors)),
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
