//! Network faults: the combined effect of all active faults on each link.
//!
//! Faults start and end in any order and may overlap. Every change recomputes all links from the
//! active faults, so an ended fault leaves nothing behind.

use std::collections::BTreeMap;

use quorate_world::exec::MachineId;
use quorate_world::net::{self, Lane, Quality};
use quorate_world::schedule::Traffic;

use crate::transport::{DOOR, RAFT, SESSION};

/// Lane for all traffic other than Raft and agent RPC.
const OTHER: Lane = 0;
const RAFT_LANE: Lane = 1;
const SESSION_LANE: Lane = 2;

/// Effect of a fault on messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// Drops this many messages per thousand.
    Loss(u32),
    /// Delays messages by a minimum and a maximum, in milliseconds.
    Delay(u64, u64),
    /// Duplicates this many messages per thousand.
    Duplicate(u32),
    /// Holds back this many messages per thousand, for at most this many milliseconds.
    Reorder(u32, u64),
    /// Drops all messages.
    Cut,
}

/// An active network fault: its effect and the directed links it applies to.
#[derive(Debug, Clone)]
pub struct Rule {
    /// Affected links as (source, destination) pairs.
    pub ways: Vec<(MachineId, MachineId)>,
    /// Affected kind of traffic.
    pub traffic: Traffic,
    pub effect: Effect,
}

fn lanes(traffic: Traffic) -> &'static [Lane] {
    match traffic {
        Traffic::All => &[OTHER, RAFT_LANE, SESSION_LANE],
        Traffic::Raft => &[RAFT_LANE],
        Traffic::Session => &[SESSION_LANE],
        Traffic::Replication => &[OTHER],
    }
}

type Key = (MachineId, MachineId, Lane);

/// All active network faults.
pub struct Links {
    usual: Quality,
    rules: BTreeMap<usize, Rule>,
    /// Links that currently differ from the baseline, and whether each is cut.
    touched: BTreeMap<Key, bool>,
}

impl Links {
    /// Creates a fault-free network with this baseline quality.
    pub fn new(usual: Quality) -> Self {
        net::set_usual(usual);
        net::set_lane(RAFT, RAFT_LANE);
        net::set_lane(SESSION, SESSION_LANE);
        net::set_lane(DOOR, SESSION_LANE);
        Self { usual, rules: BTreeMap::new(), touched: BTreeMap::new() }
    }

    /// Starts the fault with this plan index.
    pub fn begin(&mut self, number: usize, rule: Rule) {
        self.rules.insert(number, rule);
        self.work_out();
    }

    /// Ends the fault with this plan index, if it is active.
    pub fn end(&mut self, number: usize) {
        if self.rules.remove(&number).is_some() {
            self.work_out();
        }
    }

    fn work_out(&mut self) {
        let mut wanted: BTreeMap<Key, (Quality, bool)> = BTreeMap::new();
        for rule in self.rules.values() {
            for (from, to) in &rule.ways {
                for lane in lanes(rule.traffic) {
                    let link = wanted.entry((*from, *to, *lane)).or_insert((self.usual, false));
                    add(&mut link.0, &mut link.1, rule.effect);
                }
            }
        }
        let before = std::mem::take(&mut self.touched);
        for ((from, to, lane), was_cut) in before {
            if !wanted.contains_key(&(from, to, lane)) {
                net::set_lane_quality(from, to, lane, None);
                if was_cut {
                    net::cut_lane(from, to, lane, false);
                }
            } else {
                self.touched.insert((from, to, lane), was_cut);
            }
        }
        for ((from, to, lane), (quality, cut)) in wanted {
            net::set_lane_quality(from, to, lane, Some(quality));
            let was_cut = self.touched.insert((from, to, lane), cut).unwrap_or(false);
            if was_cut != cut {
                net::cut_lane(from, to, lane, cut);
            }
        }
    }
}

/// Returns the probability, in parts per million, that either of two independent events occurs.
fn either(a_ppm: u32, permille: u32) -> u32 {
    let (a, b) = (u64::from(a_ppm.min(1_000_000)), u64::from(permille.min(1000)) * 1000);
    u32::try_from(a + b - a * b / 1_000_000).unwrap_or(u32::MAX)
}

fn add(quality: &mut Quality, cut: &mut bool, effect: Effect) {
    match effect {
        Effect::Loss(permille) => quality.loss_ppm = either(quality.loss_ppm, permille),
        Effect::Duplicate(permille) => {
            quality.duplicate_ppm = either(quality.duplicate_ppm, permille);
        }
        Effect::Delay(least_ms, most_ms) => {
            quality.delay_us += least_ms * 1000;
            quality.jitter_us += most_ms.saturating_sub(least_ms) * 1000;
        }
        Effect::Reorder(permille, by_ms) => {
            quality.late_ppm = either(quality.late_ppm, permille);
            quality.late_us = quality.late_us.max(by_ms * 1000);
        }
        Effect::Cut => *cut = true,
    }
}
