//! Generates a deterministic schedule of faults from a seed.

use std::time::Duration;

use super::Fault;

/// Seeded xorshift64 random number generator.
#[derive(Debug, Clone)]
pub struct Xorshift(u64);

impl Xorshift {
    pub fn new(seed: u64) -> Xorshift {
        // Scramble the seed, because adjacent seeds would start with similar numbers.
        Xorshift(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1)
    }

    /// Returns a number below `n`.
    pub fn below(&mut self, n: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 >> 11) % n.max(1)
    }

    fn between(&mut self, from: u64, to: u64) -> Duration {
        Duration::from_millis(from + self.below(to - from))
    }
}

/// Target node of a fault, resolved when the fault starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target {
    /// The node of the primary.
    Primary,
    /// The node of the Raft leader.
    Leader,
    /// The node with this index.
    Node(usize),
}

/// One fault of a schedule.
#[derive(Debug, Clone)]
pub struct Step {
    /// Start time, relative to the start of the schedule.
    pub at: Duration,
    /// Duration, unless the fault ends automatically.
    pub duration: Duration,
    pub fault: Fault,
    pub target: Target,
    /// Random value that selects a process, link or similar detail.
    pub choice: u64,
}

/// Returns a schedule of the given length and fault kinds. Faults come singly, in pairs whose
/// second hits the failover of the first, and in bursts, with gaps in which the cluster can
/// recover.
pub fn plan(seed: u64, length: Duration, nodes: usize, kinds: &[Fault]) -> Vec<Step> {
    let mut rng = Xorshift::new(seed);
    let mut steps = Vec::new();
    let mut at = rng.between(0, 1000);
    // Use every kind once before repeating any.
    let mut left: Vec<Fault> = Vec::new();
    while at < length {
        let together = [1, 1, 1, 2, 2, 3][rng.below(6) as usize];
        for _ in 0..together {
            if left.is_empty() {
                left = kinds.to_vec();
            }
            let fault = left.swap_remove(rng.below(left.len() as u64) as usize);
            let target = match rng.below(5) {
                0 | 1 => Target::Primary,
                2 => Target::Leader,
                _ => Target::Node(rng.below(nodes as u64) as usize),
            };
            // Durations range from below to above the lease TTL.
            let duration = rng.between(200, 7000);
            steps.push(Step { at, duration, fault, target, choice: rng.below(1 << 32) });
            at += rng.between(0, 1500);
        }
        at += rng.between(500, 8000);
    }
    steps
}
