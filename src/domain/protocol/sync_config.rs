//! Synchronous configurations, and the read quorum that a failover must prove for them.
//!
//! A commit is acknowledged once W of the N members have flushed it. Any |N| - W + 1 members of N
//! therefore have every acknowledged commit between them. That is the read quorum.

use std::collections::BTreeSet;
use std::fmt;

use quorate_types::{Epoch, MemberName};
use serde::{Deserialize, Serialize};

use crate::mutant::{self, Mutant};
use crate::state::observation::SealedState;

/// `synchronous_standby_names = 'ANY W (N)'` of one primary (PostgreSQL manual, section 20.6.2).
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SyncConfig {
    /// The epoch in which this synchronous configuration was created.
    pub epoch: Epoch,
    /// Sequence number, unique within the cluster, so that a late report about one configuration is
    /// never mistaken for a report about another with the same members.
    pub seq: u64,
    /// W: how many standbys must have flushed a commit. 0: none, asynchronous.
    pub w: u32,
    /// The synchronous standbys, N in `ANY W (N)`. Never includes the primary itself.
    pub members: BTreeSet<MemberName>,
    /// Members in priority order for `FIRST W (N)`; empty for `ANY W (N)`. The connected set
    /// changes over time, so in both modes any W of N may have acknowledged a commit.
    #[serde(default)]
    pub order: Vec<MemberName>,
    /// Whether standbys stream under unguessable private names instead of their member names.
    /// PostgreSQL counts acknowledgments by a name that any client can choose. Set once all nodes
    /// support private names.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub private: bool,
}

impl SyncConfig {
    /// Creates a configuration with no synchronous standbys, for asynchronous replication.
    pub fn asynchronous(epoch: Epoch, seq: u64) -> Self {
        let (members, order) = (BTreeSet::new(), Vec::new());
        Self { epoch, seq, w: 0, members, order, private: false }
    }

    /// Checks whether members that have every commit acknowledged under `newer`, a configuration of
    /// a later epoch, also have every commit under this one. The later epoch's primary, or a member
    /// with a WAL record of that epoch, always does. So does the read quorum of `newer`, if enough
    /// of it must lie within this configuration's members.
    pub fn implied_by(&self, newer: &SyncConfig) -> bool {
        if newer.epoch <= self.epoch || mutant::without(Mutant::OlderIsImplied) {
            return newer.epoch > self.epoch;
        }
        match (self.read_quorum(), newer.read_quorum()) {
            // Only a holder or a WAL record covers the newer one.
            (None, None) => true,
            // That would cover this one too, but waiving the newer one does not waive this one.
            (Some(_), None) => false,
            (None, Some(_)) => false,
            (Some(need), Some(have)) => {
                let outside = newer.members.difference(&self.members).count();
                have.saturating_sub(outside) >= need
            }
        }
    }

    /// Returns why the configuration is invalid, if it is.
    pub fn problem(&self) -> Option<String> {
        let n = self.members.len();
        if self.w as usize > n {
            return Some(format!(
                "it requires more acknowledgments ({}) than it has standbys ({n})",
                self.w
            ));
        }
        if self.w == 0 && n > 0 {
            return Some("an asynchronous configuration must not list standbys".to_owned());
        }
        let ordered: BTreeSet<&MemberName> = self.order.iter().collect();
        if !self.order.is_empty()
            && (ordered.len() != self.order.len() || !self.members.iter().eq(ordered))
        {
            return Some("the priority order must list each standby exactly once".to_owned());
        }
        None
    }

    /// Returns the value for `synchronous_standby_names`, using plain member names. Empty means
    /// asynchronous.
    pub fn standby_names_setting(&self) -> String {
        if self.w == 0 {
            return String::new();
        }
        let names: Vec<String> = self.in_order().map(|m| format!("\"{m}\"")).collect();
        format!("{} {} ({})", self.method(), self.w, names.join(", "))
    }

    /// Returns the synchronous standbys in their order in `synchronous_standby_names`.
    pub fn in_order(&self) -> impl Iterator<Item = &MemberName> {
        let (order, members) = match self.order.is_empty() {
            false => (Some(self.order.iter()), None),
            true => (None, Some(self.members.iter())),
        };
        order.into_iter().flatten().chain(members.into_iter().flatten())
    }

    fn method(&self) -> &'static str {
        if self.order.is_empty() { "ANY" } else { "FIRST" }
    }

    /// Checks whether both configurations make a primary wait for the same standbys.
    pub fn same_as(&self, other: &SyncConfig) -> bool {
        let waits = |c: &SyncConfig| (c.w, c.members.clone(), c.order.clone());
        waits(self) == waits(other) && self.private == other.private
    }

    /// Returns how many of the N synchronous standbys a failover needs to be sure of every
    /// acknowledged commit (the read quorum); `None` for an asynchronous configuration.
    fn read_quorum(&self) -> Option<usize> {
        let n = self.members.len();
        if self.w == 0 { None } else { Some(n - self.w as usize + 1) }
    }

    /// Checks whether the members that have stopped streaming for a failover together have every
    /// commit acknowledged under this synchronous configuration.
    fn covered_by(&self, sealed: &[&SealedState]) -> bool {
        // The stopped, intact holder of this or a later epoch has every commit. So does any member
        // with a WAL record of a later epoch, because that epoch's first record came after its own
        // read quorum.
        let any_epoch = mutant::without(Mutant::AnyHolderCovers);
        if sealed.iter().any(|s| (s.held >= self.epoch || any_epoch) && s.held.0 > 0) {
            return true;
        }
        let no_records = mutant::without(Mutant::NoCoverageByRecord);
        if sealed.iter().any(|s| s.wal_epoch > self.epoch && !no_records) {
            return true;
        }
        self.commits_blocked_by(sealed)
    }

    /// Checks whether so many standbys are sealed that a primary with this configuration can no
    /// longer acknowledge commits. Only standbys prove that: a former primary or a later epoch's
    /// WAL record shows what was acknowledged, not that acknowledgments have stopped.
    fn commits_blocked_by(&self, sealed: &[&SealedState]) -> bool {
        let have = sealed.iter().filter(|s| self.members.contains(&s.member)).count();
        self.read_quorum().is_some_and(|need| have >= need)
    }
}

impl fmt::Display for SyncConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.w == 0 {
            return write!(f, "asynchronous (timeline {})", self.epoch);
        }
        let names: Vec<&str> = self.in_order().map(|m| m.as_str()).collect();
        write!(f, "{} {} ({}) (timeline {})", self.method(), self.w, names.join(", "), self.epoch)
    }
}

/// A synchronous configuration whose acknowledged commits a failover may lose, because too few of
/// its standbys have reported their final LSN.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UncoveredConfig {
    pub config: SyncConfig,
    /// Number of the synchronous configuration's standbys that are sealed.
    pub have: usize,
    /// Number of standbys that must report their final LSN to be sure of every acknowledged commit;
    /// `None` if only the primary of the synchronous configuration's epoch can have them all.
    pub need: Option<usize>,
    /// Standbys of the synchronous configuration that have not yet stopped streaming and reported
    /// their final LSN.
    pub missing: Vec<MemberName>,
}

/// Returns the synchronous configurations for which a failover needs a read quorum: those in
/// effect, plus the loosest mixture of them for each epoch that has several.
///
/// A walsender takes W (the number of required acknowledgments) from its own configuration and the
/// other walsenders' priorities from shared memory, so PostgreSQL briefly mixes old and new.
/// Configurations of different epochs are never mixed: a member is promoted only after its
/// postmaster runs with the new names and all earlier walsenders have exited.
pub fn configs_to_cover(in_force: &[SyncConfig]) -> Vec<SyncConfig> {
    let mut all: Vec<SyncConfig> = in_force.to_vec();
    let epochs: BTreeSet<Epoch> = in_force.iter().map(|c| c.epoch).collect();
    for epoch in epochs {
        let of_epoch: Vec<&SyncConfig> = in_force.iter().filter(|c| c.epoch == epoch).collect();
        if of_epoch.len() > 1 && !mutant::without(Mutant::NoMixture) {
            let w = of_epoch.iter().map(|c| c.w).min().unwrap_or_default();
            let members = of_epoch.iter().flat_map(|c| c.members.iter().cloned()).collect();
            let members = if w == 0 { BTreeSet::new() } else { members };
            let seq = of_epoch.iter().map(|c| c.seq).max().unwrap_or_default();
            all.push(SyncConfig { epoch, seq, w, members, order: Vec::new(), private: false });
        }
    }
    all
}

/// Returns the synchronous configurations whose acknowledged commits the failover's participants
/// may lack; empty if they form a read quorum for all.
pub fn uncovered(in_force: &[SyncConfig], sealed: &[&SealedState]) -> Vec<UncoveredConfig> {
    unsatisfied_configs(in_force, sealed, SyncConfig::covered_by)
}

/// Returns the synchronous configurations under which the old primary could still acknowledge
/// commits although these members have stopped streaming from it.
pub fn still_able_to_commit(
    in_force: &[SyncConfig],
    sealed: &[&SealedState],
) -> Vec<UncoveredConfig> {
    let newest = in_force.len().saturating_sub(1);
    let in_force = match mutant::without(Mutant::NewestIsSilenced) {
        true => &in_force[newest..],
        false => in_force,
    };
    let asynchronous = |c: &SyncConfig| c.w == 0 && mutant::without(Mutant::AsyncIsSilenced);
    unsatisfied_configs(in_force, sealed, |c, sealed| {
        c.commits_blocked_by(sealed) || asynchronous(c)
    })
}

fn unsatisfied_configs(
    in_force: &[SyncConfig],
    sealed: &[&SealedState],
    enough: impl Fn(&SyncConfig, &[&SealedState]) -> bool,
) -> Vec<UncoveredConfig> {
    configs_to_cover(in_force)
        .into_iter()
        .filter(|c| !enough(c, sealed))
        .map(|config| {
            let is_sealed = |m: &MemberName| sealed.iter().any(|s| &s.member == m);
            let missing: Vec<MemberName> =
                config.members.iter().filter(|m| !is_sealed(m)).cloned().collect();
            let have = config.members.len() - missing.len();
            UncoveredConfig { have, need: config.read_quorum(), missing, config }
        })
        .collect()
}

#[cfg(test)]
mod tests;
