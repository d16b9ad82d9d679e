//! Divides one connection limit between the processes of a proxy.
//!
//! Every process computes the same fair parts from the same published loads. Capacity that nobody
//! needs stays with the process that has it, so idle connections are not closed for nothing.

use serde::{Deserialize, Serialize};

/// The connections of one process under one limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Load {
    /// The limit in this process's configuration. `None` if it has no pool under that limit.
    pub(super) max: Option<usize>,
    pub(super) held: usize,
    /// Those that cannot be closed: pinned and dedicated connections.
    pub(super) fixed: usize,
    /// Number of further connections that its clients have recently needed at once.
    pub(super) demand: usize,
}

/// One process's part of a limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Allowance {
    /// It opens a connection only while it has fewer than this.
    pub(super) open: usize,
    /// It closes connections beyond this number.
    pub(super) keep: usize,
}

impl Allowance {
    /// Computes the part of `loads[own]`. The loads are ordered by age, and the newest configuration
    /// applies. `max` is this process's own limit.
    pub(super) fn new(loads: &[Load], own: usize, max: usize) -> Self {
        let max = loads[own + 1..].iter().rev().find_map(|load| load.max).unwrap_or(max);
        let part = |load: &Load, level: usize| load.fixed + load.demand.min(level);
        let fits = |level| loads.iter().map(|load| part(load, level)).sum::<usize>() <= max;
        let highest = loads.iter().map(|load| load.demand).max().unwrap_or_default();
        let level = (1..=highest).take_while(|level| fits(*level)).last();
        let fair = |load: &Load| part(load, level.unwrap_or(1));
        let claim = |load: &Load| load.held.max(fair(load));
        let left_by_others = |used: &dyn Fn(&Load) -> usize| {
            max.saturating_sub(loads.iter().map(used).sum::<usize>() - used(&loads[own]))
        };
        let (room, claimed) = (left_by_others(&claim), claim(&loads[own]));
        // If not every process can have a connection, deferring to each other would stall them all.
        let usable = if level.is_some() { room } else { left_by_others(&|load| load.held) };
        // After a failover all processes connect at once, before they hear of each other's demand.
        let unclaimed = room.saturating_sub(claimed).div_ceil(loads.len());
        Self { open: usable.min(claimed + unclaimed).max(1), keep: room.max(fair(&loads[own])) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Divides a limit of 10. Takes `held`, `fixed` and `demand`, and returns `open` and `keep`.
    fn divide<const N: usize>(loads: [(usize, usize, usize); N]) -> [(usize, usize); N] {
        let loads = loads.map(|(held, fixed, demand)| Load { max: Some(10), held, fixed, demand });
        std::array::from_fn(|own| Allowance::new(&loads, own, 10)).map(|a| (a.open, a.keep))
    }

    #[test]
    fn capacity_follows_demand() {
        assert_eq!(divide([(0, 0, 0), (0, 0, 0)]), [(5, 10), (5, 10)]);
        // The new process waits until the old one has closed its connections.
        assert_eq!(divide([(10, 0, 0), (0, 0, 7)]), [(3, 3), (1, 7)]);
        assert_eq!(divide([(3, 0, 0), (0, 0, 7)]), [(3, 3), (7, 7)]);
        assert_eq!(divide([(9, 0, 50), (1, 0, 20)]), [(5, 5), (1, 5)]);
        assert_eq!(divide([(6, 6, 9), (2, 0, 9)]), [(8, 8), (2, 2)]);
        // One connection is left for two processes.
        assert_eq!(divide([(5, 5, 1), (4, 4, 1)]), [(6, 6), (5, 5)]);
    }
}
