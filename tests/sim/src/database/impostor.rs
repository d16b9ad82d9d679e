//! Simulated clone of a standby, as its primary sees it: a client with the member's name and slot
//! that acknowledges all WAL.

use std::time::Duration;

use quorate_types::{BootTime, MemberName};
use quorate_world::exec;
use quorate_world::pg::replication_protocol::{ReplicationHello, ReplicationMessage, Start};
use quorate_world::pg::{ConnId, Server};

use super::machine::Machine;
use super::settings::standby_name;
use crate::Rt;
use crate::raft::AsyncRuntime as _;

/// Interval at which the clone reconnects or acknowledges.
const ACK_INTERVAL: Duration = Duration::from_millis(10);
/// The clone's ID as a connection initiator. Servers are numbered from 1.
const DIALER_ID: u32 = 0;
/// As in the real driver, a younger walsender is spared because it may serve the real member.
const CLONE_AGE_MIN: Duration = Duration::from_secs(4);

impl Machine {
    /// Runs a clone of `member` against this machine's server until the given fault ends or the
    /// member regains its slot. By then, the alarm has made the operator stop the clone.
    pub(super) fn start_clone(&self, fault: usize, member: MemberName) {
        let (machine, scope) = (self.clone(), self.lock().scope);
        drop(exec::spawn_on(scope, async move {
            let conn = ConnId { initiator: DIALER_ID, number: fault as u64 };
            let mut has_streamed = false;
            while machine.lock().faults.is_active(fault) {
                let is_displaced = machine.with(|inner, now| {
                    let server = &mut inner.host.server;
                    acknowledge(server, now, conn, &member);
                    has_streamed |= server.has_connection(conn);
                    let slot = server.dir().and_then(|dir| dir.slots.get(&member.slot_name()));
                    has_streamed
                        && !server.has_connection(conn)
                        && slot.is_some_and(|s| s.active_pid.is_some())
                });
                if is_displaced {
                    break;
                }
                Rt::sleep(ACK_INTERVAL).await;
            }
            machine.with(|inner, now| inner.host.server.on_connection_closed(now, conn));
        }));
    }

    /// Terminates the walsender that holds the slot of `member`, if it is old enough.
    pub(super) fn terminate_walsender_of(&self, member: &MemberName) {
        self.with(|inner, now| {
            let server = &mut inner.host.server;
            let slot = server.dir().and_then(|dir| dir.slots.get(&member.slot_name()));
            let Some(pid) = slot.and_then(|slot| slot.active_pid) else { return };
            let mut walsenders = server.status().into_iter().flat_map(|status| status.walsenders);
            if walsenders.any(|w| w.pid == pid && now.since(w.started_at) >= CLONE_AGE_MIN) {
                server.terminate(now, pid);
            }
        });
    }
}

/// Connects if the member's slot is free, and acknowledges all WAL that the primary has flushed.
fn acknowledge(server: &mut Server, now: BootTime, conn: ConnId, member: &MemberName) {
    let (Ok(status), Some(dir)) = (server.status(), server.dir()) else { return };
    let Some((timeline, _)) = dir.wal.timelines().last().filter(|_| !status.in_recovery) else {
        return;
    };
    let (flush, slot) = (status.flushed, member.slot_name());
    let is_free = dir.slots.get(&slot).is_some_and(|slot| slot.active_pid.is_none());
    if server.has_connection(conn) {
        server.receive(
            now,
            conn,
            ReplicationMessage::Reply { write: flush, flush, apply: flush, reply: false },
        );
    } else if is_free {
        let has = dir.histories.iter().map(|history| history.timeline).collect();
        let name = standby_name(member, status.synchronous.contains(&standby_name(member, true)));
        if server
            .accept(now, conn, &ReplicationHello { name, timeline, known_histories: has })
            .is_ok()
        {
            let start = Start {
                slot: Some(slot),
                timeline,
                from: flush,
                own_wal_end: None,
                feedback: false,
            };
            server.receive(now, conn, ReplicationMessage::Start(start));
        }
    }
}
