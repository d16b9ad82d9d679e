//! Property tests of candidate selection: the ranking, every refusal, and a small cluster model in
//! which the chosen member must hold every acknowledged commit.
//!
//! The model has members with WAL, a primary whose walsenders may use any configuration since the
//! last barrier, and an adversary. The adversary decides what is flushed where, what crashes when,
//! which message is delayed or duplicated, and which members give evidence. Leases are assumed to
//! fail: an old primary keeps running until it is crashed, so nothing here depends on a clock.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::TestRunner;
use quorate_types::{Epoch, GuardId, Lsn, MemberName};

use super::sync_property::{NAMES, bit, bits, cases, config, covered_by_brute_force, subset};
use crate::fixture::{Bench, activation, guard, holder, m, numbered, promotion, register, sealed};
use crate::protocol::candidate::{CandidateRefusal, GrantProof, choose, preferred_candidate};
use crate::protocol::lineage::Lineage;
use crate::protocol::sync_config::SyncConfig;
use crate::state::command::{Change, CommandReply, Grant, GrantBasis};
use crate::state::observation::SealedState;
use crate::state::{CloseReason, SynchronousMode};

// ---- ranking ----

/// Builds a registration with a priority and a tag: 0 is `nofailover`, 1 is `nosync`.
fn registered(name: &str, with_priority: i32, tag: u8) -> Change {
    let mut change = register(name, &format!("node-{name}"), None);
    if let Change::RegisterMember { priority, tags, .. } = &mut change {
        (*priority, tags.nofailover, tags.nosync) = (with_priority, tag == 0, tag == 1);
    }
    change
}

/// Builds a cluster that is failing over from `a`, the primary of epoch 2. Any set of reporting
/// members that includes `a` is enough for the failover. The tests give `a` the least WAL, so it
/// never outranks another member.
fn closed_cluster(priorities: &[i32]) -> Bench {
    let mut bench = Bench::active(&NAMES.join(" "), 1);
    for (name, priority) in NAMES.iter().zip(priorities) {
        bench.run(registered(name, *priority, 9));
    }
    bench.close(CloseReason::LeaseLost, false);
    bench
}

fn others() -> impl Strategy<Value = Vec<SealedState>> {
    let one = (any::<bool>(), 1u64..3, 1u64..4, 0u64..3);
    vec(one, NAMES.len() - 1)
        .prop_map(|list| {
            let present = NAMES[1..].iter().zip(list).filter(|(_, (present, ..))| *present);
            present.map(|(name, (_, wal, lsn, held))| holder(name, 3, wal, lsn, held)).collect()
        })
        .prop_shuffle()
}

fn with_holder(others: &[SealedState]) -> Vec<SealedState> {
    let least = sealed("a", 3, 0, 0);
    others.iter().cloned().chain([least]).collect()
}

fn winner(bench: &Bench, evidence: &[SealedState], preferred: Option<&MemberName>) -> MemberName {
    choose(bench.state(), evidence, preferred, GrantProof::Quorum).unwrap().member.clone()
}

proptest! {
    #![proptest_config(cases(128))]

    /// The ranking of failover candidates matches an independent implementation of the design, and
    /// is a total order. It depends only on the cluster state and the members' reported WAL
    /// positions, not on the order of those reports.
    #[test]
    fn candidates_are_totally_ordered(
        list in others(), key in any::<u64>(), priorities in vec(0i32..3, NAMES.len()),
        preferred_index in proptest::option::of(0..NAMES.len()),
    ) {
        let bench = closed_cluster(&priorities);
        let preferred = preferred_index.map(|i| m(NAMES[i]));
        let evidence = with_holder(&list);
        let best = winner(&bench, &evidence, preferred.as_ref());
        let mut shuffled = evidence.clone();
        shuffled.sort_by_key(|s| (key >> (8 * bit(&s.member).trailing_zeros())) & 0xff);
        prop_assert_eq!(
            &winner(&bench, &shuffled, preferred.as_ref()), &best,
            "the order of the evidence must not matter"
        );

        let get = |name: &MemberName| evidence.iter().find(|s| s.member == *name).unwrap();
        let most = evidence.iter().map(|s| (s.wal_epoch.0, s.lsn.0)).max().unwrap();
        prop_assert_eq!(
            (get(&best).wal_epoch.0, get(&best).lsn.0), most,
            "the winner must have the most WAL"
        );
        let tied = evidence.iter().filter(|s| (s.wal_epoch.0, s.lsn.0) == most);
        let tied: BTreeSet<MemberName> = tied.map(|s| s.member.clone()).collect();
        let rank = |x: &MemberName| priorities[bit(x).trailing_zeros() as usize];
        let highest = tied.iter().map(rank).max().unwrap();
        let first = tied.iter().find(|x| rank(x) == highest).unwrap();
        let expected = preferred.as_ref().filter(|w| tied.contains(w)).unwrap_or(first);
        prop_assert_eq!(
            &best, expected,
            "ties are broken by requested target, then priority, then name"
        );
        if preferred.is_none() {
            let lossy = choose(bench.state(), &evidence, None, GrantProof::Waived).unwrap();
            prop_assert_eq!(
                &lossy.member, &best,
                "accepting data loss must not change the ranking"
            );
        }

        let beats = |x: &SealedState, y: &SealedState| {
            let pair = with_holder(&[x.clone(), y.clone()]);
            winner(&bench, &pair, preferred.as_ref()) == x.member
        };
        for x in list.iter().take(4) {
            for y in list.iter().take(4).filter(|y| y.member != x.member) {
                prop_assert!(beats(x, y) != beats(y, x), "exactly one of {x:?} and {y:?} must win");
                let third = |z: &&SealedState| z.member != x.member && z.member != y.member;
                for z in list.iter().take(4).filter(third) {
                    prop_assert!(!beats(x, y) || !beats(y, z) || beats(x, z), "{x:?} {y:?} {z:?}");
                }
            }
        }
        prop_assert!(list.iter().all(|x| x.member == best || beats(get(&best), x)
            || best.as_str() == "a"));
    }

    /// A failover is rejected if any one member's report of its final WAL position (sealed state)
    /// is invalid, even if data loss is accepted. Otherwise it is allowed exactly when the
    /// reporting members form a read quorum, as a brute-force check confirms.
    #[test]
    fn refusals_match_their_cause(
        list in others(), syncs in vec((1u64..3, 0u32..=4, 0u8..128), 1..4),
        defect in 0u8..12, at in 0usize..8, lossy in any::<bool>(),
    ) {
        let mut bench = closed_cluster(&[]);
        let state = bench.control.clusters.get_mut(&crate::fixture::cluster()).unwrap();
        state.syncs = syncs.iter().map(|(e, w, n)| config(*e, *w, subset(*n))).collect();
        let mut evidence = list.clone();
        let at = at.min(evidence.len());
        let bad = match defect {
            0 => Some(sealed("stranger", 3, 1, 9)),
            1 => evidence.first().cloned(),
            2 => Some(sealed("a", 2, 1, 9)),
            3 => Some(sealed("a", 3, 3, 9)),
            4 => Some(holder("a", 3, 2, 9, 3)),
            5 => {
                state.members.get_mut(&m("a")).unwrap().tags.nofailover = true;
                Some(sealed("a", 3, 1, 9))
            }
            6 => Some(holder("a", 3, 1, 1, 2)),
            _ => None,
        };
        evidence.splice(at..at, bad.clone());
        let proof = if lossy { GrantProof::Waived } else { GrantProof::Quorum };
        let result = choose(bench.state(), &evidence, None, proof);
        if let Some(bad) = bad.filter(|_| defect < 6) {
            let named = matches!(&result, Err(CandidateRefusal::BadEvidence { member, .. })
                if *member == bad.member);
            prop_assert!(named, "{result:?}");
        } else if !lossy && !covered_by_brute_force(&bench.state().syncs, &evidence) {
            prop_assert!(matches!(result, Err(CandidateRefusal::NotCovered { .. })), "{result:?}");
        } else if evidence.is_empty() {
            prop_assert!(matches!(result, Err(CandidateRefusal::NoCandidate { .. })), "{result:?}");
        } else {
            prop_assert!(result.is_ok(), "{result:?}");
        }
    }
}

// ---- cluster model ----

/// A WAL record in the simulation. Any member's WAL that contains it also contains all records
/// before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Record {
    epoch: u64,
    /// Whether this simulated WAL record is a client's commit. False for promotion records.
    commit: bool,
    id: u64,
}

type Wal = Vec<Record>;

#[derive(Debug, Clone, Default)]
struct ModelMember {
    wal: Wal,
    promised: u64,
    held: u64,
    ended: u64,
    /// Whether the simulated member has lost its data directory.
    wiped: bool,
    /// Set after a re-clone or rewind: the member counts in quorums only once it has flushed up to
    /// this (epoch, LSN).
    unproven: Option<(u64, usize)>,
    /// Epoch of the primary that the member streams from; `None` once it has stopped streaming for
    /// a failover (is sealed).
    following: Option<u64>,
}

/// A running primary, current or stale.
#[derive(Debug, Clone)]
struct RunningPrimary {
    who: usize,
    promoted: bool,
    /// Synchronous configurations that this primary believes to be in force.
    view: Vec<SyncConfig>,
    /// Configurations that a walsender or backend may still use: all since the walsenders were last
    /// replaced.
    in_use: Vec<SyncConfig>,
    /// Highest LSN that each standby has acknowledged.
    flushed: BTreeMap<usize, usize>,
    barrier: Option<(Vec<SyncConfig>, usize)>,
    barrier_syncs: Option<Vec<SyncConfig>>,
}

/// The adversary's next action. Numbers wrap around and impossible actions do nothing, so every
/// list of actions is a valid history, also after shrinking.
#[derive(Debug, Clone)]
enum ModelAction {
    Register {
        who: usize,
        priority: i32,
        tag: u8,
    },
    /// The primary writes a commit, and the standbys in `mask` flush all they can.
    Commit {
        by: usize,
        mask: u8,
    },
    Flush {
        who: usize,
        records: usize,
    },
    Follow {
        who: usize,
        by: usize,
        lag: usize,
    },
    Wipe {
        who: usize,
    },
    Crash {
        by: usize,
    },
    /// The primary learns the configurations in force and writes the newest
    /// `synchronous_standby_names`.
    Learn {
        by: usize,
    },
    /// The primary's walsenders are replaced, so all use the newest synchronous configuration.
    Refresh {
        by: usize,
    },
    Barrier {
        by: usize,
    },
    Accept {
        back: usize,
    },
    Promote {
        by: usize,
    },
    RecordPromotion,
    /// A change of the synchronous configuration begins. With `learn`, the primary learns of it
    /// immediately.
    Begin {
        w: u32,
        mask: u8,
        learn: bool,
    },
    Finish,
    Activate,
    Close {
        stopped: bool,
    },
    RecordStop,
    Seal {
        who: usize,
    },
    Grant {
        mask: u8,
        w: u32,
        n: u8,
    },
    /// Runs a failover: ends the current epoch, stops streaming on (seals) the members in `mask`,
    /// and chooses the next primary.
    Failover {
        mask: u8,
        stopped: bool,
        w: u32,
        n: u8,
    },
    /// A failover with data loss accepted by the operator.
    LossyFailover {
        mask: u8,
        w: u32,
        n: u8,
    },
    /// Runs all remaining steps until the new primary accepts writes, or until a change of the
    /// synchronous configuration ends, with the standbys in `mask`.
    Converge {
        mask: u8,
    },
    /// Test action that delays the delivery of the next proposed Raft command.
    Delay,
    /// Test action that delivers an earlier proposed Raft command, late or a second time.
    Deliver {
        which: usize,
    },
    /// Elects a new Raft leader, which has no observations.
    Elect,
}

fn act() -> impl Strategy<Value = ModelAction> {
    use ModelAction::*;
    let who = || 0usize..7;
    let by = || prop_oneof![3 => Just(0usize), 1 => 0usize..3];
    let wn = || (prop_oneof![1 => Just(0u32), 6 => 1u32..3, 2 => 3u32..5], 0u8..128);
    let mask = || prop_oneof![1 => Just(127u8), 1 => 0u8..128];
    let yes = any::<bool>;
    prop_oneof![
        1 => (who(), 0i32..3, 0u8..8)
            .prop_map(|(who, priority, tag)| Register { who, priority, tag }),
        12 => (by(), mask()).prop_map(|(by, mask)| Commit { by, mask }),
        4 => (who(), 1usize..4).prop_map(|(who, records)| Flush { who, records }),
        4 => (who(), by(), 0usize..3).prop_map(|(who, by, lag)| Follow { who, by, lag }),
        1 => who().prop_map(|who| Wipe { who }),
        1 => by().prop_map(|by| Crash { by }),
        3 => by().prop_map(|by| Learn { by }),
        2 => by().prop_map(|by| Refresh { by }),
        2 => by().prop_map(|by| Barrier { by }),
        1 => (0usize..3).prop_map(|back| Accept { back }),
        1 => by().prop_map(|by| Promote { by }),
        1 => Just(RecordPromotion),
        8 => (wn(), yes()).prop_map(|((w, mask), learn)| Begin { w, mask, learn }),
        3 => Just(Finish),
        2 => Just(Activate),
        1 => yes().prop_map(|stopped| Close { stopped }),
        1 => Just(RecordStop),
        1 => who().prop_map(|who| Seal { who }),
        2 => (mask(), wn()).prop_map(|(mask, (w, n))| Grant { mask, w, n }),
        5 => (mask(), yes(), wn())
            .prop_map(|(mask, stopped, (w, n))| Failover { mask, stopped, w, n }),
        1 => (mask(), wn()).prop_map(|(mask, (w, n))| LossyFailover { mask, w, n }),
        8 => mask().prop_map(|mask| Converge { mask }),
        1 => Just(Delay),
        2 => (0usize..40).prop_map(|which| Deliver { which }),
        1 => Just(Elect),
    ]
}

/// Counts of the interesting events that the generated histories reached.
#[derive(Debug, Clone, Copy, Default)]
struct EventCounts {
    grants: u32,
    changes: u32,
    commits: u32,
    mixed: u32,
    /// Number of times that a primary was chosen after the previously chosen one never became
    /// active.
    failed: u32,
    /// Commits attempted by the primary of an older epoch.
    zombies: u32,
}

struct ClusterModel {
    bench: Bench,
    members: Vec<ModelMember>,
    running: BTreeMap<u64, RunningPrimary>,
    /// For each epoch, the member chosen as its primary and the synchronous configurations in force
    /// at that moment.
    grants: BTreeMap<u64, (usize, Vec<SyncConfig>)>,
    /// WAL that the member most recently chosen as primary had when it was chosen.
    chosen: Wal,
    /// For each epoch, the WAL up to the last commit that its primary acknowledged.
    acknowledged: BTreeMap<u64, Wal>,
    /// Every command proposed in the simulation. One that chooses a new primary is paired with that
    /// member's WAL.
    sent: Vec<(Change, Wal)>,
    delay: bool,
    /// Whether the member most recently chosen as primary has started accepting writes.
    active: bool,
    next_id: u64,
    counts: EventCounts,
}

impl ClusterModel {
    /// Builds a cluster in which `a` is the active primary with `ANY w` of the others, all
    /// streaming.
    fn new(count: usize, w: u32) -> Self {
        let mut bench = Bench::initial(&NAMES[..count].join(" "), SynchronousMode::Quorum, w);
        let state = bench.control.clusters.get_mut(&crate::fixture::cluster()).unwrap();
        state.spec.max_lag_bytes = Some(u64::MAX);
        let mut members = vec![ModelMember { wiped: true, ..ModelMember::default() }; NAMES.len()];
        let wal = vec![Record { epoch: 1, commit: false, id: 0 }];
        members[0] = ModelMember { wal, held: 1, ended: 1, ..ModelMember::default() };
        let mut world = Self {
            bench,
            members,
            running: BTreeMap::new(),
            grants: BTreeMap::new(),
            chosen: Wal::new(),
            acknowledged: BTreeMap::new(),
            sent: Vec::new(),
            delay: false,
            active: false,
            next_id: 1,
            counts: EventCounts::default(),
        };
        world.act(&ModelAction::Failover { mask: 1, stopped: true, w, n: 127 });
        world.act(&ModelAction::Converge { mask: 127 });
        assert!(world.bench.state().active_primary().is_some(), "{:?}", world.bench.state());
        world
    }

    fn epoch(&self) -> u64 {
        self.bench.state().epoch.0
    }

    fn is_closed(&self) -> bool {
        self.bench.state().open_tenure().is_none()
    }

    fn guard(&self, who: usize) -> GuardId {
        guard(NAMES[who].as_bytes()[0])
    }

    fn is_running(&self, who: usize) -> bool {
        self.running.values().any(|r| r.who == who)
    }

    /// Returns the epoch of the `by`-th running primary, newest first.
    fn pick(&self, by: usize) -> Option<u64> {
        self.running.keys().rev().nth(by % self.running.len().max(1)).copied()
    }

    // ---- member actions ----

    fn write(&mut self, epoch: u64, commit: bool) {
        let Some(who) = self.running.get(&epoch).map(|r| r.who) else { return };
        self.members[who].wal.push(Record { epoch, commit, id: self.next_id });
        self.next_id += 1;
    }

    fn flush(&mut self, who: usize, records: usize) {
        let Some(epoch) = self.members[who].following else { return };
        let Some(primary) = self.running.get_mut(&epoch) else { return };
        let have = self.members[who].wal.len();
        let source = &self.members[primary.who].wal;
        let new = source[have..source.len().min(have.saturating_add(records))].to_vec();
        let member = &mut self.members[who];
        member.wal.extend(new);
        let end = member.wal.len();
        member.unproven = member.unproven.filter(|(e, pos)| *e != epoch || end < *pos);
        let flushed = primary.flushed.entry(who).or_default();
        *flushed = end.max(*flushed);
    }

    /// Makes a member stream from a primary, after a rewind or re-clone if needed. A clone of a
    /// lagging source lacks the last `lag` records.
    fn follow(&mut self, who: usize, epoch: u64, lag: usize) {
        let Some(primary) = self.running.get(&epoch).filter(|p| p.promoted) else { return };
        let source = self.members[primary.who].wal.clone();
        let member = &self.members[who];
        if primary.who == who || self.is_running(who) || member.promised > epoch {
            return;
        }
        let known = self.bench.state().members.contains_key(&m(NAMES[who]));
        if !known || member.following == Some(epoch) {
            return;
        }
        let member = &mut self.members[who];
        let common = member.wal.iter().zip(&source).take_while(|(a, b)| a == b).count();
        if member.wiped {
            member.wal = source[..source.len().saturating_sub(lag)].to_vec();
        }
        if member.wiped || common < member.wal.len() {
            member.wal.truncate(if member.wiped { source.len() } else { common });
            (member.wiped, member.held, member.unproven) = (false, 0, Some((epoch, source.len())));
        } else if member.unproven.is_some() {
            member.unproven = Some((epoch, source.len()));
        }
        member.following = Some(epoch);
        member.promised = epoch;
        self.flush(who, 0);
    }

    /// Makes the simulated member chosen as primary of `epoch` accept that role. This may happen
    /// late, as long as the member has not joined a failover to a later epoch.
    fn accept(&mut self, epoch: u64) {
        let Some((who, then)) = self.grants.get(&epoch).cloned() else { return };
        let member = &self.members[who];
        let fit = !member.wiped && member.unproven.is_none();
        if !fit || self.is_running(who) || member.promised > epoch || member.ended >= epoch {
            return;
        }
        let view = if epoch == self.epoch() { self.bench.state().syncs.clone() } else { then };
        let member = &mut self.members[who];
        (member.held, member.promised, member.following) = (epoch, epoch, None);
        let in_use = view.last().cloned().into_iter().collect();
        let (flushed, barrier, confirmed) = (BTreeMap::new(), None, None);
        let new = RunningPrimary {
            who,
            promoted: false,
            view,
            in_use,
            flushed,
            barrier,
            barrier_syncs: confirmed,
        };
        self.running.insert(epoch, new);
    }

    fn promote(&mut self, epoch: u64) {
        let Some(primary) = self.running.get_mut(&epoch).filter(|p| !p.promoted) else { return };
        primary.promoted = true;
        self.write(epoch, false);
    }

    fn learn(&mut self, epoch: u64) {
        let syncs = &self.bench.state().syncs;
        let Some(primary) = self.running.get_mut(&epoch) else { return };
        if epoch == self.bench.state().epoch.0 {
            primary.view.clone_from(syncs);
            primary
                .in_use
                .extend(syncs.last().filter(|c| primary.in_use.last() != Some(c)).cloned());
        }
    }

    fn refresh(&mut self, epoch: u64) {
        if let Some(primary) = self.running.get_mut(&epoch) {
            primary.in_use.drain(..primary.in_use.len() - 1);
        }
    }

    fn barrier(&mut self, epoch: u64) {
        let Some(primary) = self.running.get(&epoch).filter(|p| p.promoted) else { return };
        if primary.in_use.len() == 1 && primary.in_use.last() == primary.view.last() {
            self.write(epoch, true);
            let end = self.members[self.running[&epoch].who].wal.len();
            let primary = self.running.get_mut(&epoch).unwrap();
            primary.barrier = Some((primary.view.clone(), end));
        }
    }

    /// Stops the primary of an epoch permanently: it never runs in that epoch again.
    fn stop(&mut self, epoch: u64) {
        let who = self.grants.get(&epoch).map_or(0, |(who, _)| *who);
        self.running.remove(&epoch);
        self.members[who].ended = self.members[who].ended.max(epoch);
    }

    fn seal(&mut self, who: usize) {
        if self.is_closed() && !self.is_running(who) {
            let next = self.epoch() + 1;
            let member = &mut self.members[who];
            member.promised = member.promised.max(next);
            member.following = None;
        }
    }

    fn lineage(&self, who: usize) -> Lineage {
        let mut lineage = Lineage::default();
        for (start, record) in self.members[who].wal.iter().enumerate() {
            if lineage.last().is_none_or(|last| last.epoch.0 != record.epoch) {
                lineage = lineage.with(Epoch(record.epoch), Lsn(start as u64));
            }
        }
        lineage
    }

    // ---- proposals ----

    fn propose(&mut self, change: Change, wal: Wal) {
        self.sent.push((change.clone(), wal.clone()));
        if !std::mem::take(&mut self.delay) {
            self.deliver(change, wal);
        }
    }

    fn deliver(&mut self, change: Change, wal: Wal) {
        let loss_accepted = match &change {
            Change::Grant(g) if g.accept_data_loss.is_some() => {
                let has = |s: &SealedState| (s.wal_epoch, s.lsn);
                let chosen = g.evidence.iter().find(|s| s.member == g.member).map(has);
                !crate::protocol::candidate::uncovered(self.bench.state(), &g.evidence).is_empty()
                    || g.evidence.iter().any(|s| Some(has(s)) > chosen)
            }
            _ => false,
        };
        let reply = self.bench.run(change.clone());
        if !matches!(reply, CommandReply::Applied { .. }) {
            return;
        }
        self.counts.changes += u32::from(matches!(change, Change::FinishSyncChange { .. }));
        self.active |= matches!(change, Change::Activate { .. });
        if let Change::Grant(grant) = change {
            self.counts.failed += u32::from(!std::mem::take(&mut self.active));
            self.record_grant(&grant, wal, loss_accepted);
        }
    }

    fn record_grant(&mut self, grant: &Grant, wal: Wal, loss_accepted: bool) {
        let who = bit(&grant.member).trailing_zeros() as usize;
        self.grants.insert(self.epoch(), (who, self.bench.state().syncs.clone()));
        self.chosen = wal;
        self.counts.grants += 1;
        if loss_accepted {
            // The operator accepted the loss, including commits that older primaries may still
            // acknowledge.
            let epoch = self.epoch();
            self.acknowledged.retain(|e, _| *e >= epoch);
            self.grants.retain(|e, _| *e >= epoch);
            self.running.retain(|e, _| *e >= epoch);
            return;
        }
        self.assert_grantee_has_all_commits();
    }

    fn assert_grantee_has_all_commits(&self) {
        for (epoch, wal) in self.acknowledged.range(..self.epoch()) {
            assert!(
                self.chosen.starts_with(wal),
                "an acknowledged commit of epoch {epoch} is lost: {wal:?} is not in {:?}",
                self.chosen
            );
        }
    }

    /// Returns the final WAL positions (sealed states) that a failover compares, for those members
    /// in `mask` that can report one.
    fn evidence(&self, mask: u8, as_if_sealed: bool) -> Vec<SealedState> {
        let next = self.epoch() + 1;
        let one = |who: usize| {
            let member = &self.members[who];
            let known = self.bench.state().members.get(&m(NAMES[who]));
            let able = known.is_some_and(|x| x.is_promotable()) && !self.is_running(who);
            let counts = !member.wiped && member.unproven.is_none();
            let promised = if as_if_sealed { member.promised.max(next) } else { member.promised };
            let last = member.wal.last()?;
            (mask & (1 << who) != 0 && able && counts && promised >= next).then(|| SealedState {
                member: m(NAMES[who]),
                guard: self.guard(who),
                promised: Epoch(promised),
                wal_epoch: Epoch(last.epoch),
                lsn: Lsn(member.wal.len() as u64),
                held: Epoch(member.held),
                lineage: self.lineage(who),
                no_room: false,
                replaying: false,
                system_id: None,
            })
        };
        (0..NAMES.len()).filter_map(one).collect()
    }

    fn grant(&mut self, mask: u8, w: u32, n: u8, loss: Option<u64>) {
        let state = self.bench.state();
        let evidence = self.evidence(mask, false);
        let preferred = preferred_candidate(state, self.bench.wall);
        let proof = if loss.is_some() { GrantProof::Waived } else { GrantProof::Quorum };
        let chosen = choose(state, &evidence, preferred.as_ref(), proof);
        // `max_lag_bytes` applies only to asynchronous clusters and must have no effect here.
        let within_lag_of = Some(Lsn(1));
        let who = chosen.map_or(0, |s| bit(&s.member).trailing_zeros() as usize);
        let tagged =
            state.members.iter().filter(|(_, x)| !x.may_acknowledge(&m("z"))).map(|(name, _)| name);
        let n = n & bits(state.members.keys()) & !bits(tagged) & !(1 << who);
        let stopped = state.tenure.as_ref().is_some_and(|t| t.stopped);
        let term = self.bench.at.term;
        let change = Change::Grant(Grant {
            expect_epoch: state.epoch,
            expect_syncs: state.syncs.clone(),
            member: m(NAMES[who]),
            guard: self.guard(who),
            basis: if stopped { GrantBasis::Stopped } else { GrantBasis::Expired { term } },
            evidence,
            sync: numbered(&self.bench, config(state.epoch.0 + 1, w, subset(n))),
            accept_data_loss: loss,
            witnesses: Default::default(),
            within_lag_of,
            uncounted: Default::default(),
        });
        let wal = self.members[who].wal.clone();
        self.propose(change, wal);
    }

    /// Asserts that no subset of the members, by reporting their WAL positions, lets a failover
    /// choose a primary that lacks an acknowledged commit.
    fn assert_every_choice_is_safe(&self) {
        let able = bits(self.evidence(127, true).iter().map(|s| &s.member));
        for mask in (0..128u8).filter(|mask| mask & !able == 0) {
            let evidence = self.evidence(mask, true);
            let Ok(chosen) = choose(self.bench.state(), &evidence, None, GrantProof::Quorum) else {
                continue;
            };
            let wal = &self.members[bit(&chosen.member).trailing_zeros() as usize].wal;
            for (epoch, acknowledged) in &self.acknowledged {
                assert!(
                    wal.starts_with(acknowledged),
                    "{evidence:?} would lose commits of epoch {epoch}: {acknowledged:?}, {:?}",
                    self.bench.state().syncs
                );
            }
        }
    }

    #[expect(clippy::too_many_lines, reason = "a table of cases")]
    fn act(&mut self, act: &ModelAction) {
        let state = self.bench.state();
        let (expect_epoch, syncs) = (state.epoch, state.syncs.clone());
        let current = expect_epoch.0;
        match *act {
            ModelAction::Register { who, priority, tag } => {
                self.bench.run(registered(NAMES[who], priority, tag));
            }
            ModelAction::Commit { by, mask } => {
                let Some(epoch) = self.pick(by) else { return };
                if self.running[&epoch].promoted {
                    self.counts.zombies += u32::from(epoch < current);
                    self.write(epoch, true);
                    let selected = |who: &usize| mask & (1 << who) != 0;
                    for who in (0..NAMES.len()).filter(selected) {
                        if self.members[who].following == Some(epoch) {
                            self.flush(who, usize::MAX);
                        }
                    }
                }
            }
            ModelAction::Flush { who, records } => self.flush(who, records),
            ModelAction::Follow { who, by, lag } => {
                let Some(epoch) = self.pick(by) else { return };
                self.follow(who, epoch, lag);
            }
            ModelAction::Wipe { who } if !self.is_running(who) => {
                let (promised, ended) = (self.members[who].promised, self.members[who].ended);
                self.members[who] =
                    ModelMember { wiped: true, promised, ended, ..ModelMember::default() };
            }
            ModelAction::Wipe { .. } => {}
            ModelAction::Crash { by } => {
                self.pick(by).into_iter().for_each(|epoch| self.stop(epoch))
            }
            ModelAction::Learn { by } => {
                self.pick(by).into_iter().for_each(|epoch| self.learn(epoch))
            }
            ModelAction::Refresh { by } => {
                self.pick(by).into_iter().for_each(|epoch| self.refresh(epoch))
            }
            ModelAction::Barrier { by } => {
                self.pick(by).into_iter().for_each(|epoch| self.barrier(epoch))
            }
            ModelAction::Promote { by } => {
                self.pick(by).into_iter().for_each(|epoch| self.promote(epoch))
            }
            ModelAction::Accept { back } => self.accept(current.saturating_sub(back as u64)),
            ModelAction::RecordPromotion => {
                if self.running.get(&current).is_some_and(|p| p.promoted) {
                    let who = self.running[&current].who;
                    let mut change = promotion(&self.bench, 0);
                    if let Change::RecordPromotion { lineage, .. } = &mut change {
                        *lineage = self.lineage(who);
                    }
                    self.propose(change, Wal::new());
                }
            }
            ModelAction::Begin { w, mask, learn } => {
                let primary_bit = state.tenure.as_ref().map_or(0, |t| bit(&t.member));
                let known = bits(
                    state.members.iter().filter(|(_, x)| x.may_acknowledge(&m("z"))).map(|x| x.0),
                );
                let to = config(current, w, subset(mask & known & !primary_bit));
                let to = numbered(&self.bench, to);
                let change = Change::BeginSyncChange { expect_epoch, expect_syncs: syncs, to };
                self.propose(change, Wal::new());
                if learn {
                    self.learn(current);
                }
            }
            ModelAction::Finish => {
                let confirmed = self.running.get(&current).and_then(|p| p.barrier_syncs.clone());
                let Some(expect_syncs) = confirmed else { return };
                let change = Change::FinishSyncChange { expect_epoch, expect_syncs };
                self.propose(change, Wal::new());
            }
            ModelAction::Activate => {
                let confirmed = self.running.get(&current).and_then(|p| p.barrier_syncs.clone());
                let mut change = activation(&self.bench);
                if let (Some(list), Change::Activate { expect_syncs, .. }) =
                    (confirmed, &mut change)
                {
                    *expect_syncs = list;
                    self.propose(change, Wal::new());
                }
            }
            ModelAction::Close { stopped } => {
                if stopped {
                    self.stop(current);
                }
                let reason = CloseReason::GivenUp;
                self.propose(Change::Close { expect_epoch, reason, stopped }, Wal::new());
            }
            ModelAction::RecordStop => {
                if self.is_closed() {
                    self.stop(current);
                    self.propose(Change::RecordStop { expect_epoch }, Wal::new());
                }
            }
            ModelAction::Seal { who } => self.seal(who),
            ModelAction::Grant { mask, w, n } => self.grant(mask, w, n, None),
            ModelAction::Failover { mask, stopped, w, n } => {
                if !self.is_closed() {
                    self.act(&ModelAction::Close { stopped });
                }
                self.assert_every_choice_is_safe();
                (0..NAMES.len()).filter(|i| mask & (1 << i) != 0).for_each(|who| self.seal(who));
                self.grant(mask, w, n, None);
            }
            ModelAction::LossyFailover { mask, w, n } => {
                let change = Change::StartFailover {
                    expect_epoch,
                    target: None,
                    accept_data_loss: true,
                    primary_is_down: false,
                    by: String::new(),
                };
                if let CommandReply::Applied { operation: Some(id) } = self.bench.run(change) {
                    (0..NAMES.len())
                        .filter(|i| mask & (1 << i) != 0)
                        .for_each(|who| self.seal(who));
                    self.grant(mask, w, n, Some(id));
                }
            }
            ModelAction::Converge { mask } => {
                self.accept(current);
                self.promote(current);
                self.act(&ModelAction::RecordPromotion);
                let selected = |who: &usize| mask & (1 << who) != 0;
                (0..NAMES.len()).filter(selected).for_each(|who| self.follow(who, current, 0));
                self.learn(current);
                self.refresh(current);
                self.barrier(current);
                (0..NAMES.len()).filter(selected).for_each(|who| self.flush(who, usize::MAX));
                self.advance();
                self.act(&ModelAction::Activate);
                self.act(&ModelAction::Finish);
            }
            ModelAction::Delay => self.delay = true,
            ModelAction::Deliver { which } => {
                let (change, wal) = self.sent[which % self.sent.len()].clone();
                self.deliver(change, wal);
            }
            ModelAction::Elect => self.bench.at.term += 1,
        }
    }

    /// Advances the simulated primaries: each acknowledges the commits that the weakest mixture of
    /// its synchronous configurations allows, and its waits for standbys to flush a barrier record
    /// complete.
    fn advance(&mut self) {
        for (epoch, primary) in self.running.iter_mut().filter(|(_, p)| p.promoted) {
            let wal = &self.members[primary.who].wal;
            let acknowledged_by = |w: u32, n: &BTreeSet<MemberName>| {
                let of_n = primary.flushed.iter().filter(|(who, _)| n.contains(&m(NAMES[**who])));
                let mut ends: Vec<usize> = of_n.map(|(_, end)| *end).collect();
                ends.sort_unstable_by(|a, b| b.cmp(a));
                match w {
                    0 => wal.len(),
                    w => ends.get(w as usize - 1).copied().unwrap_or(0),
                }
            };
            let w = primary.in_use.iter().map(|c| c.w).min().unwrap_or(0);
            let n = primary.in_use.iter().flat_map(|c| c.members.iter().cloned()).collect();
            let acknowledged = &wal[..acknowledged_by(w, &n)];
            let end = acknowledged.iter().rposition(|r| r.commit && r.epoch == *epoch);
            if let Some(end) = end.map(|i| i + 1) {
                let old = self.acknowledged.entry(*epoch).or_default();
                if end > old.len() {
                    *old = wal[..end].to_vec();
                    self.counts.commits += 1;
                    self.counts.mixed += u32::from(primary.in_use.len() > 1);
                }
            }
            if let Some((view, at)) = &primary.barrier
                && view.last().is_some_and(|c| acknowledged_by(c.w, &c.members) >= *at)
            {
                primary.barrier_syncs = Some(view.clone());
            }
        }
        self.assert_grantee_has_all_commits();
    }
}

const CASES: u32 = 256;

/// Every member chosen as primary has every acknowledged commit, regardless of the primary and
/// configuration that acknowledged it, of other events, and of which members reported their WAL
/// positions.
#[test]
fn no_acknowledged_commit_is_lost() {
    let total = Cell::new(EventCounts::default());
    let mut runner = TestRunner::new(cases(CASES));
    let history = (2usize..=5, 0u32..=4, vec(act(), 1..80));
    let result = runner.run(&history, |(count, w, acts)| {
        let mut world = ClusterModel::new(count, w);
        for act in &acts {
            world.act(act);
            world.advance();
        }
        world.assert_every_choice_is_safe();
        let (a, b) = (total.get(), world.counts);
        total.set(EventCounts {
            grants: a.grants + b.grants,
            changes: a.changes + b.changes,
            commits: a.commits + b.commits,
            mixed: a.mixed + b.mixed,
            failed: a.failed + b.failed,
            zombies: a.zombies + b.zombies,
        });
        Ok(())
    });
    if let Err(found) = result {
        panic!("{found}");
    }
    // Check that the histories were not trivial.
    let t = total.get();
    assert!(t.grants > 2 * CASES && t.commits > 2 * CASES && t.failed > CASES / 2, "{t:?}");
    assert!(t.changes > CASES / 8 && t.mixed > CASES / 8 && t.zombies > CASES / 8, "{t:?}");
}
