//! Simulated clone of a standby, as its primary sees it: a client with the member's name and slot
//! that acknowledges all WAL.

use std::time::Duration;

use quorate_types::{BootTime, MemberName};
use quorate_world::exec;
use quorate_world::pg::stream::{Hello, Start, Wire};
use quorate_world::pg::{Conn, Server};

use super::machine::Machine;
use super::settings::name_of;
use crate::Rt;
use crate::raft::AsyncRuntime as _;

/// Interval at which the clone reconnects or acknowledges.
const INTERVAL: Duration = Duration::from_millis(10);
/// The clone's ID as a connection initiator. Servers are numbered from 1.
const DIALLER: u32 = 0;

impl Machine {
    /// Runs a clone of `member` against this machine's server until the given fault ends or the
    /// member regains its slot. By then, the alarm has made the operator stop the clone.
    pub(super) fn start_clone(&self, fault: usize, member: MemberName) {
        let (machine, scope) = (self.clone(), self.lock().scope);
        drop(exec::spawn_on(scope, async move {
            let conn = Conn { dialler: DIALLER, number: fault as u64 };
            let mut has_streamed = false;
            while machine.lock().active.is_active(fault) {
                let is_displaced = machine.with(|inner, now| {
                    let server = &mut inner.host.server;
                    acknowledge(server, now, conn, &member);
                    has_streamed |= server.knows(conn);
                    let slot = server.dir().and_then(|dir| dir.slots.get(&member.slot_name()));
                    has_streamed && !server.knows(conn) && slot.is_some_and(|s| s.active.is_some())
                });
                if is_displaced {
                    break;
                }
                Rt::sleep(INTERVAL).await;
            }
            machine.with(|inner, now| inner.host.server.closed(now, conn));
        }));
    }

    /// Terminates the walsender that holds the slot of `member`.
    pub(super) fn terminate_walsender_of(&self, member: &MemberName) {
        self.with(|inner, now| {
            let server = &mut inner.host.server;
            let slot = server.dir().and_then(|dir| dir.slots.get(&member.slot_name()));
            if let Some(pid) = slot.and_then(|slot| slot.active) {
                server.terminate(now, pid);
            }
        });
    }
}

/// Connects if the member's slot is free, and acknowledges all WAL that the primary has flushed.
fn acknowledge(server: &mut Server, now: BootTime, conn: Conn, member: &MemberName) {
    let (Ok(status), Some(dir)) = (server.status(), server.dir()) else { return };
    let Some((timeline, _)) = dir.wal.logs().last().filter(|_| !status.in_recovery) else { return };
    let (flush, slot) = (status.flushed, member.slot_name());
    let is_free = dir.slots.get(&slot).is_some_and(|slot| slot.active.is_none());
    if server.knows(conn) {
        server.receive(now, conn, Wire::Reply { write: flush, flush, apply: flush, reply: false });
    } else if is_free {
        let has = dir.histories.iter().map(|history| history.timeline).collect();
        let name = name_of(member, status.synchronous.contains(&name_of(member, true)));
        if server.accept(now, conn, &Hello { name, timeline, has }).is_ok() {
            let start =
                Start { slot: Some(slot), timeline, from: flush, have: None, feedback: false };
            server.receive(now, conn, Wire::Start(start));
        }
    }
}
