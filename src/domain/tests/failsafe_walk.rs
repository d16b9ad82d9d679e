//! Random-walk test of failsafe mode. A primary renews its lease and asks its peers (the other
//! members) to extend it; peers promise to stay out of failovers, stop streaming for a failover,
//! report and restart; controllers fail and return; clocks drift as far as allowed. In every case,
//! the old primary's lease is over by the time the next primary is chosen.
//!
//! Each rule is also shown to be necessary: without it, the same walk finds two primaries with a
//! lease at once.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;

use quorate_types::{BootTime, Epoch, Lsn, MemberName};

use crate::fixture::{
    Bench, SYSTEM, activation, any, at_ms, cluster, grant, guard, holder, m, names, numbered,
    promotion, register, sealed, spec,
};
use crate::member::desired::{DesiredState, desired};
use crate::protocol::candidate::{self, GrantProof};
use crate::protocol::failsafe::{
    Abstention, FailsafeRule, PromiseQuorum, PromiseRequest, check_request, extendable_tenure,
};
use crate::protocol::lease::{HolderLease, LeaderLedger, LeaseTiming};
use crate::protocol::lineage::Lineage;
use crate::state::command::{Change, GrantBasis};
use crate::state::observation::SealedState;
use crate::state::{CloseReason, ClusterSpec, ClusterState, SynchronousMode};

const EPOCH: Epoch = Epoch(2);
/// Maximum rate error of the simulated clocks, in ppm: 20 %, large enough to exercise the lease's
/// allowance for clock drift.
const PPM: i64 = 200_000;
const WALKS: u64 = 3_000;
const STEPS: usize = 300;

/// The failsafe rule that a random walk omits, to show that the rule is necessary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OmittedRule {
    Nothing,
    /// Deliberate fault: a new primary is chosen after lease expiry although none of the members
    /// that can extend the old primary's lease has joined the failover, so they could still extend
    /// it.
    PeerSeal,
    /// Deliberate fault: a failsafe peer that has promised the primary to stay out of failovers
    /// still reports the end of its WAL for one.
    Promise,
    /// Deliberate fault: a failsafe peer abstains from a failover for exactly one lease, as if all
    /// clocks ran at the same rate.
    ClockFactor,
    /// Deliberate fault: a restarted agent takes part in a failover immediately, without waiting
    /// for its earlier failsafe promise to expire.
    RestartWait,
    /// Deliberate fault: failsafe extends the primary's lease although one peer's promise is
    /// missing.
    EveryPeer,
    /// Deliberate fault: the failsafe lease is counted from the last peer's reply instead of from
    /// the request.
    SentBefore,
    /// Deliberate fault: a failsafe peer extends the old primary's lease although it has already
    /// joined the failover to the next epoch.
    NextEpochBinds,
}

struct Random(u64);

impl Random {
    fn below(&mut self, n: u64) -> u64 {
        self.0 =
            self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % n
    }

    fn flag(&mut self) -> bool {
        self.below(2) == 0
    }
}

struct Peer {
    ppm: i64,
    promised: Epoch,
    abstention: Abstention,
    state: Option<ClusterState>,
    reaches_controllers: bool,
}

struct Round {
    sent: BootTime,
    missing: BTreeSet<MemberName>,
    /// How many promises the round can do without.
    spare: usize,
}

struct Controllers {
    ledger: LeaderLedger,
    evidence: BTreeMap<MemberName, SealedState>,
}

struct FailsafeModel {
    without: OmittedRule,
    random: Random,
    true_ms: u64,
    bench: Bench,
    timing: LeaseTiming,
    ppm: i64,
    reaches_controllers: bool,
    holder_state: ClusterState,
    refused: bool,
    lease: Option<HolderLease>,
    round: Option<Round>,
    peers: BTreeMap<MemberName, Peer>,
    controllers: Option<Controllers>,
    leader_ppm: i64,
    extensions: u32,
}

fn clock_reading(true_ms: u64, ppm: i64) -> BootTime {
    let ns = i128::from(true_ms) * i128::from(1_000_000 + ppm);
    BootTime::from_nanos(u64::try_from(ns).unwrap())
}

/// Builds a cluster in which `a` is the active primary, with failsafe enabled. `d` joined later:
/// its WAL alone is enough for a failover (a read quorum), and it is not one of the peers that
/// extend `a`'s lease.
fn initial_cluster() -> &'static Bench {
    static BENCH: OnceLock<Bench> = OnceLock::new();
    BENCH.get_or_init(|| {
        let timing = LeaseTiming { clock_error_ppm: PPM as u64, ..LeaseTiming::default() };
        let mut bench = Bench::empty();
        let spec = spec("a b c", SynchronousMode::Quorum, 2);
        let spec = ClusterSpec { failsafe: true, timing, ..spec };
        bench.ok(Change::CreateCluster { spec });
        for name in ["a", "b", "c"] {
            bench.ok(register(name, &format!("node-{name}"), None));
        }
        bench.ok(Change::BeginBootstrap { member: m("a") });
        bench.ok(Change::FinishBootstrap { member: m("a"), system_id: SYSTEM, epoch: Epoch(1) });
        bench.ok(grant(&bench, "a", vec![holder("a", 2, 1, 100, 1)], any(2, 2, "b c")));
        bench.ok(promotion(&bench, 200));
        bench.ok(activation(&bench));
        bench.ok(register("d", "node-d", None));
        let (expect_epoch, expect_syncs) = (EPOCH, bench.state().syncs.clone());
        let to = numbered(&bench, any(2, 3, "b c d"));
        bench.ok(Change::BeginSyncChange { expect_epoch, expect_syncs, to });
        let expect_syncs = bench.state().syncs.clone();
        bench.ok(Change::FinishSyncChange { expect_epoch, expect_syncs });
        bench
    })
}

/// Returns [`initial_cluster`] under `rule`. With the quorum rule, any two standbys extend the lease.
fn cluster_under(rule: FailsafeRule) -> Bench {
    let mut bench = initial_cluster().clone();
    if rule == FailsafeRule::SyncQuorum {
        let main = bench.control.clusters.get_mut(&cluster()).unwrap();
        main.syncs[0].w = 2;
        main.tenure.as_mut().unwrap().failsafe_rule = rule;
    }
    bench
}

impl FailsafeModel {
    fn new(rule: FailsafeRule, without: OmittedRule, seed: u64) -> Self {
        let mut random = Random(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ 0x5eed);
        let bench = cluster_under(rule);
        let timing = bench.state().spec.timing;
        let mut ppm = || match random.below(3) {
            0 => -PPM,
            1 => 0,
            _ => PPM,
        };
        let true_ms = 1_000_000;
        let (own, leader_ppm) = (ppm(), ppm());
        let mut peer = |_: &str| {
            let ppm = ppm();
            let abstention = Abstention::new(at_ms(0));
            let known = Some(bench.state().clone());
            Peer { ppm, promised: EPOCH, abstention, state: known, reaches_controllers: true }
        };
        let peers = ["b", "c", "d"].iter().map(|n| (m(n), peer(n))).collect();
        let ledger = LeaderLedger::new(bench.at.term, clock_reading(true_ms, leader_ppm));
        let lease = HolderLease::from_renewal(EPOCH, clock_reading(true_ms, own), &timing);
        Self {
            without,
            random,
            true_ms,
            holder_state: bench.state().clone(),
            bench,
            timing,
            ppm: own,
            reaches_controllers: true,
            refused: false,
            lease: Some(lease),
            round: None,
            peers,
            controllers: Some(Controllers { ledger, evidence: BTreeMap::new() }),
            leader_ppm,
            extensions: 0,
        }
    }

    fn now(&self) -> BootTime {
        clock_reading(self.true_ms, self.ppm)
    }

    /// Whether the primary's lease is still running, counted to its full TTL.
    fn lease_runs(&self) -> bool {
        self.lease.is_some_and(|l| self.now().since(l.sent(&self.timing)).as_millis() < 3_000)
    }

    fn may_write(&self) -> bool {
        self.lease.is_some_and(|l| l.may_write(EPOCH, self.now()))
    }

    fn some_peer(&mut self) -> MemberName {
        let at = self.random.below(3) as usize;
        self.peers.keys().nth(at).unwrap().clone()
    }

    fn step(&mut self) {
        match self.random.below(160) {
            0..=39 => self.true_ms += 1 + self.random.below(280),
            40..=79 => self.request_promises(),
            80..=91 => self.renew(),
            92..=103 => self.learn(),
            104..=115 => self.seal(),
            116..=131 => self.report(),
            132..=135 => self.restart(),
            136..=138 => self.rewire(),
            139..=140 => self.fail_or_elect_leader(),
            141..=146 => self.close(),
            147..=157 => self.grant(),
            _ => self.holder_learns(),
        }
    }

    // ---- the holder ----

    /// Runs the next step of a round in which the primary asks its failsafe peers to extend its
    /// lease by promising to stay out of failovers.
    fn request_promises(&mut self) {
        let now = self.now();
        let Some(mut round) = self.round.take() else {
            let extendable = extendable_tenure(&self.holder_state, &m("a"), EPOCH, &guard(b'a'));
            if let Some(tenure) = extendable.filter(|_| self.may_write() && !self.refused) {
                let quorum = PromiseQuorum::for_round(&self.holder_state, tenure).unwrap();
                let spare = quorum.members.len() - quorum.needed;
                self.round = Some(Round { sent: now, missing: quorum.members.clone(), spare });
            }
            return;
        };
        let enough = round.spare + usize::from(self.without == OmittedRule::EveryPeer);
        if round.missing.len() <= enough {
            if self.may_write() && !self.refused {
                let from = if self.without == OmittedRule::SentBefore { now } else { round.sent };
                let lease = HolderLease::from_renewal(EPOCH, from, &self.timing);
                self.lease = self.lease.map(|held| held.extend(lease));
                self.extensions += 1;
            }
            return;
        }
        let at = self.random.below(round.missing.len() as u64) as usize;
        let name = round.missing.iter().nth(at).unwrap().clone();
        let request = PromiseRequest {
            cluster: cluster(),
            peer: name.clone(),
            holder: m("a"),
            epoch: EPOCH,
            guard: guard(b'a'),
            ttl_ms: self.timing.ttl_ms,
            clock_error_ppm: match self.without {
                OmittedRule::ClockFactor => 0,
                _ => self.timing.clock_error_ppm,
            },
            end: None,
        };
        let true_ms = self.true_ms;
        let peer = self.peers.get_mut(&name).unwrap();
        let promised = match self.without {
            OmittedRule::NextEpochBinds => EPOCH,
            _ => peer.promised,
        };
        let peer_state = match self.without {
            OmittedRule::NextEpochBinds => None,
            _ => peer.state.as_ref(),
        };
        // A refusal ends the round.
        if check_request(&request, promised, false, peer_state).is_ok() {
            peer.abstention.promise(&request, clock_reading(true_ms, peer.ppm));
            round.missing.remove(&name);
            self.round = Some(round);
        }
    }

    fn renew(&mut self) {
        let now = self.now();
        let at = clock_reading(self.true_ms, self.leader_ppm);
        let Some(controllers) = self.controllers.as_mut().filter(|_| self.reaches_controllers)
        else {
            return;
        };
        let ticket = controllers.ledger.record_arrival(cluster(), EPOCH, at);
        let state = self.bench.state();
        if state.epoch == EPOCH && state.open_tenure().is_some() {
            assert!(controllers.ledger.acknowledge(ticket));
            // The answer may be lost.
            if self.random.flag() {
                let lease = HolderLease::from_renewal(EPOCH, now, &self.timing);
                self.lease = self.lease.map(|held| held.extend(lease));
            }
        } else {
            controllers.ledger.refuse(ticket);
            self.refused |= self.random.flag();
        }
    }

    fn holder_learns(&mut self) {
        if self.controllers.is_some() && self.reaches_controllers {
            self.holder_state = self.bench.state().clone();
        }
    }

    // ---- its peers ----

    fn learn(&mut self) {
        let name = self.some_peer();
        let state = self.bench.state().clone();
        let has_leader = self.controllers.is_some();
        let peer = self.peers.get_mut(&name).unwrap();
        if has_leader && peer.reaches_controllers {
            peer.state = Some(state);
        }
    }

    fn seal(&mut self) {
        let name = self.some_peer();
        let peer = self.peers.get_mut(&name).unwrap();
        if let Some(DesiredState::Sealed { promise }) =
            peer.state.as_ref().map(|s| desired(s, &name))
        {
            peer.promised = peer.promised.max(promise);
        }
    }

    fn report(&mut self) {
        let name = self.some_peer();
        let (without, true_ms) = (self.without, self.true_ms);
        let peer = self.peers.get_mut(&name).unwrap();
        let Some(controllers) = self.controllers.as_mut().filter(|_| peer.reaches_controllers)
        else {
            return;
        };
        let until = peer.abstention.until(peer.state.as_ref());
        let takes_part =
            clock_reading(true_ms, peer.ppm) >= until || without == OmittedRule::Promise;
        if peer.promised > EPOCH && takes_part {
            let lineage = Lineage::root(Epoch(1)).with(EPOCH, Lsn(200));
            let own = guard(name.as_str().as_bytes()[0]);
            let evidence = sealed(name.as_str(), peer.promised.0, 2, 500);
            controllers.evidence.insert(name, SealedState { lineage, guard: own, ..evidence });
        }
    }

    fn restart(&mut self) {
        let name = self.some_peer();
        let true_ms = self.true_ms;
        let peer = self.peers.get_mut(&name).unwrap();
        match self.without {
            // The agent loses its promises and does not allow for that.
            OmittedRule::RestartWait => peer.abstention = Abstention::new(at_ms(0)),
            _ => peer.abstention = Abstention::new(clock_reading(true_ms, peer.ppm)),
        }
        peer.state = None;
    }

    // ---- the controllers ----

    fn rewire(&mut self) {
        self.reaches_controllers = self.random.flag();
        for peer in self.peers.values_mut() {
            peer.reaches_controllers = self.random.flag();
        }
    }

    fn fail_or_elect_leader(&mut self) {
        self.controllers = match self.controllers.take() {
            Some(_) if self.random.flag() => None,
            _ => {
                self.bench.at.term += 1;
                let now = clock_reading(self.true_ms, self.leader_ppm);
                let ledger = LeaderLedger::new(self.bench.at.term, now);
                Some(Controllers { ledger, evidence: BTreeMap::new() })
            }
        };
    }

    fn close(&mut self) {
        let state = self.bench.state();
        let open = state.epoch == EPOCH && state.open_tenure().is_some();
        if self.controllers.is_some() && open {
            let reason = CloseReason::LeaseLost;
            self.bench.ok(Change::Close { expect_epoch: EPOCH, reason, stopped: false });
        }
    }

    fn grant(&mut self) {
        let now = clock_reading(self.true_ms, self.leader_ppm);
        let Some(controllers) = &self.controllers else { return };
        let state = self.bench.state();
        let expired = now >= controllers.ledger.expires(&cluster(), EPOCH, &self.timing);
        if state.epoch != EPOCH || state.open_tenure().is_some() || !expired {
            return;
        }
        let evidence: Vec<SealedState> = controllers.evidence.values().cloned().collect();
        let Ok(best) = candidate::choose(state, &evidence, None, GrantProof::Quorum) else {
            return;
        };
        let best = best.member.clone();
        let mut others = names("b c d");
        others.remove(&best);
        let others: Vec<&str> = others.iter().map(MemberName::as_str).collect();
        let mut change = grant(&self.bench, best.as_str(), evidence, any(3, 1, &others.join(" ")));
        if let Change::Grant(grant) = &mut change {
            grant.basis = GrantBasis::Expired { term: controllers.ledger.term() };
        }
        if self.without == OmittedRule::PeerSeal {
            let main = self.bench.control.clusters.get_mut(&cluster()).unwrap();
            main.tenure.as_mut().unwrap().failsafe = false;
        }
        self.bench.run(change);
    }
}

/// Runs one random walk of the failsafe simulation. Returns whether two primaries had a lease at
/// once, how often the peers extended the lease, and whether a new primary was chosen.
fn walk(rule: FailsafeRule, without: OmittedRule, seed: u64) -> (bool, u32, bool) {
    let mut world = FailsafeModel::new(rule, without, seed);
    for _ in 0..STEPS {
        world.step();
        if world.bench.state().epoch > EPOCH && world.lease_runs() {
            return (true, world.extensions, true);
        }
    }
    (false, world.extensions, world.bench.state().epoch > EPOCH)
}

#[test]
fn leases_never_overlap() {
    let (mut extended, mut granted, mut both) = (0, 0, 0);
    for seed in 0..WALKS {
        let (broken, rounds, next) = walk(FailsafeRule::AllPeers, OmittedRule::Nothing, seed);
        assert!(!broken, "seed {seed}");
        extended += u32::from(rounds > 0);
        granted += u32::from(next);
        both += u32::from(rounds > 0 && next);
    }
    // Check that the walks reach the interesting states.
    assert!(extended > 1_000 && granted > 200 && both > 100, "{extended} {granted} {both}");
}

#[test]
fn leases_never_overlap_with_a_quorum_of_promises() {
    let walk_without = |without, seed| walk(FailsafeRule::SyncQuorum, without, seed);
    let mut extended_and_granted = 0;
    for seed in 0..WALKS {
        let (broken, rounds, next) = walk_without(OmittedRule::Nothing, seed);
        assert!(!broken, "seed {seed}");
        extended_and_granted += u32::from(rounds > 0 && next);
    }
    assert!(extended_and_granted > 0);
    for without in [OmittedRule::Promise, OmittedRule::EveryPeer] {
        let is_found = (0..20 * WALKS).any(|seed| walk_without(without, seed).0);
        assert!(is_found, "omitting {without:?} caused no violation");
    }
}

#[test]
fn each_rule_is_needed() {
    for without in [
        OmittedRule::PeerSeal,
        OmittedRule::Promise,
        OmittedRule::ClockFactor,
        OmittedRule::RestartWait,
        OmittedRule::EveryPeer,
        OmittedRule::SentBefore,
        OmittedRule::NextEpochBinds,
    ] {
        let found = (0..20 * WALKS).find(|seed| walk(FailsafeRule::AllPeers, without, *seed).0);
        assert!(found.is_some(), "omitting {without:?} caused no violation");
    }
}
