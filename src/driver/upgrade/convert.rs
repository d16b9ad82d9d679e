//! Converts a copy of the member's catalogs to another major version, or rehearses that.

use std::path::PathBuf;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use quorate_domain::state::ClusterSpec;
use quorate_domain::state::upgrade::Package;
use quorate_host::clock::{BootClock, Clock as _};
use quorate_host::fs;
use quorate_postgres::data_dir::external_dirs;
use quorate_postgres::files;
use quorate_postgres::process::os_user::Command;
use quorate_postgres::process::start;
use quorate_postgres::sql::session::SqlSession;
use quorate_postgres::tools::controldata;
use quorate_postgres::upgrade::convert::{self, ConversionOptions, Converted, InitdbProfile};
use quorate_postgres::upgrade::skeleton::{self, LIBRARY_SETTINGS, Source};
use quorate_postgres::upgrade::{package, rehearsal};
use tracing::{debug, info};

use super::failed;
use crate::error::{self, Result};
use crate::{PgDatabase, blocking};

const QUERY_TIMEOUT: Duration = Duration::from_secs(30);
/// The part of the write pause that a rehearsal cannot measure: shutdown, linking and promotion.
const UNMEASURED_PAUSE: Duration = Duration::from_secs(1);

/// The result of converting the catalogs of the running server.
#[derive(Debug)]
pub struct Rehearsal {
    /// The converted and linked directory, which stays in the operation's work directory.
    pub converted: Converted,
    pub package_bytes: u64,
    /// Forecast of the whole write pause.
    pub pause: Duration,
    /// Why the conversion succeeds only without planner statistics, if it does.
    pub statistics_error: Option<String>,
}

impl PgDatabase {
    /// Runs `initdb` for the conversion while the server is still running.
    pub async fn prepare_conversion(&self, operation: u64, to: u32) -> Result<()> {
        let new = self.binaries_for(to).await?;
        let control = controldata::read(&self.binaries, &self.user, &self.settings.layout.pgdata);
        let control = control.await.map_err(error::control)?;
        let mut session = SqlSession::new(self.target(), QUERY_TIMEOUT);
        let profile = InitdbProfile::query(&mut session).await.map_err(error::sql)?;
        session.close();
        let (work_dir, user) = (self.upgrade_paths(operation).work_dir(), self.user.clone());
        blocking(move || files::ensure_dir(&work_dir, 0o700, &user)).await?.map_err(error::file)?;
        let dir = self.prepared_dir(operation);
        convert::prepare(&new, &self.user, &profile, &control, &dir).await.map_err(failed)
    }

    /// Converts the catalogs of the running primary or standby, and measures how long it takes.
    pub async fn rehearse(
        &self,
        operation: u64,
        to: u32,
        spec: &ClusterSpec,
        mut conversion: ConversionOptions,
    ) -> Result<Rehearsal> {
        let (new, source) =
            (self.binaries_for(to).await?, self.conversion_source(spec, &conversion).await?);
        let root = self.new_attempt_dir(operation, "rehearsal").await?;
        let skeleton = Box::pin(skeleton::from_running(&source, &self.target(), &root)).await;
        let skeleton = skeleton.map_err(failed)?;
        let (_, schema_time) = Box::pin(self.read_skeleton_schema(&skeleton)).await?;
        let converted = match Box::pin(convert::run(&skeleton, &new, None)).await {
            // Restoring statistics calls input functions, and some of those read tables.
            Err(convert::Error::Statistics { summary }) if !conversion.plan.omits_statistics => {
                conversion.plan.omits_statistics = true;
                let repeated = Box::pin(self.rehearse(operation, to, spec, conversion)).await?;
                return Ok(Rehearsal { statistics_error: Some(summary), ..repeated });
            }
            result => result.map_err(failed)?,
        };
        let started = Instant::now();
        let layout = self.settings.layout.clone();
        let file = rehearsal::paths(&layout, &skeleton).package_file();
        let package = self.write_package(&converted, file).await?;
        // The schema is also read before the shutdown.
        let measured = 2 * schema_time + skeleton.elapsed + converted.elapsed + started.elapsed();
        let pause = measured + UNMEASURED_PAUSE;
        let (package_bytes, at) = (package.bytes, BootClock.wall());
        let install = move || rehearsal::install(&layout, &skeleton, converted, &package, at);
        let converted = blocking(install).await?.map_err(failed)?;
        Ok(Rehearsal { converted, package_bytes, statistics_error: None, pause })
    }

    /// See [`quorate_agent::driver::MajorUpgrade::convert_catalogs`].
    pub(crate) async fn convert_catalogs(
        &self,
        operation: u64,
        to: u32,
        accept_slot_loss: bool,
        spec: &ClusterSpec,
        conversion: ConversionOptions,
    ) -> Result<Package> {
        let started = Instant::now();
        self.ensure_stopped()?;
        if let Some(package) = self.stored_package(operation, to).await? {
            return Ok(package);
        }
        let (new, source, root) = tokio::try_join!(
            self.binaries_for(to),
            self.conversion_source(spec, &conversion),
            self.new_attempt_dir(operation, "conversion"),
        )?;
        let slots = self.slots_to_carry(accept_slot_loss).await?;
        let skeleton = skeleton::from_stopped(&source, &root).await.map_err(failed)?;
        let (schema, schema_time) = Box::pin(self.read_skeleton_schema(&skeleton)).await?;
        self.require_checked_schema(&schema)?;
        let prepared = self.prepared_dir(operation);
        let converted = Box::pin(convert::run(&skeleton, &new, Some(&prepared))).await;
        let mut converted = converted.map_err(failed)?;
        converted.manifest.slots = slots;
        self.list_primary_objects(&mut converted, accept_slot_loss).await?;
        let packing = Instant::now();
        let package =
            self.write_package(&converted, self.upgrade_paths(operation).package_file()).await?;
        info!(
            operation,
            bytes = package.bytes,
            schema_ms = schema_time.as_millis(),
            package_ms = packing.elapsed().as_millis(),
            total_ms = started.elapsed().as_millis(),
            "stored the converted catalogs"
        );
        Ok(package)
    }

    /// Returns the package from before a restart, if the data is still stopped at its checkpoint.
    async fn stored_package(&self, operation: u64, to: u32) -> Result<Option<Package>> {
        let path = self.upgrade_paths(operation).package_file();
        let Ok((manifest, package)) = blocking(move || package::describe(&path)).await? else {
            return Ok(None);
        };
        let is_current =
            manifest.to == to && self.stop_checkpoint().await? == Some(package.checkpoint);
        Ok(is_current.then_some(package))
    }

    async fn write_package(&self, converted: &Converted, file: PathBuf) -> Result<Package> {
        let (dir, manifest) = (converted.dir.clone(), converted.manifest.clone());
        let user = self.user.clone();
        blocking(move || package::write(&dir, &manifest, &file, &user)).await?.map_err(failed)
    }

    /// The directory is not synced, so its name keeps it from being used after a crash.
    fn prepared_dir(&self, operation: u64) -> PathBuf {
        static RUN: LazyLock<u64> = LazyLock::new(|| BootClock.wall().0);
        self.upgrade_paths(operation).work_dir().join(format!("initdb-{}", *RUN))
    }

    /// Removes earlier attempts of this kind, and returns the path for the next. It is unique,
    /// because a canceled attempt may still be copying files.
    async fn new_attempt_dir(&self, operation: u64, kind: &'static str) -> Result<PathBuf> {
        static ATTEMPTS: AtomicU64 = AtomicU64::new(0);
        let (work_dir, user) = (self.upgrade_paths(operation).work_dir(), self.user.clone());
        let attempt = ATTEMPTS.fetch_add(1, Ordering::Relaxed);
        let dir = work_dir.join(format!("{kind}-{}-{attempt}", std::process::id()));
        let stale = dir.clone();
        let clear = move || {
            files::ensure_dir(&work_dir, 0o700, &user)?;
            files::as_user(&user, &work_dir, || {
                for entry in fs::read_dir(&work_dir).into_iter().flatten().flatten() {
                    if entry.file_name().to_string_lossy().starts_with(kind)
                        && let Err(error) = external_dirs::remove_any(&entry.path())
                    {
                        debug!(%error, "could not remove an earlier attempt to convert the catalogs");
                    }
                }
                // A restarted daemon can have the same PID.
                external_dirs::remove_any(&stale)
            })
        };
        blocking(clear).await?.map_err(error::file)?;
        Ok(dir)
    }

    /// Describes the member's data. Libraries are taken from its configuration files, because
    /// adopted settings and `ALTER SYSTEM` can name them too.
    async fn conversion_source(
        &self,
        spec: &ClusterSpec,
        conversion: &ConversionOptions,
    ) -> Result<Source> {
        let layout = &self.settings.layout;
        let mut parameters = conversion.upgrade.new_spec(spec).parameters;
        // The old version may not know the parameters that the upgrade sets.
        parameters.retain(|name, _| {
            name == "wal_level" || !conversion.upgrade.settings.contains_key(name)
        });
        for name in LIBRARY_SETTINGS {
            let output =
                Command::new(&self.binaries.program("postgres"), &self.user, QUERY_TIMEOUT)
                    .args(["-C", name])
                    .args(start::path_arguments(layout))
                    .run_ok()
                    .await
                    .map_err(error::run)?;
            parameters.retain(|other, _| !other.eq_ignore_ascii_case(name));
            parameters.insert(name.to_owned(), output.stdout.trim_end().to_owned());
        }
        let (binaries, user) = (self.binaries.clone(), self.user.clone());
        Ok(Source {
            pgdata: layout.pgdata.clone(),
            binaries,
            user,
            parameters,
            conversion: conversion.clone(),
        })
    }
}
