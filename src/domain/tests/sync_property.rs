//! Property tests of synchronous configurations. They check the read quorum that a failover needs
//! against a brute-force definition, promotions and configuration changes against the full history
//! of configurations, and `apply` under arbitrary commands.

use std::collections::BTreeSet;

use proptest::collection::vec;
use proptest::prelude::*;
use quorate_types::{Epoch, GuardId, Lsn, MemberName, NodeName, SystemId};

use crate::fixture::{
    self, Bench, SYSTEM, TERM, activation, grant, guard, holder, m, numbered, promotion, sealed,
    spec,
};
use crate::protocol::candidate::{GrantProof, choose};
use crate::protocol::lineage::Lineage;
use crate::protocol::sync_config::{SyncConfig, configs_to_cover, still_able_to_commit, uncovered};
use crate::state::alarm::{Alarm, AlarmCode};
use crate::state::command::{Change, CommandReply, Grant, GrantBasis};
use crate::state::observation::{ReportSequence, SealedState};
use crate::state::{CloseReason, ClusterPhase, OperationOutcome, SynchronousMode, Tags};

/// Member names, in bit mask order.
pub const NAMES: [&str; 7] = ["a", "b", "c", "d", "e", "f", "g"];

/// Configures `n` test cases, multiplied by `QUORATE_PROPTEST_CASES`.
pub fn cases(n: u32) -> ProptestConfig {
    let text = std::env::var("QUORATE_PROPTEST_CASES").ok();
    let times = text.and_then(|t| t.parse::<u32>().ok()).unwrap_or(1).max(1);
    ProptestConfig {
        cases: n.saturating_mul(times),
        failure_persistence: None,
        ..ProptestConfig::default()
    }
}

/// Returns the members whose bits are set.
pub fn subset(bits: u8) -> BTreeSet<MemberName> {
    let chosen = NAMES.iter().enumerate().filter(|(i, _)| bits & (1 << i) != 0);
    chosen.map(|(_, name)| m(name)).collect()
}

pub fn bit(member: &MemberName) -> u8 {
    let index = NAMES.iter().position(|name| *name == member.as_str());
    index.map_or(0, |i| 1 << i)
}

/// Returns the bit mask of a set of members.
pub fn bits<'a>(members: impl IntoIterator<Item = &'a MemberName>) -> u8 {
    members.into_iter().fold(0, |sum, member| sum | bit(member))
}

/// Builds the valid synchronous configuration closest to the arguments. About half of the results
/// use `FIRST`, which must not affect which members a failover needs.
pub fn config(epoch: u64, w: u32, members: BTreeSet<MemberName>) -> SyncConfig {
    let w = w.min(members.len() as u32);
    let members = if w == 0 { BTreeSet::new() } else { members };
    let mut sync = SyncConfig { w, members, ..fixture::any(epoch, 0, "") };
    if w > 0 && sync.members.len().is_multiple_of(2) {
        sync.order = sync.members.iter().rev().cloned().collect();
    }
    sync
}

/// Checks from first principles whether the members in `evidence` have every commit that `w` of the
/// standbys `n` acknowledged in `epoch`: either they intersect every set of `w` standbys, or one of
/// them is known to have all commits.
fn contains_all_commits(epoch: Epoch, w: u32, n: u8, evidence: &[SealedState]) -> bool {
    let read = bits(evidence.iter().map(|s| &s.member));
    let witness = |s: &SealedState| s.wal_epoch > epoch || (s.held.0 != 0 && s.held >= epoch);
    let write_sets = (0..128u8).filter(|set| set & !n == 0 && set.count_ones() == w);
    evidence.iter().any(witness) || write_sets.map(|set| set & read).all(|met| met != 0)
}

/// Checks whether the members in `evidence` have all acknowledged commits, for every mixture of an
/// epoch's synchronous configurations that the primary's walsenders could have used.
pub fn covered_by_brute_force(in_force: &[SyncConfig], evidence: &[SealedState]) -> bool {
    let epochs: BTreeSet<Epoch> = in_force.iter().map(|c| c.epoch).collect();
    epochs.into_iter().all(|epoch| {
        let of_epoch: Vec<&SyncConfig> = in_force.iter().filter(|c| c.epoch == epoch).collect();
        mixtures(&of_epoch).into_iter().all(|(w, n)| contains_all_commits(epoch, w, n, evidence))
    })
}

/// Returns the smallest write quorum and the union of the standbys for every non-empty subset of
/// the synchronous configurations.
fn mixtures(configs: &[&SyncConfig]) -> Vec<(u32, u8)> {
    let sets = 1..1u32 << configs.len();
    let mixture = |set: u32| {
        let chosen = || configs.iter().enumerate().filter(move |(i, _)| set & (1 << i) != 0);
        let w = chosen().map(|(_, c)| c.w).min().unwrap_or(0);
        (w, chosen().fold(0, |n, (_, c)| n | bits(&c.members)))
    };
    sets.map(mixture).collect()
}

fn covered(in_force: &[SyncConfig], evidence: &[SealedState]) -> bool {
    uncovered(in_force, &evidence.iter().collect::<Vec<_>>()).is_empty()
}

/// Builds the failover reports (sealed states) of members that were never primary and whose WAL
/// ends in `wal_epoch`.
fn sealed_standbys(bits: u8, wal_epoch: u64) -> Vec<SealedState> {
    subset(bits).iter().map(|x| sealed(x.as_str(), 99, wal_epoch, 100)).collect()
}

fn any_config(epoch: impl Strategy<Value = u64>) -> impl Strategy<Value = SyncConfig> {
    (epoch, 0u32..=4, 0u8..128).prop_map(|(epoch, w, n)| config(epoch, w, subset(n)))
}

/// Generates failover reports (sealed states) for a subset of the members. Few are former
/// primaries, and few have WAL of a recent epoch.
fn any_evidence() -> impl Strategy<Value = Vec<SealedState>> {
    let one = (
        any::<bool>(),
        prop_oneof![8 => Just(0u64), 1 => 1u64..8],
        prop_oneof![8 => Just(1u64), 1 => 2u64..8],
    );
    vec(one, NAMES.len()).prop_map(|list| {
        let present = NAMES.iter().zip(list).filter(|(_, (present, _, _))| *present);
        present.map(|(name, (_, held, wal))| holder(name, 99, wal, 100, held)).collect()
    })
}

proptest! {
    #![proptest_config(cases(256))]

    /// `still_able_to_commit` is empty exactly when, under every mixture of synchronous
    /// configurations, too few standbys still accept WAL (are unsealed) to acknowledge a commit.
    /// The sealed members then also form a read quorum.
    #[test]
    fn ack_blocking_matches_brute_force(
        in_force in vec(any_config(3u64..6), 1..5), evidence in any_evidence(),
    ) {
        let read = bits(evidence.iter().map(|s| &s.member));
        let acknowledges = |(w, n): (u32, u8)| {
            (0..128u8).any(|set| set & !n == 0 && set & read == 0 && set.count_ones() == w)
        };
        let epochs: BTreeSet<Epoch> = in_force.iter().map(|c| c.epoch).collect();
        let can_acknowledge = epochs.into_iter().any(|epoch| {
            let of_epoch: Vec<_> = in_force.iter().filter(|c| c.epoch == epoch).collect();
            mixtures(&of_epoch).into_iter().any(acknowledges)
        });
        let left = still_able_to_commit(&in_force, &evidence.iter().collect::<Vec<_>>());
        prop_assert_eq!(!left.is_empty(), can_acknowledge);
        prop_assert!(can_acknowledge || covered(&in_force, &evidence));
    }

    /// `configs_to_cover` and `uncovered`, which decide which members a failover needs, agree with
    /// a brute-force search for acknowledged commits that it could miss.
    #[test]
    fn coverage_matches_brute_force(
        in_force in vec(any_config(3u64..6), 1..5), evidence in any_evidence(),
    ) {
        let read = bits(evidence.iter().map(|s| &s.member));
        let alone = |c: &SyncConfig| contains_all_commits(c.epoch, c.w, bits(&c.members), &evidence);
        prop_assert_eq!(
            covered(&in_force, &evidence), covered_by_brute_force(&in_force, &evidence)
        );
        let all = configs_to_cover(&in_force);
        prop_assert_eq!(
            &all[..in_force.len()], &in_force[..],
            "the configurations in force come first"
        );
        let uncovered = uncovered(&in_force, &evidence.iter().collect::<Vec<_>>());
        let wanted: Vec<&SyncConfig> = all.iter().filter(|c| !alone(c)).collect();
        prop_assert_eq!(uncovered.iter().map(|u| &u.config).collect::<Vec<_>>(), wanted);
        for found in uncovered {
            let n = bits(&found.config.members);
            prop_assert_eq!(bits(&found.missing), n & !read);
            prop_assert_eq!(found.have, (n & read).count_ones() as usize);
            // `need` is the smallest count for which any choice of members is enough.
            let enough = |k: u32| (0..128u8).filter(|r| r & !n == 0 && r.count_ones() == k)
                .all(|r| contains_all_commits(found.config.epoch, found.config.w, n, &sealed_standbys(r, 1)));
            let need = (1..=n.count_ones()).find(|k| enough(*k)).map(|k| k as usize);
            prop_assert_eq!(found.need, need, "{}", found.config);
        }
    }

    /// A newer synchronous configuration implies an older one only if members that have all commits
    /// of the newer always have those of the older. Where there is no implication, a counterexample
    /// exists, so the list of configurations in force is minimal.
    #[test]
    fn implication_matches_brute_force(
        older in any_config(3u64..6), newer in any_config(3u64..6),
    ) {
        let both = |evidence: &[SealedState]| {
            let one = |c: &SyncConfig| contains_all_commits(c.epoch, c.w, bits(&c.members), evidence);
            !one(&newer) || one(&older)
        };
        let always = (0..128u8).all(|r| {
            let mut evidence = sealed_standbys(r, 1);
            both(&evidence) && (1..8u64).all(|e| {
                evidence.push(holder("x", 99, 1, 100, e));
                let held = both(&evidence);
                evidence.pop();
                evidence.push(sealed("x", 99, e, 100));
                let record = both(&evidence);
                evidence.pop();
                held && record
            })
        });
        // An asynchronous configuration is covered only by the former primary and says nothing
        // about standbys. If it is waived, the older configuration must still be in force.
        let hidden = older.w > 0 && newer.w == 0;
        let wanted = always && newer.epoch > older.epoch && !hidden;
        prop_assert_eq!(older.implied_by(&newer), wanted);
    }
}

/// One generated term of a primary: the chosen member, its first synchronous configuration, later
/// changes, and whether it accepted writes before the term ended.
#[derive(Debug, Clone)]
struct GeneratedTenure {
    to: usize,
    first: (u32, u8),
    changes: Vec<(u32, u8)>,
    active: bool,
    finished: bool,
}

fn any_tenure() -> impl Strategy<Value = GeneratedTenure> {
    let one = (0u32..=4, 0u8..32);
    let activity = prop_oneof![3 => Just(false), 1 => Just(true)];
    (0usize..5, one.clone(), vec(one, 0..3), activity, any::<bool>()).prop_map(
        |(to, first, changes, active, finished)| GeneratedTenure {
            to,
            first,
            changes,
            active,
            finished,
        },
    )
}

/// Builds a command that changes to the valid synchronous configuration of the current epoch that
/// is closest to quorum `w` and members `n`.
fn begin_sync_change(bench: &Bench, w: u32, n: u8) -> Change {
    let state = bench.state();
    let primary = state.tenure.as_ref().map_or(0, |t| bit(&t.member));
    let to = config(state.epoch.0, w, subset(n & !primary));
    Change::BeginSyncChange {
        expect_epoch: state.epoch,
        expect_syncs: state.syncs.clone(),
        to: numbered(bench, to),
    }
}

fn finish_sync_change(bench: &Bench) -> Change {
    let state = bench.state();
    Change::FinishSyncChange { expect_epoch: state.epoch, expect_syncs: state.syncs.clone() }
}

/// Asserts that any members that form a read quorum for the synchronous configurations in force
/// also form one for every past configuration in `history` (those that no barrier has ended).
fn assert_history_covered(bench: &Bench, history: &[SyncConfig], trace: &[String]) {
    let in_force = &bench.state().syncs;
    let last = bench.state().epoch.0;
    let check = |evidence: &[SealedState]| {
        assert!(
            !covered(in_force, evidence) || covered_by_brute_force(history, evidence),
            "{evidence:?} covers {in_force:?}, but not {history:?}, after {trace:#?}"
        );
    };
    for read in 0..32u8 {
        let mut evidence = sealed_standbys(read, 1);
        check(&evidence);
        evidence.push(holder("x", 99, 1, 100, last.saturating_sub(1)));
        check(&evidence);
    }
    for epoch in 1..=last {
        check(&[holder("x", 99, 1, 100, epoch)]);
        check(&[sealed("x", 99, epoch, 100)]);
    }
}

proptest! {
    #![proptest_config(cases(48))]

    /// Choosing a new primary drops a synchronous configuration only if every later failover still
    /// finds its commits, however many promotions fail in a row and whatever their configurations
    /// were. A configuration ends only at a barrier, when the new standbys are confirmed to have
    /// all earlier WAL (at activation, or at the end of a change).
    #[test]
    fn grant_drops_only_implied_configs(
        w in 1u32..=4, leaderships in vec(any_tenure(), 1..6),
    ) {
        let mut bench = Bench::active("a b c d e", w);
        let mut history = bench.state().syncs.clone();
        let mut trace = Vec::new();
        for next in leaderships {
            trace.push(format!("{next:?}"));
            bench.close(CloseReason::LeaseLost, false);
            let state = bench.state();
            let (epoch, old) = (state.epoch.0, state.tenure.as_ref().unwrap().member.clone());
            let to = NAMES[next.to];
            let mut evidence = vec![sealed(to, epoch + 1, 1, 200)];
            if old.as_str() != to {
                evidence.push(sealed(old.as_str(), epoch + 1, 1, 100));
            }
            let first = config(epoch + 1, next.first.0, subset(next.first.1 & !(1 << next.to)));
            bench.ok(grant(&bench, to, evidence, first));
            history.push(bench.state().syncs.last().unwrap().clone());
            assert_history_covered(&bench, &history, &trace);
            if next.active {
                bench.ok(promotion(&bench, 100 * (epoch + 1)));
                bench.ok(activation(&bench));
                history.drain(..history.len() - 1);
            }
            for (w, n) in next.changes {
                bench.ok(begin_sync_change(&bench, w, n));
                history.push(bench.state().syncs.last().unwrap().clone());
                assert_history_covered(&bench, &history, &trace);
            }
            if next.finished && next.active && history.len() > 1 {
                bench.ok(finish_sync_change(&bench));
                history.drain(..history.len() - 1);
            }
            assert_history_covered(&bench, &history, &trace);
        }
    }

    /// While the synchronous configuration changes, a walsender may use any configuration since the
    /// last completed change, and the server any mixture of them. None of these lets W standbys
    /// outside an accepted read quorum acknowledge a commit.
    #[test]
    fn read_quorums_intersect_every_walsender_config(
        list in 2usize..=7, w in 1u32..=4, steps in vec((0u8..4, 0u32..=4, 0u8..128), 1..8),
    ) {
        let mut bench = Bench::active(&NAMES[..list].join(" "), w.min(list as u32 - 1));
        let all_members = (1u16 << list) as u8 - 1;
        let mut walsenders = bench.state().syncs.clone();
        for (kind, w, n) in steps {
            if kind == 0 {
                bench.run(finish_sync_change(&bench));
                walsenders.drain(..walsenders.len() - 1);
            } else if walsenders.len() < 4 {
                bench.ok(begin_sync_change(&bench, w, n & all_members));
                walsenders.push(bench.state().syncs.last().unwrap().clone());
            }
            let mixed = mixtures(&walsenders.iter().collect::<Vec<_>>());
            for read in 0..=all_members {
                if !covered(&bench.state().syncs, &sealed_standbys(read, 1)) {
                    continue;
                }
                for (w, n) in &mixed {
                    prop_assert!(
                        (n & !read).count_ones() < *w,
                        "{w} of {:?} are outside of {:?} under {walsenders:?}",
                        subset(*n), subset(read)
                    );
                }
            }
        }
    }
}

/// A randomly generated state machine command. The `right` flags select which of its preconditions
/// match the current cluster state. The others are arbitrary.
#[derive(Debug, Clone)]
struct RandomCommand {
    kind: u8,
    right: (bool, bool, bool),
    member_index: usize,
    number: u64,
    w: u32,
    n: u8,
    evidence: Vec<SealedState>,
    flag: bool,
}

fn any_command() -> impl Strategy<Value = RandomCommand> {
    let right = prop_oneof![4 => Just(true), 1 => Just(false)];
    let number = prop_oneof![8 => 0u64..8, 1 => Just(u64::from(u32::MAX) - 1), 1 => Just(u64::MAX)];
    let w = prop_oneof![8 => 0u32..=4, 1 => Just(u32::MAX)];
    let evidence = any_evidence();
    (
        0u8..23,
        (right.clone(), right.clone(), right),
        0usize..9,
        number,
        w,
        0u8..128,
        evidence,
        any::<bool>(),
    )
        .prop_map(|(kind, right, who, number, w, n, evidence, flag)| RandomCommand {
            kind,
            right,
            member_index: who,
            number,
            w,
            n,
            evidence,
            flag,
        })
}

impl RandomCommand {
    #[expect(clippy::too_many_lines, reason = "a table of cases")]
    fn change(&self, bench: &Bench) -> Change {
        let Some(state) = bench.control.clusters.values().next() else {
            return Change::CreateCluster { spec: spec("a b", SynchronousMode::Quorum, self.w) };
        };
        let name = |i: usize| m(NAMES.get(i).unwrap_or(&"stranger"));
        let pick = name(self.member_index);
        let tenure = state.tenure.as_ref();
        let expect_epoch = if self.right.0 { state.epoch } else { Epoch(self.number) };
        let expect_syncs = match (self.right.1, self.flag) {
            (true, _) => state.syncs.clone(),
            (false, true) => state.syncs.iter().skip(1).cloned().collect(),
            (false, false) => vec![config(self.number, self.w, subset(self.n))],
        };
        let holder = if self.right.2 { tenure.map(|t| t.guard.clone()) } else { None };
        let holder = holder.unwrap_or_else(|| guard(self.n));
        let seq = if self.right.2 { state.next_sync } else { self.number };
        let mut to = SyncConfig { w: self.w, members: subset(self.n), ..fixture::any(0, 0, "") };
        if self.right.0 && self.right.1 {
            let led = tenure.filter(|_| self.flag).map_or(0, |t| bit(&t.member));
            to = config(0, self.w, subset(self.n & bits(state.members.keys()) & !led));
        }
        let to = SyncConfig { seq, epoch: expect_epoch, ..to };
        let at = SystemId(if self.right.0 { SYSTEM.0 } else { self.number });
        let id = state.operation.as_ref().filter(|_| self.right.1).map_or(self.number, |o| o.id);
        match self.kind {
            0 | 1 => Change::RegisterMember {
                member: pick.clone(),
                node: NodeName::new(format!(
                    "node-{}",
                    if self.right.0 { self.member_index } else { 0 }
                ))
                .unwrap(),
                address: format!("{}:5432", if self.right.1 { pick.as_str() } else { "x" }),
                agent_address: None,
                priority: self.w as i32,
                tags: Tags {
                    nofailover: !self.right.2,
                    nosync: self.n.is_multiple_of(5),
                    ..Tags::default()
                },
                system_id: self.flag.then_some(at),
            },
            2 => Change::BeginBootstrap { member: name(self.member_index % 3) },
            3 => Change::FinishBootstrap {
                member: match &state.phase {
                    ClusterPhase::Bootstrapping { member } => member.clone(),
                    _ => pick,
                },
                system_id: at,
                epoch: Epoch(self.number),
            },
            4 => Change::AbandonBootstrap { member: pick, why: "é".repeat(300) },
            5 | 6 => Change::Close {
                expect_epoch,
                reason: if self.flag { CloseReason::LeaseLost } else { CloseReason::Crashed },
                stopped: self.w > 1,
            },
            7 => Change::RecordStop { expect_epoch },
            8..=11 => {
                let next = Epoch(state.epoch.0 + 1);
                let mut evidence = self.evidence.clone();
                if self.right.0 {
                    evidence.retain(|s| {
                        state.members.get(&s.member).is_some_and(|x| x.is_promotable())
                    });
                    evidence.iter_mut().for_each(|s| s.held = s.held.min(state.epoch));
                    evidence.iter_mut().for_each(|s| s.wal_epoch = s.wal_epoch.min(state.epoch));
                }
                let chosen = choose(state, &evidence, None, GrantProof::Quorum).ok();
                let member = chosen.map_or(pick, |s| s.member.clone());
                let members = to
                    .members
                    .iter()
                    .filter(|x| **x != member || self.n.is_multiple_of(5))
                    .cloned()
                    .collect();
                let to = if self.right.1 { config(0, to.w, members) } else { to };
                Change::Grant(Grant {
                    expect_epoch,
                    expect_syncs,
                    guard: match self.n.is_multiple_of(8) {
                        true => holder,
                        false => guard(member.as_str().as_bytes()[0]),
                    },
                    member,
                    basis: if tenure.is_some_and(|t| t.stopped) && self.right.0 {
                        GrantBasis::Stopped
                    } else {
                        GrantBasis::Expired { term: if self.right.1 { TERM } else { self.number } }
                    },
                    evidence,
                    sync: SyncConfig { epoch: next, seq, ..to },
                    accept_data_loss: self.flag.then_some(id),
                    witnesses: Default::default(),
                    within_lag_of: (self.n.is_multiple_of(4)).then_some(Lsn(self.number)),
                    uncounted: Default::default(),
                })
            }
            12 | 13 => Change::RecordPromotion {
                expect_epoch,
                guard: holder,
                lineage: match self.right.1 {
                    true => state.lineage.with(expect_epoch, Lsn(state.epoch.0 * 100)),
                    false => Lineage::root(Epoch(self.number)).with(expect_epoch, Lsn(self.number)),
                },
            },
            14 | 15 => Change::Activate {
                expect_epoch,
                guard: holder,
                expect_syncs,
                postmaster_start_us: 1,
            },
            16 | 17 => Change::BeginSyncChange { expect_epoch, expect_syncs, to },
            18 => Change::FinishSyncChange { expect_epoch, expect_syncs },
            19 => Change::StartSwitchover {
                expect_epoch,
                target: pick,
                by: String::new(),
                requires_slots: false,
            },
            20 => Change::StartFailover {
                expect_epoch,
                target: (self.w > 0).then_some(pick),
                accept_data_loss: self.flag,
                primary_is_down: false,
                by: "x".repeat(600),
            },
            21 => Change::NoteHealth {
                member: pick,
                alarms: vec![Alarm::new(AlarmCode::SpaceLow, "é".repeat(300)); self.member_index],
                notices: Vec::new(),
                upto: ReportSequence { run: 1, number: self.number },
            },
            _ => {
                let outcome = OperationOutcome::Failed { why: "x".repeat(600) };
                Change::FinishOperation { operation: id, outcome }
            }
        }
    }
}

/// Returns the preconditions of a command: the expected epoch, synchronous configurations in force,
/// and ID of the primary's guard.
fn preconditions(change: &Change) -> (Option<Epoch>, Option<&[SyncConfig]>, Option<&GuardId>) {
    match change {
        Change::Close { expect_epoch, .. }
        | Change::RecordStop { expect_epoch }
        | Change::StartSwitchover { expect_epoch, .. }
        | Change::StartFailover { expect_epoch, .. } => (Some(*expect_epoch), None, None),
        Change::BeginSyncChange { expect_epoch, expect_syncs, .. }
        | Change::FinishSyncChange { expect_epoch, expect_syncs } => {
            (Some(*expect_epoch), Some(expect_syncs), None)
        }
        Change::Grant(g) => (Some(g.expect_epoch), Some(&g.expect_syncs), None),
        Change::RecordPromotion { expect_epoch, guard, .. } => {
            (Some(*expect_epoch), None, Some(guard))
        }
        Change::Activate { expect_epoch, expect_syncs, guard, .. } => {
            (Some(*expect_epoch), Some(expect_syncs), Some(guard))
        }
        _ => (None, None, None),
    }
}

proptest! {
    #![proptest_config(cases(160))]

    /// Every command gets a reply in every state, a rejected command leaves the state unchanged
    /// byte for byte, and the invariants hold afterward. `Bench::run` checks all three.
    #[test]
    fn apply_is_total_and_atomic(
        start in 0u8..4, w in 0u32..=4, commands in vec(any_command(), 1..40),
    ) {
        let mut bench = match start {
            0 => Bench::empty(),
            1 => Bench::registered("a b c", SynchronousMode::Quorum, w),
            2 => Bench::initial("a b c d e", SynchronousMode::Quorum, w),
            _ => Bench::active("a b c d e", w.max(1)),
        };
        for command in commands {
            let change = command.change(&bench);
            let before = bench.control.clusters.values().next().cloned();
            let reply = bench.run(change.clone());
            if !matches!(reply, CommandReply::Applied { .. }) {
                continue;
            }
            let Some(before) = before else { continue };
            // A command is applied only if its preconditions match the current state.
            let (epoch, syncs, holder) = preconditions(&change);
            prop_assert!(epoch.is_none_or(|e| e == before.epoch), "{change:?}");
            prop_assert!(syncs.is_none_or(|s| s == before.syncs), "{change:?}");
            let tenure = before.tenure.as_ref();
            let held = |g: &GuardId| tenure.is_some_and(|t| t.guard == *g);
            prop_assert!(holder.is_none_or(held), "{change:?}");
            let grows = matches!(change, Change::Grant(_) | Change::FinishBootstrap { .. });
            prop_assert!(grows || bench.state().epoch == before.epoch, "{change:?}");
            if let Change::Grant(g) = &change {
                prop_assert!(tenure.is_some_and(|t| t.closed.is_some()), "{change:?}");
                prop_assert!(g.evidence.iter().any(|s| s.member == g.member), "{g:?}");
                prop_assert_eq!(bench.state().syncs.last(), Some(&g.sync));
            }
        }
    }
}
