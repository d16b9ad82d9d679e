//! Failover and switchover steps, and the steps that keep standbys ready for them: the calls made
//! to PostgreSQL, and their order.
//!
//! The guarantee that no acknowledged write is lost depends on this order. [`Server`] and
//! [`Driver`] are implemented by a real PostgreSQL (`agent::database`) and by a simulated one. Both
//! offer only single calls and know nothing of the order, so the simulator runs these very steps
//! and can disable their rules one at a time (`domain::mutant`).
//!
//! ```text
//!   seal            a standby receives no more WAL, and its end LSN is final
//!   early_seal      the same for a standby that needs long to replay its WAL
//!   promote         apply standby names and the hold on writes, terminate old walsenders,
//!                   switch to exactly the epoch's timeline
//!   confirm         every walsender uses the names (walsenders), and enough standbys have
//!                   flushed WAL of this epoch (barrier)
//!   open            lift the hold on writes, if all of that still holds
//!   settings        write a primary's settings and wait for them to take effect
//!   pre_checkpoint  run checkpoints to shorten the shutdown checkpoint
//!   stop            the target has all WAL, then the server shuts down or is killed
//!   slots           maintain the other members' replication slots
//!   source          check that another member can be followed or cloned
//!   following       diagnose why a standby receives no WAL
//! ```

pub mod barrier;
pub mod confirm;
pub mod early_seal;
pub mod following;
pub mod open;
pub mod pre_checkpoint;
pub mod promote;
pub mod seal;
mod settings;
pub mod slots;
pub mod source;
pub mod stop;
pub mod walsender_reload;
mod walsenders;

use std::future::Future;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use quorate_domain::protocol::lineage::Lineage;
use quorate_domain::protocol::sync_config::SyncConfig;
use quorate_host::clock::Clock;
use quorate_types::pg_status::{PrimaryStatus, StandbyStatus, Walsender};
use quorate_types::{BootTime, Epoch, GuardId, Lsn, MemberName, Timeline};

use crate::driver::Error;
pub use pre_checkpoint::{CheckpointSample, PreCheckpoint};
use promote::Access;
pub use settings::EffectiveSettings;
pub use walsenders::{NAMES_CHANGED, WalsenderState};

type Result<T> = std::result::Result<T, Error>;

/// A reading of CLOCK_MONOTONIC with an arbitrary origin. It stops while the host is suspended, so
/// time without observations never counts toward a timeout.
pub type MonotonicTime = Duration;

/// Single operations on a running PostgreSQL: status queries, commands and timeline history files.
/// Every call has its own timeout. A temporary failure is [`Error::NotReady`].
pub trait Server: Send {
    /// Interval at which PostgreSQL's startup process polls for WAL on a standby that is cut off
    /// from all WAL sources (sealed).
    const SEALED_RETRY_INTERVAL: Duration;

    /// Returns the current time on this host.
    fn now(&self) -> BootTime;

    /// Returns the current time on the PostgreSQL server, in microseconds since 1970.
    fn clock_us(&mut self) -> impl Future<Output = Result<i64>> + Send;

    // ---- session ----

    /// Checks whether a session can be opened. It cannot if all connections are in use or logins
    /// are rejected.
    fn accepts_sessions(&mut self) -> impl Future<Output = Result<bool>> + Send;

    /// Closes the agent's SQL session with PostgreSQL. The next call opens a new one.
    fn close_session(&mut self);

    // ---- status ----

    fn is_in_recovery(&mut self) -> impl Future<Output = Result<bool>> + Send;

    fn standby_status(&mut self) -> impl Future<Output = Result<StandbyStatus>> + Send;

    fn primary_status(&mut self) -> impl Future<Output = Result<PrimaryStatus>> + Send;

    /// Returns the timeline that a primary writes. Exact from the end of recovery on.
    fn current_timeline(&mut self) -> impl Future<Output = Result<Timeline>> + Send;

    // ---- commands ----

    /// Resumes paused WAL replay.
    fn resume_replay(&mut self) -> impl Future<Output = Result<()>> + Send;

    /// Terminates client sessions that are in a transaction, because they can block replay.
    fn terminate_transactions(&mut self) -> impl Future<Output = Result<()>> + Send;

    /// Terminates client sessions other than the agent's: those started before `before_us` on the
    /// server's clock, or all. Returns how many there were.
    fn terminate_clients(
        &mut self,
        before_us: Option<i64>,
    ) -> impl Future<Output = Result<u64>> + Send;

    /// Waits until [`Self::primary_status`] lists every replication connection that is open now.
    /// One that takes too long to log in is terminated.
    fn await_replication_logins(&mut self) -> impl Future<Output = Result<()>> + Send {
        async { Ok(()) }
    }

    /// Ensures that no client has or can get a session, if the coming promotion restores unlogged
    /// tables. The primary's settings must be in effect.
    fn exclude_clients(&mut self) -> impl Future<Output = Result<()>> + Send {
        async { Ok(()) }
    }

    /// Terminates those of the walsenders that exist.
    fn terminate_walsenders(&mut self, pids: &[i32]) -> impl Future<Output = Result<()>> + Send;

    /// Signals every backend and walsender to exit, including those that are still logging in.
    /// Needs no session.
    fn terminate_all_connections(&mut self) -> impl Future<Output = Result<()>> + Send;

    /// Requests a promotion. With [`Access::Signals`], returns only once a login succeeds, so the
    /// caller must apply a timeout.
    fn request_promotion(&mut self, access: Access) -> impl Future<Output = Result<()>> + Send;

    /// Writes a WAL record and flushes it locally, without waiting for standbys. Returns its end
    /// LSN.
    fn emit_wal_record(&mut self) -> impl Future<Output = Result<Lsn>> + Send;

    /// Gives the proxies' listeners, if there are any, a moment to get their last notifications.
    fn await_listeners(&mut self) -> impl Future<Output = ()> + Send {
        async {}
    }

    // ---- timeline history ----

    /// Checks whether a promotion of this server has written the history file of `timeline`.
    /// Recovery can take long to end after that.
    fn is_promoting_to(&mut self, timeline: Timeline) -> impl Future<Output = Result<bool>> + Send;

    /// Ensures that a standby on timeline `own` gets timeline ID `wanted` when it is promoted. Fails
    /// if `wanted` has a history file.
    fn fill_history_gap(
        &mut self,
        own: Timeline,
        wanted: Timeline,
    ) -> impl Future<Output = Result<()>> + Send;

    /// Returns the start LSN of each epoch in `timeline`, or `None` if it has no history file.
    fn lineage(
        &mut self,
        timeline: Timeline,
    ) -> impl Future<Output = Result<Option<Lineage>>> + Send;
}

/// Single operations that the failover and switchover steps need from a member's database driver,
/// other than calls to PostgreSQL.
pub trait Driver: Sync {
    /// Connection to the member's PostgreSQL server.
    type Server: Server;

    /// Returns the ID of the guard process that supervises the running PostgreSQL.
    ///
    /// # Errors
    /// No process tree is running.
    fn guard(&self) -> Result<GuardId>;

    /// Returns this member's name.
    fn member(&self) -> &MemberName;

    /// Returns PostgreSQL's major version.
    fn major(&self) -> u32;

    /// Renders `synchronous_standby_names` for a synchronous configuration.
    fn standby_names(&self, sync: &SyncConfig) -> String;

    /// Returns the `application_name` under which a member streams WAL: its member name or, if
    /// `private`, an unguessable name that other clients cannot claim.
    fn standby_name(&self, member: &MemberName, private: bool) -> String;

    /// Gives access to the agent's record of which `synchronous_standby_names` value the walsenders
    /// use. It must be reset when PostgreSQL's process tree exits.
    fn walsenders<T>(&self, f: impl FnOnce(&mut WalsenderState) -> T) -> T;

    // ---- settings ----

    /// Writes the PostgreSQL settings that keep a standby from receiving WAL (seal it) and reloads,
    /// without waiting for every process to apply them.
    fn write_sealed(
        &self,
        server: &mut Self::Server,
        promise: Epoch,
    ) -> impl Future<Output = Result<()>> + Send;

    /// Writes the PostgreSQL settings of a primary and reloads. `held` is whether client writes are
    /// still blocked. Returns before every process has applied the settings.
    fn write_primary(
        &self,
        server: &mut Self::Server,
        epoch: Epoch,
        sync: &SyncConfig,
        held: bool,
    ) -> impl Future<Output = Result<()>> + Send;

    /// Writes the settings of a primary whose writes are blocked, and reloads with a signal. On
    /// return, every new process has them.
    fn apply_primary_without_sql(
        &self,
        epoch: Epoch,
        sync: &SyncConfig,
    ) -> impl Future<Output = Result<()>> + Send;

    /// Returns the failover-related settings as a new PostgreSQL session sees them. Every process
    /// that the postmaster starts from now on has them too.
    fn effective_settings(&self) -> impl Future<Output = Result<EffectiveSettings>> + Send;

    /// Checks whether the postmaster accepts a new connection, which shows that it has finished any
    /// reload that it began earlier.
    fn ping_postmaster(&self) -> impl Future<Output = bool> + Send;

    // ---- other ----

    /// Creates a member's replication slot if it has no usable one. `urgent` means that the
    /// promotion depends on the slot.
    fn create_slot(
        &self,
        server: &mut Self::Server,
        member: &MemberName,
        urgent: bool,
    ) -> impl Future<Output = Result<()>> + Send;

    /// Kills PostgreSQL's process tree.
    fn kill(&self) -> impl Future<Output = Result<()>> + Send;

    /// Checks whether a standby that is still replaying makes progress. `last` is its latest
    /// status.
    fn is_making_progress(&self, last: &StandbyStatus) -> impl Future<Output = bool> + Send;

    /// Signals the WAL receiver to exit. Returns `true` if there is none, nor a new process that may
    /// become one.
    fn stop_receiver(&self) -> impl Future<Output = Result<bool>> + Send;

    /// Returns the end of the last complete record that the standby has `received` on `timeline`, or
    /// `received` itself if that cannot be determined.
    fn last_record_end(
        &self,
        timeline: Timeline,
        replayed: Lsn,
        received: Lsn,
    ) -> impl Future<Output = Result<Lsn>> + Send;

    /// Returns the timeline that wrote the last byte before `lsn`.
    fn timeline_at(&self, lsn: Lsn) -> impl Future<Output = Result<Timeline>> + Send;

    /// Returns evidence of unreadable WAL if complete records follow the end of replay on
    /// `timeline`. An incomplete last record does not count.
    fn unreadable_wal(
        &self,
        timeline: Timeline,
        replayed: Lsn,
        received: Option<Lsn>,
    ) -> impl Future<Output = Result<Option<String>>> + Send;

    /// Starts a checkpoint and repairs the standbys' logins in the background, because standbys may
    /// be waiting for either. Called when too few of them acknowledge the primary's WAL.
    fn unblock_standbys(&self);

    /// Returns the newest epoch that this data directory has followed as a standby, whether or not
    /// any of its WAL arrived. No decision may depend on this: it exists only for a simulation that
    /// shows such decisions to be unsafe.
    fn followed_epoch(&self) -> Epoch {
        Epoch::default()
    }
}

/// Single operations on a running server's process tree, as needed for a clean shutdown.
pub trait Postmaster: Sync {
    type Clock: Clock + Clone;
    /// SQL session that runs the checkpoints before a clean shutdown.
    type Checkpoints: Checkpoints;
    type ShutdownSession: ShutdownSession;

    fn clock(&self) -> Self::Clock;

    /// Returns this member's name.
    fn member(&self) -> &MemberName;

    /// Checks whether this walsender serves the walreceiver of `member`.
    fn serves(&self, walsender: &Walsender, member: &MemberName) -> bool;

    /// Checks whether this walsender may serve the source that a running demotion will promote.
    fn serves_successor(&self, _walsender: &Walsender) -> bool {
        false
    }

    /// Returns a separate session for checkpoints.
    fn checkpoints(&self) -> Self::Checkpoints;

    /// Gives access to the pre-shutdown checkpoint state, which must be reset when the process tree
    /// exits.
    fn with_pre_checkpoint<T>(&self, f: impl FnOnce(&mut Option<PreCheckpoint>) -> T) -> T;

    /// Samples checkpoint progress. Two equal samples mean that no work was done in between.
    fn sample_checkpoint(&self) -> impl Future<Output = CheckpointSample> + Send;

    /// Samples the postmaster's children; `None` if they cannot be inspected.
    fn sample_children(&self) -> impl Future<Output = Option<stop::ChildrenSample>> + Send {
        async { None }
    }

    /// Returns the flag that is set while a clean shutdown of PostgreSQL is making progress.
    fn stopping(&self) -> &AtomicBool;

    /// Checks whether the server may have unlogged tables that a clean restart would keep.
    fn may_keep_unlogged(&self) -> impl Future<Output = bool> + Send {
        async { false }
    }

    /// Checks whether the server stops for a demotion, after which nothing archives its WAL.
    fn must_finish_archiving(&self) -> bool {
        false
    }

    /// Checks whether the server stops for an upgrade that has no consent to empty those tables.
    fn must_keep_unlogged(&self) -> bool {
        false
    }

    /// Opens the session for the coming shutdown; `None` on a standby, or if the login fails.
    fn open_shutdown_session(&self) -> impl Future<Output = Option<Self::ShutdownSession>> + Send;

    /// Requests a fast shutdown, which does not wait for clients.
    fn begin_stop(&self) -> impl Future<Output = Result<()>> + Send;

    /// Terminates the walsenders without SQL. Returns whether there were any.
    fn terminate_all_walsenders(&self) -> impl Future<Output = bool> + Send {
        async { false }
    }

    /// Waits up to `wait` for the postmaster to exit. Returns whether it has.
    fn exits_within(&self, wait: Duration) -> impl Future<Output = bool> + Send;

    /// Checks whether a primary is known to have written its shutdown checkpoint.
    fn is_shut_down(&self) -> impl Future<Output = Result<bool>> + Send;

    /// Kills the process tree and waits for the postmaster to exit.
    fn kill_and_wait(&self) -> impl Future<Output = Result<()>> + Send;
}

/// A session that runs checkpoints and outlives the caller that requested them.
pub trait Checkpoints: Send + 'static {
    /// Runs one checkpoint with a timeout. Returns `false` if no session can be opened.
    fn checkpoint(&mut self, timeout: Duration) -> impl Future<Output = Result<bool>> + Send;
}

/// A session that a fast shutdown terminates only when all others have exited.
pub trait ShutdownSession: Send {
    fn is_open(&self) -> bool;

    /// Flushes the WAL buffers. The call has its own deadline.
    fn flush_wal(&mut self) -> impl Future<Output = Result<()>> + Send;
}

/// For a server whose shutdown never waits for a session.
impl ShutdownSession for std::convert::Infallible {
    fn is_open(&self) -> bool {
        false
    }

    async fn flush_wal(&mut self) -> Result<()> {
        match *self {}
    }
}

/// Builds the error for a step that timed out, whose outcome is unknown.
fn timed_out(what: impl Into<String>, after: Duration) -> Error {
    Error::TimedOut { what: what.into(), seconds: after.as_secs_f64().ceil() as u64 }
}

/// Rejects a synchronous replication configuration that this member cannot run with as primary.
fn validate_sync_config(driver: &impl Driver, sync: &SyncConfig) -> Result<()> {
    let problem = sync.problem().or_else(|| {
        let own = sync.members.contains(driver.member());
        own.then(|| "it lists the primary as a standby".to_owned())
    });
    match problem {
        Some(reason) => Err(Error::Failed(format!(
            "invalid synchronous replication configuration {sync}: {reason}"
        ))),
        None => Ok(()),
    }
}
