//! Rehearses the conversion, and inspects its result in a temporary server of the new version.

use std::collections::BTreeSet;
use std::path::Path;

use quorate_domain::state::upgrade::MemberCheck;
use quorate_host::fs;
use quorate_postgres::config::{conf, pg_settings};
use quorate_postgres::data_dir::origins;
use quorate_postgres::process::binaries::Binaries;
use quorate_postgres::sql::connection::{self, LocalTarget};
use quorate_postgres::sql::session::SqlSession;
use quorate_postgres::upgrade::convert::ConversionOptions;
use quorate_postgres::upgrade::finalize::KEEPS_STATISTICS_MAJOR;
use quorate_postgres::upgrade::inventory;
use quorate_postgres::upgrade::skeleton::ORIGINS_MAX;
use quorate_postgres::upgrade::version_changes::REVIEWED_MAJOR;

use super::objects::{list_objects, report_stale_data};
use super::scratch_server::{HBA_FILE, IDENT_FILE, Purpose, ScratchServer};
use super::settings::AcceptedSettings;
use super::{QUERY_TIMEOUT, failed, require};
use crate::error::{self, Result};
use crate::maintenance::quoted;
use crate::{PgDatabase, blocking};

/// Obsolete names that PostgreSQL still accepts but does not list.
const ALIASES: [&str; 1] = ["ssl_ecdh_curve"];

impl PgDatabase {
    pub(super) async fn check_by_rehearsal(
        &self,
        operation: u64,
        new: &Binaries,
        settings: &AcceptedSettings,
        check: &mut MemberCheck,
    ) {
        let to = new.major();
        let conversion =
            ConversionOptions { upgrade: settings.options.clone(), ..Default::default() };
        match self.rehearse(operation, to, &settings.spec, conversion).await {
            Ok(rehearsal) => {
                check.pause_ms = Some(rehearsal.pause.as_millis() as u64);
                check.package_bytes = Some(rehearsal.package_bytes);
                check.plan.omits_statistics = rehearsal.statistics_error.is_some();
                check.warnings.extend(rehearsal.statistics_error.iter().map(|why| {
                    format!(
                        "PostgreSQL {to} starts without planner statistics, so queries may be slow \
                         until ANALYZE has run; pg_upgrade needs --no-statistics: {why}"
                    )
                }));
                for warning in &rehearsal.converted.warnings {
                    check.warnings.push(format!("pg_upgrade warns: {}", warning.message));
                    check.warnings.extend(list_objects("that file lists", &warning.report));
                }
                let dir = &rehearsal.converted.dir;
                let result = self.inspect_converted(new, dir, settings, check).await;
                require(check, "the converted catalogs", result);
            }
            Err(error) => check.obstacles.push(format!("the rehearsal failed: {error}")),
        }
        if to > REVIEWED_MAJOR {
            report_stale_data(check, &settings.options, |hint| {
                vec![format!(
                    "indexes to rebuild are known only up to PostgreSQL {REVIEWED_MAJOR}; read \
                     the migration notes of version {to}{hint}"
                )]
            });
        }
        if to < KEEPS_STATISTICS_MAJOR {
            check.warnings.push(format!(
                "PostgreSQL {to} starts without planner statistics, so queries may be slow until \
                 ANALYZE has run; version {KEEPS_STATISTICS_MAJOR} keeps them"
            ));
        }
        let dir = self.upgrade_paths(operation).work_dir();
        // After a failure, the end of the operation removes the directory.
        _ = blocking(move || fs::remove_dir_all(dir)).await;
    }

    /// Runs the temporary server for as long as the inspection takes.
    async fn inspect_converted(
        &self,
        new: &Binaries,
        dir: &Path,
        settings: &AcceptedSettings,
        check: &mut MemberCheck,
    ) -> Result<()> {
        let mut text = String::new();
        if let Some(path) = settings.base_file.as_ref().and_then(|p| conf::quote(p.to_str()?)) {
            text.push_str(&format!("include {path}\n"));
        }
        text.push_str(&conf::render_operator(&settings.spec.parameters).map_err(failed)?);
        let mut alter_system = settings.alter_system.clone();
        alter_system.retain(|name, _| !conf::is_managed(name));
        let quoted_lines = alter_system.iter().filter_map(|(n, v)| Some((n, conf::quote(v)?)));
        text.extend(quoted_lines.map(|(name, value)| format!("{name} = {value}\n")));
        // A member gets these from its managed settings. The primary checks the real limits.
        if settings.spec.parameters.get("wal_level").is_some_and(|level| level == "logical") {
            text.push_str("wal_level = logical\n");
        }
        for limit in ["max_replication_slots", origins::limit_parameter(new.major())] {
            text.push_str(&format!("{limit} = {ORIGINS_MAX}\n"));
        }
        // Like a member, the server starts in recovery and is promoted to a new timeline.
        self.write_scratch_files(dir, vec![("recovery.signal", String::new())]).await?;
        let server =
            ScratchServer { binaries: new, dir, config: text, purpose: Purpose::Rehearsal };
        self.with_scratch_server(server, async |target| {
            self.inspect_server(target, new.major(), dir, settings, check).await
        })
        .await
    }

    async fn inspect_server(
        &self,
        target: &LocalTarget,
        to: u32,
        dir: &Path,
        settings: &AcceptedSettings,
        check: &mut MemberCheck,
    ) -> Result<()> {
        let mut session = SqlSession::new(target.clone(), QUERY_TIMEOUT);
        let databases = inventory::databases(&mut session).await.map_err(error::sql)?;
        // The server parses these files for each query, but uses them only after a reload.
        let lines = |lines: &[String]| lines.iter().map(|line| format!("{line}\n")).collect();
        let (hba, ident) = (lines(&settings.spec.hba), lines(&settings.spec.ident));
        self.write_scratch_files(dir, vec![(HBA_FILE, hba), (IDENT_FILE, ident)]).await?;
        for error in pg_settings::file_errors(&mut session, to).await.map_err(error::sql)? {
            // Files that a rule refers to are in the member's own data directory.
            let is_rule = ["hba", "ident"].contains(&error.setting.as_str());
            if is_rule && !error.is_warning() && !error.error.starts_with("could not open") {
                check.obstacles.push(format!(
                    "PostgreSQL {to} rejects a rule of the cluster's {} option: {}; change it with \
                     `hactl config edit`",
                    error.setting, error.error
                ));
            }
        }
        super::slots::rehearse(target, &settings.slots, check).await?;
        self.compare_settings(&mut session, to, check).await.map_err(error::sql)?;
        for database in databases {
            let result = self
                .inspect_database(&target.with_database(&database), to, &settings.options, check)
                .await;
            result.map_err(|e| failed(format!("database {}: {e}", quoted(&database))))?;
        }
        Ok(())
    }

    /// Warns about the parameters that a session can set only in the old version.
    async fn compare_settings(
        &self,
        new: &mut SqlSession,
        to: u32,
        check: &mut MemberCheck,
    ) -> std::result::Result<(), connection::Error> {
        let new = pg_settings::catalog(new).await?;
        let known: BTreeSet<&str> = new.iter().map(|s| s.name.as_str()).chain(ALIASES).collect();
        let old = pg_settings::catalog(&mut self.check_session(None)).await?;
        let removed = old.iter().filter(|s| ["user", "superuser"].contains(&s.context.as_str()));
        let removed: Vec<&str> = removed
            .map(|setting| setting.name.as_str())
            .filter(|name| !name.contains('.') && !known.contains(name))
            .collect();
        if !removed.is_empty() {
            check.warnings.push(format!(
                "PostgreSQL {to} no longer has the parameters {}; a session that has set one will \
                 be terminated",
                removed.join(", ")
            ));
        }
        Ok(())
    }
}
