//! Holds subscriptions back during a promotion, and disables those of data that has gone back in
//! time. See [`stale_subscriptions`].
//!
//! That happens before the barrier, so every later primary has it. A setting of each affected
//! database keeps the alarm.

use quorate_agent::driver::{self, MaintenanceInput};
use quorate_domain::spec::preload_libraries::{SHARED_SETTING, check_for_older_data};
use quorate_domain::state::alarm::{Alarm, AlarmCode};
use quorate_postgres::auth::internal_roles::install_plpgsql_sql;
use quorate_postgres::data_dir::stale_subscriptions;
use quorate_postgres::data_dir::subscription_block::{self, LIBRARY_PATH};
use quorate_postgres::sql::connection::Error;
use quorate_postgres::sql::session::SqlSession;
use quorate_types::lock::MutexExt as _;

use crate::error::{self, Result};
use crate::upgrade::check::printable;
use crate::{PgDatabase, blocking};

/// Leaves space for the member's other alarms.
const ALARMS_MAX: usize = 8;

/// Unlike `ALTER SUBSCRIPTION`, the update reaches all databases at once. Their names stay on the
/// server, because they may not be UTF-8.
const DISABLE_SQL: &str = "\
DO $$DECLARE name name; BEGIN
 FOR name IN SELECT datname FROM pg_database WHERE oid IN (SELECT subdbid FROM pg_subscription) LOOP
  EXECUTE format('ALTER DATABASE %I SET quorate.stale_subscriptions = on', name);
 END LOOP;
 UPDATE pg_subscription SET subenabled = false WHERE subenabled;
END$$";

/// Selects the origins of extensions such as pglogical, which only their own commands can stop.
const OTHER_ORIGINS_SQL: &str = "\
SELECT string_agg(quote_ident(roname), ', ' ORDER BY roname) AS names,
 quote_ident(current_database()) AS database,
 EXISTS (SELECT FROM pg_db_role_setting WHERE setrole = 0 AND 'quorate.stale_origins=on' = ANY (setconfig)
  AND setdatabase = (SELECT oid FROM pg_database WHERE datname = current_database())) AS is_marked
FROM pg_replication_origin WHERE roname !~ '^pg_'";

const MARKED_DATABASES_SQL: &str = "\
SELECT quote_ident(datname) AS database,
 (SELECT string_agg(quote_ident(subname), ', ' ORDER BY subname) FROM pg_subscription
  WHERE subdbid = d.oid AND NOT subenabled) AS disabled
FROM pg_db_role_setting JOIN pg_database d ON d.oid = setdatabase
WHERE setrole = 0 AND datconnlimit <> -2 AND 'quorate.stale_subscriptions=on' = ANY (setconfig)
ORDER BY datname";

impl PgDatabase {
    /// Returns the server arguments that block stale subscriptions whatever `ALTER SYSTEM` has set.
    pub(crate) async fn stale_subscription_arguments(&self) -> Result<Vec<String>> {
        self.unblock_subscriptions().await?;
        let (may_have_any, is_stale) = self.inspect_subscriptions().await?;
        if !(may_have_any && is_stale) {
            return Ok(Vec::new());
        }
        let path = subscription_block::library_path(&self.configured_value(LIBRARY_PATH).await?);
        Ok(vec!["-c".to_owned(), format!("{LIBRARY_PATH}={path}")])
    }

    /// Returns whether the data may have subscriptions, and whether it has gone back in time.
    async fn inspect_subscriptions(&self) -> Result<(bool, bool)> {
        let pgdata = self.settings.layout.pgdata.clone();
        let inspect = move || {
            let may_have_any = subscription_block::may_have_subscriptions(&pgdata);
            stale_subscriptions::is_marked(&pgdata).map(|is_stale| (may_have_any, is_stale))
        };
        blocking(inspect).await?.map_err(error::file)
    }

    pub(crate) async fn unblock_subscriptions(&self) -> Result<()> {
        let (pgdata, user) = (self.settings.layout.pgdata.clone(), self.user.clone());
        let dir = pgdata.clone();
        // A needless write could supersede one of the settings.
        if !blocking(move || subscription_block::exists(&dir)).await?.map_err(error::file)? {
            return Ok(());
        }
        let unblock = move || subscription_block::remove(&pgdata, &user);
        self.settings_writes.write(unblock).await?.map_err(error::file)
    }

    /// Returns the server's value, or without a session that of its files.
    async fn setting_of(&self, session: Option<&mut SqlSession>, name: &str) -> Result<String> {
        match session {
            Some(session) => {
                Ok(session.setting(name).await.map_err(error::sql)?.unwrap_or_default())
            }
            None => self.configured_value(name).await,
        }
    }

    /// Keeps the subscriptions from starting at the promotion. Returns whether they are stale.
    pub(crate) async fn block_subscriptions(
        &self,
        mut session: Option<&mut SqlSession>,
    ) -> Result<bool> {
        let (may_have_any, is_stale) = self.inspect_subscriptions().await?;
        self.state.lock_unpoisoned().process.had_no_subscriptions = !may_have_any;
        if may_have_any {
            let path = self.setting_of(session.as_deref_mut(), LIBRARY_PATH).await?;
            let (pgdata, user) = (self.settings.layout.pgdata.clone(), self.user.clone());
            let block = move || subscription_block::install(&pgdata, &path, &user);
            self.settings_writes.write(block).await?.map_err(error::file)?;
        }
        if !is_stale {
            return Ok(false);
        }
        // The commands have checked the cluster configuration, but the data has files of its own.
        let preloaded = self.setting_of(session, SHARED_SETTING).await?;
        check_for_older_data(&[(SHARED_SETTING.to_owned(), preloaded)].into()).map_err(
            |problem| {
                driver::Error::Failed(format!(
                    "{}; remove it from the cluster configuration, postgresql.auto.conf and \
                     postgresql.base.conf",
                    problem.without_hint()
                ))
            },
        )?;
        Ok(true)
    }

    /// Disables all subscriptions of the promoted server, and lets new ones start.
    pub(crate) async fn disable_stale_subscriptions(&self, session: &mut SqlSession) -> Result<()> {
        if !session.query("SELECT FROM pg_subscription").await.map_err(error::sql)?.is_empty() {
            let language = "SELECT FROM pg_language WHERE lanname = 'plpgsql'";
            if session.query(language).await.map_err(error::sql)?.is_empty() {
                session.query(&install_plpgsql_sql()).await.map_err(error::sql)?;
            }
            session.query(DISABLE_SQL).await.map_err(error::sql)?;
        }
        mark_other_origins(session).await.map_err(error::sql)?;
        self.unblock_subscriptions().await
    }

    /// Removes the marker once a primary has disabled the subscriptions and passed its barrier.
    pub(crate) async fn unmark_stale_subscriptions(&self, duty: &MaintenanceInput) -> Result<()> {
        if !duty.has_active_primary {
            return Ok(());
        }
        let (pgdata, user) = (self.settings.layout.pgdata.clone(), self.user.clone());
        blocking(move || stale_subscriptions::unmark(&pgdata, &user)).await?.map_err(error::file)
    }
}

async fn mark_other_origins(session: &mut SqlSession) -> std::result::Result<(), Error> {
    let origins = session.row(OTHER_ORIGINS_SQL).await?;
    if origins.label("names")?.is_some() {
        let database = origins.text("database")?;
        session.query(&format!("ALTER DATABASE {database} SET quorate.stale_origins = on")).await?;
    }
    Ok(())
}

/// Returns a primary's alarms for stale subscriptions. If it `is_active`, it forgets the databases
/// that have none left.
pub(crate) async fn stale_alarms(
    session: &mut SqlSession,
    is_active: bool,
) -> std::result::Result<Vec<Alarm>, Error> {
    let mut alarms = Vec::new();
    let origins = session.row(OTHER_ORIGINS_SQL).await?;
    if let (true, Some(names)) = (origins.flag("is_marked")?, origins.label("names")?) {
        let text = format!(
            "the cluster has returned to older data, so replication extensions may skip rows; \
             resynchronize them, then run ALTER DATABASE {} RESET quorate.stale_origins; origins: \
             {names}",
            origins.text("database")?
        );
        alarms.push(Alarm::new(AlarmCode::StaleSubscriptions, printable(&text)));
    }
    for row in session.query(MARKED_DATABASES_SQL).await? {
        let database = row.label("database")?.unwrap_or_default();
        if let Some(names) = row.label("disabled")? {
            let text = format!(
                "subscriptions in database {database} are disabled, because the cluster has \
                 returned to older data and they may skip rows: {names}"
            );
            let text = printable(&text);
            alarms.push(Alarm::with_subject(AlarmCode::StaleSubscriptions, database, text));
        } else if is_active && !row.is_unreadable("database") {
            let reset = format!("ALTER DATABASE {database} RESET quorate.stale_subscriptions");
            session.query(&reset).await?;
        }
    }
    alarms.truncate(ALARMS_MAX);
    Ok(alarms)
}
