//! The system identifiers that one cluster has had, as its upgrade records join them.

use std::collections::{BTreeMap, BTreeSet};

use super::{REINSTATED, UpgradeRecord, last_timeline, outlasts_reversal, record_names};
use crate::{Cipher, Error, Repositories};

/// The upgrades of one cluster. They form a line, from which reverted upgrades branch off.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UpgradeChain {
    /// The system identifier from which the chain was read.
    start: String,
    /// Oldest first.
    upgrades: Vec<UpgradeRecord>,
    /// Upgrades whose new data has a separate history, because another cluster has continued the
    /// version that was left.
    separated: Vec<UpgradeRecord>,
}

impl UpgradeChain {
    /// Returns the chain of a system that was never upgraded.
    pub fn single(system: &str) -> Self {
        Self { start: system.to_owned(), upgrades: Vec::new(), separated: Vec::new() }
    }

    /// Follows the upgrade records from the prefix of `repositories`, in both directions.
    ///
    /// # Errors
    /// A repository does not respond, or both copies of a record are unreadable.
    pub async fn read(repositories: &Repositories, cipher: &Cipher) -> Result<Self, Error> {
        let start = repositories.system().to_owned();
        let (mut pending, mut seen) = (vec![start.clone()], BTreeSet::from([start.clone()]));
        let (mut records, mut damaged) = (BTreeMap::new(), BTreeMap::new());
        while let Some(system) = pending.pop() {
            let repositories = repositories.for_system(&system);
            for (name, systems) in record_names(&repositories).await? {
                pending.extend(systems.into_iter().filter(|system| seen.insert(system.clone())));
                if records.contains_key(&name) {
                    continue;
                }
                match UpgradeRecord::read(&repositories, cipher, &name).await {
                    Ok(record) => records.extend(record.map(|record| (name, record))),
                    Err(error @ Error::Damaged { .. }) => drop(damaged.insert(name, error)),
                    Err(error) => return Err(error),
                }
            }
        }
        if let Some((_, error)) = damaged.into_iter().find(|(name, _)| !records.contains_key(name))
        {
            return Err(error);
        }
        let mut upgrades: Vec<UpgradeRecord> = records.values().cloned().collect();
        upgrades.sort_by_key(|upgrade| (upgrade.timeline, upgrade.at, !upgrade.reverted));
        upgrades.dedup_by(|later, first| later.new_system == first.new_system);
        let (mut joining, mut separated) = (Vec::new(), Vec::new());
        for mut upgrade in upgrades {
            let (old, new) = (&upgrade.old_system, &upgrade.new_system);
            // If the version that was left has later timelines, two clusters may be running.
            let is_joined = if records.contains_key(&format!("{}/{REINSTATED}", upgrade.folder())) {
                upgrade.reverted = false;
                last_timeline(repositories, old).await? < last_timeline(repositories, new).await?
            } else if upgrade.reverted {
                !outlasts_reversal(repositories, old, new).await?
            } else {
                last_timeline(repositories, old).await? <= Some(upgrade.timeline)
            };
            if is_joined {
                joining.push(upgrade);
            } else {
                separated.push(upgrade);
            }
        }
        Ok(Self::connected(start, joining, separated))
    }

    /// Keeps the upgrades that are connected to `start`.
    fn connected(
        start: String,
        mut upgrades: Vec<UpgradeRecord>,
        mut separated: Vec<UpgradeRecord>,
    ) -> Self {
        let mut systems = BTreeSet::from([start.clone()]);
        for _ in 0..upgrades.len() {
            for upgrade in &upgrades {
                if systems.contains(&upgrade.old_system) || systems.contains(&upgrade.new_system) {
                    systems.extend([upgrade.old_system.clone(), upgrade.new_system.clone()]);
                }
            }
        }
        upgrades.retain(|upgrade| systems.contains(&upgrade.old_system));
        separated.retain(|upgrade| systems.contains(&upgrade.old_system));
        Self { start, upgrades, separated }
    }

    /// Returns all upgrades, oldest first, including reverted ones.
    pub fn upgrades(&self) -> &[UpgradeRecord] {
        &self.upgrades
    }

    fn first(&self) -> &str {
        self.upgrades.first().map_or(&self.start, |upgrade| &upgrade.old_system)
    }

    /// Returns all system identifiers, oldest first.
    pub fn systems(&self) -> Vec<&str> {
        let later = self.upgrades.iter().map(|upgrade| upgrade.new_system.as_str());
        [self.first()].into_iter().chain(later).collect()
    }

    /// Returns the upgrades that lead to the cluster's present data, oldest first.
    pub fn in_effect(&self) -> Vec<&UpgradeRecord> {
        let (mut system, mut path) = (self.first(), Vec::new());
        for upgrade in self.upgrades.iter().filter(|upgrade| !upgrade.reverted) {
            if upgrade.old_system == system {
                system = &upgrade.new_system;
                path.push(upgrade);
            }
        }
        path
    }

    /// Returns the system identifier of the cluster's present data.
    pub fn current(&self) -> &str {
        self.in_effect().pop().map_or(self.first(), |upgrade| &upgrade.new_system)
    }

    /// Returns the upgrade that created `system`.
    pub fn origin(&self, system: &str) -> Option<&UpgradeRecord> {
        self.upgrades.iter().find(|upgrade| upgrade.new_system == system)
    }

    /// Returns the upgrade that ended the WAL of `system`, unless it was reverted.
    pub fn successor(&self, system: &str) -> Option<&UpgradeRecord> {
        self.upgrades.iter().find(|upgrade| !upgrade.reverted && upgrade.old_system == system)
    }

    /// Returns the upgrades after which the cluster returned to `system`, by any way back.
    pub fn abandoned(&self, system: &str) -> impl Iterator<Item = &UpgradeRecord> {
        let reverted = self.upgrades.iter().filter(|upgrade| upgrade.reverted);
        reverted.chain(&self.separated).filter(move |upgrade| upgrade.old_system == system)
    }

    /// Explains why `system` is not the cluster's present data; `None` if it is.
    pub fn why_former(&self, system: &str) -> Option<String> {
        match (self.successor(system), self.origin(system)) {
            _ if self.current() == system => None,
            (Some(upgrade), _) => Some(format!("it ends at the {upgrade}")),
            (None, origin) => origin.map(|upgrade| format!("the {upgrade} was reverted")),
        }
    }
}
