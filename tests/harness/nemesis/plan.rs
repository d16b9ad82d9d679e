//! A schedule of faults: a function of its seed.

use std::time::Duration;

use super::Fault;

/// Random numbers from a seed: xorshift64.
#[derive(Debug, Clone)]
pub struct Draw(u64);

impl Draw {
    /// The same seed gives the same numbers.
    pub fn new(seed: u64) -> Draw {
        // Neighbours would begin alike.
        Draw(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1)
    }

    /// A number below `n`.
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

/// Whom it strikes: who that is, is seen when it begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target {
    /// The node of the primary.
    Primary,
    /// The node that leads the control plane.
    Leader,
    /// The node of this number.
    Node(usize),
}

/// One fault of a schedule.
#[derive(Debug, Clone)]
pub struct Step {
    /// When it begins, from the beginning of all.
    pub at: Duration,
    /// How long it lasts, if it does not end by itself.
    pub lasts: Duration,
    /// What happens.
    pub fault: Fault,
    /// To whom.
    pub target: Target,
    /// Chooses among processes, links and the like.
    pub choice: u64,
}

/// Faults for so long, of these kinds: singly, in pairs of which the second falls upon the takeover of the first, and in
/// bursts, with times between in which the cluster may heal.
pub fn plan(seed: u64, length: Duration, nodes: usize, kinds: &[Fault]) -> Vec<Step> {
    let mut draw = Draw::new(seed);
    let mut steps = Vec::new();
    let mut at = draw.between(0, 1000);
    // Every kind comes before one comes again.
    let mut left: Vec<Fault> = Vec::new();
    while at < length {
        let together = [1, 1, 1, 2, 2, 3][draw.below(6) as usize];
        for _ in 0..together {
            if left.is_empty() {
                left = kinds.to_vec();
            }
            let fault = left.swap_remove(draw.below(left.len() as u64) as usize);
            let target = match draw.below(5) {
                0 | 1 => Target::Primary,
                2 => Target::Leader,
                _ => Target::Node(draw.below(nodes as u64) as usize),
            };
            // Below and above the time of a lease.
            let lasts = draw.between(200, 7000);
            steps.push(Step { at, lasts, fault, target, choice: draw.below(1 << 32) });
            at += draw.between(0, 1500);
        }
        at += draw.between(500, 8000);
    }
    steps
}
