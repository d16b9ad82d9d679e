//! Executes the steps that production's `reconcile` chooses for a member, as the agent's worker
//! does.
//!
//! A step is atomic if its intermediate states are reachable in other ways. For example, a crash
//! between writing the record and its effect is modeled as the whole step followed by a crash.

use quorate_domain::member::data_identity::DurableLsn;
use quorate_domain::member::promotion::announced_lineage;
use quorate_domain::mutant::{Mutant, without};
use quorate_domain::protocol::flushed::has_regressed;
use quorate_types::Lsn;

use super::bounds::MemberMutant;
use super::next_step::MemberStep;
use super::state::{DataCondition, DataState, ModelProcess, WalSender};
use super::transitions::{Successors, TransitionLabel, can_stream, connect_if_possible};
use super::wal::ModelWal;
use super::{oracle, tables};

/// Adds the successor states in which member `i` has executed `step`.
pub fn execute_step(next: &mut Successors<'_>, i: usize, step: &MemberStep) {
    let mut to = *next.from;
    match *step {
        MemberStep::Nothing => {}
        MemberStep::End => {
            to.members[i].stop();
            next.add(TransitionLabel::Member(i, "stops as primary"), to);
        }
        MemberStep::Disown(epoch) => {
            let member = &mut to.members[i];
            member.ended = member.ended.max(epoch);
            next.add(TransitionLabel::Numbered(i, "declines epoch", epoch), to);
        }
        MemberStep::StartSealed(promise) => {
            let guard = free_guard(next, i);
            to.members[i].guard = guard;
            seal(next, &mut to, i, promise);
            next.add(TransitionLabel::Numbered(i, "starts sealed for epoch", promise), to);
        }
        MemberStep::Seal(promise) => {
            seal(next, &mut to, i, promise);
            next.add(TransitionLabel::Numbered(i, "is sealed for epoch", promise), to);
        }
        MemberStep::Accept(epoch) => {
            let cluster = next.tables.cluster(to.cluster);
            let member = &mut to.members[i];
            member.held = member.held.max(epoch);
            member.promised = member.promised.max(epoch);
            // A closed epoch never reopens, so a renewal is acknowledged now or never.
            let leased = cluster.open && cluster.epoch == epoch && cluster.guard == member.guard;
            member.process = ModelProcess::Primary {
                epoch,
                leased: leased || without(Mutant::NoLease),
                promoted: false,
                open: false,
                confirmed: 0,
            };
            next.add(TransitionLabel::Numbered(i, "accepts epoch", epoch), to);
        }
        MemberStep::Promote(epoch, config) => {
            if next.bounds.announce {
                announce(next, to, i, epoch);
            }
            promote(next, to, i, epoch, config);
            if next.bounds.catch_up {
                to.members[i].stop();
                next.add_fault(
                    TransitionLabel::Numbered(i, "fails its promotion in epoch", epoch),
                    to,
                );
            }
        }
        MemberStep::Confirm(config, list) => confirm_sync(next, to, i, config, list),
        MemberStep::Open(config) => {
            let member = &mut to.members[i];
            if let ModelProcess::Primary { open, .. } = &mut member.process {
                *open = true;
            }
            member.config = config;
            next.add(TransitionLabel::Member(i, "starts accepting writes"), to);
        }
        MemberStep::HandOver(target) => {
            // The stop is either clean, sending all WAL to a connected target, or a kill.
            let target = usize::from(target);
            if oracle::streams(&to, target, i) {
                to.members[target].wal =
                    to.members[target].wal.continued(to.members[i].wal, to.members[i].wal.len());
            }
            oracle::acknowledge(next.bounds, next.tables, &mut to);
            to.members[i].stop();
            next.add(TransitionLabel::With(i, "shuts down for a switchover to", target), to);
            let mut to = *next.from;
            to.members[i].stop();
            next.add(TransitionLabel::With(i, "is killed during a switchover to", target), to);
        }
        MemberStep::Follow(epoch, source) => {
            follow(next, &mut to, i, epoch, source);
            next.add(TransitionLabel::With(i, "follows", usize::from(source)), to);
        }
        MemberStep::StartFollowing(epoch, source) => {
            to.members[i].guard = free_guard(next, i);
            to.members[i].promised = to.members[i].promised.max(epoch);
            follow(next, &mut to, i, epoch, source);
            next.add(TransitionLabel::With(i, "starts as a standby of", usize::from(source)), to);
        }
        MemberStep::Rewind(epoch, source) => {
            replace_data(next, i, epoch, usize::from(source), true)
        }
        MemberStep::Clone(epoch, source) => {
            replace_data(next, i, epoch, usize::from(source), false)
        }
        MemberStep::ProveCopy => prove_copy(next, to, i),
    }
}

/// Returns the smallest guard incarnation number that nothing refers to.
fn free_guard(next: &Successors<'_>, i: usize) -> u8 {
    let member = &next.from.members[i];
    let cluster = next.tables.cluster(next.from.cluster);
    let granted = if cluster.holder == i { cluster.guard } else { 0 };
    let reported = if member.evidence == 0 { 0 } else { next.tables.guard_of(member.evidence) };
    let viewed = next.tables.guard_in_view(member.view);
    (1..).find(|n| ![granted, reported, viewed, member.guard].contains(n)).unwrap_or(u8::MAX)
}

/// Checks whether data with this mark counts in quorums.
fn counts_in_quorum(mark: DataCondition) -> bool {
    mark == DataCondition::Intact || without(Mutant::ReplacedCounts)
}

/// Records the promise, seals the standby and reports its LSN.
fn seal(next: &mut Successors<'_>, to: &mut DataState, i: usize, promise: u8) {
    let member = &mut to.members[i];
    member.promised = member.promised.max(promise);
    member.process = ModelProcess::Sealed { promise };
    if member.wal.epoch() > member.promised {
        // The member has WAL of an epoch that it never promised, so none of its data is trusted.
        member.stop();
        (member.mark, member.held) = (DataCondition::Replacing, 0);
        return;
    }
    let is_damaged =
        std::mem::take(&mut member.unreadable) && !without(Mutant::UnreadableWalCounts);
    let (epoch, lsn) = std::mem::take(&mut member.flush_mark);
    let flushed = DurableLsn { epoch: tables::epoch(epoch), lsn: Lsn(lsn.into()) };
    let end = Lsn(member.wal.len().into());
    let is_short = is_damaged || has_regressed(flushed, tables::epoch(member.wal.epoch()), end);
    if is_short && member.mark == DataCondition::Intact {
        (member.mark, member.held) = (DataCondition::Copied(member.wal.epoch()), 0);
    }
    if counts_in_quorum(member.mark) {
        let wal_epoch = if next.bounds.without(MemberMutant::FollowedEpochCounts) {
            member.wal.epoch().max(member.followed)
        } else {
            member.wal.epoch()
        };
        let (guard, promised, held, wal) = (member.guard, member.promised, member.held, member.wal);
        member.evidence = next.tables.evidence_id(i, guard, promised, held, wal_epoch, wal);
    }
}

fn follow(next: &Successors<'_>, to: &mut DataState, i: usize, epoch: u8, source: u8) {
    let member = &mut to.members[i];
    member.process = ModelProcess::Following { epoch, source };
    if next.bounds.without(MemberMutant::FollowedEpochCounts) || without(Mutant::NoSeal) {
        member.followed = epoch;
    }
    connect_if_possible(next.bounds, to, i, usize::from(source));
}

/// Reports the lineage that the promotion will have, wherever production does.
fn announce(next: &mut Successors<'_>, mut to: DataState, i: usize, epoch: u8) {
    let m = to.members[i];
    let own = next.tables.sealed(i, m.guard, m.promised, m.held, m.wal.epoch(), m.wal);
    let cluster = next.tables.cluster(to.cluster);
    let announced =
        cluster.control.clusters.values().find_map(|s| announced_lineage(s, &own, false));
    if let Some(lineage) = announced.filter(|_| cluster.epoch == epoch) {
        to.reported_promotion = m.wal.with_start(epoch);
        assert_eq!(lineage, to.reported_promotion.lineage(), "the promotion forks elsewhere");
        next.add(TransitionLabel::Numbered(i, "announces timeline", epoch), to);
    }
}

fn promote(next: &mut Successors<'_>, mut to: DataState, i: usize, epoch: u8, config: u16) {
    let asynchronous = next.tables.asynchronous();
    let member = &mut to.members[i];
    let number = match next.bounds.without(MemberMutant::NextFreeTimeline) {
        true => member.wal.epoch() + 1,
        false => epoch,
    };
    member.wal = member.wal.with_start(number);
    member.config = match next.bounds.without(MemberMutant::NamesAfterPromotion) {
        true => asynchronous,
        false => config,
    };
    member.senders = Default::default();
    let wal = member.wal;
    if let ModelProcess::Primary { promoted, .. } = &mut member.process {
        *promoted = true;
    }
    let cluster = next.tables.cluster(to.cluster);
    if cluster.open && cluster.epoch == epoch && cluster.holder == i {
        to.reported_promotion = wal;
    }
    next.add(TransitionLabel::Numbered(i, "is promoted to timeline", number), to);
}

/// Writes the newest synchronous configuration or, if it is already written, tries to pass the
/// barrier.
fn confirm_sync(next: &mut Successors<'_>, mut to: DataState, i: usize, config: u16, list: u16) {
    if to.members[i].config != config {
        to.members[i].config = config;
        next.add(TransitionLabel::Member(i, "applies the newest synchronous configuration"), to);
        return;
    }
    let (w, members) = next.tables.config(config);
    let own = to.members[i];
    let ModelProcess::Primary { epoch, open, .. } = own.process else { return };
    let senders: Vec<(usize, WalSender)> =
        own.senders.iter().copied().enumerate().filter(|(_, s)| s.config != 0).collect();
    let refreshed = senders.iter().all(|(_, s)| s.config == config)
        || next.bounds.without(MemberMutant::BarrierBeforeRefresh);
    let confirmed = senders
        .iter()
        .filter(|(j, _)| members[*j] && oracle::streams(&to, *j, i))
        .filter(|(j, _)| to.members[*j].wal.len() >= own.wal.len())
        .count();
    let skip_barrier = match open {
        true => without(Mutant::ChangeEndsUnconfirmed),
        false => without(Mutant::NoBarrier),
    };
    if !(skip_barrier || refreshed && confirmed >= w) {
        return;
    }
    if let ModelProcess::Primary { confirmed, .. } = &mut to.members[i].process {
        *confirmed = list;
    }
    let cluster = next.tables.cluster(to.cluster);
    if cluster.open && cluster.epoch == epoch && cluster.holder == i {
        to.reported_confirmed = list;
    }
    next.add(
        TransitionLabel::Member(i, "confirms the newest synchronous configuration with a barrier"),
        to,
    );
}

/// Stops the member and rewinds or clones its data, possibly with an interruption halfway.
fn replace_data(next: &mut Successors<'_>, i: usize, epoch: u8, source: usize, rewind: bool) {
    let any_source = next.bounds.cascade && !rewind;
    for from in 0..next.bounds.members {
        let data = next.from.members[from];
        let good = from == source && data.primary() == Some(epoch);
        let other = any_source
            && data.mark == DataCondition::Intact
            && data.present
            && data.process != ModelProcess::Down;
        if from == i || data.lost || !(good || other) {
            continue;
        }
        let mut to = *next.from;
        let member = &mut to.members[i];
        member.stop();
        member.promised = member.promised.max(epoch);
        member.held = 0;
        let own = member.wal;
        (member.wal, member.present) = (ModelWal::default(), true);
        if next.bounds.interrupt && to.faults < next.bounds.faults {
            let mut half = to;
            half.faults += 1;
            half.members[i].mark = DataCondition::Replacing;
            // The partial data is worthless, but the start of the WAL may be readable.
            half.members[i].wal = data.wal.prefix(1);
            next.add_fault(
                TransitionLabel::Member(i, "is interrupted during a rewind or re-clone"),
                half,
            );
        }
        let member = &mut to.members[i];
        member.wal = if rewind && good { common_prefix(own, data.wal) } else { data.wal };
        member.mark = match without(Mutant::CopyCountsAtOnce) {
            true => DataCondition::Intact,
            false => DataCondition::Copied(epoch),
        };
        let what = if rewind { "is rewound to" } else { "is re-cloned from" };
        next.add(TransitionLabel::With(i, what, from), to);
    }
}

/// Returns the longest common prefix of two WALs.
fn common_prefix(own: ModelWal, other: ModelWal) -> ModelWal {
    let len = (0..=own.len().min(other.len()))
        .rev()
        .find(|len| own.prefix(*len) == other.prefix(*len))
        .unwrap_or(0);
    own.prefix(len)
}

/// A copy counts once it has flushed past an LSN that the primary had after the copy finished.
/// Querying that LSN and reaching it in one step loses no behavior: the standby could have streamed
/// up to it before the primary continued.
fn prove_copy(next: &mut Successors<'_>, mut to: DataState, i: usize) {
    let ModelProcess::Following { epoch, source } = to.members[i].process else { return };
    let primary = to.members[usize::from(source)];
    let streams = can_stream(next.bounds, &to.members[i], &primary);
    if primary.primary() == Some(epoch) && streams && to.members[i].wal.len() >= primary.wal.len() {
        to.members[i].mark = DataCondition::Intact;
        next.add(TransitionLabel::Member(i, "has verified its cloned data"), to);
    }
}
