//! Tests the network path to the primary while a standby does not stream.
//!
//! The agent only reports the result. The control plane leader decides how to act on it.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use quorate_agent_rpc::{RpcClient, Transport};
use quorate_domain::member::reconcile::ProcessState;
use quorate_domain::protocol::connectivity::BlockedReplication;
use quorate_domain::protocol::primary_probe::ProbeResult;
use quorate_domain::state::ClusterState;
use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime;

use crate::driver::{Database, ServerStatus};
use crate::shared::MemberContext;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout of a test connection to the primary, long enough for one retransmission of the first
/// packet.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Consecutive failed connections before the primary is reported as unreachable.
const FAILURES_MIN: u32 = 2;

pub(super) async fn run<RT: Runtime, T: Transport, D: Database, C: Clock>(
    shared: Arc<MemberContext<D, C>>,
    client: RpcClient<T>,
) {
    let mut failures = 0_u32;
    loop {
        // Consecutive failures must be a full interval apart.
        let delay =
            if failures == 0 { shared.clock.until_tick(CHECK_INTERVAL) } else { CHECK_INTERVAL };
        RT::sleep(delay).await;
        let mut blocked = None;
        if let Some(state) = shared.state()
            && let Some(primary) = awaited_primary(&shared, &state)
            && client.probe(&primary, CONNECT_TIMEOUT).await != ProbeResult::Accepted
        {
            failures = failures.saturating_add(1);
            if failures >= FAILURES_MIN {
                let mut attempts = Vec::new();
                for (name, member) in &state.members {
                    if *name != shared.member.name && member.address != primary {
                        let (client, name, address) =
                            (&client, name.clone(), member.address.clone());
                        attempts.push(async move {
                            let probe = client.probe(&address, CONNECT_TIMEOUT).await;
                            (probe == ProbeResult::Accepted).then_some(name)
                        });
                    }
                }
                let reachable = join_all(attempts).await.into_iter().flatten().collect();
                blocked = Some(BlockedReplication { epoch: state.epoch, reachable });
            }
        } else {
            failures = 0;
        }
        shared.lock().blocked = blocked;
    }
}

/// Returns the primary's address if this member should be streaming from it but is not.
fn awaited_primary<D: Database, C: Clock>(
    shared: &MemberContext<D, C>,
    state: &ClusterState,
) -> Option<String> {
    let primary = &state.members.get(&state.open_tenure()?.member)?.address;
    let inner = shared.lock();
    let follows = matches!(
        &inner.process,
        ProcessState::Following { epoch, address } if *epoch == state.epoch && address == primary
    );
    let streams =
        matches!(inner.postmaster.status, Some(ServerStatus::Standby { streaming: Some(_), .. }));
    (follows && !streams).then(|| primary.clone())
}
