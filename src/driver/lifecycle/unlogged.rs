//! Keeps unlogged tables if a primary that shut down cleanly is also the next primary. See
//! [`unlogged`]. A lack of resources fails the start, so that a later one can keep the tables.
//! A permanent error empties them, as a crash would; the server could never start otherwise.

use std::time::Duration;

use quorate_domain::plan::UNLOGGED_HOLDER_TIMEOUT;
use quorate_postgres::auth::login_fallback::{AGENT_ROLE, DEFAULT_DATABASE, LoginFallback};
use quorate_postgres::config::hba::Admission;
use quorate_postgres::config::libraries;
use quorate_postgres::data_dir::unlogged;
use quorate_postgres::files;
use quorate_postgres::process::binaries::Binaries;
use quorate_postgres::process::pending_logins::LoginScope;
use quorate_postgres::sql::connection::{self, Connection, LocalTarget};
use quorate_postgres::sql::session::SqlSession;
use quorate_postgres::tools::controldata::ControlData;
use quorate_types::lock::MutexExt;
use tracing::warn;

use crate::error::{self, Result, failed, timed_out};
use crate::{PgDatabase, STATEMENT_TIMEOUT, blocking};

const POLL_INTERVAL: Duration = Duration::from_millis(10);
const RELOAD_RETRY_INTERVAL: Duration = Duration::from_millis(200);
const RELOADS_BEFORE_WARNING: u32 = 10;
/// SQLSTATE of a login that `pg_hba.conf` rejects.
const INVALID_AUTHORIZATION: &str = "28000";

const RUNNING_LIBRARIES_SQL: &str = "\
SELECT current_setting('shared_preload_libraries') AS list,
 current_setting('dynamic_library_path') AS path";

/// A restart in place is the usual way to load a new library. The last value in the files wins.
pub(crate) const NEXT_LIBRARIES_SQL: &str = "\
SELECT coalesce((SELECT setting FROM pg_show_all_file_settings()
  WHERE lower(name) = 'shared_preload_libraries' ORDER BY seqno DESC LIMIT 1), '') AS list,
 current_setting('dynamic_library_path') AS path";

impl PgDatabase {
    /// Returns why the preloaded libraries that `sql` lists rule out keeping unlogged tables.
    pub(crate) async fn unlogged_library_conflict(
        &self,
        session: &mut SqlSession,
        sql: &str,
    ) -> Result<Option<unlogged::Error>> {
        self.library_conflict(self.binaries.clone(), preloaded(session, sql).await?).await
    }

    async fn library_conflict(
        &self,
        binaries: Binaries,
        (list, path): (String, String),
    ) -> Result<Option<unlogged::Error>> {
        let (pgdata, user) = (self.settings.layout.pgdata.clone(), self.user.clone());
        let check = move || {
            let libdir = libraries::find_libdir(&binaries);
            let check = || unlogged::check_libraries(&list, &path, libdir.as_deref(), &pgdata);
            files::as_user(&user, &pgdata, check).err()
        };
        blocking(check).await
    }

    /// Checks that both an upgrade to the major version `to` and its abort can keep unlogged tables.
    /// `new_list` is the configured `shared_preload_libraries` of the new version, if known.
    pub(crate) async fn check_unlogged_saving(
        &self,
        to: u32,
        new_list: Option<&String>,
    ) -> Result<()> {
        let mut session = SqlSession::new(self.target(), STATEMENT_TIMEOUT);
        let old = preloaded(&mut session, NEXT_LIBRARIES_SQL).await?;
        let new = (new_list.unwrap_or(&old.0).clone(), old.1.clone());
        for (binaries, libraries) in
            [(self.binaries.clone(), old), (self.binaries_for(to).await?, new)]
        {
            if let Some(error) = self.library_conflict(binaries, libraries).await? {
                return Err(failed(error));
            }
        }
        let (pgdata, user) = (self.settings.layout.pgdata.clone(), self.user.clone());
        blocking(move || unlogged::check_saving(&pgdata, &user)).await?.map_err(failed)
    }

    /// Saves the unlogged tables before a start. Returns the server arguments that restore them.
    pub(crate) async fn save_unlogged_tables(&self, control: &ControlData) -> Result<Vec<String>> {
        let (pgdata, user) = (self.settings.layout.pgdata.clone(), self.user.clone());
        let control = control.clone();
        // A canceled call must not still be linking files when the next start removes them.
        let save = move || unlogged::prepare_start(&pgdata, &control, &user);
        let is_saved = match self.settings_writes.write(save).await? {
            Ok(is_saved) => is_saved,
            Err(unlogged::Error::File(error)) if lacks_resources(&error) => {
                return Err(error::file(error));
            }
            Err(error) => {
                warn!(%error, "unlogged tables will be emptied");
                false
            }
        };
        let setting = format!("recovery_end_command={}", unlogged::recovery_end_command());
        Ok(if is_saved { vec!["-c".to_owned(), setting] } else { Vec::new() })
    }

    /// See [`quorate_agent::driver::PrimaryRole::restores_unlogged`].
    pub(crate) async fn restores_unlogged(&self) -> bool {
        if self.state.lock_unpoisoned().process.unlogged_from.is_some() {
            return true;
        }
        // The restore is not enabled yet, or was enabled before a restart of the agent.
        let pgdata = self.settings.layout.pgdata.clone();
        let check = blocking(move || unlogged::is_saved(&pgdata));
        !matches!(tokio::time::timeout(STATEMENT_TIMEOUT, check).await, Ok(Ok(Ok(false))))
    }

    /// Lets the promotion of the sealed standby restore its unlogged tables, if they are current.
    /// The primary's configuration files then reject clients, until [`Self::readmit_clients`].
    pub(crate) async fn prepare_unlogged_tables(&self, session: &mut SqlSession) -> Result<()> {
        self.enable_unlogged_restore(session).await?;
        // An earlier attempt may have enabled it, even before a restart of the agent.
        let pgdata = self.settings.layout.pgdata.clone();
        let mut admission = None;
        if !matches!(blocking(move || unlogged::is_enabled(&pgdata)).await?, Ok(false)) {
            let sql = "SELECT pg_is_in_recovery() AS standby, session_user AS role";
            let row = session.row(sql).await.map_err(error::sql)?;
            let needs_superuser = row.text("role").map_err(error::sql)? != AGENT_ROLE;
            let is_standby = row.flag("standby").map_err(error::sql)?;
            admission = is_standby.then_some(Admission::Agent { needs_superuser });
        }
        self.state.lock_unpoisoned().process.unlogged_admission = admission;
        Ok(())
    }

    /// See [`quorate_agent::steps::Server::exclude_clients`]. A page that a client reads from an
    /// empty index would stay in shared buffers after the file is replaced.
    pub(crate) async fn exclude_clients(&self, session: &mut SqlSession) -> Result<()> {
        if self.state.lock_unpoisoned().process.unlogged_admission.is_none() {
            return Ok(());
        }
        // A failed promotion would lose the rows. The caller's deadline may be shorter.
        let timeout = UNLOGGED_HOLDER_TIMEOUT;
        let work = async {
            let mut reloads = 0;
            while !self.has_loaded_rejection().await {
                reloads += 1;
                if reloads == RELOADS_BEFORE_WARNING {
                    warn!(
                        "the promotion waits for PostgreSQL to load pg_hba.conf; fix the error in \
                         the server log"
                    );
                }
                session.reload().await.map_err(error::sql)?;
                tokio::time::sleep(RELOAD_RETRY_INTERVAL).await;
            }
            self.await_logins(session, LoginScope::All, timeout).await?;
            let now = session.server_time_us().await.map_err(error::sql)?;
            while session.terminate_clients(Some(now)).await.map_err(error::sql)? > 0 {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Ok(())
        };
        let outcome = tokio::time::timeout(timeout, work).await;
        outcome.unwrap_or_else(|_| Err(timed_out("disconnecting clients", timeout)))
    }

    /// Checks that [`Admission::Agent`] is in effect. A failed reload keeps the old rules.
    async fn has_loaded_rejection(&self) -> bool {
        let target = LocalTarget {
            login: self.settings.keyring.logins.active().rewind.clone(),
            dbname: DEFAULT_DATABASE.to_owned(),
            fallback: LoginFallback::default(),
            ..self.target()
        };
        // PostgreSQL looks for a connection slot before it applies the rules.
        let login = Connection::open_with_walsender_fallback(&target, STATEMENT_TIMEOUT).await;
        matches!(login, Err(connection::Error::Server { code, .. }) if code == INVALID_AUTHORIZATION)
    }

    /// Returns whether clients were rejected, so that the configuration files must be written again.
    pub(crate) fn readmit_clients(&self) -> bool {
        self.state.lock_unpoisoned().process.unlogged_admission.take().is_some()
    }

    async fn enable_unlogged_restore(&self, session: &mut SqlSession) -> Result<()> {
        let (pgdata, user) = (self.settings.layout.pgdata.clone(), self.user.clone());
        let dir = pgdata.clone();
        if matches!(blocking(move || unlogged::is_saved(&dir)).await?, Ok(false)) {
            return Ok(());
        }
        let status = session.standby_status().await.map_err(error::sql)?;
        let Some(replayed) = status.replay.filter(|_| status.in_recovery) else { return Ok(()) };
        if let Some(error) = self.unlogged_library_conflict(session, RUNNING_LIBRARIES_SQL).await? {
            warn!(%error, "unlogged tables will be emptied");
            return Ok(());
        }
        let timeline = status.control_timeline;
        match blocking(move || unlogged::prepare_promotion(&pgdata, timeline, replayed, &user))
            .await?
        {
            Ok(true) => self.state.lock_unpoisoned().process.unlogged_from = Some(timeline.epoch()),
            Ok(false) => {}
            Err(error) if lacks_resources(&error) => return Err(error::file(error)),
            Err(error) => warn!(%error, "unlogged tables may be emptied"),
        }
        Ok(())
    }

    /// Removes what is left of the saved tables, once in each run of the server. Large files take
    /// long, so this runs in the background.
    pub(crate) fn discard_saved_unlogged_tables(&self) {
        if std::mem::replace(&mut self.state.lock_unpoisoned().process.unlogged_discarded, true) {
            return;
        }
        let (pgdata, user) = (self.settings.layout.pgdata.clone(), self.user.clone());
        tokio::task::spawn_blocking(move || {
            if let Err(error) = unlogged::discard(&pgdata, &user) {
                warn!(%error, "could not remove the saved files of unlogged tables");
            }
        });
    }
}

/// Returns the list of preloaded libraries and the `dynamic_library_path` that `sql` selects.
async fn preloaded(session: &mut SqlSession, sql: &str) -> Result<(String, String)> {
    let row = session.row(sql).await.map_err(error::sql)?;
    let column = |name| row.text(name).map(str::to_owned).map_err(error::sql);
    Ok((column("list")?, column("path")?))
}

fn lacks_resources(error: &files::Error) -> bool {
    files::is_disk_full(&error.source)
        || matches!(error.source.raw_os_error(), Some(libc::EMFILE | libc::ENFILE | libc::ENOMEM))
}
