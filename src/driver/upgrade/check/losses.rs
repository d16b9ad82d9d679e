//! Names what an upgrade would not carry over from the primary. A loss of data is an obstacle unless
//! the operator has accepted it with its own option.

use quorate_agent::driver::CheckScope;
use quorate_agent::steps::slots::SLOT_PREFIX;
use quorate_domain::spec::preload_libraries::SHARED_SETTING;
use quorate_domain::state::ClusterSpec;
use quorate_domain::state::upgrade::MemberCheck;
use quorate_domain::status::upgrade_losses::UpgradeLosses;
use quorate_postgres::data_dir::origins;
use quorate_postgres::sql::connection::Error;
use quorate_postgres::upgrade::inventory::{self, summarize};
use quorate_types::lock::MutexExt;

use super::{Schema, printable};
use crate::PgDatabase;
use crate::error;
use crate::error::failed;
use crate::maintenance::quoted;
use crate::parameters::conf::REPLICATION_SLOTS_MAX;

const SLOTS_PARAMETER: &str = "max_replication_slots";
/// An invalid logical slot was lost before the upgrade.
const CLIENT_SLOTS_SQL: &str = "\
SELECT slot_name FROM pg_replication_slots
WHERE NOT temporary AND (slot_type = 'physical' OR wal_status IS DISTINCT FROM 'lost')";
const LIMITS_SQL: &str = "\
SELECT (SELECT count(*) FROM pg_replication_slots WHERE NOT temporary) AS slots,
 (SELECT count(*) FROM pg_replication_origin) AS origins,
 current_setting('max_replication_slots') AS slots_max";

/// The remedy precedes the objects, because a long text is truncated.
fn report_loss(
    check: &mut MemberCheck,
    is_accepted: bool,
    loss: &str,
    objects: &[String],
    remedy: &str,
) {
    match is_accepted {
        true => check.warnings.push(format!("{loss}: {}", summarize(objects))),
        false => check.obstacles.push(format!("{loss} ({remedy}): {}", summarize(objects))),
    }
}

impl PgDatabase {
    /// See [`quorate_agent::driver::MajorUpgrade::recheck_losses`].
    pub(crate) async fn recheck_losses(&self, scope: CheckScope) -> error::Result<UpgradeLosses> {
        let mut check = MemberCheck::default();
        self.check_database_losses(&scope, None, &mut check).await.map_err(error::sql)?;
        self.state.lock_unpoisoned().process.upgrades_unlogged =
            check.at_risk.unlogged && !scope.accept_unlogged_loss;
        if let Some(loss) = check.obstacles.first() {
            return Err(failed(printable(loss)));
        }
        self.require_checked_schema(&Schema::read(&self.target()).await.map_err(error::sql)?)?;
        Ok(check.at_risk)
    }

    pub(super) async fn check_losses(
        &self,
        scope: &CheckScope,
        spec: &ClusterSpec,
        check: &mut MemberCheck,
    ) -> Result<(), Error> {
        let mut session = self.check_session(None);
        if session.setting("track_commit_timestamp").await?.is_some_and(|value| value == "on") {
            let loss = "the commit timestamps of all existing transactions will be lost";
            let cause = ["track_commit_timestamp is on".to_owned()];
            let remedy = "save those that you need, and use --accept-commit-timestamp-loss";
            report_loss(check, scope.accept_commit_timestamp_loss, loss, &cause, remedy);
        }
        let physical = session.slot_listing().await?.physical.into_keys();
        let foreign: Vec<_> = physical.filter(|name| !name.starts_with(SLOT_PREFIX)).collect();
        if !foreign.is_empty() {
            check.warnings.push(format!(
                "physical replication slots are created again without their WAL: {}; their \
                 clients need a new base backup",
                summarize(&foreign)
            ));
        }
        let subscriptions = inventory::subscriptions(&mut session).await?;
        if !subscriptions.is_empty() {
            check.warnings.push(format!(
                "subscriptions pause during the upgrade and keep their state: {}",
                summarize(&subscriptions)
            ));
        }
        self.check_replication_limits(scope.to, spec, check).await?;
        self.check_database_losses(scope, spec.parameters.get(SHARED_SETTING), check).await
    }

    /// Checks that the new version, with the configuration `spec`, has room for all slots and origins.
    async fn check_replication_limits(
        &self,
        to: u32,
        spec: &ClusterSpec,
        check: &mut MemberCheck,
    ) -> Result<(), Error> {
        let row = self.check_session(None).row(LIMITS_SQL).await?;
        let (slots, origins): (u64, u64) = (row.parse("slots")?, row.parse("origins")?);
        let parameter = origins::limit_parameter(to);
        for (name, used) in [(SLOTS_PARAMETER, slots), (parameter, origins)] {
            let minimum = if name == SLOTS_PARAMETER { REPLICATION_SLOTS_MAX.into() } else { 0 };
            let limit = spec.parameters.get(name).and_then(|value| value.parse::<u64>().ok());
            if limit.is_some_and(|limit| limit.max(minimum) < used) {
                check
                    .obstacles
                    .push(format!("{name} must be at least {used}; raise it with --set"));
            }
        }
        if parameter != origins::limit_parameter(self.binaries.major())
            && origins > 0
            && !spec.parameters.contains_key(parameter)
        {
            let limit = origins.max(row.parse("slots_max")?);
            check.plan.origins_limit = Some(limit);
            check.warnings.push(format!(
                "{parameter} will be set to {limit}, because {SLOTS_PARAMETER} no longer sets \
                 the limit of replication origins"
            ));
        }
        Ok(())
    }

    async fn check_database_losses(
        &self,
        scope: &CheckScope,
        new_libraries: Option<&String>,
        check: &mut MemberCheck,
    ) -> Result<(), Error> {
        for row in self.check_session(None).query(CLIENT_SLOTS_SQL).await? {
            let name = row.text("slot_name")?;
            check.at_risk.slots.extend((!name.starts_with(SLOT_PREFIX)).then(|| name.to_owned()));
        }
        let (mut unlogged, mut gist, mut invalid) = (Vec::new(), Vec::new(), Vec::new());
        let mut system = Vec::new();
        for database in &inventory::databases(&mut self.check_session(None)).await? {
            let session = &mut self.check_session(Some(database));
            let located = |name: String| format!("{name} in database {}", quoted(database));
            unlogged.extend(inventory::unlogged_relations(session).await?.into_iter().map(located));
            gist.extend(inventory::unlogged_gist_indexes(session).await?.into_iter().map(located));
            invalid.extend(inventory::invalid_indexes(session).await?.into_iter().map(located));
            system
                .extend(inventory::system_schema_changes(session).await?.into_iter().map(located));
        }
        if !system.is_empty() {
            let loss = "objects that were created or changed in a system schema will be lost";
            let remedy = "move them to another schema, or use --accept-catalog-loss and repeat the \
                          changes afterward";
            report_loss(check, scope.accept_catalog_loss, loss, &system, remedy);
        }
        if !gist.is_empty() {
            let loss = "all unlogged tables and sequences will be reset, because unlogged GiST \
                        indexes cannot be kept";
            let remedy = "drop these indexes, run ALTER TABLE with SET LOGGED on their tables, or \
                          use --accept-unlogged-loss";
            report_loss(check, scope.accept_unlogged_loss, loss, &gist, remedy);
        } else if !unlogged.is_empty() {
            check.at_risk.unlogged = true;
            if let Err(cause) = self.check_unlogged_saving(scope.to, new_libraries).await {
                let loss = "unlogged tables and sequences may be reset";
                let remedy = "run ALTER TABLE with SET LOGGED, or use --accept-unlogged-loss";
                report_loss(check, scope.accept_unlogged_loss, loss, &[cause.to_string()], remedy);
            } else {
                check.warnings.push(format!(
                    "unlogged tables and sequences are kept unless the primary fails during the \
                     upgrade: {}",
                    summarize(&unlogged)
                ));
            }
        }
        if !invalid.is_empty() {
            check.warnings.push(format!(
                "invalid indexes will be dropped: {}; to keep one, run REINDEX first",
                summarize(&invalid)
            ));
        }
        Ok(())
    }
}
