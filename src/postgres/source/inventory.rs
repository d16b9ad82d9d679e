//! Lists what a server's data needs from its host, and what physical replication does not copy.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use quorate_pgwire::quote;

use super::SourceSession;
use crate::config::libraries;
use crate::process::binaries::Binaries;
use crate::process::os_user::{Command, OsUser};
use crate::sql::collations::Collation;
use crate::sql::connection::Error;
use crate::sql::readiness::{DATABASES, LIBRARIES};

const PROGRAM_TIMEOUT: Duration = Duration::from_secs(10);

const LOGICAL_SLOTS: &str = "SELECT slot_name AS value FROM pg_replication_slots \
    WHERE slot_type = 'logical' AND NOT temporary ORDER BY 1";

/// A sequence is listed only if no table owns it.
const UNLOGGED: &str = "\
SELECT current_database() || '.' || oid::regclass AS value FROM pg_class c
WHERE relpersistence = 'u' AND (relkind = 'r' OR relkind = 'S' AND NOT EXISTS (SELECT
 FROM pg_depend d JOIN pg_class t ON t.oid = refobjid WHERE objid = c.oid AND t.relpersistence = 'u'))
ORDER BY 1";

/// Each database's directory in each tablespace. Its stamp changes when a file is created in it.
const DIRECTORIES: &str = "\
SELECT d.oid, datname, path, change, path || ' ' || extract(epoch FROM change) AS stamp
FROM pg_database d, (
  SELECT 'base' UNION ALL SELECT format('pg_tblspc/%s/PG_%s_%s', t.oid,
   current_setting('server_version_num')::int / 10000, catalog_version_no)
  FROM pg_tablespace t, pg_control_system()
 ) r(root), format('%s/%s', root, d.oid) path, pg_stat_file(path, true)
WHERE datconnlimit <> -2";

/// Builds a query that finds unlogged relations by their files, in the [`DIRECTORIES`] that do not meet
/// the condition `skipped`. It describes each of their databases as `kind`.
fn unlogged_by_files(kind: &str, skipped: &str) -> String {
    format!(
        "SELECT DISTINCT 'those in the {kind} with OID ' || oid AS value FROM ({DIRECTORIES}) d \
         WHERE CASE WHEN {skipped} THEN false \
         ELSE EXISTS (SELECT FROM pg_ls_dir(path, true, false) file WHERE file ~ '_init$') END"
    )
}

const EXTENSIONS: &str = "SELECT name, name IN (SELECT extname FROM pg_extension) AS is_used \
    FROM pg_available_extensions()";

const TRUST_FILES: &str = "\
SELECT name, string_agg(DISTINCT encode(sha256(pg_read_binary_file(path)), 'hex'), '') AS digests
FROM pg_settings, LATERAL (SELECT setting WHERE name <> 'ssl_crl_dir' UNION ALL SELECT setting || '/' || file
 FROM pg_ls_dir(CASE name WHEN 'ssl_crl_dir' THEN nullif(setting, '') END, true, false) file) f(path)
WHERE CASE WHEN setting <> '' AND current_setting('ssl')::bool AND (name IN ('ssl_crl_file', 'ssl_crl_dir')
  OR name = 'ssl_ca_file' AND EXISTS (SELECT FROM pg_hba_file_rules WHERE options::text ~ 'clientcert'))
 THEN NOT (pg_stat_file(path, true)).isdir END
GROUP BY name";

/// The contents of all databases of a server that matter when its data moves to another host.
#[derive(Debug, Default)]
pub struct Inventory {
    pub logical_slots: Vec<String>,
    /// Unlogged tables and sequences, each qualified with its database.
    pub unlogged: Vec<String>,
    /// The version that the host provides of each collation in use, and its provider.
    collations: BTreeMap<String, (String, String)>,
    /// Extensions in use whose files the host has.
    extensions: BTreeSet<String>,
    /// All extensions whose files the host has. A standby may not have replayed their creation.
    available_extensions: BTreeSet<String>,
    /// Libraries of C functions, each with its search path.
    libraries: BTreeSet<(String, String)>,
}

impl SourceSession {
    pub async fn logical_slots(&self) -> Result<Vec<String>, Error> {
        self.values(LOGICAL_SLOTS).await
    }

    /// Returns digests of the files that decide which client certificates are valid, by parameter.
    pub async fn trust_files(&self) -> Result<BTreeMap<String, String>, Error> {
        let rows = self.query(TRUST_FILES).await?;
        rows.iter().map(|row| Ok((row.parse("name")?, row.parse("digests")?))).collect()
    }

    /// Returns the running values that a reload of the cluster configuration does not replace, of
    /// the parameters that a new primary must not lose.
    pub async fn fixed_settings(&self) -> Result<BTreeMap<String, String>, Error> {
        const SQL: &str = "SELECT name, setting FROM pg_settings \
            WHERE name IN ('archive_mode', 'shared_preload_libraries', 'ssl_min_protocol_version', \
              'track_commit_timestamp', 'wal_level') \
            AND (context = 'postmaster' OR sourcefile LIKE '%/postgresql.auto.conf')";
        let rows = self.query(SQL).await?;
        rows.iter().map(|row| Ok((row.parse("name")?, row.parse("setting")?))).collect()
    }

    /// Returns the path and change time of each database directory. The time has whole seconds, so a
    /// directory that has just changed is left out: its next change might not show.
    pub async fn directory_stamps(&self) -> Result<Vec<String>, Error> {
        let sql = format!(
            "SELECT stamp AS value FROM ({DIRECTORIES}) d WHERE change < now() - interval '2 s'"
        );
        self.values(&sql).await
    }

    /// Finds unlogged relations without a connection to each database. Skips the directories that still
    /// have one of the [`Self::directory_stamps`] in `checked`.
    pub async fn unlogged_files(&self, checked: &[String]) -> Result<Vec<String>, Error> {
        let stamps: Vec<_> = checked.iter().map(|stamp| quote::literal(stamp)).collect();
        let skipped = format!("stamp IN (SELECT unnest(ARRAY[{}]::text[]))", stamps.join(","));
        self.values(&unlogged_by_files("database", &skipped)).await
    }

    /// Connects to each database in turn.
    pub async fn inventory(&self) -> Result<Inventory, Error> {
        let logical_slots = self.logical_slots().await?;
        let is_open = format!("datname IN ({DATABASES})");
        let unlogged = self.values(&unlogged_by_files("inaccessible database", &is_open)).await?;
        let mut all = Inventory { logical_slots, unlogged, ..Inventory::default() };
        let collations = Collation::query(self.state().await?.major);
        for row in self.query(DATABASES).await? {
            let database = row.text("datname")?;
            let session =
                Self::open_database(&self.address, &self.login, self.policy, database).await?;
            all.unlogged.extend(session.values(UNLOGGED).await?);
            for row in session.query(EXTENSIONS).await? {
                let name: String = row.parse("name")?;
                all.extensions.extend(row.flag("is_used")?.then(|| name.clone()));
                all.available_extensions.insert(name);
            }
            for row in session.query(LIBRARIES).await? {
                all.libraries.insert((row.parse("probin")?, row.parse("path")?));
            }
            for row in session.query(&collations).await? {
                let Collation { name, provider, actual, .. } = Collation::from_row(&row)?;
                let version = (actual.unwrap_or_default(), provider);
                all.collations.insert(format!("{name} of database {database}"), version);
            }
        }
        if all.unlogged.is_empty() && self.state().await?.is_primary {
            // The last checks of a cutover read the files, which can outlive a table in a crash. They
            // rely on this scan for the directories that do not change.
            let files = self.unlogged_files(&[]).await?.into_iter();
            all.unlogged
                .extend(files.map(|text| format!("{text}, or files that a crash has left")));
        }
        Ok(all)
    }
}

fn collation_problem(name: &str, expected: &str, found: &str) -> String {
    format!(
        "{name} has version \"{found}\", but \"{expected}\" on the primary, so its indexes could \
         give wrong results; use the same operating system release, or see docs/reference/migrate-logical.md"
    )
}

impl Inventory {
    /// Describes the collations in use that depend on the library of one of `providers`.
    pub fn collations_of(&self, providers: &BTreeSet<String>) -> BTreeSet<String> {
        let depends = |(version, provider): &(String, String)| {
            !version.is_empty() && providers.contains(provider)
        };
        self.collations
            .iter()
            .filter(|(_, found)| depends(found))
            .map(|(name, _)| name.clone())
            .collect()
    }

    /// Lists the reasons why the host of `standby` cannot run this primary's data.
    pub fn problems_of(&self, standby: &Self) -> Vec<String> {
        let collation = self.collations.iter().find_map(|(name, (expected, _))| {
            let (found, _) = standby.collations.get(name)?;
            (found != expected).then(|| collation_problem(name, expected, found))
        });
        let missing = self.extensions.difference(&standby.available_extensions);
        missing.map(|name| format!("extension {name} is not installed")).chain(collation).collect()
    }

    /// Lists the reasons why this host cannot run the data, as far as they show without a copy of it.
    pub async fn local_problems(
        &self,
        binaries: &Binaries,
        user: &OsUser,
        pgdata: &Path,
    ) -> Vec<String> {
        let mut problems = Vec::new();
        if let Some(libdir) = libraries::find_libdir(binaries) {
            for (name, path) in &self.libraries {
                let names = [name.as_str(), name.trim_start_matches("$libdir/")];
                if names.iter().all(|name| libraries::find(name, path, &libdir, pgdata).is_none()) {
                    problems.push(format!("library {name} is not installed"));
                }
            }
        }
        let getconf = Command::new(Path::new("/usr/bin/getconf"), user, PROGRAM_TIMEOUT);
        if let Ok(output) = getconf.arg("GNU_LIBC_VERSION").run_ok().await {
            let found = output.stdout.trim().trim_start_matches("glibc ");
            problems.extend(self.collations.iter().find_map(|(name, (expected, provider))| {
                let differs = provider == "c" && !expected.is_empty() && expected != found;
                differs.then(|| collation_problem(name, expected, found))
            }));
        }
        problems
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_collation_version_or_a_missing_extension_is_a_problem() {
        let host = |version: &str, extension: &str| Inventory {
            collations: [("en_US".to_owned(), (version.to_owned(), "c".to_owned()))].into(),
            extensions: [extension.to_owned()].into(),
            available_extensions: [extension.to_owned()].into(),
            ..Inventory::default()
        };
        let primary = host("2.27", "postgis");
        assert!(primary.problems_of(&host("2.27", "postgis")).is_empty());
        let lagging = Inventory { extensions: BTreeSet::new(), ..host("2.27", "postgis") };
        assert!(primary.problems_of(&lagging).is_empty());
        for (standby, expected) in [
            (host("2.28", "postgis"), "en_US"),
            (host("", "postgis"), "en_US"),
            (host("2.27", "plpgsql"), "postgis"),
        ] {
            assert!(primary.problems_of(&standby)[0].contains(expected));
        }
    }
}
