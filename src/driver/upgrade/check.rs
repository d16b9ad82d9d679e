//! Looks for obstacles to a major version upgrade while the member keeps running.
//!
//! A part of the check that fails is itself an obstacle, and the other parts still run, so that the
//! operator learns everything at once. Texts name no member: equal ones are merged.

mod losses;
mod objects;
mod rehearsal;
mod schema_changes;
mod scratch_server;
mod sessions;
mod settings;
mod slots;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use quorate_agent::driver::CheckScope;
use quorate_domain::state::ClusterSpec;
use quorate_domain::state::upgrade::{MemberCheck, UpgradeOptions};
use quorate_postgres::data_dir::external_dirs;
use quorate_postgres::process::binaries::Binaries;
use quorate_postgres::sql::session::SqlSession;
use quorate_postgres::upgrade::access_rules;
use quorate_postgres::upgrade::installation::{ExtensionDirs, NEW_PROGRAMS, OLD_PROGRAMS};
use quorate_postgres::upgrade::inventory::{self, DatabaseContents, RoleSetting, summarize};
use quorate_postgres::upgrade::package::LogicalSlot;
use quorate_postgres::upgrade::{link, unknown_files};

pub(super) use self::schema_changes::Schema;
use super::failed;
use crate::error::{self, Result};
use crate::maintenance::quoted;
use crate::{PgDatabase, blocking};

/// Timeout of a query. The server cancels a statement after 10 s.
pub(super) const QUERY_TIMEOUT: Duration = Duration::from_secs(15);

/// The objects of the running server that depend on the installation.
#[derive(Default)]
struct Inventory {
    databases: BTreeMap<String, DatabaseContents>,
    role_settings: Vec<RoleSetting>,
    /// The logical slots of the primary.
    slots: Vec<LogicalSlot>,
    /// The value of `dynamic_library_path`.
    library_path: Option<String>,
}

impl Inventory {
    fn library_path(&self) -> String {
        self.library_path.clone().unwrap_or_else(|| "$libdir".to_owned())
    }
}

/// Replaces control characters, because names are printed on the operator's terminal.
pub(crate) fn printable(text: &str) -> String {
    text.replace(char::is_control, " ")
}

/// First major version whose `pg_upgrade` preserves the OIDs of tablespaces.
const TABLESPACE_OID_MAJOR: u32 = 15;

/// Records a part of the check that failed as an obstacle.
fn require<T>(check: &mut MemberCheck, what: &str, result: Result<T>) -> Option<T> {
    result.map_err(|e| check.obstacles.push(format!("could not check {what}: {e}"))).ok()
}

impl PgDatabase {
    /// See [`quorate_agent::driver::MajorUpgrade::check_upgrade`].
    pub(crate) async fn check_upgrade(
        &self,
        scope: CheckScope,
        spec: &ClusterSpec,
        primary: Option<&str>,
        options: &UpgradeOptions,
    ) -> Result<MemberCheck> {
        let spec = &options.new_spec(spec);
        let mut check = MemberCheck::default();
        let new = self.check_binaries(scope.to, &mut check).await?;
        if new.is_some() && scope.is_primary {
            let result = self.record_checked_schema(scope, &mut check).await;
            require(&mut check, "the indexes", result.map_err(error::sql));
        }
        // Both members list their objects first, so that little DDL can fall in between.
        let started = Instant::now();
        if let Some(primary) = primary.filter(|_| new.is_some() && scope.rehearses) {
            let result = self.await_current_schema(primary, &mut check).await;
            require(&mut check, "the replay lag", result);
        }
        if new.is_some() {
            Box::pin(self.shorten_rehearsal(&scope, started)).await;
        }
        let inventory = match self.take_inventory(primary).await {
            Ok(inventory) => Some(inventory),
            Err(error) if scope.is_primary || scope.rehearses => {
                require(&mut check, "the databases", Err(error))
            }
            Err(error) => {
                check.warnings.push(format!("extensions and libraries are not checked: {error}"));
                None
            }
        };
        let is_running = inventory.is_some();
        let mut inventory = inventory.unwrap_or_default();
        if let Some(path) = options.settings.get("dynamic_library_path") {
            inventory.library_path = Some(path.clone());
        }
        let catalog_bytes = inventory.databases.values().map(|d| d.catalog_bytes).sum();
        let no_space = self.space_obstacle(&scope, spec, catalog_bytes).await?;
        let rehearses = scope.rehearses && is_running && no_space.is_none();
        check.obstacles.extend(no_space);
        let result = self.check_data_dir(scope, &mut check).await;
        require(&mut check, "the data directory", result);
        if is_running {
            let result = self.list_ending_sessions(scope.is_primary, &mut check).await;
            require(&mut check, "the client sessions", result);
        }
        if is_running && scope.is_primary {
            let from = self.binaries.major();
            check.obstacles.extend(access_rules::obstacles(&spec.hba, &spec.ident, from, scope.to));
            let result = self.check_primary(scope, &mut check).await;
            require(&mut check, "the primary", result);
            let result = self.check_indexes_and_extensions(&inventory, options, &mut check).await;
            require(&mut check, "indexes and extensions", result.map_err(error::sql));
            let result = self.check_losses(&scope, spec, &mut check).await;
            require(&mut check, "what the upgrade would lose", result.map_err(error::sql));
        }
        if let Some(new) = &new {
            let dirs = ExtensionDirs::find(new, &self.user).await.map_err(failed);
            let dirs = require(&mut check, "extensions and libraries", dirs);
            if let Some(dirs) = &dirs {
                check.obstacles.extend(self.find_missing_files(scope.to, dirs, &inventory).await?);
            }
            let result =
                self.check_settings(new, dirs, spec, options, &inventory, &mut check).await;
            let accepted = require(&mut check, "the settings", result);
            if let Some(accepted) = accepted.filter(|_| rehearses) {
                let work =
                    Box::pin(self.check_by_rehearsal(scope.operation, new, &accepted, &mut check));
                let canceled = self.rehearse_within_space(scope.operation, spec, work).await.err();
                check
                    .obstacles
                    .extend(canceled.map(|e| format!("the rehearsal was canceled: {e}")));
            }
        }
        if scope.is_primary && !scope.check_only && check.obstacles.is_empty() {
            match self.prepare_conversion(scope.operation, scope.to).await {
                Ok(()) => self.expect_upgrade_shutdown(&scope, &inventory.slots),
                Err(e) => check.obstacles.push(format!("could not prepare the conversion: {e}")),
            }
        }
        for texts in [&mut check.obstacles, &mut check.warnings, &mut check.ending_sessions] {
            texts.iter_mut().for_each(|text| *text = printable(text));
        }
        Ok(check)
    }

    /// Returns the new binaries if both versions have all programs that a conversion needs.
    async fn check_binaries(&self, to: u32, check: &mut MemberCheck) -> Result<Option<Binaries>> {
        let new = match self.binaries_for(to).await {
            Ok(new) => new,
            Err(error) => {
                check.obstacles.push(format!("PostgreSQL {to} is not usable: {error}"));
                return Ok(None);
            }
        };
        check.version = new.version().full;
        let before = check.obstacles.len();
        for (binaries, programs) in [(&new, &NEW_PROGRAMS[..]), (&self.binaries, &OLD_PROGRAMS[..])]
        {
            let dir = binaries.dir();
            let search = move || {
                let missing = programs.iter().filter(|program| !dir.join(program).is_file());
                missing.copied().collect::<Vec<_>>()
            };
            let missing = blocking(search).await?;
            if !missing.is_empty() {
                check.obstacles.push(format!(
                    "could not find {} in {}; install the server and client packages of \
                     PostgreSQL {}",
                    missing.join(", "),
                    binaries.dir().display(),
                    binaries.major()
                ));
            }
        }
        Ok((check.obstacles.len() == before).then_some(new))
    }

    fn check_session(&self, database: Option<&str>) -> SqlSession {
        let target = self.target();
        let target = database.map_or_else(|| target.clone(), |name| target.with_database(name));
        SqlSession::new(target, QUERY_TIMEOUT)
    }

    async fn take_inventory(&self, primary: Option<&str>) -> Result<Inventory> {
        self.running()?;
        let mut session = self.check_session(None);
        let mut databases = BTreeMap::new();
        for name in inventory::databases(&mut session).await.map_err(error::sql)? {
            let contents = inventory::database_contents(&mut self.check_session(Some(&name))).await;
            let contents =
                contents.map_err(|e| failed(format!("database {}: {e}", quoted(&name))))?;
            databases.insert(name, contents);
        }
        Ok(Inventory {
            databases,
            role_settings: inventory::role_settings(&mut session).await.map_err(error::sql)?,
            slots: self.planned_slots(primary).await?,
            library_path: session.setting("dynamic_library_path").await.map_err(error::sql)?,
        })
    }

    /// Describes the extensions and libraries that the new installation lacks.
    async fn find_missing_files(
        &self,
        to: u32,
        dirs: &ExtensionDirs,
        inventory: &Inventory,
    ) -> Result<Vec<String>> {
        let (dirs, pgdata) = (dirs.clone(), self.settings.layout.pgdata.clone());
        let (databases, slots) = (inventory.databases.clone(), inventory.slots.clone());
        let path = inventory.library_path();
        blocking(move || {
            // The databases that need each missing object, and the fix other than installing it.
            let mut missing: BTreeMap<(String, &str), Vec<String>> = BTreeMap::new();
            for (database, contents) in &databases {
                let extensions = contents.extensions.iter().filter(|e| !dirs.has_extension(e));
                let extensions =
                    extensions.map(|e| (format!("extension {}", quoted(e)), "drop the extension"));
                let libraries =
                    contents.libraries.iter().filter(|l| !dirs.has_library(l, &path, &pgdata));
                let libraries =
                    libraries.map(|l| (format!("library {}", quoted(l)), "drop its functions"));
                for key in extensions.chain(libraries) {
                    missing.entry(key).or_default().push(quoted(database));
                }
            }
            let objects = missing.iter().map(|((object, fix), databases)| {
                format!(
                    "{object} is not installed for PostgreSQL {to}; install its package, or {fix} \
                     in database {}",
                    summarize(databases)
                )
            });
            let plugins = slots.iter().filter(|s| !dirs.has_library(&s.plugin, &path, &pgdata));
            let plugins = plugins.map(|LogicalSlot { name: slot, plugin, .. }| {
                format!(
                    "output plugin {} is not installed for PostgreSQL {to}; install its package, \
                     or drop logical replication slot {slot}",
                    quoted(plugin)
                )
            });
            objects.chain(plugins).collect()
        })
        .await
    }

    async fn check_data_dir(&self, scope: CheckScope, check: &mut MemberCheck) -> Result<()> {
        let pgdata = self.settings.layout.pgdata.clone();
        let inspect = move || {
            // A member without data is cloned after the upgrade.
            let has_data = pgdata.join("PG_VERSION").exists();
            has_data.then(|| unknown_files::list(&pgdata))
        };
        let Some(unknown) = blocking(inspect).await? else { return Ok(()) };
        let unknown = unknown.map_err(error::file)?;
        if !unknown.is_empty() {
            check.obstacles.push(format!(
                "the data directory has unknown files that the upgrade cannot convert: {}; \
                 move them elsewhere, or drop the extension that uses them",
                summarize(&unknown)
            ));
        }
        if scope.to < TABLESPACE_OID_MAJOR {
            let pgdata = self.settings.layout.pgdata.clone();
            let dirs = blocking(move || external_dirs::find_all(&pgdata)).await?;
            if dirs.map_err(error::file)?.iter().any(|dir| dir.tablespace.is_some()) {
                check.obstacles.push(format!(
                    "the cluster has tablespaces, whose OIDs pg_upgrade {} changes; upgrade to \
                     {TABLESPACE_OID_MAJOR} or later",
                    scope.to
                ));
            }
        }
        let (layout, user) = (self.settings.layout.clone(), self.user.clone());
        let inspect =
            move || (link::link_obstacles(&layout, &user), link::can_clone(&layout, &user));
        let (obstacles, can_clone) = blocking(inspect).await?;
        check.obstacles.extend(obstacles.map_err(error::file)?);
        check.can_clone = can_clone;
        Ok(())
    }

    async fn check_primary(&self, scope: CheckScope, check: &mut MemberCheck) -> Result<()> {
        let mut session = self.check_session(None);
        let prepared = inventory::prepared_transactions(&mut session).await.map_err(error::sql)?;
        if !prepared.is_empty() {
            check.obstacles.push(format!(
                "there are prepared transactions: {}; run COMMIT PREPARED or ROLLBACK PREPARED",
                summarize(&prepared)
            ));
        }
        let cascading =
            inventory::cascading_subscriptions(&mut session).await.map_err(error::sql)?;
        if !cascading.is_empty() && !scope.accept_slot_loss {
            check.obstacles.push(format!(
                "subscriptions would write during the upgrade, and the logical replication slots \
                 of their databases would miss that: {}; disable them until the upgrade is complete",
                summarize(&cascading)
            ));
        }
        self.check_logical_slots(&mut session, scope.accept_slot_loss, check).await
    }
}
