//! Applies the operator's choices and the rehearsal's results to a conversion.

use std::collections::BTreeMap;
use std::path::Path;

use quorate_domain::state::upgrade::{ConversionPlan, UpgradeOptions};

use super::Error;
use crate::process::binaries::Binaries;
use crate::upgrade::skeleton::{Source, server};
use crate::upgrade::stale_indexes;
use crate::upgrade::version_changes::VersionStep;

/// Limits that restoring a schema can reach. Most other settings, such as timeouts or a large
/// `shared_buffers`, would only disturb `pg_upgrade`.
const LIMIT_SETTINGS: [&str; 2] = ["max_locks_per_transaction", "max_stack_depth"];

/// How a conversion differs from a plain `pg_upgrade`.
#[derive(Debug, Clone, Default)]
pub struct ConversionOptions {
    pub upgrade: UpgradeOptions,
    pub plan: ConversionPlan,
}

impl ConversionOptions {
    /// Adds the new version's parameters that matter to `pg_upgrade` to its server's `settings`.
    pub(super) fn add_settings(&self, settings: &mut BTreeMap<String, String>) {
        for (name, value) in &self.upgrade.settings {
            let number = |value: &String| value.parse::<u64>().ok();
            let raises_limit = LIMIT_SETTINGS.contains(&name.as_str())
                && number(value) >= settings.get(name).and_then(number);
            if raises_limit || server::is_library_setting(name) {
                settings.insert(name.clone(), value.clone());
            }
        }
    }
}

/// Marks the stale indexes in the converted catalogs in `dir`, so that no query ever uses them.
pub(super) async fn mark_stale_indexes(
    source: &Source,
    new: &Binaries,
    dir: &Path,
) -> Result<(), Error> {
    let ConversionOptions { upgrade, plan } = &source.conversion;
    for (database, collations) in &plan.stale_databases {
        let step = VersionStep { from: source.binaries.major(), to: new.major(), collations };
        let sql = stale_indexes::mark_sql(step, database, !upgrade.uses_stale_indexes);
        let arguments = ["-c", "search_path=pg_catalog"].map(str::to_owned);
        let action = "mark the indexes to rebuild";
        server::single_user_in(new, &source.user, dir, database, &arguments, &sql, action).await?;
    }
    Ok(())
}
