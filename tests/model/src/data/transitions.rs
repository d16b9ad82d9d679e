//! Transitions of the data model: committed proposals, member steps, WAL streaming, client writes
//! and faults.

use std::fmt;
use std::sync::{Arc, Mutex};

use quorate_domain::mutant::{Mutant, without};
use quorate_domain::protocol::lineage::WalRelation;
use quorate_types::lock::MutexExt;
use quorate_types::{Epoch, Lsn};

use super::bounds::{Bounds, MEMBERS_MAX, MemberMutant, SyncChoice};
use super::proposals::{ProposalInput, ProposalKind};
use super::state::{
    DataCondition, DataState, ModelMember, ModelProcess, Violation, WalSender, name,
};
use super::tables::{InternTables, InternedCluster};
use super::wal::ModelWal;
use super::{member_steps, oracle};

/// Description of a transition, for traces.
#[derive(Clone, PartialEq)]
pub enum TransitionLabel {
    /// A proposal was committed.
    Committed(Arc<str>),
    /// An action of one member.
    Member(usize, &'static str),
    /// An action of one member, with a numeric argument.
    Numbered(usize, &'static str, u8),
    /// An action that involves a second member.
    With(usize, &'static str, usize),
}

impl fmt::Display for TransitionLabel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            TransitionLabel::Committed(text) => write!(f, "{text}"),
            TransitionLabel::Member(i, what) => write!(f, "{} {what}", name(*i)),
            TransitionLabel::Numbered(i, what, n) => write!(f, "{} {what} {n}", name(*i)),
            TransitionLabel::With(i, what, j) => write!(f, "{} {what} {}", name(*i), name(*j)),
        }
    }
}

/// The data model: its bounds and the tables that its states refer to.
pub struct DataModel {
    pub bounds: Bounds,
    /// Interned values that states refer to by index. Used by one thread at a time.
    pub tables: Mutex<InternTables>,
    initial: DataState,
}

/// Collects the successors of one state.
pub struct Successors<'a> {
    pub bounds: &'a Bounds,
    pub tables: &'a mut InternTables,
    pub from: &'a DataState,
    pub found: Vec<(TransitionLabel, DataState)>,
    /// Whether each successor is reached by a fault.
    pub faulty: Vec<bool>,
    fault: bool,
}

impl Successors<'_> {
    /// Adds a successor, unless it equals the current state or an earlier successor.
    pub fn add(&mut self, label: TransitionLabel, mut state: DataState) {
        oracle::normalize_and_check(self.bounds, self.tables, &mut state);
        if state != *self.from && self.found.iter().all(|(_, s)| *s != state) {
            self.found.push((label, state));
            self.faulty.push(self.fault);
        }
    }

    /// Adds a successor that is reached by a fault.
    pub fn add_fault(&mut self, label: TransitionLabel, state: DataState) {
        let fault = std::mem::replace(&mut self.fault, true);
        self.add(label, state);
        self.fault = fault;
    }
}

impl DataModel {
    /// Creates the model and its initial state.
    pub fn new(bounds: Bounds) -> Self {
        let mut tables = InternTables::new(&bounds);
        let mut state = DataState { cluster: tables.initial(), ..DataState::default() };
        for (i, member) in state.members.iter_mut().enumerate().take(bounds.members) {
            // The first member has bootstrapped but not yet been primary. The others have cloned
            // it.
            member.wal = ModelWal::initial();
            member.present = true;
            (member.held, member.ended) = if i == 0 { (1, 1) } else { (0, 0) };
        }
        for member in state.members.iter_mut().skip(bounds.members) {
            member.lost = true;
        }
        oracle::normalize_and_check(&bounds, &mut tables, &mut state);
        let mut model = Self { bounds, tables: Mutex::new(tables), initial: state };
        if !model.bounds.fresh {
            model.initial = model.first_active_state();
            for _ in 0..model.bounds.ahead {
                model.initial = model.with_local_write();
            }
        }
        let first_views = model.initial.members.map(|m| m.view);
        model.lock().first_views = first_views;
        model
    }

    /// Uses the model's own transitions to reach the state in which the first member is active in
    /// epoch 2 and all others follow it.
    fn first_active_state(&self) -> DataState {
        let mut state = self.initial;
        let member_count = self.bounds.members;
        for _ in 0..200 {
            let cluster = self.lock().cluster(state.cluster).clone();
            let open = matches!(state.members[0].process, ModelProcess::Primary { open: true, .. });
            let streams = |m: &ModelMember| {
                matches!(m.process, ModelProcess::Following { .. }) && m.wal == state.members[0].wal
            };
            if cluster.active && open && state.members[1..member_count].iter().all(streams) {
                return state;
            }
            let is_routine = |label: &TransitionLabel| match label {
                TransitionLabel::Committed(text) => {
                    !text.contains("closed")
                        && !text.contains("operator")
                        && !text.contains("changing")
                        && (cluster.open || text.starts_with("committed: a"))
                }
                TransitionLabel::Member(_, what) | TransitionLabel::Numbered(_, what, _) => {
                    *what != "writes"
                }
                TransitionLabel::With(..) => true,
            };
            let next = self.successors(&state);
            // All responsive members serve as evidence, so that the first configuration is the
            // intended one.
            let chosen =
                next.into_iter().filter(|(_, _, fault)| !fault).find(|(l, _, _)| is_routine(l));
            match chosen {
                Some((_, to, _)) => state = to,
                None => break,
            }
        }
        panic!("the initial state was not reached: {state:?}");
    }

    /// Returns the initial state plus one unreplicated write on the first member.
    fn with_local_write(&self) -> DataState {
        let writes = |label: &TransitionLabel| *label == TransitionLabel::Member(0, "writes");
        let found = self.successors(&self.initial).into_iter().find(|(label, _, _)| writes(label));
        found.map_or(self.initial, |(_, to, _)| to)
    }

    pub fn initial_state(&self) -> DataState {
        self.initial
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, InternTables> {
        self.tables.lock_unpoisoned()
    }

    /// Checks whether the holder of the active epoch is a primary that is open for writes.
    pub fn is_recovered(&self, s: &DataState) -> bool {
        let tables = self.lock();
        let cluster = tables.cluster(s.cluster);
        let run = s.members[cluster.holder].process;
        let opened = matches!(run, ModelProcess::Primary { epoch, open: true, .. } if epoch == cluster.epoch);
        cluster.open && cluster.active && opened
    }

    /// Checks whether the bounds allow no further epoch, have run out of configuration changes, or
    /// excuse a lost majority.
    pub fn is_at_bound(&self, s: &DataState) -> bool {
        let changed = self.bounds.changes > 0 && s.changes >= self.bounds.changes;
        let lost = |m: &&ModelMember| m.lost || !m.present || m.mark != DataCondition::Intact;
        let lost_count = s.members[..self.bounds.members].iter().filter(lost).count();
        let majority_lost =
            self.bounds.excuses_majority_loss && lost_count * 2 > self.bounds.members;
        changed || majority_lost || self.lock().cluster(s.cluster).epoch >= self.bounds.last_epoch
    }

    /// Returns every successor with its label and whether it is reached by a fault.
    pub fn successors(&self, state: &DataState) -> Vec<(TransitionLabel, DataState, bool)> {
        if state.violation != Violation::No {
            return Vec::new();
        }
        let mut tables = self.lock();
        let mut next = Successors {
            bounds: &self.bounds,
            tables: &mut tables,
            from: state,
            found: Vec::new(),
            faulty: Vec::new(),
            fault: false,
        };
        next.add_proposals();
        for i in 0..self.bounds.members {
            if !state.members[i].lost {
                next.add_member_steps(i);
            }
        }
        next.fault = true;
        if state.faults < self.bounds.faults {
            for i in 0..self.bounds.members {
                if !state.members[i].lost {
                    next.add_faults(i);
                }
            }
        }
        let Successors { found, faulty, .. } = next;
        found.into_iter().zip(faulty).map(|((l, s), f)| (l, s, f)).collect()
    }
}

impl Successors<'_> {
    fn add_proposals(&mut self) {
        let s = *self.from;
        let mut evidence = [0; MEMBERS_MAX];
        for (i, member) in s.members.iter().enumerate() {
            evidence[i] = member.evidence;
        }
        let mut streaming = [false; MEMBERS_MAX];
        if self.bounds.choice == SyncChoice::Planned {
            let InternedCluster { holder, active, .. } = *self.tables.cluster(s.cluster);
            for (i, member) in s.members.iter().enumerate() {
                streaming[i] = match self.bounds.waits_for_standbys && !active {
                    true => !member.lost && i != holder,
                    false => member.mark == DataCondition::Intact && oracle::streams(&s, i, holder),
                };
            }
        }
        let input = ProposalInput {
            cluster: s.cluster,
            promotion: s.reported_promotion,
            confirmed: s.reported_confirmed,
            evidence,
            streaming,
            may_change: s.changes < self.bounds.changes,
            may_operate: s.operations < self.bounds.operations,
        };
        let proposals = self.tables.proposals(input);
        for proposal in proposals.iter() {
            let mut to = s;
            to.cluster = proposal.to;
            match proposal.kind {
                ProposalKind::Change => to.changes += 1,
                ProposalKind::Operation => to.operations += 1,
                ProposalKind::Close | ProposalKind::Step => {}
            }
            // Closing an epoch that a healthy member holds counts as a clock or message fault.
            let fault = self.fault;
            self.fault = fault
                || proposal.kind == ProposalKind::Operation
                || self.closes_healthy_epoch(proposal.kind);
            self.add(TransitionLabel::Committed(proposal.text.clone()), to);
            self.fault = fault;
        }
    }

    fn closes_healthy_epoch(&self, kind: ProposalKind) -> bool {
        let cluster = self.tables.cluster(self.from.cluster);
        let holder = &self.from.members[cluster.holder];
        kind == ProposalKind::Close
            && !holder.lost
            && holder.guard == cluster.guard
            && holder.ended < cluster.epoch
    }

    fn add_member_steps(&mut self, i: usize) {
        let s = *self.from;
        let member = s.members[i];
        let latest_view = self.tables.cluster(s.cluster).views[i];
        if member.view != latest_view {
            let mut to = s;
            to.members[i].view = latest_view;
            self.add(TransitionLabel::Member(i, "receives the committed state"), to);
        }
        let step = self.tables.step(i, &member);
        member_steps::execute_step(self, i, &step);
        if self.bounds.catch_up {
            super::catch_up::catch_up(self, i);
        }
        match member.process {
            ModelProcess::Following { source, .. } => {
                self.add_streaming(i, usize::from(source));
                for other in 0..self.bounds.members {
                    if self.bounds.cascade && other != usize::from(source) {
                        self.add_streaming(i, other);
                    }
                }
            }
            ModelProcess::Primary { promoted: true, .. } => self.add_primary_steps(i),
            ModelProcess::Sealed { .. } if without(Mutant::NoSeal) => {
                for p in 0..self.bounds.members {
                    if s.members[p].primary() == Some(member.followed) {
                        self.add_streaming(i, p);
                    }
                }
            }
            _ => {}
        }
    }

    /// A standby connects or receives WAL.
    fn add_streaming(&mut self, i: usize, source: usize) {
        let s = *self.from;
        let (member, from) = (s.members[i], s.members[source]);
        if source == i || from.lost || !can_stream(self.bounds, &member, &from) {
            return;
        }
        let followed = matches!(member.process, ModelProcess::Following { source: s, .. } if usize::from(s) == source);
        if followed && from.primary().is_some() && from.senders[i].config == 0 {
            let mut to = s;
            connect(self.bounds, &mut to, i, source);
            self.add(TransitionLabel::With(i, "connects to", source), to);
            return;
        }
        for len in member.wal.len() + 1..=from.wal.len() {
            let mut to = s;
            to.members[i].wal = member.wal.continued(from.wal, len);
            if to.members[source].senders[i].config != 0 && self.bounds.half_open {
                to.members[source].senders[i].flushed = len;
            }
            self.add(TransitionLabel::Numbered(i, "has flushed WAL up to", len), to);
        }
    }

    /// Adds a primary's own transitions: client writes and walsender changes.
    fn add_primary_steps(&mut self, i: usize) {
        let s = *self.from;
        if s.writes < self.bounds.writes {
            let mut to = s;
            to.writes += 1;
            let wal = s.members[i].wal;
            to.members[i].wal = wal.with_write(wal.epoch(), to.writes);
            self.add(TransitionLabel::Member(i, "writes"), to);
        }
        for j in 0..self.bounds.members {
            let sender = s.members[i].senders[j];
            if sender.config == 0 {
                continue;
            }
            if sender.config != s.members[i].config {
                let mut to = s;
                to.members[i].senders[j].config = s.members[i].config;
                self.add(
                    TransitionLabel::With(i, "reloads its settings in the walsender for", j),
                    to,
                );
            }
            if self.bounds.half_open && !oracle::streams(&s, j, i) {
                let mut to = s;
                to.members[i].senders[j] = WalSender::default();
                self.add(TransitionLabel::With(i, "loses the walsender for", j), to);
            }
        }
    }

    fn add_faults(&mut self, i: usize) {
        let mut s = *self.from;
        s.faults += 1;
        let member = s.members[i];
        let runs = member.process != ModelProcess::Down;
        if self.bounds.crash && runs {
            let mut to = s;
            if self.bounds.without(MemberMutant::ReopensAfterCrash)
                && let ModelProcess::Primary { epoch, promoted: true, open: true, .. } =
                    member.process
            {
                // PostgreSQL recovers automatically and exposes everything that it had written.
                to.observed |= member.wal.writes_of(epoch, member.wal.len());
                to.members[i].senders = Default::default();
            } else {
                to.members[i].stop();
            }
            if self.bounds.without(MemberMutant::VolatilePromise) {
                to.members[i].promised = 0;
            }
            self.add(TransitionLabel::Member(i, "crashes"), to);
            if self.bounds.without(MemberMutant::VolatilePromise)
                || self.bounds.without(MemberMutant::OldViewAfterCrash)
            {
                to.members[i].view = self.first_view(i);
                self.add(TransitionLabel::Member(i, "crashes and receives a stale state"), to);
            }
        }
        if self.bounds.wipe && member.present {
            let mut to = s;
            to.members[i].stop();
            to.members[i].wal = ModelWal::default();
            to.members[i].present = false;
            self.add(TransitionLabel::Member(i, "loses its data directory"), to);
        }
        if self.bounds.wipe_all && (member.present || member.promised > 0) {
            let mut to = s;
            // The member has no state, and first receives what a quorum confirms.
            let view = self.tables.cluster(s.cluster).views[i];
            let ModelMember { evidence, .. } = member;
            to.members[i] = ModelMember { view, evidence, ..ModelMember::default() };
            self.add(TransitionLabel::Member(i, "loses its data directory and member record"), to);
            if member.present {
                let (wal, present, mark) = (member.wal, true, DataCondition::Copied(0));
                to.members[i] =
                    ModelMember { view, evidence, wal, present, mark, ..ModelMember::default() };
                self.add(TransitionLabel::Member(i, "loses its member record"), to);
            }
        }
        if member.present && member.mark == DataCondition::Intact {
            self.lose_wal(i, s);
        }
        if self.bounds.lose {
            let mut to = s;
            to.members[i].stop();
            to.members[i] =
                ModelMember { lost: true, evidence: member.evidence, ..ModelMember::default() };
            self.add(TransitionLabel::Member(i, "is permanently lost"), to);
        }
    }

    /// Adds the faults after which member `i` lacks WAL that was acknowledged in its name.
    fn lose_wal(&mut self, i: usize, s: DataState) {
        let member = s.members[i];
        let cluster = self.tables.cluster(s.cluster);
        let (view, holder, is_open) = (cluster.views[i], cluster.holder, cluster.open);
        let mark = |wal: ModelWal| member.flush_mark.max((wal.epoch(), wal.len()));
        for len in 1..member.wal.len() {
            let wal = member.wal.prefix(len);
            if self.bounds.damage {
                let mut to = s;
                to.members[i].stop();
                (to.members[i].wal, to.members[i].unreadable) = (wal, true);
                self.add(TransitionLabel::Numbered(i, "cannot read its WAL past", len), to);
            }
            if self.bounds.revert {
                let mut to = s;
                let (evidence, flush_mark) = (member.evidence, mark(member.wal));
                to.members[i] = ModelMember {
                    view,
                    evidence,
                    wal,
                    flush_mark,
                    present: true,
                    ..ModelMember::default()
                };
                self.add(
                    TransitionLabel::Numbered(i, "is reverted to a snapshot with WAL up to", len),
                    to,
                );
            }
        }
        let primary = s.members[holder];
        let (w, members) = self.tables.config(primary.senders[i].config);
        let is_current = is_open && primary.primary() == Some(self.tables.cluster(s.cluster).epoch);
        if self.bounds.clone && is_current && oracle::streams(&s, i, holder) && w == 1 && members[i]
        {
            let mut to = s;
            to.acknowledged |= primary.wal.writes_of(primary.wal.epoch(), primary.wal.len());
            to.members[i].flush_mark = mark(primary.wal);
            self.add(TransitionLabel::Member(i, "has a clone that acknowledges all WAL"), to);
        }
    }

    fn first_view(&self, i: usize) -> u16 {
        self.tables.first_views[i]
    }
}

/// Checks whether PostgreSQL takes the standby's WAL for a prefix of the source's.
pub fn can_stream(bounds: &Bounds, member: &ModelMember, from: &ModelMember) -> bool {
    let epoch = match member.process {
        ModelProcess::Following { epoch, .. } => epoch,
        _ => member.followed,
    };
    // A holder that is not promoted yet serves its WAL as a cascading standby.
    let is_its_primary =
        matches!(from.process, ModelProcess::Primary { epoch: e, .. } if e == epoch);
    let cascades =
        bounds.cascade && from.process != ModelProcess::Down && from.mark == DataCondition::Intact;
    if !(is_its_primary || cascades) || from.wal.len() < member.wal.len() {
        return false;
    }
    let own = member.wal;
    let lsn = Lsn(u64::from(own.len()));
    let wal_epoch = Epoch(u64::from(own.epoch()));
    // PostgreSQL can only compare timeline IDs.
    let lineage = from.wal.lineage();
    own.len() == 0 || lineage.relation_of(&own.lineage(), wal_epoch, lsn) == WalRelation::Prefix
}

/// Creates a walsender for the standby, with the primary's current setting.
pub fn connect(bounds: &Bounds, s: &mut DataState, i: usize, source: usize) {
    let flushed = if bounds.half_open { s.members[i].wal.len() } else { 0 };
    let config = s.members[source].config;
    s.members[source].senders[i] = WalSender { config, flushed };
}

/// Connects the standby if it can stream immediately.
pub fn connect_if_possible(bounds: &Bounds, s: &mut DataState, i: usize, source: usize) {
    let (member, from) = (s.members[i], s.members[source]);
    if source != i && from.primary().is_some() && can_stream(bounds, &member, &from) {
        connect(bounds, s, i, source);
    }
}
