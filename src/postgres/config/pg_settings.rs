//! Queries a running server's settings: pending restarts, errors in configuration files, and the
//! catalog of all settings.
//!
//! The queries call functions rather than the views over them, because the views join catalogs that
//! WAL replay may have locked on a standby.

use quorate_domain::spec::preload_libraries::split_library_list;

use crate::sql::connection::{Error, Row};
use crate::sql::session::SqlSession;

/// Maximum number of configuration file errors read from the server per query.
const ERRORS_MAX: usize = 50;

/// The consequence of a [`reload_obstacle`].
pub const RELOAD_IGNORED: &str = "PostgreSQL ignores every reload, and would not start again";

/// Returns an error for which PostgreSQL applies nothing of its configuration files: a syntax error, an
/// unknown parameter or a missing file.
pub async fn reload_obstacle(session: &mut SqlSession) -> Result<Option<String>, Error> {
    let sql = "SELECT min(concat(name || ', ', sourcefile, ' line ', sourceline, ': ', error)) \
               FILTER (WHERE error IS NOT NULL) AS problem FROM pg_show_all_file_settings() \
               HAVING NOT bool_or(applied)";
    let rows = session.query(sql).await?;
    rows.first().map_or(Ok(None), |row| Ok(row.optional("problem")?.map(str::to_owned)))
}

/// A setting whose change needs a restart.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PendingChange {
    pub name: String,
    /// The value of the setting that the running server uses.
    pub running: String,
    /// The setting's value in the configuration files, which takes effect at the next restart.
    pub wanted: String,
    /// Whether the new value comes from `ALTER SYSTEM`.
    pub from_alter_system: bool,
}

/// The active settings of a running server.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ActiveSettings {
    pub pending: Vec<PendingChange>,
    /// Libraries of `shared_preload_libraries`.
    pub preloaded: Vec<String>,
    /// The running server's `dynamic_library_path`.
    pub library_path: String,
    /// Whether `ssl` is on.
    pub ssl_enabled: bool,
    pub shared_buffers_mb: u64,
    pub max_parallel_workers: u64,
}

/// An error in a configuration file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigFileError {
    /// Name of the setting that has the error; `hba` or `ident` for an access rule; empty for an
    /// error in the file as a whole.
    pub setting: String,
    /// PostgreSQL's error message.
    pub error: String,
}

impl ConfigFileError {
    /// Formats the setting and the error as one line.
    pub fn text(&self) -> String {
        format!("{}: {}", self.setting, self.error)
    }

    /// Whether PostgreSQL loads the configuration file despite this error. That applies to an
    /// access rule that can never match because TLS or GSSAPI is off or not compiled in.
    pub fn is_warning(&self) -> bool {
        self.setting == "hba" && self.error.contains("record cannot match because")
    }
}

/// The definition of a setting, as in `pg_settings`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PgSettingsRow {
    pub name: String,
    /// The setting's type: `bool`, `integer`, `real`, `string` or `enum`.
    pub kind: String,
    /// The setting's `pg_settings.context`, such as `postmaster`, which determines when a change
    /// takes effect.
    pub context: String,
    /// The setting's unit, as in `pg_settings.unit`; empty if it has none.
    pub unit: String,
    /// The setting's minimum value; empty if there is none.
    pub min: String,
    /// The setting's maximum value; empty if there is none.
    pub max: String,
    /// Allowed values of an enum setting.
    pub enum_values: Vec<String>,
}

const PRELOADED_SQL: &str = "\
SELECT current_setting('shared_preload_libraries') AS libraries,
 current_setting('dynamic_library_path') AS path, current_setting('ssl')::boolean AS encrypts,
 pg_size_bytes(current_setting('shared_buffers')) AS buffers,
 current_setting('max_parallel_workers') AS workers";

// The last value in the files wins. A setting that is in no file reverts to its default.
const PENDING_SQL: &str = "\
SELECT s.name, current_setting(s.name) AS running, coalesce(f.setting, s.boot_val) AS wanted,
 coalesce(f.sourcefile LIKE '%/postgresql.auto.conf', false) AS by_system
FROM pg_show_all_settings() s LEFT JOIN LATERAL (
 SELECT f.setting, f.sourcefile FROM pg_show_all_file_settings() f
 WHERE lower(f.name) = lower(s.name) ORDER BY f.seqno DESC LIMIT 1) f ON true
WHERE s.pending_restart ORDER BY s.name";

// Two kinds of rows are not real errors: "could not be applied" for a setting that needs a restart,
// and "cannot be changed", without a source file, for one that was removed from the files.
const FILE_ERRORS_SQL: &str = "\
SELECT coalesce(f.name, '') AS name, f.error FROM pg_show_all_file_settings() f
LEFT JOIN pg_show_all_settings() s ON lower(s.name) = lower(f.name)
WHERE f.error IS NOT NULL AND f.sourcefile IS NOT NULL
 AND s.context IS DISTINCT FROM 'postmaster' ORDER BY f.seqno";

const LOAD_TIME_SQL: &str = "\
SELECT (extract(epoch FROM pg_conf_load_time()) * 1000000)::bigint AS us";

const HBA_ERRORS_SQL: &str = "\
SELECT 'hba' AS name, error FROM pg_hba_file_rules() WHERE error IS NOT NULL ORDER BY line_number";

const IDENT_ERRORS_SQL: &str = "\
SELECT 'ident' AS name, error FROM pg_ident_file_mappings() WHERE error IS NOT NULL
ORDER BY line_number";

const CATALOG_SQL: &str = "\
SELECT name, vartype, context, coalesce(unit, '') AS unit, coalesce(min_val, '') AS min,
 coalesce(max_val, '') AS max, coalesce(array_to_string(enumvals, E'\\n'), '') AS words
FROM pg_show_all_settings()";

/// The first major version with `pg_ident_file_mappings`.
const IDENT_MAJOR: u32 = 15;

/// Returns when this session last loaded the configuration, in Unix microseconds on the server's
/// clock.
pub async fn conf_load_time_us(session: &mut SqlSession) -> Result<i64, Error> {
    session.row(LOAD_TIME_SQL).await?.parse("us")
}

/// Returns the active settings as this session sees them.
pub async fn active_settings(session: &mut SqlSession) -> Result<ActiveSettings, Error> {
    let row = session.row(PRELOADED_SQL).await?;
    let preloaded = split_library_list(row.optional("libraries")?.unwrap_or_default());
    let library_path = row.optional("path")?.unwrap_or_default().to_owned();
    let ssl_enabled = row.flag("encrypts")?;
    let mut pending = Vec::new();
    for row in session.query(PENDING_SQL).await? {
        pending.push(PendingChange {
            name: row.text("name")?.to_owned(),
            running: row.optional("running")?.unwrap_or_default().to_owned(),
            wanted: row.optional("wanted")?.unwrap_or_default().to_owned(),
            from_alter_system: row.flag("by_system")?,
        });
    }
    Ok(ActiveSettings {
        pending,
        preloaded,
        library_path,
        ssl_enabled,
        shared_buffers_mb: row.parse::<u64>("buffers")? >> 20,
        max_parallel_workers: row.parse("workers")?,
    })
}

/// Returns the first few errors in the configuration files. A pending restart is not an error.
pub async fn file_errors(
    session: &mut SqlSession,
    major: u32,
) -> Result<Vec<ConfigFileError>, Error> {
    let mut errors = Vec::new();
    let ident = (major >= IDENT_MAJOR).then_some(IDENT_ERRORS_SQL);
    for sql in [Some(FILE_ERRORS_SQL), Some(HBA_ERRORS_SQL), ident].into_iter().flatten() {
        for row in session.query(sql).await?.iter().take(ERRORS_MAX) {
            errors.push(ConfigFileError {
                setting: row.text("name")?.to_owned(),
                error: row.text("error")?.to_owned(),
            });
        }
    }
    Ok(errors)
}

/// Returns the definitions of all settings that the server knows.
pub async fn catalog(session: &mut SqlSession) -> Result<Vec<PgSettingsRow>, Error> {
    let setting = |row: &Row| -> Result<PgSettingsRow, Error> {
        let text = |column: &str| row.text(column).map(str::to_owned);
        Ok(PgSettingsRow {
            name: text("name")?,
            kind: text("vartype")?,
            context: text("context")?,
            unit: text("unit")?,
            min: text("min")?,
            max: text("max")?,
            enum_values: text("words")?.lines().map(str::to_owned).collect(),
        })
    };
    session.query(CATALOG_SQL).await?.iter().map(setting).collect()
}
