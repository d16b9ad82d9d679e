//! Tests the network path to the primary while a standby receives no WAL.
//!
//! The agent only reports the result. The control plane leader decides how to act on it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join, join_all};
use quorate_domain::member::reconcile::ProcessState;
use quorate_domain::protocol::connectivity::{BlockedReplication, TEST_DELAY, WalWait};
use quorate_domain::state::ClusterState;
use quorate_domain::state::feature_level::FeatureLevel;
use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime;
use quorate_types::{BootTime, MemberName};

use crate::driver::{Database, ServerStatus};
use crate::shared::{MemberContext, MemberRuntime};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Longest interval between tests that pass. Each starts a process on the other servers.
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(10);
/// Timeout of a test, long enough for one retransmission of the first packet.
const TEST_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn run<RT: Runtime, D: Database, C: Clock>(shared: Arc<MemberContext<D, C>>) {
    loop {
        let (started, tick) = (shared.clock.now(), shared.clock.until_tick(CHECK_INTERVAL));
        let wait = shared.lock().wal_wait.clone();
        let Some(wait) = wait else {
            RT::sleep(tick).await;
            continue;
        };
        let waited = started.since(wait.since);
        if waited < TEST_DELAY {
            RT::sleep(tick.min(TEST_DELAY - waited)).await;
            continue;
        }
        let interval = match test_paths(&shared, &wait).await {
            Some(true) => (waited / 10).clamp(CHECK_INTERVAL, CHECK_INTERVAL_MAX),
            _ => CHECK_INTERVAL,
        };
        RT::sleep(started.plus(interval).since(shared.clock.now())).await;
    }
}

/// Runs and records one round of tests. Returns whether the primary responds, if it was tested.
async fn test_paths<D: Database, C: Clock>(
    shared: &MemberContext<D, C>,
    wait: &WalWait,
) -> Option<bool> {
    let (state, started) = (shared.state()?, shared.clock.now());
    let primary = followed_primary(shared, &state)?;
    let peers = async {
        match wait.suspects_primary() {
            true => Some(reachable_peers(shared, &state, primary).await),
            false => None,
        }
    };
    let (responds, reachable) = join(shared.database.echo(primary, TEST_TIMEOUT), peers).await;
    shared.update_if(|inner| {
        let current = inner.wal_wait.as_mut().filter(|current| current.since == wait.since)?;
        current.record_test((started, shared.clock.now()), responds, reachable);
        current.blocked.is_some().then_some(())
    });
    Some(responds)
}

async fn reachable_peers<D: Database, C: Clock>(
    shared: &MemberContext<D, C>,
    state: &ClusterState,
    primary: &str,
) -> BTreeSet<MemberName> {
    let mut tests = Vec::new();
    for (name, member) in &state.members {
        if *name != shared.member.name && member.address != primary {
            let (name, address) = (name.clone(), member.address.clone());
            tests.push(async move {
                shared.database.echo(&address, TEST_TIMEOUT).await.then_some(name)
            });
        }
    }
    join_all(tests).await.into_iter().flatten().collect()
}

/// Returns the primary's address if this member should be streaming from it, and could replace it.
fn followed_primary<'a, D: Database, C: Clock>(
    shared: &MemberContext<D, C>,
    state: &'a ClusterState,
) -> Option<&'a str> {
    let primary = &state.members.get(&state.open_tenure()?.member)?.address;
    let follows = matches!(
        &shared.lock().process,
        ProcessState::Following { epoch, address } if *epoch == state.epoch && address == primary
    );
    (follows && state.members.get(&shared.member.name)?.is_promotable()).then_some(primary.as_str())
}

impl MemberRuntime {
    /// Restarts the wait for WAL if `status` shows that some has arrived.
    pub(super) fn record_wal_arrival(&mut self, status: &ServerStatus, now: BootTime) {
        let previous = self.wal_wait.take();
        if let ProcessState::Following { epoch, .. } = self.process
            && let ServerStatus::Standby { flushed, streaming, .. } = *status
        {
            let unchanged = previous.filter(|wait| (wait.epoch, wait.flushed) == (epoch, flushed));
            let mut wait = unchanged.unwrap_or_else(|| WalWait::new(epoch, flushed, now));
            wait.disconnected |= streaming.is_none();
            self.wal_wait = Some(wait);
        }
    }

    /// Returns the test result to report. An older leader takes any for a broken network path.
    pub(super) fn blocked_replication(&self, level: FeatureLevel) -> Option<BlockedReplication> {
        let follows = matches!(self.process, ProcessState::Following { .. });
        let blocked = self.wal_wait.as_ref().filter(|_| follows)?.blocked.clone();
        blocked.filter(|blocked| !blocked.primary_responds || level >= FeatureLevel::FOURTH)
    }
}
