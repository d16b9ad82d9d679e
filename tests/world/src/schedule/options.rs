//! The combinations of failsafe and early failover under which plans run.

use quorate_domain::spec::NewClusterOptions;
use quorate_domain::state::ClusterSpec;

use super::rng::Rng;

/// The options that a plan enables in addition to those that its faults are aimed at.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OptionSet {
    /// Those of a cluster from `hactl init`.
    Shipped,
    /// Only failsafe.
    Failsafe,
    /// Only early failover.
    Early,
    /// The lease is the only protection, and two servers are never open for writes at once.
    Neither,
}

impl OptionSet {
    pub const ALL: [Self; 4] = [Self::Shipped, Self::Failsafe, Self::Early, Self::Neither];

    pub fn name(self) -> &'static str {
        match self {
            Self::Shipped => "shipped",
            Self::Failsafe => "failsafe",
            Self::Early => "early",
            Self::Neither => "neither",
        }
    }

    /// Draws the options of a seed, from a random stream on which nothing else depends.
    pub fn of_seed(seed: u64) -> Self {
        match Rng::new(seed, 5).below(8) {
            0..=3 => Self::Shipped,
            4 => Self::Failsafe,
            5 => Self::Early,
            _ => Self::Neither,
        }
    }

    pub(super) fn enable_in(self, spec: &mut ClusterSpec) {
        let mut options = match self {
            Self::Shipped => NewClusterOptions::for_members(spec.bootstrap_members.len()),
            Self::Failsafe => NewClusterOptions { failsafe: true, early_failover: false },
            Self::Early => NewClusterOptions { failsafe: false, early_failover: true },
            Self::Neither => return,
        };
        options.failsafe |= spec.failsafe;
        options.early_failover |= spec.early_takeover;
        options.apply_to(spec);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::schedule::{Profile, generate};

    #[test]
    fn every_profile_varies_the_options_and_favors_those_of_a_new_cluster() {
        let NewClusterOptions { failsafe, early_failover } = NewClusterOptions::for_members(3);
        for (name, profile) in Profile::ALL {
            let mut counts: BTreeMap<(bool, bool), u32> = BTreeMap::new();
            for seed in 0..100 {
                let spec = generate(seed, *profile).settings.spec;
                *counts.entry((spec.failsafe, spec.early_takeover)).or_default() += 1;
            }
            let requires_one = matches!(profile, Profile::Failsafe | Profile::Early);
            assert_eq!(counts.len(), if requires_one { 2 } else { 4 }, "{name}: {counts:?}");
            let shipped = counts.remove(&(failsafe, early_failover)).unwrap_or_default();
            assert!(counts.values().all(|n| *n < shipped), "{name}: {shipped}, {counts:?}");
        }
    }
}
