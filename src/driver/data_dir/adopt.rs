//! Adoption (takeover) of a data directory that Quorate did not create: inspection and conversion.

use std::path::PathBuf;
use std::time::Duration;

use quorate_agent::driver::Error;
use quorate_domain::member::data_identity::DurableLsn;
use quorate_domain::spec::{SPEC_BYTES_MAX, STORED_SPEC_FILE, StoredSpec};
use quorate_domain::state::adoption::{AdoptableData, IMPORTED_MAX, LastRole};
use quorate_host::fs;
use quorate_postgres::data_dir::adopt;
use quorate_postgres::data_dir::format;
use quorate_postgres::data_dir::layout::Layout;
use quorate_postgres::data_dir::stale_subscriptions;
use quorate_postgres::files;
use quorate_postgres::process::autostart::{HostServices, UNDONE_FILE, permit_undo};
use quorate_postgres::process::os_user::OsUser;
use quorate_postgres::process::start;
use quorate_postgres::tools::controldata::{self, ControlData, DbState};
use quorate_postgres::wal::{tail, timeline_history};
use quorate_types::{Epoch, Lsn, SystemId, Timeline};
use tracing::info;

use crate::error::{self, Result, failed};
use crate::parameters::hazards::copy_obstacle;
use crate::{PgDatabase, blocking};

mod source_config;

pub(crate) use source_config::SourceChecks;

const STAT_TIMEOUT: Duration = Duration::from_secs(10);
/// Oldest PostgreSQL major version whose data directory can be adopted.
const MAJOR_MIN: u32 = 13;

impl PgDatabase {
    /// See [`quorate_agent::driver::DataImport::inspect_for_adoption`].
    pub(crate) async fn inspect_for_adoption(&self) -> Result<AdoptableData> {
        Ok(self.inspect_existing().await?.0)
    }

    /// See [`quorate_agent::driver::DataImport::inspect_with_archive`].
    pub(crate) async fn inspect_with_archive(&self) -> Result<AdoptableData> {
        let (mut data, restore_command) = self.inspect_existing().await?;
        if let Some(command) = restore_command {
            let (own, known) = (data.epoch.timeline(), data.seen.timeline());
            let found = self.search_archive(command, own, known, data.source.is_running).await;
            data.source.archived_timeline = found.newest.map(Timeline::epoch);
            data.source.is_search_incomplete = !found.is_complete;
        }
        Ok(data)
    }

    /// Inspects the data directory. Also returns its server's `restore_command`.
    async fn inspect_existing(&self) -> Result<(AdoptableData, Option<String>)> {
        let layout = &self.settings.layout;
        // Checked first, so that the control file of a server that has just stopped is final.
        let pid = self.foreign_postmaster_pid().await?;
        let mut found = self.read_source_config(pid.is_some()).await?;
        let control = controldata::read(&self.binaries, &self.user, &layout.pgdata)
            .await
            .map_err(error::control)?;
        let (dirs, user, agent_user) = (layout.clone(), self.user.clone(), self.owner.clone());
        let timeline = control.newest_timeline();
        let pid = pid.or(self.foreign_postmaster_pid().await?);
        found.source.is_running = pid.is_some();
        found.source.has_checksums = Some(control.checksum_version != 0);
        found.source.is_restored =
            self.inspect_files(stale_subscriptions::is_marked).await?.map_err(error::file)?;
        found.source.received = self.unreplayed_wal_end(&control).await?;
        let reader = self.user.clone();
        let obstacle = self.inspect_files(move |pgdata| copy_obstacle(pgdata, &reader)).await?;
        found.source.warnings.extend(obstacle);
        let mark = self.begin_inspection()?;
        let (checked, major) = (control.clone(), self.binaries.major());
        let ((mut problems, steps), timelines, listed) = blocking(move || {
            let _mark = mark;
            let mut problems = host_problems(&dirs, &user, pid);
            problems
                .extend(format::check(&dirs.pgdata, &checked, major).err().map(|e| e.to_string()));
            let steps = autostart_steps(&dirs, &agent_user, &user, &mut problems);
            let history = timeline_history::read(&dirs.wal_dir(), timeline);
            ((problems, steps), history, timeline_history::list(&dirs.wal_dir()))
        })
        .await?;
        if self.binaries.major() < MAJOR_MIN {
            problems.push(format!(
                "PostgreSQL {} is not supported; the oldest supported version is {MAJOR_MIN}",
                self.binaries.major()
            ));
        }
        problems.extend(control_problems(layout, &control, pid.is_some()));
        problems.append(&mut found.problems);
        let logins = &self.settings.keyring.logins.active();
        let users =
            [&logins.superuser, &logins.replication, &logins.rewind].map(|login| login.user());
        let [superuser, replication, rewind] = users;
        found.skip_generated_rules(superuser, replication, rewind);
        if found.parameters.len().max(found.hba.len()).max(found.ident.len()) > IMPORTED_MAX {
            problems.push(format!(
                "the configuration has more than {IMPORTED_MAX} parameters or rules"
            ));
        }
        let timelines = timelines.map_err(|e| Error::Failed(e.to_string()))?;
        if timelines.is_none() && timeline.0 > 1 {
            problems.push(format!(
                "the history file of timeline {timeline} is missing from pg_wal; restore it from \
                 the archive"
            ));
        }
        let listed = listed.map_err(|e| Error::Failed(e.to_string()))?;
        let highest = listed.last().copied().unwrap_or(timeline).max(timeline);
        if highest > timeline {
            let wal = layout.wal_dir();
            let newest = self.inspect_files(move |_| timeline_history::newest(&wal)).await?;
            // An invalid file is no placeholder.
            let newest = newest.map_or(Some(highest), |history| history.map(|h| h.timeline));
            found.source.later_timeline = newest.filter(|t| *t > timeline).map(Timeline::epoch);
        }
        let stored = self.read_stored_spec(&mut problems).await?;
        let last_role = role_at_shutdown(control.state);
        let data = AdoptableData {
            system_id: control.system_id,
            epoch: timeline.epoch(),
            end: match last_role {
                LastRole::Primary => {
                    let major = self.binaries.major();
                    adopt::end_of_checkpoint(control.checkpoint, control.segment_bytes, major)
                }
                LastRole::Standby | LastRole::Unclear => control.replayed_lsn(),
            },
            was: last_role,
            lineage: crate::lifecycle::seal::lineage(timeline, timelines.as_ref()),
            problems,
            steps,
            parameters: found.parameters,
            left_out: found.skipped,
            hba: found.hba,
            ident: found.ident,
            standby: control.state.is_standby(),
            seen: highest.epoch(),
            // The caller fills these in from the member record.
            known: Epoch(0),
            life: 0,
            stored,
            source: Box::new(found.source),
        };
        Ok((data, found.restore_command))
    }

    /// Returns the end of the WAL that a cleanly stopped standby has yet to replay, if it has any.
    async fn unreplayed_wal_end(&self, control: &ControlData) -> Result<Option<DurableLsn>> {
        if role_at_shutdown(control.state) != LastRole::Standby {
            return Ok(None);
        }
        let (wal, bytes) = (self.settings.layout.wal_dir(), control.segment_bytes);
        let (timeline, replayed) = (control.newest_timeline(), control.replayed_lsn());
        let found =
            self.inspect_files(move |_| tail::received_end(&wal, bytes, timeline, replayed));
        let found = found.await?.map_err(error::file)?;
        Ok(found.map(|(timeline, lsn)| DurableLsn { epoch: timeline.epoch(), lsn }))
    }

    /// Returns the cluster configuration that a restore has left in the data directory, as JSON.
    async fn read_stored_spec(&self, problems: &mut Vec<String>) -> Result<Option<String>> {
        let (file, user) = (self.settings.layout.pgdata.join(STORED_SPEC_FILE), self.user.clone());
        let stored =
            blocking(move || files::as_user(&user, &file, || files::read_if_exists(&file))).await?;
        let stored =
            stored.map_err(error::file)?.map(|json| String::from_utf8_lossy(&json).into_owned());
        let is_valid = |json: &String| {
            json.len() <= 4 * SPEC_BYTES_MAX && serde_json::from_str::<StoredSpec>(json).is_ok()
        };
        if stored.as_ref().is_some_and(|json| !is_valid(json)) {
            problems.push(format!(
                "{STORED_SPEC_FILE} is not a valid cluster configuration; repeat the restore, or \
                 remove the file"
            ));
        }
        Ok(stored.filter(is_valid))
    }

    /// See [`quorate_agent::driver::DataImport::adopt`].
    pub(crate) async fn adopt(&self, system_id: SystemId, epoch: Epoch) -> Result<()> {
        self.ensure_stopped()?;
        let found = self.inspect_for_adoption().await?;
        if let Some(reason) = found.refusal(system_id, epoch) {
            return Err(Error::Failed(reason));
        }
        self.prepare_dirs().await?;
        let layout = &self.settings.layout;
        let control = controldata::read(&self.binaries, &self.user, &layout.pgdata)
            .await
            .map_err(error::control)?;
        self.save_config_files().await?;

        adopt::create_roles(
            &self.binaries,
            &self.user,
            layout,
            &self.settings.keyring.logins.active(),
            &control,
            &found.parameters,
        )
        .await
        .map_err(failed)?;
        self.clear_config_files().await?;
        info!(%system_id, timeline = %epoch, "adopted the data directory");
        Ok(())
    }

    /// See [`quorate_agent::driver::DataImport::save_original_config`]. Also clears the original
    /// configuration files. Otherwise their settings, such as a library that no longer exists,
    /// would stay in effect wherever the cluster configuration does not override them.
    pub(crate) async fn save_original_config(&self) -> Result<()> {
        self.save_config_files().await?;
        self.clear_config_files().await
    }

    pub(crate) async fn clear_config_files(&self) -> Result<()> {
        let (dirs, user) = (self.settings.layout.clone(), self.user.clone());
        blocking(move || adopt::clear_adopted_config(&dirs, &user)).await?.map_err(failed)
    }

    async fn save_config_files(&self) -> Result<()> {
        let aside = self.settings.state_dir.join("adopted");
        let pgdata = self.settings.layout.pgdata.clone();
        let (agent_user, user) = (self.owner.clone(), self.user.clone());
        let controldata = self.binaries.program("pg_controldata");
        let work =
            move || adopt::save_original_config(&pgdata, &aside, &agent_user, &user, &controldata);
        blocking(work).await?.map_err(failed)
    }

    /// See [`quorate_agent::driver::DataImport::disable_autostart`].
    pub(crate) async fn disable_autostart(&self) -> Result<Option<String>> {
        // Another server may have been started in the meantime. Do not disrupt it.
        if let Some(pid) = self.foreign_postmaster_pid().await? {
            return Err(Error::Failed(format!("PostgreSQL is running (PID {pid}); stop it first")));
        }
        let aside = self.settings.state_dir.join("adopted");
        let pgdata = &self.settings.layout.pgdata;
        let work = HostServices::default()
            .disable_autostart(pgdata, &aside, &self.owner, &self.user)
            .await;
        self.disk_scanner.invalidate_autostart();
        work.map_err(|e| Error::Failed(e.to_string()))
    }

    /// See [`quorate_agent::driver::DataImport::rollback_marker`].
    pub(crate) async fn rollback_marker(&self) -> Result<Option<PathBuf>> {
        let path = self.settings.state_dir.join("adopted").join(UNDONE_FILE);
        let check = blocking(move || files::exists(&path).map(|exists| exists.then_some(path)));
        let timed_out = |_| Error::NotReady("the state directory does not respond".to_owned());
        tokio::time::timeout(STAT_TIMEOUT, check).await.map_err(timed_out)??.map_err(error::file)
    }

    /// See [`quorate_agent::driver::DataImport::permit_rollback`].
    pub(crate) async fn permit_rollback(&self, is_permitted: bool) -> Result<()> {
        let (dir, owner) = (self.settings.state_dir.join("adopted"), self.owner.clone());
        let work = blocking(move || permit_undo(&dir, is_permitted, &owner));
        let timed_out = |_| Error::NotReady("the state directory does not respond".to_owned());
        tokio::time::timeout(STAT_TIMEOUT, work).await.map_err(timed_out)??.map_err(error::file)
    }

    /// See [`quorate_agent::driver::DataImport::sync_imported_data`].
    pub(crate) async fn sync_imported_data(&self) -> Result<()> {
        let pgdata = &self.settings.layout.pgdata;
        info!("syncing the data directory");
        adopt::sync_data_dir(&self.user, pgdata).await.map_err(failed)?;
        info!("synced the data directory");
        Ok(())
    }

    /// See [`quorate_agent::driver::DataImport::holds_wal_from`].
    pub(crate) async fn holds_wal_from(&self, timeline: Epoch, lsn: Lsn) -> Result<bool> {
        let wal = self.settings.layout.wal_dir();
        adopt::has_wal_from(&self.binaries, &self.user, &wal, timeline, lsn).await.map_err(failed)
    }

    /// See [`quorate_agent::driver::ProcessControl::foreign_postmaster_pid`].
    pub(crate) async fn foreign_postmaster_pid(&self) -> Result<Option<i32>> {
        let layout = self.settings.layout.clone();
        blocking(move || start::unmanaged_postmaster_pid(&layout)).await?.map_err(error::file)
    }
}

/// Lists the states of the control file that prevent an adoption.
fn control_problems(layout: &Layout, control: &ControlData, is_running: bool) -> Vec<String> {
    let mut problems = Vec::new();
    let locked = files::exists(&layout.pgdata.join("postmaster.pid")).unwrap_or(true);
    if !control.state.is_clean() && locked && !is_running {
        problems.push(
            "the server was not shut down cleanly and postmaster.pid exists, so it may still \
             be running, possibly in a container or on another host; stop it, or remove \
             postmaster.pid if you are certain that it crashed"
                .to_owned(),
        );
    }
    if control.backup_end_required {
        problems.push(
            "the data directory is an incomplete base backup; take the backup again".to_owned(),
        );
    }
    problems
}

fn role_at_shutdown(state: DbState) -> LastRole {
    match state {
        DbState::ShutDown => LastRole::Primary,
        DbState::ShutDownInRecovery => LastRole::Standby,
        _ => LastRole::Unclear,
    }
}

/// Lists the steps that disable the distribution's autostart. Anything that cannot be disabled is
/// added to `problems`.
fn autostart_steps(
    layout: &Layout,
    agent_user: &OsUser,
    user: &OsUser,
    problems: &mut Vec<String>,
) -> Vec<String> {
    let machine = HostServices::default();
    let starters = match machine.find_autostarts(&layout.pgdata, user) {
        Ok(starters) => starters,
        Err(e) => {
            problems.push(e.to_string());
            return Vec::new();
        }
    };
    let mut steps = Vec::new();
    for starter in starters {
        match machine.disable_blocker(&starter, agent_user, user) {
            Some(problem) => problems.push(problem),
            None => steps.push(starter.disable_hint()),
        }
    }
    steps
}

/// Lists the problems on this host that keep Quorate from taking over the existing data directory,
/// each with a hint.
fn host_problems(layout: &Layout, user: &OsUser, pid: Option<i32>) -> Vec<String> {
    let mut problems = Vec::new();
    let pgdata = &layout.pgdata;
    if let Some(pid) = pid {
        problems.push(format!(
            "PostgreSQL is running on {} (PID {pid}); {}",
            pgdata.display(),
            HostServices::default().stop_hint(pgdata, user)
        ));
    }
    for file in ["backup_label", "recovery.signal"] {
        if files::exists(&pgdata.join(file)).unwrap_or(true) {
            problems.push(format!("the data directory contains {file}; let recovery finish first"));
        }
    }
    match fs::metadata(pgdata) {
        Ok(meta) => {
            use std::os::unix::fs::MetadataExt;
            if meta.uid() != user.uid() {
                problems.push(format!(
                    "{} is owned by user ID {}, but PostgreSQL runs as {}; set run_as, or change \
                     the owner",
                    pgdata.display(),
                    meta.uid(),
                    user.name()
                ));
            }
        }
        Err(e) => problems.push(format!("{}: {e}", pgdata.display())),
    }
    problems
}
