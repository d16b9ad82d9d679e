//! The steps of a change of leadership, and of what keeps standbys ready for one: what is asked of
//! PostgreSQL, and in which order.
//!
//! Owns that order, on which it rests that no acknowledged write is lost. Behind [`Server`] and
//! [`Driver`] stands a real PostgreSQL (`agent::database`) or a simulated one, which offer single calls
//! and know nothing of the order: so the simulator plays these steps themselves, and leaves their
//! rules out one at a time (`domain::mutant`).
//!
//! ```text
//!   seal       a standby takes no more WAL, and its position is final
//!   promote    names and hold in force, older walsenders ended, the epoch's timeline, and no other
//!   confirm    every walsender runs with the names (walsenders), enough standbys have this epoch
//!              (barrier)
//!   open       the hold on writes is lifted, where all that is still so
//!   settings   a primary's settings, written and in force
//!   ready      what the last checkpoint would have to write is written before a stop
//!   stop       the target has everything, then the server ends in order, or its tree is killed
//!   slots      between such changes: which slots the other members have here
//!   source     whether another member can be followed or copied from
//!   following  why a standby gets no WAL
//! ```

pub mod barrier;
pub mod confirm;
pub mod following;
pub mod open;
pub mod promote;
pub mod ready;
pub mod seal;
mod settings;
pub mod slots;
pub mod source;
pub mod stop;
mod walsenders;

use std::future::Future;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use quorate_domain::lineage::Lineage;
use quorate_domain::sync::SyncConfig;
use quorate_host::clock::Clock;
use quorate_types::shown::{PrimaryStatus, StandbyStatus, Walsender};
use quorate_types::{BootTime, Epoch, GuardId, Lsn, MemberName, Timeline};

use crate::driver::Error;
pub use ready::{Readying, Sight};
pub use settings::InForce;
pub use walsenders::{NAMES_CHANGED, Walsenders};

type Result<T> = std::result::Result<T, Error>;

/// A reading of CLOCK_MONOTONIC, from whatever beginning. It stands still while the machine is
/// suspended: nobody is given up for a time in which nothing was seen of it.
pub type Awake = Duration;

/// A running PostgreSQL, by one call each: what it says, what it does itself, and the histories in its
/// log. Every call has a deadline of its own. What cannot be asked now is [`Error::NotReady`].
pub trait Server: Send {
    /// How often the startup process of a sealed standby looks for more WAL.
    const SEALED_RETRY: Duration;

    /// Time on this machine.
    fn now(&self) -> BootTime;

    /// The server's own clock, in microseconds since 1970.
    fn clock_us(&mut self) -> impl Future<Output = Result<i64>> + Send;

    // ---- the session ----

    /// Whether a session can be had. It can not where all connections are taken, or nobody is let in.
    fn lets_in(&mut self) -> impl Future<Output = Result<bool>> + Send;

    /// Ends the session; the next call begins another.
    fn leave(&mut self);

    // ---- what it says ----

    /// Whether it is a standby.
    fn is_in_recovery(&mut self) -> impl Future<Output = Result<bool>> + Send;

    /// What a standby shows of itself.
    fn standby_status(&mut self) -> impl Future<Output = Result<StandbyStatus>> + Send;

    /// What a primary shows of itself.
    fn primary_status(&mut self) -> impl Future<Output = Result<PrimaryStatus>> + Send;

    /// The timeline that a primary writes, exact from the end of recovery on.
    fn current_timeline(&mut self) -> impl Future<Output = Result<Timeline>> + Send;

    /// When this session's settings were loaded, in microseconds since 1970 on the server's clock.
    fn loaded_us(&mut self) -> impl Future<Output = Result<i64>> + Send;

    // ---- what it does ----

    /// Makes every process read its settings again. It returns before they have.
    fn reload(&mut self) -> impl Future<Output = Result<()>> + Send;

    /// Ends a pause of replay.
    fn resume_replay(&mut self) -> impl Future<Output = Result<()>> + Send;

    /// Ends client sessions that can hold replay up: those in a transaction.
    fn end_transactions(&mut self) -> impl Future<Output = Result<()>> + Send;

    /// Ends client sessions except our own: those begun before `before_us` on the server's clock, or
    /// all. Returns how many were still there.
    fn end_clients(&mut self, before_us: Option<i64>) -> impl Future<Output = Result<u64>> + Send;

    /// Ends one walsender, if it is there.
    fn end_walsender(&mut self, pid: i32) -> impl Future<Output = Result<()>> + Send;

    /// Asks for a promotion, and does not wait for it.
    fn request_promotion(&mut self) -> impl Future<Output = Result<()>> + Send;

    /// Writes a record and flushes it here, waiting for nobody. Returns the position behind it.
    fn emit(&mut self) -> impl Future<Output = Result<Lsn>> + Send;

    // ---- the histories in its log ----

    /// Makes sure that a standby of timeline `own` takes the number `wanted` when it is promoted.
    fn fill_below(
        &mut self,
        own: Timeline,
        wanted: Timeline,
    ) -> impl Future<Output = Result<()>> + Send;

    /// Where each epoch of `timeline` begins; `None` where it has no history.
    fn lineage(
        &mut self,
        timeline: Timeline,
    ) -> impl Future<Output = Result<Option<Lineage>>> + Send;
}

/// What the driver of a member does for a step beside its server, by one call each.
pub trait Driver: Sync {
    /// How it speaks to the server.
    type Server: Server;

    /// The guard whose process tree runs.
    ///
    /// # Errors
    /// None does.
    fn guard(&self) -> Result<GuardId>;

    /// The member itself.
    fn member(&self) -> &MemberName;

    /// The major version of its PostgreSQL.
    fn major(&self) -> u32;

    /// `synchronous_standby_names` of a synchronous configuration.
    fn names(&self, sync: &SyncConfig) -> String;

    /// The name that a member streams under, its private one or its own.
    fn name(&self, member: &MemberName, private: bool) -> String;

    /// What is known of the walsenders. It is to be forgotten with the process tree.
    fn walsenders<T>(&self, look: impl FnOnce(&mut Walsenders) -> T) -> T;

    // ---- settings ----

    /// Writes the settings of a standby that takes WAL from nobody, and has them read. It returns
    /// before every process has them.
    fn write_sealed(
        &self,
        server: &mut Self::Server,
        promise: Epoch,
    ) -> impl Future<Output = Result<()>> + Send;

    /// The same for a primary. `held` is whether it holds writes back.
    fn write_primary(
        &self,
        server: &mut Self::Server,
        epoch: Epoch,
        sync: &SyncConfig,
        held: bool,
    ) -> impl Future<Output = Result<()>> + Send;

    /// The settings that a new session gets: what the postmaster starts from now on has them as well.
    fn in_force(&self) -> impl Future<Output = Result<InForce>> + Send;

    // ---- the rest ----

    /// Makes the slot of a member where none serves it. `urgent`: without it there is no primary.
    fn make_slot(
        &self,
        server: &mut Self::Server,
        member: &MemberName,
        urgent: bool,
    ) -> impl Future<Output = Result<()>> + Send;

    /// Kills the process tree.
    fn kill(&self) -> impl Future<Output = Result<()>> + Send;

    /// Whether a standby that does not come to rest is seen to work. `last` is what it showed last.
    fn gets_on(&self, last: &StandbyStatus) -> impl Future<Output = bool> + Send;

    /// The timeline that wrote the last byte before `lsn`.
    fn timeline_at(&self, lsn: Lsn) -> impl Future<Output = Result<Timeline>> + Send;

    /// The evidence, if complete records follow the end of replay, which is on `timeline`. An incomplete last record is none.
    fn unreadable_wal(
        &self,
        timeline: Timeline,
        replayed: Lsn,
        received: Option<Lsn>,
    ) -> impl Future<Output = Result<Option<String>>> + Send;

    /// Too few standbys confirm: does what they may wait for, beside everything else.
    fn help_standbys(&self);

    /// The newest epoch that was followed with this data, with a record of it or without. Nothing may
    /// rest on it: it is there for a simulation that shows why.
    fn followed(&self) -> Epoch {
        Epoch::default()
    }
}

/// The process tree of a running server, by one call each, as an ordered stop needs it.
pub trait Postmaster: Sync {
    /// Time on this machine.
    type Clock: Clock + Clone;
    /// Who writes checkpoints.
    type Checkpoints: Checkpoints;

    /// The clock of this machine.
    fn clock(&self) -> Self::Clock;

    /// The member itself.
    fn member(&self) -> &MemberName;

    /// Whether this walsender serves the walreceiver of `member`.
    fn serves(&self, walsender: &Walsender, member: &MemberName) -> bool;

    /// A session of its own for checkpoints.
    fn checkpoints(&self) -> Self::Checkpoints;

    /// The checkpoints that are written before a stop. To be forgotten with the process tree.
    fn readying<T>(&self, look: impl FnOnce(&mut Option<Readying>) -> T) -> T;

    /// What a checkpoint needs, at one time: two equal ones mean that nothing was done in between.
    fn see_checkpoint(&self) -> impl Future<Output = Sight> + Send;

    /// Whether it was told to end in order, and gets on with it.
    fn stopping(&self) -> &AtomicBool;

    /// Tells it to end in order, without waiting for its clients.
    fn begin_stop(&self) -> impl Future<Output = Result<()>> + Send;

    /// Waits until it has ended, for so long at most. Returns whether it has.
    fn ends_within(&self, wait: Duration) -> impl Future<Output = bool> + Send;

    /// Whether a primary is known to have written its last checkpoint.
    fn is_shut_down(&self) -> impl Future<Output = Result<bool>> + Send;

    /// Kills the process tree, and waits until the postmaster has ended.
    fn kill_and_wait(&self) -> impl Future<Output = Result<()>> + Send;
}

/// A session that writes checkpoints, and outlives whoever asked for them.
pub trait Checkpoints: Send + 'static {
    /// Writes one, which may take `patience`. `false` where nobody is let in.
    fn checkpoint(&mut self, patience: Duration) -> impl Future<Output = Result<bool>> + Send;
}

/// A step that did not end: whether it was done is not known.
fn timed_out(what: impl Into<String>, after: Duration) -> Error {
    Error::TimedOut { what: what.into(), seconds: after.as_secs_f64().ceil() as u64 }
}

/// Refuses a synchronous configuration that this member cannot run with.
fn check(driver: &impl Driver, sync: &SyncConfig) -> Result<()> {
    let problem = sync.problem().or_else(|| {
        let own = sync.members.contains(driver.member());
        own.then(|| "the primary itself is one of its standbys".to_owned())
    });
    match problem {
        Some(why) => Err(Error::Failed(format!("the configuration {sync} is invalid: {why}"))),
        None => Ok(()),
    }
}
