//! Asks a server that still runs whether its configuration files are what it runs with.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use quorate_host::fs;
use serde::Deserialize;

use super::ConfigPaths;
use crate::auth::credentials::Login;
use crate::auth::internal_roles::{LoginDatabaseState, is_open_sql};
use crate::process::binaries::Binaries;
use crate::process::os_user::{Command, OsUser};

const PROGRAM_TIMEOUT: Duration = Duration::from_secs(2);

/// `pg_hba_file_rules` shows the file, not the loaded rules. They are equal if the file is valid and
/// older than the last reload.
const FIELDS: &str = "
    'loaded_us', (extract(epoch FROM pg_conf_load_time()) * 1e6)::int8,
    'files', ARRAY[current_setting('config_file'), current_setting('hba_file'),
                   current_setting('ident_file')],
    'invalid_hba_line', (SELECT min(line_number) FROM pg_hba_file_rules WHERE type IS NULL),
    'overrides', (SELECT coalesce(json_object_agg(lower(name), current_setting(name)), '{}')
                  FROM pg_settings WHERE name !~ '^(config|hba|ident)_file$|^data_directory$'
                  AND (pending_restart AND source <> 'command line'
                       OR name = 'DateStyle' AND source = 'environment variable'))";

/// Configuration files and directories with their modification times.
pub type FileTimes = Vec<(PathBuf, Option<SystemTime>)>;

/// The configuration that a running server has loaded.
#[derive(Debug, Clone, Deserialize)]
pub struct LoadedConfig {
    loaded_us: u64,
    files: [PathBuf; 3],
    invalid_hba_line: Option<u32>,
    /// Whether the database `postgres` accepts connections, if it exists.
    is_database_open: Option<bool>,
    /// Values in force that neither the files nor the command line have.
    pub overrides: BTreeMap<String, String>,
}

/// The message of `psql`, or the reason why it did not run.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{0}")]
pub struct QueryError(String);

impl LoadedConfig {
    /// Logs in at the socket, or else the address, in the text of `postmaster.pid`. `psql` runs as
    /// PostgreSQL's user, so that peer authentication works.
    pub async fn query(
        binaries: &Binaries,
        user: &OsUser,
        superuser: &Login,
        pid_file: &str,
    ) -> Result<Self, QueryError> {
        let line = |at: usize| pid_file.lines().nth(at).unwrap_or_default().trim();
        let socket = (!line(4).is_empty()).then(|| Path::new(line(1)).join(line(4)));
        let address = match line(5) {
            "" => None,
            "*" | "0.0.0.0" => Some("127.0.0.1"),
            "::" => Some("::1"),
            address => Some(address),
        };
        let query =
            format!("SELECT json_build_object({FIELDS}, 'is_database_open', ({}))", is_open_sql());
        let mut error = "the server does not accept connections".to_owned();
        for host in socket.into_iter().chain(address.map(PathBuf::from)) {
            // The second database serves to find out that the first is closed or missing.
            for database in ["postgres", "template1"] {
                let psql = Command::new(&binaries.program("psql"), user, PROGRAM_TIMEOUT)
                    .args(["-XAtqw", "-d", database, "-U", superuser.user(), "-p", line(3)])
                    .args(["-c", query.as_str(), "-h"])
                    .arg(&host)
                    .env("PGPASSWORD", superuser.password().reveal())
                    .env("PGOPTIONS", crate::sql::connection::SQL_OPTIONS)
                    .env("PGCLIENTENCODING", "UTF8");
                match psql.run().await {
                    Ok(output) if output.success => {
                        let parsed = serde_json::from_str(&output.stdout);
                        return parsed.map_err(|e| QueryError(e.to_string()));
                    }
                    Ok(output) if database == "postgres" => {
                        output.stderr.lines().next().unwrap_or_default().clone_into(&mut error);
                    }
                    Ok(_) => {}
                    Err(e) => {
                        error = e.to_string();
                        break;
                    }
                }
            }
        }
        Err(QueryError(error))
    }

    /// Returns the state of the database that Quorate's roles would log in to.
    pub fn login_database(&self) -> LoginDatabaseState {
        match self.is_database_open {
            Some(true) => LoginDatabaseState::Open,
            Some(false) => LoginDatabaseState::Closed,
            None => LoginDatabaseState::Missing,
        }
    }

    /// Lists the reasons why the files may not be what the server runs with. `times` has the files
    /// that are unchanged since the query. Blocks on disk I/O.
    pub fn differences(&self, paths: &ConfigPaths, times: &FileTimes) -> Vec<String> {
        let mut found = Vec::new();
        for (used, read) in self.files.iter().zip([&paths.main, &paths.hba, &paths.ident]) {
            if fs::canonicalize(used).ok() != fs::canonicalize(read).ok() {
                found.push(format!(
                    "the server uses {}, but its start options and files name {}; correct them, or \
                     start it once with an absolute path after -D",
                    used.display(),
                    read.display()
                ));
            }
        }
        // No reload could ever be later than a time in the future.
        let since_load = UNIX_EPOCH + Duration::from_micros(self.loaded_us)..SystemTime::now();
        for (path, _) in
            times.iter().filter(|(_, at)| at.is_some_and(|at| since_load.contains(&at)))
        {
            found.push(format!(
                "{} was changed after the server loaded it; review it, and run SELECT \
                 pg_reload_conf() or, if the server is stopped, touch the file",
                path.display()
            ));
        }
        let is_unchanged = times.iter().any(|(path, _)| *path == paths.hba);
        found.extend(self.invalid_hba_line.filter(|_| is_unchanged).map(|line| {
            format!(
                "line {line} of {}, or of a file that it includes, is invalid, so the server uses \
                 earlier rules; correct it, and touch the file",
                paths.hba.display()
            )
        }));
        found
    }
}

/// Returns PostgreSQL's objection to the names and values in the files. A member would not start
/// with them.
pub async fn invalid_settings(
    binaries: &Binaries,
    user: &OsUser,
    pgdata: &Path,
    paths: &ConfigPaths,
) -> Result<Option<String>, super::Error> {
    let output = Command::new(&binaries.program("postgres"), user, PROGRAM_TIMEOUT)
        .args(["-C", "port", "-c", "lc_messages=C", "-D"])
        .arg(pgdata)
        .arg(format!("--config_file={}", paths.main.display()))
        .run()
        .await?;
    let messages = output.stderr.lines().map(|l| l.split_once(":  ").map_or(l, |(_, text)| text));
    let messages = messages.take(5).collect::<Vec<_>>().join("; ");
    Ok((!output.success).then(|| format!("PostgreSQL rejects its configuration: {messages}")))
}
