//! Removes a server from the baseline cluster and rejoins it using only PostgreSQL's own tools.

use std::time::Instant;

use nix::sys::signal::Signal;
use quorate_harness::{Conn, HEAL_TIMEOUT, Proc, until};

use super::{BaselineCluster, NAMES, fs, since_ms, slot};

/// Returns a query for the primary that checks whether standby `name` holds `slot` and has caught
/// up. A base backup also holds the slot, but under another name.
pub fn streaming_sql(name: &str, slot: &str) -> String {
    format!(
        "SELECT count(*) FROM pg_replication_slots s \
         JOIN pg_stat_replication r ON r.pid = s.active_pid \
         WHERE s.slot_name = '{slot}' AND r.application_name = '{name}' AND r.state = 'streaming'"
    )
}

impl BaselineCluster {
    /// Returns the index of a standby.
    pub fn standby(&self) -> usize {
        self.roles().1
    }

    /// Returns the index of the primary.
    pub fn primary(&self) -> usize {
        self.primary
    }

    /// Connects to server `i` as the superuser.
    pub async fn superuser_of(&self, i: usize) -> Conn {
        self.conn(i).await
    }

    /// Shuts down server `i` cleanly.
    pub async fn stop_one(&mut self, i: usize) {
        self.signal(i, Signal::SIGINT);
        self.wait_for_exit(i).await;
    }

    /// Removes the data of server `i`, which must not run.
    pub fn wipe(&self, i: usize) {
        fs::remove_dir_all(self.data_dir(i)).expect("remove the data directory");
    }

    /// Makes the primary write WAL that no standby receives, kills it and fails over. Returns the
    /// index of the old primary.
    pub async fn diverge(&mut self, write: &str) -> usize {
        let (old, first, second) = self.roles();
        let conn = self.superuser().await;
        let receivers: Vec<Proc> =
            [first, second].iter().flat_map(|i| self.receivers(*i)).collect();
        assert_eq!(receivers.len(), 2, "each standby has a WAL receiver");
        for receiver in &receivers {
            receiver.freeze().await;
        }
        conn.must(write).await;
        self.fail_over(|_| receivers.iter().for_each(|r| r.thaw())).await;
        // Before this checkpoint, pg_rewind would see the old timeline.
        self.superuser().await.must("CHECKPOINT").await;
        old
    }

    fn receivers(&self, i: usize) -> Vec<Proc> {
        let postmaster = self.pid(i);
        let list = format!("/proc/{postmaster}/task/{postmaster}/children");
        let list = fs::read_to_string(list).unwrap_or_default();
        let children = list.split_ascii_whitespace().filter_map(|p| Proc::find(p.parse().ok()?));
        children.filter(|p| p.title().contains("walreceiver")).collect()
    }

    /// Starts server `i` with its existing data. Returns the milliseconds until it streams.
    pub async fn rejoin(&mut self, i: usize) -> f64 {
        let started = self.assert_not_streaming(i).await;
        self.start_as_standby(i);
        self.wait_until_streaming(i).await;
        since_ms(started)
    }

    /// Runs `pg_rewind` on server `i` and starts it.
    pub async fn rewind(&mut self, i: usize) -> f64 {
        let started = self.assert_not_streaming(i).await;
        let (data, primary) = (self.data_dir(i).display().to_string(), self.primary);
        let socket = self.dir.join(NAMES[primary]).display().to_string();
        let port = self.ports[primary];
        let source = format!("host={socket} port={port} user=postgres dbname=postgres");
        self.run(i, "pg_rewind", &["-D", &data, "--source-server", &source]);
        self.start_as_standby(i);
        self.wait_until_streaming(i).await;
        since_ms(started)
    }

    /// Copies the primary to server `i`, which has no data, and starts it.
    pub async fn copy(&mut self, i: usize) -> f64 {
        let started = self.assert_not_streaming(i).await;
        self.clone_to(i).await;
        self.wait_until_streaming(i).await;
        since_ms(started)
    }

    /// Asserts that server `i` is not streaming yet, so that a later wait measures a new
    /// connection. Returns the current time.
    async fn assert_not_streaming(&self, i: usize) -> Instant {
        let conn = self.superuser().await;
        assert_eq!(
            conn.must(&streaming_sql(NAMES[i], &slot(i))).await,
            "0",
            "the standby is already streaming"
        );
        Instant::now()
    }

    async fn wait_until_streaming(&self, i: usize) {
        let (conn, sql) = (self.superuser().await, streaming_sql(NAMES[i], &slot(i)));
        until("the standby is streaming", HEAL_TIMEOUT, || async {
            (conn.must(&sql).await == "1").then_some(())
        })
        .await;
    }
}
