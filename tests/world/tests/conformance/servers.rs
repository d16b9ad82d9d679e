//! The interface through which conformance scenarios drive real or simulated servers, and helpers
//! for waiting.
//!
//! A server's name is also its `application_name` on its upstream. All servers of a test are copied
//! from one data directory, so they share a system identifier.

use std::collections::BTreeSet;
use std::time::Duration;

pub type Name = &'static str;

pub type Lsn = u64;

/// Timeout of every wait, by the servers' clock.
const WAIT_TIMEOUT: Duration = Duration::from_secs(15);

/// How long to watch for something that must not happen, if no observable event follows it.
const OBSERVATION_PERIOD: Duration = Duration::from_millis(400);

/// The setting `synchronous_commit` of a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CommitMode {
    /// Waits for the standbys that `synchronous_standby_names` requires.
    On,
    /// Waits for the local flush only.
    Local,
    /// Does not wait.
    Off,
}

/// Handle of a write in its own session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct WriteId(pub usize);

/// Outcome of a write as seen by its client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The command completed without a warning.
    Acknowledged,
    /// The command completed with a warning: the wait for the standbys was canceled.
    Warned,
    /// The server reported an error: nothing was committed.
    Refused,
    /// The connection closed without a reply.
    Lost,
}

/// A row of `pg_stat_replication`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sender {
    /// Distinguishes walsenders that serve the same standby.
    pub id: i64,
    /// Name of the standby.
    pub standby: String,
    /// Flush LSN reported by the standby.
    pub flushed: Option<Lsn>,
    /// Replay LSN reported by the standby.
    pub replayed: Option<Lsn>,
    /// LSN up to which WAL was sent.
    pub sent: Option<Lsn>,
    /// Whether `sync_priority` is positive: the walsender's own view of whether it is listed.
    pub listed: bool,
    /// Whether it has caught up (state `streaming`).
    pub streaming: bool,
}

/// A process of a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Process {
    /// The walsender with this id.
    Sender(i64),
    Receiver,
    /// The walwriter, which flushes WAL that no commit waits for.
    WalWriter,
    /// The checkpointer. It also publishes whether `synchronous_standby_names` is empty.
    Checkpointer,
    /// The backend of a write.
    Backend(WriteId),
    Postmaster,
}

/// Selected fields of `pg_control`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ControlData {
    /// The timeline of the last checkpoint, or restartpoint.
    pub timeline: u32,
    /// Start LSN of that checkpoint's record.
    pub checkpoint: Lsn,
    /// Whether the server was shut down cleanly, as a primary or a standby.
    pub shut_down: bool,
}

/// A replication slot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Slot {
    /// ID of the walsender that holds the slot.
    pub active_pid: Option<i64>,
    /// The slot's `restart_lsn`.
    pub restart_lsn: Option<Lsn>,
}

/// Result of `pg_rewind`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RewindResult {
    /// No divergence was found, and nothing was changed.
    NotRequired,
    /// The directory has the source's data, and must recover from the last common checkpoint.
    Done,
    /// Failed with this message.
    Failed(String),
}

/// A set of servers with a common origin. An operation panics if the server cannot perform it.
pub trait Servers {
    /// Returns the major version of PostgreSQL that a server runs or models.
    fn major(&self, name: Name) -> u32;

    // --- server lifecycle ----------------------------------------------------------------

    /// Creates and starts a primary with an empty table.
    fn create_primary(&mut self, name: Name);
    /// Creates and starts a standby from the primary's initial state. Later WAL is streamed.
    fn create_standby(&mut self, name: Name, upstream: Name);
    /// Starts a server and waits until it accepts sessions. Returns its log if it exits instead.
    fn start(&mut self, name: Name) -> Result<(), String>;
    /// Starts a server without waiting for it to accept sessions.
    fn launch(&mut self, name: Name);
    /// Checks whether the postmaster is running.
    fn is_running(&mut self, name: Name) -> bool;
    /// Checks whether a new session can be opened. Unlike [`Servers::accepts_queries`], it never
    /// reuses one.
    fn can_connect(&mut self, name: Name) -> bool;
    /// Checks whether the server accepts queries.
    fn accepts_queries(&mut self, name: Name) -> bool;
    /// Checks whether any process of the server is left.
    fn has_processes(&mut self, name: Name) -> bool;
    /// Requests a fast shutdown without waiting for it.
    fn stop(&mut self, name: Name);
    /// Kills all processes of the server at once. Its files remain.
    fn kill(&mut self, name: Name);
    /// Kills only the postmaster.
    fn kill_postmaster(&mut self, name: Name);
    /// Kills one process other than the postmaster.
    fn kill_process(&mut self, name: Name, process: Process);
    /// Sets `restart_after_crash` and reloads.
    fn set_restart_after_crash(&mut self, name: Name, on: bool);
    /// Sets `wal_keep_size` to 0 and reloads.
    fn keep_no_wal(&mut self, name: Name);
    /// Stops a process, as SIGSTOP does, while it holds no lock.
    fn freeze(&mut self, name: Name, process: Process);
    /// Continues a stopped process.
    fn thaw(&mut self, name: Name, process: Process);
    /// Terminates a process cleanly, as SIGTERM does.
    fn terminate(&mut self, name: Name, process: Process);

    // --- replication ---------------------------------------------------------------------

    /// Sets or clears a standby's upstream, with immediate effect if it is running. A stopped
    /// server starts as a standby from now on.
    fn follow(&mut self, name: Name, upstream: Option<Name>);
    /// Creates a server from a base backup of a running one, including the required WAL, and
    /// returns the backup's end LSN. The new server is stopped and has no upstream.
    fn backup(&mut self, name: Name, upstream: Name) -> Lsn;
    /// Requests a promotion, as `pg_ctl promote` does, without waiting.
    fn request_promotion(&mut self, name: Name);
    /// Promotes a standby, waits until it is a primary, and returns its timeline.
    fn promote(&mut self, name: Name) -> u32;
    /// Sets `synchronous_standby_names` and reloads. Returns when new sessions see it; other
    /// processes may see it later.
    fn set_sync_names(&mut self, name: Name, names: &str);
    /// Sets `synchronous_standby_names` and requests a reload without waiting.
    fn set_sync_names_nowait(&mut self, name: Name, names: &str);
    /// Pauses replay before the next record.
    fn pause_replay(&mut self, name: Name);
    fn resume_replay(&mut self, name: Name);
    /// Starts a transaction on a standby that has read the table, or terminates its session.
    fn set_long_query(&mut self, name: Name, running: bool);
    /// Locks the table exclusively for a moment on a primary.
    fn lock_table(&mut self, name: Name);
    /// Locks `pg_authid` on a primary, in a transaction that stays open, and flushes that record.
    fn lock_catalog(&mut self, name: Name);
    /// Checks whether the startup process waits for a lock.
    fn replay_awaits_lock(&mut self, name: Name) -> bool;
    /// Sets `max_standby_streaming_delay` and reloads.
    fn set_standby_delay(&mut self, name: Name, delay: Duration);
    /// Creates a slot for a standby on its upstream, and makes the standby use it.
    fn use_slot(&mut self, standby: Name, upstream: Name);
    /// Returns the slot of `standby` on the server `name`.
    fn slot(&mut self, name: Name, standby: Name) -> Slot;
    fn senders(&mut self, name: Name) -> Vec<Sender>;
    /// Checks whether a walreceiver is running.
    fn has_walreceiver(&mut self, name: Name) -> bool;
    /// Returns the flush LSN of a primary, or the LSN that a standby has received since it started.
    fn flush_lsn(&mut self, name: Name) -> Option<Lsn>;
    /// Returns a primary's insert LSN, including unflushed WAL.
    fn insert_lsn(&mut self, name: Name) -> Lsn;
    /// Returns a standby's replay LSN.
    fn replay_lsn(&mut self, name: Name) -> Lsn;
    fn in_recovery(&mut self, name: Name) -> bool;

    // --- the disk ------------------------------------------------------------------------

    /// Runs a checkpoint (a restartpoint on a standby) and waits for it.
    fn checkpoint(&mut self, name: Name);
    /// Returns the timeline of a running server's last checkpoint.
    fn checkpoint_timeline(&mut self, name: Name) -> u32;
    /// Reads the control file of a stopped server.
    fn control(&mut self, name: Name) -> ControlData;
    /// Zeroes a stopped server's WAL from `from` up to `to`, or up to its end.
    fn tear(&mut self, name: Name, from: Lsn, to: Option<Lsn>);
    /// Returns the timelines for which the server has history files.
    fn histories(&mut self, name: Name) -> BTreeSet<u32>;
    /// Plants a history file stating that `timeline` forked from timeline 1 at `fork`.
    fn plant_history(&mut self, name: Name, timeline: u32, fork: Lsn);
    /// Rewinds a stopped server to a running one.
    fn rewind(&mut self, name: Name, source: Name) -> RewindResult;
    /// Starts rewinding a stopped server to a running one, and kills the rewind while it copies
    /// data.
    fn rewind_interrupted(&mut self, name: Name, source: Name);

    // --- sessions ------------------------------------------------------------------------

    /// Opens a session that will insert a row.
    fn prepare(&mut self, name: Name, row: i64, commit: CommitMode) -> WriteId;
    /// Makes the write's session writable despite `default_transaction_read_only`.
    fn override_read_only(&mut self, write: WriteId);
    /// Sends the insert without waiting for the reply.
    fn send(&mut self, write: WriteId);
    /// Inserts rows in one transaction without waiting for standbys. A thousand rows fill slightly
    /// more than one WAL segment.
    fn fill(&mut self, name: Name, rows: std::ops::Range<i64>);
    /// Sets `default_transaction_read_only` and reloads.
    fn set_read_only(&mut self, name: Name, on: bool);
    /// Returns the outcome of a write, or `None` while it is pending.
    fn outcome(&mut self, write: WriteId) -> Option<Outcome>;
    /// Checks whether a write is waiting for standbys.
    fn is_waiting(&mut self, write: WriteId) -> bool;
    /// Cancels a write, as a client does.
    fn cancel(&mut self, write: WriteId);
    /// Returns the rows visible to a new session.
    fn rows(&mut self, name: Name) -> BTreeSet<i64>;
    /// Writes and flushes a WAL record without waiting for standbys.
    fn emit_wal(&mut self, name: Name);

    // --- time ----------------------------------------------------------------------------

    /// Returns the time since the start of the test, by the servers' clock.
    fn now(&self) -> Duration;
    /// Lets one polling interval pass.
    fn sleep_briefly(&mut self);
}

/// Wait helpers and shorthands for conformance scenarios.
pub trait ServersExt: Servers + Sized {
    /// Polls until the closure returns a value.
    fn until<T>(&mut self, what: &str, mut poll: impl FnMut(&mut Self) -> Option<T>) -> T {
        let started = self.now();
        loop {
            if let Some(value) = poll(self) {
                return value;
            }
            assert!(self.now() - started < WAIT_TIMEOUT, "timed out waiting until {what}");
            self.sleep_briefly();
        }
    }

    /// Waits until a condition holds.
    fn await_that(&mut self, what: &str, mut condition: impl FnMut(&mut Self) -> bool) {
        self.until(what, |s| condition(s).then_some(()));
    }

    /// Asserts that a condition keeps holding for a while.
    fn assert_stays(&mut self, what: &str, mut condition: impl FnMut(&mut Self) -> bool) {
        let started = self.now();
        while self.now() - started < OBSERVATION_PERIOD {
            assert!(condition(self), "condition stopped holding: {what}");
            self.sleep_briefly();
        }
    }

    /// Waits for the outcome of a write.
    fn await_outcome(&mut self, write: WriteId) -> Outcome {
        self.until("the write gets a response", |s| s.outcome(write))
    }

    /// Opens a session and inserts a row without waiting for the reply.
    fn insert(&mut self, name: Name, row: i64, commit: CommitMode) -> WriteId {
        let write = self.prepare(name, row, commit);
        self.send(write);
        write
    }

    /// Waits for the outcome of a write while generating WAL, because walsenders check waiters only
    /// when their standbys reply.
    fn await_outcome_with_traffic(&mut self, name: Name, write: WriteId) -> Outcome {
        self.until("the write gets a response", |s| {
            s.emit_wal(name);
            s.outcome(write)
        })
    }

    /// Asserts that a write keeps waiting while more WAL is generated.
    fn assert_keeps_waiting(&mut self, name: Name, write: WriteId) {
        self.assert_stays("the write keeps waiting", |s| {
            s.emit_wal(name);
            s.is_waiting(write)
        });
    }

    /// Waits until all processes of a server have exited.
    fn await_exit(&mut self, name: Name) {
        self.await_that("the server has exited", |s| !s.is_running(name) && !s.has_processes(name));
    }

    /// Waits until a server shows exactly these rows.
    fn await_rows(&mut self, name: Name, rows: &[i64]) {
        let expected: BTreeSet<i64> = rows.iter().copied().collect();
        self.await_that("the server returns the expected rows", |s| s.rows(name) == expected);
    }

    /// Inserts a row and waits for its acknowledgment.
    fn put(&mut self, name: Name, row: i64) {
        let write = self.insert(name, row, CommitMode::On);
        assert_eq!(self.await_outcome(write), Outcome::Acknowledged, "row {row} on {name}");
    }

    /// Inserts a row without waiting for standbys.
    fn put_local(&mut self, name: Name, row: i64) {
        let write = self.insert(name, row, CommitMode::Local);
        assert_eq!(self.await_outcome(write), Outcome::Acknowledged, "row {row} on {name}");
    }

    /// Inserts a row and returns once its commit is waiting for standbys.
    fn put_waiting(&mut self, name: Name, row: i64) -> WriteId {
        let write = self.insert(name, row, CommitMode::On);
        self.await_that("the write waits for standbys", |s| s.is_waiting(write));
        write
    }

    /// Returns the only walsender on `name` that serves `standby`.
    fn sender(&mut self, name: Name, standby: Name) -> Sender {
        let mut all = self.senders(name);
        all.retain(|s| s.standby == standby);
        assert_eq!(all.len(), 1, "walsenders of {standby} at {name}: {all:?}");
        all.remove(0)
    }

    /// Waits until `name` knows that `standby` has flushed all of its WAL.
    fn await_flush(&mut self, name: Name, standby: Name) {
        let target = self.flush_lsn(name);
        self.await_that("the standby has flushed all WAL", |s| {
            s.senders(name)
                .iter()
                .any(|w| w.standby == standby && w.streaming && w.flushed >= target)
        });
    }

    /// Waits until `standby` has replayed all WAL of `name`.
    fn await_replay(&mut self, name: Name, standby: Name) {
        let target = self.flush_lsn(name).expect("a primary has a flush LSN");
        self.await_that("the standby has replayed all WAL", |s| s.replay_lsn(standby) >= target);
    }

    /// Creates a primary `a` with these standbys, all caught up.
    fn create_cluster(&mut self, standbys: &[Name]) {
        self.create_primary("a");
        for standby in standbys {
            self.create_standby(standby, "a");
        }
        for standby in standbys {
            self.await_flush("a", standby);
        }
    }

    /// Sets `synchronous_standby_names`, and waits until exactly the walsenders of `listed` report
    /// being in the list.
    fn apply_sync_names(&mut self, name: Name, names: &str, listed: &[Name]) {
        self.set_sync_names(name, names);
        self.await_that("the walsenders have reloaded synchronous_standby_names", |s| {
            s.senders(name).iter().all(|w| w.listed == listed.contains(&w.standby.as_str()))
        });
    }
}

impl<S: Servers> ServersExt for S {}
