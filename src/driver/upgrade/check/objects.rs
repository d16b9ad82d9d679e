//! Finds the indexes and extensions that need work on the new version, and rehearses that work.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use quorate_domain::state::alarm::TEXT_BYTES_MAX;
use quorate_domain::state::upgrade::{MemberCheck, UpgradeOptions};
use quorate_postgres::sql::connection::{Error, LocalTarget};
use quorate_postgres::sql::session::SqlSession;
use quorate_postgres::upgrade::finalize;
use quorate_postgres::upgrade::inventory::{self, summarize};
use quorate_postgres::upgrade::stale_indexes::{self, IndexRebuilder};
use quorate_postgres::upgrade::version_changes::{AffectedObjects, Remedy, VersionStep};
use quorate_types::Lsn;
use tracing::warn;

use super::schema_changes::Schema;
use super::{Inventory, QUERY_TIMEOUT, failed};
use crate::PgDatabase;
use crate::error;
use crate::maintenance::quoted;

const REPLAY_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of warnings that one list of objects takes.
const PARTS_MAX: usize = 6;
/// Leaves space for the member's name before a warning.
const PART_BYTES_MAX: usize = TEXT_BYTES_MAX - 70;

/// Lists objects after `heading`, in as many warnings as keep them from being truncated.
pub(super) fn list_objects(heading: &str, names: &[String]) -> Vec<String> {
    let mut parts = Vec::new();
    let (mut part, mut separator) = (format!("{heading}:"), "");
    for (listed, name) in names.iter().enumerate() {
        if part.len() + name.len() + 2 > PART_BYTES_MAX {
            parts.push(part);
            (part, separator) = ("(continued)".to_owned(), "");
        }
        if parts.len() == PARTS_MAX {
            warn!(heading, ?names, "complete list of a warning of the upgrade check");
            part = format!("{part} {} more, which hanode has logged", names.len() - listed);
            break;
        }
        (part, separator) = (format!("{part}{separator} {name}"), ",");
    }
    parts.extend((!names.is_empty()).then_some(part));
    parts
}

/// Records that queries may return wrong results, which is an obstacle without the operator's consent.
pub(super) fn report_stale_data(
    check: &mut MemberCheck,
    options: &UpgradeOptions,
    describe: impl FnOnce(&str) -> Vec<String>,
) {
    match options.accepts_stale_data {
        true => check.warnings.extend(describe("")),
        false => check.obstacles.extend(describe(" (to proceed, use --accept-stale-data)")),
    }
}

fn report_affected(
    found: &AffectedObjects,
    database: &str,
    options: &UpgradeOptions,
    check: &mut MemberCheck,
) {
    let cause = format!("in database {database}, {}", found.change.summary);
    if let Remedy::Manual(hint) = found.change.remedy {
        let heading = format!("{cause}; this may affect the following objects; {hint}");
        check.warnings.extend(list_objects(&heading, &found.others));
        return;
    }
    let meanwhile = match options.uses_stale_indexes {
        true => "they may miss rows",
        false => "queries and pg_dump ignore them (see --use-stale-indexes)",
    };
    let heading = format!("{cause}; these indexes will be rebuilt, and until then {meanwhile}");
    check.warnings.extend(list_objects(&heading, &found.indexes));
    report_stale_data(check, options, |hint| {
        let heading = format!(
            "{cause}; these objects can give wrong results until they are recomputed, which is \
             automatic only for unique indexes{hint}"
        );
        list_objects(&heading, &found.others)
    });
}

impl PgDatabase {
    /// Waits until a standby has replayed what the primary has flushed so far. Otherwise its rehearsal
    /// would miss the newest indexes. The leader compares the objects that it then has.
    pub(super) async fn await_current_schema(
        &self,
        primary: &str,
        check: &mut MemberCheck,
    ) -> error::Result<()> {
        let position =
            self.remote(primary)?.wal_position(QUERY_TIMEOUT).await.map_err(error::sql)?;
        let flushed =
            position.writes.ok_or_else(|| failed(format!("{primary} is in recovery")))?.flush;
        self.await_replay_of(flushed, check).await.map_err(error::sql)?;
        let schema = Schema::read(&self.target()).await.map_err(error::sql)?;
        check.objects_digest = Some(schema.digest());
        Ok(())
    }

    async fn await_replay_of(&self, lsn: Lsn, check: &mut MemberCheck) -> Result<(), Error> {
        let (mut session, started) = (self.check_session(None), Instant::now());
        let sql = format!("SELECT pg_last_wal_replay_lsn() < '{lsn}' AS is_behind");
        while session.row(&sql).await?.flag("is_behind")? {
            if started.elapsed() >= REPLAY_TIMEOUT {
                check.obstacles.push(format!(
                    "the replay lag exceeds {} s, so the rehearsal would miss recent schema \
                     changes; try again once the standby has caught up",
                    REPLAY_TIMEOUT.as_secs()
                ));
                break;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Looks for obstacles among the primary's indexes and extensions.
    pub(super) async fn check_indexes_and_extensions(
        &self,
        inventory: &Inventory,
        options: &UpgradeOptions,
        check: &mut MemberCheck,
    ) -> Result<(), Error> {
        for name in &options.skipped_extensions {
            if !inventory.databases.values().any(|database| database.extensions.contains(name)) {
                check.obstacles.push(format!(
                    "no database has extension {}; correct --skip-extension",
                    quoted(name)
                ));
            }
        }
        // `pg_upgrade` would drop the disabled ones.
        for database in stale_indexes::marked_databases(&mut self.check_session(None)).await? {
            let target = self.target().with_database(&database);
            let stale = stale_indexes::list(&target, QUERY_TIMEOUT).await?;
            let names: Vec<String> = stale.into_iter().map(|index| index.name).collect();
            if !names.is_empty() {
                check.obstacles.push(format!(
                    "indexes in database {} are not rebuilt since the last upgrade: {}; run REINDEX",
                    quoted(&database),
                    summarize(&names)
                ));
            }
        }
        Ok(())
    }

    /// Inspects one converted database in the rehearsal's server.
    pub(super) async fn inspect_database(
        &self,
        target: &LocalTarget,
        to: u32,
        options: &UpgradeOptions,
        check: &mut MemberCheck,
    ) -> Result<(), Error> {
        let database = quoted(&target.dbname);
        let collations = self.changed_collations(target, to, check).await?;
        let step = VersionStep { from: self.binaries.major(), to, collations: &collations };
        let affected = step.affected_objects(target).await?;
        affected.iter().for_each(|found| report_affected(found, &database, options, check));
        let is_stale = |found: &AffectedObjects| {
            found.change.remedy == Remedy::Recompute
                && !(found.indexes.is_empty() && found.others.is_empty())
        };
        // A changed collation also affects the plain indexes that are created from now on.
        let has_stale_objects = affected.iter().any(is_stale) || !collations.is_empty();
        if has_stale_objects {
            stale_indexes::mark(target, step).await?;
        }
        let failed = finalize::analyze(target, finalize::AnalyzePass::Rehearsal).await?;
        let failed = Vec::from_iter(failed.iter().map(|(table, why)| format!("{table} ({why})")));
        let heading = format!(
            "in database {database}, ANALYZE failed in the rehearsal, which has no table data"
        );
        check.warnings.extend(list_objects(&heading, &failed));
        let skipped = &options.skipped_extensions;
        check.plan.extension_updates.extend(finalize::extension_updates(target, skipped).await?);
        for (extension, why) in finalize::update_extensions(target, skipped).await? {
            check.warnings.push(format!(
                "extension {} in database {database} may have to be updated manually (see \
                 --skip-extension); the update failed in the rehearsal, which has no table data: \
                 {why}",
                quoted(&extension)
            ));
        }
        if has_stale_objects {
            let rebuilder = IndexRebuilder::open(target).await?;
            let mut failed = Vec::new();
            let stale = stale_indexes::list(target, QUERY_TIMEOUT).await?;
            for index in stale {
                let failure = rebuilder.rebuild(&index).await?;
                failed.extend(failure.map(|why| format!("{} ({why})", index.name)));
            }
            let heading = format!(
                "in database {database}, these indexes may have to be rebuilt manually, because \
                 REINDEX CONCURRENTLY failed in the rehearsal"
            );
            check.warnings.extend(list_objects(&heading, &failed));
            check.plan.stale_databases.insert(target.dbname.clone(), collations);
        }
        Ok(())
    }

    /// Returns the collations in use whose library version differs between the two servers.
    async fn changed_collations(
        &self,
        target: &LocalTarget,
        to: u32,
        check: &mut MemberCheck,
    ) -> Result<BTreeSet<String>, Error> {
        let mut old = self.check_session(Some(&target.dbname));
        let mut new = SqlSession::new(target.clone(), QUERY_TIMEOUT);
        let new = inventory::collation_versions(&mut new).await?;
        let mut changed = BTreeSet::new();
        for (collation, before) in inventory::collation_versions(&mut old).await? {
            if let Some(after) = new.get(&collation).filter(|after| **after != before) {
                check.warnings.push(format!(
                    "collation {collation} in database {} changes from library version {before} \
                     to {after}; install a PostgreSQL {to} built with the same library, or refresh \
                     the collation's version once its indexes are rebuilt",
                    quoted(&target.dbname)
                ));
                changed.insert(collation);
            }
        }
        Ok(changed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_lists_are_split_and_count_what_they_omit() {
        for count in [0, 1, 60, 1000] {
            let names: Vec<String> = (0..count).map(|n| format!("public.index_{n}")).collect();
            let parts = list_objects("heading", &names);
            assert!(parts.iter().all(|part| part.len() <= PART_BYTES_MAX), "{parts:?}");
            let omitted = count - parts.concat().matches("public.").count();
            assert_eq!(omitted > 0, count == 1000);
            assert_eq!(parts.concat().contains(&format!(" {omitted} more")), omitted > 0);
        }
    }
}
