//! Faults that make a standby lag in replay while it keeps acknowledging commits.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use super::inject::{processes_titled, run_as_superuser};
use crate::client::Conn;
use crate::cluster::Cluster;
use crate::node::Node;
use crate::process::Proc;

/// A slow startup process alternates between these two phases.
const STOPPED: Duration = Duration::from_millis(200);
const RUNNING: Duration = Duration::from_millis(1);

const CREATE_TABLE: &str = "CREATE TABLE IF NOT EXISTS q_report (n int)";

/// Slows a startup process down until it is dropped.
pub struct SlowReplay {
    _stop: mpsc::Sender<()>,
}

impl SlowReplay {
    /// Stops the startup process for `pause` after each moment that it has run.
    pub fn start(standby: &Node, pause: Duration) -> Option<Self> {
        let startup = *processes_titled(&standby.find_tree()?, &[": startup "]).first()?;
        Some(Self::of_process(startup, pause))
    }

    /// Like [`Self::start`], for the startup process of any server.
    pub fn of_process(startup: Proc, pause: Duration) -> Self {
        let (stop, stopped) = mpsc::channel();
        std::thread::spawn(move || {
            while stopped.recv_timeout(RUNNING) == Err(RecvTimeoutError::Timeout) {
                startup.signal(libc::SIGSTOP);
                let _ = stopped.recv_timeout(pause);
                startup.thaw();
            }
        });
        Self { _stop: stop }
    }
}

/// Returns the primary, and `node` or else another standby.
async fn primary_and_standby<'a>(
    cluster: &'a Cluster,
    node: &'a Node,
) -> Option<(&'a Node, &'a Node)> {
    let primary = cluster.node_of(&cluster.status().await?.primary()?);
    let mut nodes = std::iter::once(node).chain(cluster.member_nodes());
    Some((primary, nodes.find(|other| other.index != primary.index)?))
}

/// Slows a standby's replay down, and gives it a backlog.
pub(super) async fn slow_down(cluster: &Cluster, node: &Node) -> Option<SlowReplay> {
    let (primary, standby) = primary_and_standby(cluster, node).await?;
    let slow = SlowReplay::start(standby, STOPPED)?;
    let load = "INSERT INTO q_report SELECT generate_series(1, 100000)";
    run_as_superuser(primary, &format!("{CREATE_TABLE}; TRUNCATE q_report; {load}")).await?;
    Some(slow)
}

/// Returns a session on a standby that holds a lock for which replay waits.
pub(super) async fn hold_up(cluster: &Cluster, node: &Node) -> Option<Conn> {
    let (primary, standby) = primary_and_standby(cluster, node).await?;
    run_as_superuser(primary, CREATE_TABLE).await?;
    let report = run_as_superuser(standby, "BEGIN; SELECT count(*) FROM q_report").await?;
    run_as_superuser(primary, "TRUNCATE q_report").await?;
    Some(report)
}
