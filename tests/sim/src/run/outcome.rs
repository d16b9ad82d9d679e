//! Outcome of a run (counters and the first violation), and totals over many runs.
//!
//! Outcomes are serialized to pass them between processes.

use serde::{Deserialize, Serialize};

use quorate_world::check::CheckRule;

/// A violation in serializable form.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ViolationSummary {
    /// Name of the violated rule.
    pub rule: String,
    /// Time of the violation, in microseconds of true time since the start of the run.
    pub at_us: u64,
    /// Human-readable description.
    pub what: String,
}

impl ViolationSummary {
    /// Returns the violated rule, if the name is a known rule.
    pub fn rule(&self) -> Option<CheckRule> {
        CheckRule::from_name(&self.rule)
    }
}

/// Summary of one run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunOutcome {
    pub seed: u64,
    /// Hash of the whole trace.
    pub hash: u64,
    /// Simulated time.
    pub simulated_ms: u64,
    /// Number of task polls.
    pub polls: u64,
    /// Number of primaries that opened for writes, excluding the first.
    pub takeovers: u64,
    /// Number of switchovers that completed as requested.
    pub switchovers: u64,
    /// Number of committed major version upgrades.
    pub upgrades: u64,
    /// Number of reverted upgrades.
    pub reverts: u64,
    /// Number of cutovers from the source, and back to it.
    pub promotions: u64,
    pub demotions: u64,
    /// Number of acknowledged writes.
    pub acknowledged: u64,
    /// Number of refused writes.
    pub refused: u64,
    /// Number of writes with an unknown outcome.
    pub unknown: u64,
    /// Recovery time after the faults ended, or `None` if the cluster did not recover.
    pub healed_ms: Option<u64>,
    /// The first violation.
    pub found: Option<ViolationSummary>,
}

/// Totals over many runs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CampaignStats {
    pub runs: u64,
    /// Number of runs with a violation.
    pub violations: u64,
    /// Number of runs in which the cluster recovered.
    pub healed: u64,
    /// Sum and maximum of the recovery times.
    pub healed_ms: (u64, u64),
    simulated_ms: u64,
    primary_changes: u64,
    switchovers: u64,
    upgrades: u64,
    reverts: u64,
    promotions: u64,
    demotions: u64,
    acknowledged: u64,
    refused: u64,
    unknown: u64,
    polls: u64,
    hash: u64,
}

impl CampaignStats {
    /// Adds a run. Add runs in seed order, because the hash depends on the order.
    pub fn add(&mut self, outcome: &RunOutcome) {
        self.runs += 1;
        self.violations += u64::from(outcome.found.is_some());
        self.simulated_ms += outcome.simulated_ms;
        self.primary_changes += outcome.takeovers;
        self.switchovers += outcome.switchovers;
        self.upgrades += outcome.upgrades;
        self.reverts += outcome.reverts;
        self.promotions += outcome.promotions;
        self.demotions += outcome.demotions;
        self.acknowledged += outcome.acknowledged;
        self.refused += outcome.refused;
        self.unknown += outcome.unknown;
        self.polls += outcome.polls;
        if let Some(ms) = outcome.healed_ms {
            self.healed += 1;
            self.healed_ms = (self.healed_ms.0 + ms, self.healed_ms.1.max(ms));
        }
        self.hash = (self.hash.rotate_left(7) ^ outcome.hash).wrapping_mul(0x0100_0000_01B3);
    }

    /// Formats the totals for display. `wall_s` is the elapsed real time in seconds.
    pub fn summary(&self, wall_s: f64) -> String {
        let hours = self.simulated_ms as f64 / 3_600_000.0;
        let mean = self.healed_ms.0.checked_div(self.healed).unwrap_or(0);
        let cutovers = match self.promotions {
            0 => String::new(),
            count => format!("{count} cutovers from the source, {} back\n", self.demotions),
        };
        let upgrades = match self.upgrades {
            0 => String::new(),
            count => format!("{count} upgrades committed, {} reverted\n", self.reverts),
        };
        format!(
            "{} seeds, {hours:.2} simulated hours, {} failovers and {} switchovers, writes: {} \
             acknowledged, {} unknown, {} refused\n{upgrades}{cutovers}recovered in {mean} ms on \
             average, {} ms at most; {} violations\n{wall_s:.1} s of wall time, \
             {:.1} cluster-hours per minute, {} polls, hash {:016x}",
            self.runs,
            self.primary_changes - self.switchovers.min(self.primary_changes),
            self.switchovers,
            self.acknowledged,
            self.unknown,
            self.refused,
            self.healed_ms.1,
            self.violations,
            hours * 60.0 / wall_s.max(0.001),
            self.polls,
            self.hash
        )
    }
}
