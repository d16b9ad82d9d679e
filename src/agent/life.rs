//! What is known of a member for a time only: each part ends as a whole, with what it is about.

use quorate_domain::alarm::NoticeCode;
use quorate_domain::lease::HolderLease;
use quorate_domain::lineage::Lineage;
use quorate_domain::observation::{
    AbandonedCopy, ClientSlot, Fencing, Reloaded, Restored, Service,
};
use quorate_domain::place::Reached;
use quorate_domain::specification::SettingsReport;
use quorate_types::{BootTime, Epoch, GuardId, Lsn};

use crate::driver::Seen;
use crate::hooks::Role;

/// Problems of a server that runs, by what they concern.
pub(super) const OF_LIFE: &[&str] = &["handover", "lease", "maintenance", "settings"];

/// The PostgreSQL that runs, until it is proven that nothing of it is left. Where it leads, it does so
/// for one epoch, which ends with it.
#[derive(Default)]
pub(super) struct Life {
    pub guard: Option<GuardId>,
    pub fencing: Fencing,
    /// Whether it was ever seen to answer.
    pub was_ready: bool,
    /// What it was last seen to be.
    pub seen: Option<Seen>,
    /// How it serves its clients.
    pub service: Service,
    /// What it runs with of the specification.
    pub settings: SettingsReport,
    /// Slots of clients that it has.
    pub slots: Vec<ClientSlot>,
    /// On a primary: the first few unlogged tables.
    pub unlogged_tables: Vec<String>,
    /// Why the standby must restart at once: it cannot stream with the binaries that it runs.
    pub restart_due: Option<String>,
    /// Whether the primary has to be given up.
    pub hung: bool,
    /// The epoch that the renewer claims.
    pub claim: Option<(Epoch, GuardId)>,
    pub lease: Option<HolderLease>,
    /// Whether its peers keep the lease.
    pub kept: bool,
    /// The epoch whose lease a controller refused: peers do not keep that.
    pub refused: Option<Epoch>,
    /// Where each epoch begins, once promoted.
    pub lineage: Option<Lineage>,
    /// The epoch that ends with it, and whether by itself.
    pub ending: Option<(Epoch, bool)>,
}

/// What was found out about the data that is there, beside what its record says. It ends once other
/// data is to be there.
#[derive(Default)]
pub(super) struct Symptoms {
    /// Whether it needs nothing more of what it was copied from.
    pub consistent: bool,
    pub rewind_failed: bool,
    pub source_lacks_wal: bool,
    /// The newest position that it was seen to have flushed. The record has it only once a minute.
    pub flushed: Option<Reached>,
    /// How often in a row it was found to have turned to a timeline that is not agreed.
    pub astray: u32,
    /// How often in a row PostgreSQL ended before it was ready, and when it first did.
    pub startup_deaths: u32,
    pub dying_since: BootTime,
    /// Whether that is to blame on the data.
    pub unstartable: bool,
    /// Why it is not to be trusted, where it has WAL that nobody was granted to write, and as what that
    /// is told.
    pub distrusted: Option<(Option<NoticeCode>, String)>,
}

impl Symptoms {
    /// Notes that PostgreSQL has ended by itself, and whether that was before it was ready.
    pub fn note_end(&mut self, unready: bool, now: BootTime) {
        if self.startup_deaths == 0 {
            self.dying_since = now;
        }
        self.startup_deaths = if unready { self.startup_deaths.saturating_add(1) } else { 0 };
    }
}

/// What is known by the numbers of epochs and operations. A cluster that is made anew counts from the
/// beginning.
#[derive(Default)]
pub(super) struct Past {
    /// How the last epoch that ended here ended, as hooks are told it.
    pub role_ended: Option<(Role, Epoch)>,
    /// Whether it ended by itself.
    pub crashed: bool,
    /// Whether the hook after the bootstrap was begun in this run of the agent, and has succeeded.
    pub bootstrap_hook_ran: bool,
    pub bootstrap_hook_done: bool,
    /// The epoch before whose promotion the operator's program has run.
    pub hooked: Option<Epoch>,
    /// How far a primary was when it last said so, and in which epoch.
    pub primary_end: Option<(Epoch, Lsn)>,
    /// What became of the last reload that the operator asked for.
    pub reloaded: Option<Reloaded>,
    /// The last reinitialization for which every source failed.
    pub abandoned_copy: Option<AbandonedCopy>,
    /// What was found of data that was restored for the last operation by which it is to take over.
    pub restored: Option<Restored>,
    /// The operation by which the operator accepts loss, and since when it is known.
    pub word: Option<(u64, BootTime)>,
}
