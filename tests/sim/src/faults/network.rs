//! Network faults: the combined effect of all active faults on each link.
//!
//! Faults start and end in any order and may overlap. Every change recomputes all links from the
//! active faults, so an ended fault leaves nothing behind.

use std::collections::BTreeMap;

use quorate_world::exec::MachineId;
use quorate_world::net::{self, Lane, LinkQuality};
use quorate_world::schedule::Traffic;

use crate::transport::{PROBE_PORT, RAFT_PORT, RPC_PORT};

/// Lane for all traffic other than Raft and agent RPC.
const DEFAULT_LANE: Lane = 0;
const RAFT_LANE: Lane = 1;
const RPC_LANE: Lane = 2;

/// Effect of a fault on messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinkEffect {
    /// Drops this many messages per thousand.
    Loss(u32),
    /// Delays messages by a minimum and a maximum, in milliseconds.
    Delay(u64, u64),
    /// Duplicates this many messages per thousand.
    Duplicate(u32),
    /// Holds back this many messages per thousand, for at most this many milliseconds.
    Reorder(u32, u64),
    /// Drops messages of more than this many bytes.
    Mtu(usize),
    /// Drops all messages.
    Cut,
}

/// An active network fault: its effect and the directed links it applies to.
#[derive(Debug, Clone)]
pub struct LinkRule {
    /// Affected links as (source, destination) pairs.
    pub directions: Vec<(MachineId, MachineId)>,
    /// Affected kind of traffic.
    pub traffic: Traffic,
    pub effect: LinkEffect,
}

fn lanes(traffic: Traffic) -> &'static [Lane] {
    match traffic {
        Traffic::All => &[DEFAULT_LANE, RAFT_LANE, RPC_LANE],
        Traffic::Raft => &[RAFT_LANE],
        Traffic::Session => &[RPC_LANE],
        Traffic::Replication => &[DEFAULT_LANE],
    }
}

type LaneKey = (MachineId, MachineId, Lane);

/// All active network faults.
pub struct NetworkFaults {
    baseline: LinkQuality,
    rules: BTreeMap<usize, LinkRule>,
    /// Links that currently differ from the baseline, and whether each is cut.
    modified: BTreeMap<LaneKey, bool>,
}

impl NetworkFaults {
    /// Creates a fault-free network with this baseline quality.
    pub fn new(baseline: LinkQuality) -> Self {
        net::set_baseline(baseline);
        net::set_lane(RAFT_PORT, RAFT_LANE);
        net::set_lane(RPC_PORT, RPC_LANE);
        net::set_lane(PROBE_PORT, RPC_LANE);
        Self { baseline, rules: BTreeMap::new(), modified: BTreeMap::new() }
    }

    /// Starts the fault with this plan index.
    pub fn begin(&mut self, index: usize, rule: LinkRule) {
        self.rules.insert(index, rule);
        self.recompute();
    }

    /// Ends the fault with this plan index, if it is active.
    pub fn end(&mut self, index: usize) {
        if self.rules.remove(&index).is_some() {
            self.recompute();
        }
    }

    fn recompute(&mut self) {
        let mut wanted: BTreeMap<LaneKey, (LinkQuality, bool)> = BTreeMap::new();
        for rule in self.rules.values() {
            for (from, to) in &rule.directions {
                for lane in lanes(rule.traffic) {
                    let link = wanted.entry((*from, *to, *lane)).or_insert((self.baseline, false));
                    apply_effect(&mut link.0, &mut link.1, rule.effect);
                }
            }
        }
        let before = std::mem::take(&mut self.modified);
        for ((from, to, lane), was_cut) in before {
            if !wanted.contains_key(&(from, to, lane)) {
                net::set_lane_quality(from, to, lane, None);
                if was_cut {
                    net::cut_lane(from, to, lane, false);
                }
            } else {
                self.modified.insert((from, to, lane), was_cut);
            }
        }
        for ((from, to, lane), (quality, cut)) in wanted {
            net::set_lane_quality(from, to, lane, Some(quality));
            let was_cut = self.modified.insert((from, to, lane), cut).unwrap_or(false);
            if was_cut != cut {
                net::cut_lane(from, to, lane, cut);
            }
        }
    }
}

/// Returns the probability, in parts per million, that either of two independent events occurs.
fn combined_ppm(a_ppm: u32, permille: u32) -> u32 {
    let (a, b) = (u64::from(a_ppm.min(1_000_000)), u64::from(permille.min(1000)) * 1000);
    u32::try_from(a + b - a * b / 1_000_000).unwrap_or(u32::MAX)
}

fn apply_effect(quality: &mut LinkQuality, cut: &mut bool, effect: LinkEffect) {
    match effect {
        LinkEffect::Loss(permille) => quality.loss_ppm = combined_ppm(quality.loss_ppm, permille),
        LinkEffect::Duplicate(permille) => {
            quality.duplicate_ppm = combined_ppm(quality.duplicate_ppm, permille);
        }
        LinkEffect::Delay(min_ms, max_ms) => {
            quality.delay_us += min_ms * 1000;
            quality.jitter_us += max_ms.saturating_sub(min_ms) * 1000;
        }
        LinkEffect::Reorder(permille, by_ms) => {
            quality.late_ppm = combined_ppm(quality.late_ppm, permille);
            quality.late_us = quality.late_us.max(by_ms * 1000);
        }
        LinkEffect::Mtu(bytes) => quality.mtu = quality.mtu.min(bytes),
        LinkEffect::Cut => *cut = true,
    }
}
