//! The server settings that the simulated PostgreSQL supports (PostgreSQL manual, chapter 20).

use std::time::Duration;

/// Parsed `synchronous_standby_names` (PostgreSQL manual, section 20.6.2).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SyncNames {
    /// True for priority-based (`FIRST`), false for quorum-based (`ANY`) synchronous replication.
    pub first: bool,
    /// Number of standbys that must acknowledge a commit.
    pub count: usize,
    /// Candidate standbys by `application_name`; `*` matches any standby.
    pub names: Vec<String>,
}

impl SyncNames {
    /// `ANY count (names)`.
    pub fn any<S: Into<String>>(count: usize, names: impl IntoIterator<Item = S>) -> Self {
        Self { first: false, count, names: names.into_iter().map(Into::into).collect() }
    }

    /// `FIRST count (names)`.
    pub fn first<S: Into<String>>(count: usize, names: impl IntoIterator<Item = S>) -> Self {
        Self { first: true, ..Self::any(count, names) }
    }

    /// Returns the priority of the standby `name`, or 0 if it is not listed
    /// (`SyncRepGetStandbyPriority`).
    pub fn priority(&self, name: &str) -> u32 {
        let index = self.names.iter().position(|n| n == "*" || n.eq_ignore_ascii_case(name));
        match index {
            None => 0,
            Some(i) if self.first => i as u32 + 1,
            Some(_) => 1,
        }
    }

    /// Formats the value in the syntax of `synchronous_standby_names`.
    pub fn render(&self) -> String {
        let names: Vec<String> = self.names.iter().map(|n| format!("\"{n}\"")).collect();
        let method = if self.first { "FIRST" } else { "ANY" };
        format!("{method} {} ({})", self.count, names.join(", "))
    }
}

/// The server that a standby streams WAL from: `primary_conninfo` and `primary_slot_name`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Upstream {
    pub address: String,
    /// The standby's `application_name`.
    pub name: String,
    /// Replication slot on the upstream server.
    pub slot: Option<String>,
}

/// Values of `synchronous_commit`: how durable a commit is before it is acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum SynchronousCommit {
    /// Does not wait for any flush.
    Off,
    /// Waits for the local flush.
    Local,
    /// Waits until the synchronous standbys have written the commit.
    RemoteWrite,
    /// Waits until the synchronous standbys have flushed the commit.
    #[default]
    On,
    /// Waits until the synchronous standbys have replayed the commit.
    RemoteApply,
}

/// A server's settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    /// `synchronous_standby_names`; `None` where it is empty.
    pub synchronous: Option<SyncNames>,
    /// `primary_conninfo`; `None` where it is empty.
    pub primary: Option<Upstream>,
    /// `default_transaction_read_only`.
    pub read_only: bool,
    /// `wal_retrieve_retry_interval`.
    pub wal_retrieve_retry_interval: Duration,
    /// `recovery_min_apply_delay`.
    pub apply_delay: Duration,
    /// `max_standby_streaming_delay`.
    pub standby_delay: Duration,
    /// `wal_sender_timeout`.
    pub sender_timeout: Duration,
    /// `wal_receiver_timeout`.
    pub receiver_timeout: Duration,
    /// `wal_receiver_status_interval`.
    pub status_interval: Duration,
    /// `restart_after_crash`.
    pub restart_after_crash: bool,
    /// `wal_keep_size`, in bytes.
    pub wal_keep: u64,
    /// `checkpoint_timeout`.
    pub checkpoint_timeout: Duration,
    /// Custom setting `quorate.role`, in which Quorate records the server's role.
    pub role: String,
    /// Custom setting `quorate.epoch`, in which Quorate records the server's epoch.
    pub epoch: u64,
}

impl Default for Settings {
    /// Returns PostgreSQL's defaults, except for the intervals that Quorate shortens.
    fn default() -> Self {
        Self {
            synchronous: None,
            primary: None,
            read_only: false,
            wal_retrieve_retry_interval: Duration::from_millis(100),
            apply_delay: Duration::ZERO,
            standby_delay: Duration::from_secs(30),
            sender_timeout: Duration::from_secs(10),
            receiver_timeout: Duration::from_secs(5),
            status_interval: Duration::from_secs(1),
            restart_after_crash: false,
            wal_keep: 256 << 20,
            checkpoint_timeout: Duration::from_secs(300),
            role: String::new(),
            epoch: 0,
        }
    }
}
