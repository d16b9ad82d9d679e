//! The statements and commands of the failover readiness checks.
//!
//! None of them causes an error on a healthy server, so they leave nothing in its log.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_domain::member::readiness::CheckResult;
use quorate_domain::spec::preload_libraries::split_library_list;
use quorate_domain::state::cause::CauseKind;
use quorate_pgwire::quote;
use tokio::net::TcpStream;

use crate::process::binaries::Binaries;
use crate::process::os_user::{Command, OsUser};
use crate::sql::connection::Error;
use crate::sql::session::SqlSession;
use crate::tools::basebackup::SourceServer;

/// Name of the file that the readiness check creates to test that PostgreSQL can write.
/// `pg_basebackup` and `pg_rewind` skip this prefix.
pub const WRITE_CHECK_FILE: &str = "pgsql_tmp.quorate";
/// `application_name` of the replication connection that tests failover readiness. No member can
/// have it as its name.
const APPLICATION_NAME: &str = "quorate readiness";
/// Timeout for the test of a replication connection to another member. Longer than the
/// `connect_timeout` of a [`SourceServer`].
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(7);
/// Timeout for the TCP handshake that tests for a firewall. Long enough for two retransmissions of
/// a lost SYN.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(4);

/// Query for the databases that the readiness checks connect to. Skips those being dropped
/// (`datconnlimit` is -2) and those in MULE_INTERNAL, which has no conversion to the UTF8 of our
/// sessions. A name is not converted at login, so in other encodings only ASCII names work.
pub(crate) const DATABASES: &str = "\
SELECT datname FROM pg_database
WHERE datallowconn AND datconnlimit <> -2 AND pg_encoding_to_char(encoding) <> 'MULE_INTERNAL'
 AND (getdatabaseencoding() IN ('UTF8', 'SQL_ASCII') OR datname ~ '^[ -~]*$')";

const EXTENSIONS: &str = "\
SELECT e.extname, e.extversion, a.name IS NOT NULL AS available, a.default_version
FROM pg_extension e LEFT JOIN pg_available_extensions() a ON a.name = e.extname
WHERE e.oid >= 16384 ORDER BY e.oid";

pub(crate) const LIBRARIES: &str = "\
SELECT DISTINCT probin, current_setting('dynamic_library_path') AS path
FROM pg_proc WHERE oid >= 16384 AND probin IS NOT NULL
 AND prolang = (SELECT oid FROM pg_language WHERE lanname = 'c') ORDER BY probin";

/// The older minor releases have no `output_plugin_libraries`, and allow every plugin.
const OUTPUT_PLUGINS: &str = "\
SELECT min(slot_name::text) AS slot, plugin, current_setting('dynamic_library_path') AS path,
 current_setting('output_plugin_libraries', true) AS allowed,
 EXISTS (SELECT FROM pg_db_role_setting, unnest(setconfig) AS c(text)
  WHERE c.text LIKE 'output_plugin_libraries=%') AS is_overridden
FROM pg_replication_slots WHERE database = current_database() AND NOT temporary
GROUP BY plugin ORDER BY plugin";

/// Returns PostgreSQL's message if a failover readiness check failed with a persistent error.
/// Returns `None` for a timeout, a recovery conflict, a shortage of connections or memory, a
/// dropped database, or a failure of our own login.
pub fn persistent_error(error: &Error) -> Option<&str> {
    const TRANSIENT: [&str; 8] = ["08", "28", "3D", "40", "532", "533", "55", "57"];
    match error {
        Error::Server { code, message } if !TRANSIENT.iter().any(|c| code.starts_with(c)) => {
            Some(message)
        }
        _ => None,
    }
}

/// Lists the databases that accept connections.
pub async fn databases(session: &mut SqlSession) -> Result<Vec<String>, Error> {
    let rows = session.query(DATABASES).await?;
    rows.iter().map(|row| Ok(row.text("datname")?.to_owned())).collect()
}

/// Tests that PostgreSQL can write, with its own permissions and quota, by having it write a page
/// to `path`. The caller removes the file.
pub async fn write_file(session: &mut SqlSession, path: &Path) -> Result<(), Error> {
    let path = quote::literal(&path.to_string_lossy());
    session.query(&format!("COPY (SELECT repeat('x', 8191)) TO {path}")).await.map(drop)
}

/// Describes the first extension of the session's database whose files are missing or too old.
pub async fn missing_extension(session: &mut SqlSession) -> Result<Option<String>, Error> {
    for row in session.query(EXTENSIONS).await? {
        let (name, installed) = (row.text("extname")?, row.text("extversion")?);
        if !row.flag("available")? {
            return Ok(Some(format!("extension \"{name}\" is not available: no control file")));
        }
        if let Some(files) = row.optional("default_version")?.filter(|v| is_older(v, installed)) {
            return Ok(Some(format!(
                "extension \"{name}\" has version {installed}, but its files are of version {files}"
            )));
        }
    }
    Ok(None)
}

/// Checks whether extension `version` is older than `other`. Versions are free text, so only dotted
/// numbers can be compared.
fn is_older(version: &str, other: &str) -> bool {
    let numbers = |text: &str| -> Option<Vec<u64>> {
        text.split('.').map(|part| part.parse().ok()).collect()
    };
    numbers(version).zip(numbers(other)).is_some_and(|(version, other)| version < other)
}

/// A shared library that implements C functions of a database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Library {
    /// Library name from `pg_proc.probin`.
    pub name: String,
    /// The session's `dynamic_library_path`.
    search_path: String,
}

impl Library {
    /// Returns the file that PostgreSQL would load for this shared library. Blocks on disk I/O.
    pub fn file(&self, libdir: &Path, pgdata: &Path) -> Option<PathBuf> {
        let find =
            |name: &str| crate::config::libraries::find(name, &self.search_path, libdir, pgdata);
        // PostgreSQL 18 searches the path for "$libdir/name" as well.
        find(&self.name).or_else(|| find(self.name.strip_prefix("$libdir/")?))
    }
}

/// Lists the libraries of the C functions that were created in the session's database.
pub async fn libraries(session: &mut SqlSession) -> Result<Vec<Library>, Error> {
    let mut found = Vec::new();
    for row in session.query(LIBRARIES).await? {
        let (name, search_path) = (row.text("probin")?.to_owned(), row.text("path")?.to_owned());
        found.push(Library { name, search_path });
    }
    Ok(found)
}

/// The output plugin of logical replication slots.
#[derive(Debug)]
pub struct OutputPlugin {
    /// One of the slots that use it.
    pub slot: String,
    pub library: Library,
    /// Whether `output_plugin_libraries` excludes it for every role.
    pub is_forbidden: bool,
}

/// Lists the output plugins of the slots in the session's database.
pub async fn output_plugins(session: &mut SqlSession) -> Result<Vec<OutputPlugin>, Error> {
    let mut found = Vec::new();
    for row in session.query(OUTPUT_PLUGINS).await? {
        let (name, search_path) = (row.text("plugin")?.to_owned(), row.text("path")?.to_owned());
        let is_forbidden = !row.flag("is_overridden")?
            && row
                .optional("allowed")?
                .is_some_and(|list| !split_library_list(list).contains(&name));
        let (slot, library) = (row.text("slot")?.to_owned(), Library { name, search_path });
        found.push(OutputPlugin { slot, library, is_forbidden });
    }
    Ok(found)
}

/// Loads a library, and returns the server's message if the file is missing or cannot be linked. An
/// error that the library itself raises proves that it is there.
pub async fn load(session: &mut SqlSession, library: &Library) -> Result<Option<String>, Error> {
    const UNUSABLE: [&str; 3] =
        ["could not access file", "could not load library", "incompatible library"];
    let Err(error) = session.query(&format!("LOAD {}", quote::literal(&library.name))).await else {
        return Ok(None);
    };
    match error {
        Error::Server { message, .. } if UNUSABLE.iter().any(|t| message.starts_with(t)) => {
            Ok(Some(message))
        }
        Error::Server { code, .. } if !code.starts_with("57") => Ok(None),
        error => Err(error),
    }
}

/// Tests a replication connection to another member by opening it as the WAL receiver would: with
/// libpq, the same password file and the same user.
pub async fn connect_for_replication(
    binaries: &Binaries,
    user: &OsUser,
    peer: &SourceServer,
) -> CheckResult {
    let conninfo = format!("{} replication=true", peer.conninfo(None, APPLICATION_NAME));
    let psql = Command::new(&binaries.program("psql"), user, REPLICATION_TIMEOUT);
    let arguments = ["--no-psqlrc", "--no-password", "--command=IDENTIFY_SYSTEM", "--dbname"];
    match psql.args(arguments).arg(conninfo).run().await {
        Ok(output) if output.success => CheckResult::Passed,
        Ok(output) => replication_verdict(&output.stderr),
        Err(_) => CheckResult::Unknown,
    }
}

/// Whether a TCP handshake with the peer gets no answer. The kernel answers however slow PostgreSQL
/// is, so this tells a firewall from an overloaded server.
pub async fn drops_connections(peer: &SourceServer) -> bool {
    // Without a known address, the wait could be for the resolver.
    let hosts = peer.connection.get("hostaddr").unwrap_or(&peer.host);
    for host in hosts.split(',') {
        let Ok(address) = host.parse::<IpAddr>() else { return false };
        let handshake = TcpStream::connect((address, peer.port));
        if tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await.is_ok() {
            return false;
        }
    }
    true
}

fn replication_verdict(stderr: &str) -> CheckResult {
    const TRANSIENT: [&str; 5] = [
        "timeout expired",
        "timed out",
        "the database system is",
        "terminating connection",
        "closed the connection unexpectedly",
    ];
    let first = stderr.lines().next().unwrap_or_default();
    // Anything else is about psql itself, such as a missing library of its own.
    match first.strip_prefix("psql: error: ") {
        Some(error) if !TRANSIENT.iter().any(|text| stderr.contains(text)) => {
            // libpq gives no SQLSTATE for a failed connection.
            match error.contains("max_wal_senders") {
                true => CheckResult::Failed(CauseKind::NoWalSender, error.to_owned()),
                false => CheckResult::failed(error),
            }
        }
        _ => CheckResult::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_and_restarts_are_not_failures() {
        let verdict =
            |text| replication_verdict(&format!("psql: error: connection failed: {text}\n"));
        assert_eq!(verdict("timeout expired"), CheckResult::Unknown);
        assert_eq!(verdict("FATAL:  the database system is shutting down"), CheckResult::Unknown);
        assert!(matches!(
            verdict("FATAL:  no pg_hba.conf entry"),
            CheckResult::Failed(CauseKind::Other, _)
        ));
        let full =
            verdict("FATAL:  number of requested standby connections exceeds max_wal_senders");
        assert!(matches!(full, CheckResult::Failed(CauseKind::NoWalSender, _)));
        let server = |code: &str| Error::Server { code: code.into(), message: "m".into() };
        for code in ["57014", "40001", "3D000", "53300", "55P03"] {
            assert_eq!(persistent_error(&server(code)), None, "{code}");
        }
        for code in ["53100", "0A000", "42501", "XX000"] {
            assert_eq!(persistent_error(&server(code)), Some("m"), "{code}");
        }
        assert_eq!(persistent_error(&Error::Timeout(Duration::ZERO)), None);
    }

    #[test]
    fn only_numeric_versions_are_compared() {
        assert!(is_older("1.9", "1.10"));
        assert!(!is_older("1.10", "1.9") && !is_older("1.4", "1.4") && !is_older("1.0", "2.0dev"));
    }
}
