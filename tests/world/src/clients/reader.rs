//! Clients that repeatedly read all rows.
//!
//! A reader uses one connection for several reads, to detect a session that goes backward. It then
//! reconnects, to see what new sessions see.

use std::sync::Arc;
use std::time::Duration;

use openraft_rt::AsyncRuntime as _;

use super::connection::ClientConnection;
use super::protocol::{ClientMessage, ServerMessage, SessionRole};
use super::{Recorder, Shared, now};
use crate::check::{ReadObservation, RowId, SessionId};
use crate::exec::{self, MachineId, SimRuntime};
use crate::schedule::NodeIndex;

/// Maximum number of reads on one connection.
const READS_MAX: u64 = 8;
/// Timeout of a connection attempt.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(600);

/// Reads in an endless loop.
pub(super) async fn run<N: Recorder>(
    shared: Arc<Shared<N>>,
    node: NodeIndex,
    machine: MachineId,
    index: u64,
) {
    let interval = Duration::from_millis(shared.workload.read_every_ms.max(1));
    let mut rng = exec::rng_stream(&format!("reader/{index}"));
    loop {
        SimRuntime::sleep(interval.mul_f64(0.5)).await;
        let Ok((connection, _)) = ClientConnection::open(machine, false, CONNECT_TIMEOUT).await
        else {
            continue;
        };
        let session = shared.recorder.with_checker(|checker| checker.connect());
        for _ in 0..=rng.below(READS_MAX) {
            if !read(&shared, node, &connection, session).await {
                break;
            }
            SimRuntime::sleep(interval).await;
        }
        shared.recorder.with_checker(|checker| checker.disconnect(session));
    }
}

async fn read<N: Recorder>(
    shared: &Shared<N>,
    node: NodeIndex,
    connection: &ClientConnection,
    session: SessionId,
) -> bool {
    let started = now();
    let Ok(ServerMessage::Rows(role, rows)) =
        connection.request(&ClientMessage::Rows, shared.timeout()).await
    else {
        return false;
    };
    let read = ReadObservation {
        session,
        node,
        started,
        ended: now(),
        writable_epoch: role.writable_epoch(),
        rows,
    };
    shared.recorder.with_checker(|checker| checker.check_read(&read));
    true
}

/// Reads once, on a new connection.
pub(super) async fn read_once(
    machine: MachineId,
    timeout: Duration,
) -> Result<(SessionRole, Vec<(RowId, RowId)>), String> {
    let (connection, _) = ClientConnection::open(machine, false, timeout).await?;
    match connection.request(&ClientMessage::Rows, timeout).await {
        Ok(ServerMessage::Rows(role, rows)) => Ok((role, rows)),
        Ok(ServerMessage::Refused(reason)) => Err(reason),
        Ok(_) => Err("unexpected response".to_owned()),
        Err(_) => Err("no response to a read".to_owned()),
    }
}
