//! Reads the configuration of a running server on another host, through SQL.
//!
//! A base backup lacks the files outside the data directory, as in Debian's layout.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorate_pgwire::quote;
use tokio::runtime::Handle;

use super::auth_files::AuthFileReader;
use super::start_options::{OPTIONS_FILE, StartOptions};
use super::{AdoptedConfig, Error, read_access_rules};
use crate::auth::internal_roles::{LoginDatabaseState, is_open_sql};
use crate::source::SourceSession;
use crate::sql::connection;
use crate::sql::session::single_row;

/// The last value of a name is in force. `pg_settings` alone lacks custom parameters, and shows the
/// overrides of the session, its role and its database. The write fence must not hide the durability.
const FILE_SETTINGS: &str = "\
SELECT lower(name) AS name, setting, sourcefile FROM pg_file_settings WHERE name IS NOT NULL
 AND NOT (name = 'synchronous_commit' AND setting = 'YES' AND sourcefile LIKE '%.auto.conf') ORDER BY seqno";
const RUNNING_SETTINGS: &str = "\
SELECT lower(name) AS name, CASE vartype WHEN 'string' THEN reset_val ELSE current_setting(name) END
 AS setting FROM pg_settings
WHERE pending_restart OR source = 'command line' OR name = 'DateStyle' AND source = 'environment variable'";

const INVALID_LINES: &str = "\
SELECT format('%s: line %s: %s', f.sourcefile, f.sourceline, error) AS value
FROM pg_file_settings f LEFT JOIN pg_settings s ON lower(s.name) = lower(f.name)
WHERE error IS NOT NULL AND NOT coalesce(pending_restart OR source = 'command line', false)
UNION ALL SELECT format('line %s of %s is invalid', line_number, current_setting('hba_file'))
FROM pg_hba_file_rules WHERE type IS NULL";

/// Blocking access to a server's files.
pub(super) struct RemoteFiles(Arc<SourceSession>, Handle);

impl RemoteFiles {
    pub fn read(&self, path: &Path) -> Result<Option<Vec<u8>>, Error> {
        let content = self.1.block_on(self.0.read_file(&path.to_string_lossy()));
        content.map_err(|e| Error::Conf { path: path.to_owned(), why: e.to_string() })
    }

    /// See [`super::conf_files`].
    pub fn conf_files(&self, dir: &Path) -> Result<Vec<PathBuf>, Error> {
        let literal = quote::literal(&dir.to_string_lossy());
        let sql = format!(
            "SELECT value FROM pg_ls_dir({literal}) value WHERE value ~ '^[^.].*[.]conf$' \
             AND NOT (pg_stat_file({literal} || '/' || value)).isdir ORDER BY value COLLATE \"C\""
        );
        let names = self.1.block_on(self.0.values(&sql));
        let names = names.map_err(|e| Error::Conf { path: dir.to_owned(), why: e.to_string() })?;
        Ok(names.iter().map(|name| dir.join(name)).collect())
    }
}

/// The parameters that a restart with the same command line would give a server.
#[derive(Default)]
pub(crate) struct StartSettings {
    pub values: BTreeMap<String, String>,
    /// The names whose values no file can override.
    pub on_command_line: BTreeSet<String>,
    files: BTreeSet<PathBuf>,
    pub problem: Option<String>,
}

impl StartSettings {
    pub async fn read(session: &SourceSession) -> Result<Self, connection::Error> {
        let mut found = Self::default();
        for row in session.query(FILE_SETTINGS).await? {
            let value = row.optional("setting")?.unwrap_or_default().to_owned();
            found.values.insert(row.parse("name")?, value);
            found.files.extend(row.optional("sourcefile")?.map(PathBuf::from));
        }
        let line = session.read_file(OPTIONS_FILE).await?.unwrap_or_default();
        match StartOptions::parse(&String::from_utf8_lossy(&line)) {
            Ok(options) => {
                found.on_command_line = options.settings.keys().cloned().collect();
                found.values.extend(options.settings);
            }
            Err(error) => found.problem = Some(error.to_string()),
        }
        Ok(found)
    }
}

/// Returns the configuration that the server runs with.
pub async fn read(session: &Arc<SourceSession>) -> Result<AdoptedConfig, connection::Error> {
    let (hba, ident) = (session.setting("hba_file").await?, session.setting("ident_file").await?);
    let mut reader = AuthFileReader::remote(RemoteFiles(session.clone(), Handle::current()));
    let rules = tokio::task::spawn_blocking(move || {
        let mut config = AdoptedConfig::default();
        if let Err(e) = read_access_rules(&mut reader, hba.as_ref(), ident.as_ref(), &mut config) {
            config.problems.push(format!("cannot import the access rules: {e}"));
        }
        (config, BTreeSet::from_iter(reader.sources))
    });
    let (mut config, mut files) =
        rules.await.map_err(|e| connection::Error::ConnectionLost(e.to_string()))?;
    let StartSettings { mut values, files: conf_files, problem, .. } =
        StartSettings::read(session).await?;
    files.extend(conf_files);
    config.problems.extend(problem);
    for row in session.query(RUNNING_SETTINGS).await? {
        values.insert(row.parse("name")?, row.optional("setting")?.unwrap_or_default().to_owned());
    }
    config.problems.extend(session.values(INVALID_LINES).await?);
    // A connection limit does not keep this session out.
    if !single_row(session.query(&is_open_sql()).await?)?.flag("open")? {
        config.problems.extend(LoginDatabaseState::Closed.import_problem().map(str::to_owned));
    }
    let files: Vec<_> = files.iter().map(|path| quote::literal(&path.to_string_lossy())).collect();
    let changed = format!(
        "SELECT value FROM unnest(ARRAY[{}]::text[]) value, pg_stat_file(value, true) \
         WHERE modification BETWEEN pg_conf_load_time() AND now()",
        files.join(",")
    );
    config.problems.extend(session.values(&changed).await?.iter().map(|path| {
        format!(
            "{path} was changed after the server loaded it; review it, and run SELECT \
             pg_reload_conf()"
        )
    }));
    config.source.is_foreign = true;
    config.check_managed(&values);
    config.check_passwordless_rules();
    config.source.write_quorum_min = config.source.write_quorum;
    // The modes of the other host's directories are unknown, except for the usual ones.
    let usual = ["/tmp", "/run/postgresql", "/var/run/postgresql"].map(Path::new);
    let is_usual = |dir: &str| usual.contains(&Path::new(dir.trim().trim_matches('"')));
    config.had_private_sockets |=
        values.get("unix_socket_directories").is_some_and(|dirs| !dirs.split(',').any(is_usual));
    for (name, value) in values {
        config.add_parameter(name, value);
    }
    Ok(config)
}
