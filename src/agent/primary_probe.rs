//! Probes the host of the primary that this member follows, to detect that it is gone.
//!
//! This task only makes the TCP probes. `domain::lookout` and the leader evaluate the results.

use std::sync::Arc;
use std::time::Duration;

use quorate_agent_rpc::{RpcClient, Transport};
use quorate_domain::member::reconcile::ProcessState;
use quorate_domain::protocol::primary_probe::{
    PROBE_INTERVAL, PROBE_TIMEOUT, PrimaryProbe, ProbeResult,
};
use quorate_domain::state::feature_level::FeatureLevel;
use quorate_host::clock::Clock;
use quorate_host::runtime::{self, Boxed, Runtime};
use quorate_types::Epoch;

use crate::driver::Database;
use crate::shared::MemberContext;

/// Interval between checks for a primary to probe, while probing is enabled.
const IDLE_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between checks of whether probing has become enabled.
const DISABLED_INTERVAL: Duration = Duration::from_secs(2);
/// Number of clusters from which standbys probe even without early failover. The leader then needs
/// their results to tell a lost zone from its own trouble.
const CLUSTERS_MIN: u32 = 3;
/// Minimum delay between two TCP probes of the primary's host.
const MIN_PROBE_DELAY: Duration = Duration::from_millis(1);
/// Time for which a probe stays open. It ends before the kernel repeats a lost SYN.
const LATE_RESPONSE_TIMEOUT: Duration = Duration::from_millis(750);

pub(super) async fn run<RT: Runtime, T: Transport, D: Database, C: Clock>(
    shared: Arc<MemberContext<D, C>>,
    client: RpcClient<T>,
) {
    let mut changes = shared.state_cache.watch();
    loop {
        // Mark the state as seen before reading it, so that no change is missed.
        drop(changes.borrow_and_update());
        if !is_enabled(&shared, &client) {
            // The number of clusters can change while the state of this node's clusters does not.
            let recheck = RT::sleep(shared.clock.until_tick(DISABLED_INTERVAL));
            runtime::first_of(vec![Box::pin(changes.changed_or_pending()), Box::pin(recheck)])
                .await;
            continue;
        }
        let Some((epoch, address)) = primary(&shared) else {
            RT::sleep(shared.clock.until_tick(IDLE_INTERVAL)).await;
            continue;
        };
        let started = shared.clock.now();
        let prober = client.clone();
        let mut response: Boxed<'static, ProbeResult> =
            Box::pin(async move { prober.probe(&address, LATE_RESPONSE_TIMEOUT).await });
        let timely = RT::timeout(PROBE_TIMEOUT, &mut response).await.ok();
        if timely.is_none() {
            // Dropping the handle detaches the task.
            drop(RT::spawn(await_late_response(shared.clone(), response)));
        }
        let result = timely.unwrap_or(ProbeResult::TimedOut);
        let changed = {
            let probe = &mut shared.lock().primary_probe;
            let before = probe.is_gone(epoch, false);
            probe.record(epoch, result);
            before != probe.is_gone(epoch, false)
        };
        if result != ProbeResult::Accepted {
            // Streaming may have stopped too.
            shared.wake_observer.notify_one();
        }
        if changed {
            shared.wake_reporter.notify_one();
        }
        let mut delay = PROBE_INTERVAL.saturating_sub(shared.clock.now().since(started));
        // Consecutive failures must be a full interval apart.
        if result == ProbeResult::Accepted {
            delay = delay.min(shared.clock.until_tick(PROBE_INTERVAL));
        }
        RT::sleep(delay.max(MIN_PROBE_DELAY)).await;
    }
}

/// Discards the probe results if the host responds after all. On a link that is slower than the
/// probe, a timeout is no evidence.
async fn await_late_response<D: Database, C: Clock>(
    shared: Arc<MemberContext<D, C>>,
    response: Boxed<'static, ProbeResult>,
) {
    if response.await == ProbeResult::Accepted {
        shared.lock().primary_probe = PrimaryProbe::default();
        shared.wake_reporter.notify_one();
    }
}

/// Checks whether the leader needs the probe results, and all nodes support them.
fn is_enabled<T: Transport, D: Database, C: Clock>(
    shared: &MemberContext<D, C>,
    client: &RpcClient<T>,
) -> bool {
    let is_configured = shared.state().is_some_and(|state| state.spec.early_takeover);
    let is_needed = is_configured || client.pacing().0 >= CLUSTERS_MIN;
    is_needed && shared.state_cache.get().level >= FeatureLevel::SECOND
}

/// Returns the epoch that the member follows, and the address of its primary's agent.
fn primary<D: Database, C: Clock>(shared: &MemberContext<D, C>) -> Option<(Epoch, String)> {
    let state = shared.state()?;
    let tenure = state.open_tenure()?;
    let follows = matches!(
        &shared.lock().process,
        ProcessState::Following { epoch, .. } if *epoch == tenure.epoch
    );
    let address = state.members.get(&tenure.member)?.agent_address.clone()?;
    follows.then_some((tenure.epoch, address))
}
