//! The options that a new cluster gets, where they differ from [`ClusterSpec::new`].

use crate::state::ClusterSpec;

/// The options that `hactl init` sets for a new cluster.
///
/// [`ClusterSpec::new`] cannot have these values, because it also stands for the defaults of
/// earlier releases.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NewClusterOptions {
    /// Also the default of a `[[cluster]]` section that does not set the option.
    pub failsafe: bool,
    /// Written into the `[[cluster]]` section. The option is off if it is absent.
    pub early_failover: bool,
}

impl NewClusterOptions {
    /// Returns the options of a cluster that is created with this many members.
    pub const fn for_members(members: usize) -> Self {
        Self { failsafe: members > 1, early_failover: true }
    }

    /// Sets these options in `spec`.
    pub fn apply_to(self, spec: &mut ClusterSpec) {
        let Self { failsafe, early_failover } = self;
        (spec.failsafe, spec.early_takeover) = (failsafe, early_failover);
    }
}
