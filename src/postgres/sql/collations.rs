//! Compares the collation versions that a host provides with those that its data was written with.

use std::time::Duration;

use quorate_domain::spec::CollationVersions;

use super::connection::{Error, Row};
use super::readiness::{databases, persistent_error};
use super::remote::RemoteServer;
use super::session::{SqlSession, single_row};
use crate::source::SourceSession;

/// The first major version that records the version of a database's default collation.
const DEFAULT_VERSION_MAJOR: u32 = 15;
const UNDEFINED_DATABASE: &str = "3D000";

/// The hundreds of collations that nothing uses do not matter. `pg_depend` omits built-in ones.
const NAMED: &str = "\
SELECT format('collation \"%s\"', collname), collprovider, collversion, pg_collation_actual_version(oid), false
FROM pg_collation c WHERE collprovider <> 'd'
 AND (oid IN (SELECT refobjid FROM pg_depend WHERE refclassid = 'pg_collation'::regclass)
  OR collname = 'unicode' AND EXISTS (SELECT FROM pg_index WHERE c.oid = ANY (indcollation)))
ORDER BY oid";

const DEFAULT: &str = "\
SELECT 'the default collation' AS name, datlocprovider AS provider, datcollversion AS recorded,
 pg_database_collation_actual_version(oid) AS actual, false AS is_unrecorded
FROM pg_database WHERE datname = current_database()";

/// All collations of libc have the same version.
const UNRECORDED_DEFAULT: &str = "\
SELECT 'the default collation' AS name, 'c'::\"char\" AS provider, NULL AS recorded,
 (SELECT max(pg_collation_actual_version(oid)) FROM pg_collation WHERE collprovider = 'c') AS actual,
 true AS is_unrecorded
FROM pg_database WHERE datname = current_database() AND datcollate !~ '^(C|POSIX|C[.].*)$'";

/// Stands in for the version of libc's `C.UTF-8`, which PostgreSQL omits. Since glibc 2.35 it sorts by
/// code point. Where it is the default, this sums up a sample of the deviations from that order.
const C_UTF8_VERSION: &str = "\
(SELECT CASE WHEN datcollate ~* '^c[.]' AND getdatabaseencoding() = 'UTF8'
 THEN (SELECT 'order ' || coalesce(sum(i), 0) FROM generate_series(1, 1113000, 251) i
  WHERE CASE WHEN i NOT BETWEEN 55000 AND 57344 THEN chr(i) > chr(i + 251) END)
 ELSE (SELECT least(max(pg_collation_actual_version(oid)), '2.35') FROM pg_collation WHERE collprovider = 'c')
 END FROM pg_database WHERE datname = current_database())";

const USES_C_UTF8: &str = "\
EXISTS (SELECT FROM pg_database d WHERE datname = current_database() AND datcollate ~* '^c[.]'
  AND coalesce(to_jsonb(d) ->> 'datlocprovider', 'c') = 'c'
 UNION ALL SELECT FROM pg_collation WHERE collprovider = 'c' AND collcollate ~* '^c[.]'
  AND oid IN (SELECT refobjid FROM pg_depend WHERE refclassid = 'pg_collation'::regclass))";

/// A collation that `initdb` has imported, which shows the libraries of the host that created the data.
const IMPORTED: &str = "\
SELECT format('collation \"%s\"', collname) AS name, collprovider AS provider, collversion AS recorded,
 pg_collation_actual_version(oid) AS actual, false AS is_unrecorded
FROM pg_collation WHERE collversion <> '' AND (collprovider = 'c' OR collname = 'sv-x-icu')
ORDER BY collprovider, oid LIMIT 1";

/// A collation that a database uses.
pub(crate) struct Collation {
    /// A description for messages.
    pub name: String,
    /// A key of [`CollationVersions`].
    pub provider: String,
    recorded: Option<String>,
    /// The version that the host provides. Collations that compare bytes have none.
    pub actual: Option<String>,
    /// Whether it depends on a library, although PostgreSQL records no version for it.
    is_unrecorded: bool,
}

impl Collation {
    /// Returns the query for those of the session's database.
    pub(crate) fn query(major: u32) -> String {
        format!(
            "{} UNION ALL SELECT 'locale C.UTF-8', 'u', NULL, {C_UTF8_VERSION}, true WHERE {USES_C_UTF8}",
            Self::versioned_query(major)
        )
    }

    fn versioned_query(major: u32) -> String {
        let default = if major >= DEFAULT_VERSION_MAJOR { DEFAULT } else { UNRECORDED_DEFAULT };
        format!("{default} UNION ALL ({NAMED})")
    }

    pub(crate) fn from_row(row: &Row) -> Result<Self, Error> {
        Ok(Self {
            name: row.parse("name")?,
            provider: row.parse("provider")?,
            recorded: row.optional("recorded")?.map(str::to_owned),
            actual: row.optional("actual")?.map(str::to_owned),
            is_unrecorded: row.flag("is_unrecorded")?,
        })
    }

    fn recorded_mismatch(&self) -> Option<String> {
        let (name, actual) = (&self.name, self.actual.as_deref().unwrap_or("none"));
        let recorded = self.recorded.as_deref().filter(|recorded| *recorded != actual)?;
        Some(format!(
            "collation version mismatch: {name} was created using version {recorded}, but the \
             operating system provides version {actual}"
        ))
    }

    /// Judges a collation whose library version on the primary is unknown.
    fn catalog_mismatch(&self, imported: Option<&Self>) -> Option<String> {
        let is_versioned = self.actual.is_some() || self.is_unrecorded;
        if self.recorded.is_some() || !is_versioned {
            return self.recorded_mismatch();
        }
        imported.is_none_or(|imported| imported.recorded != imported.actual).then(|| {
            format!(
                "possible collation version mismatch: the primary's version of {} is unknown; \
                 start the primary, or upgrade its Quorate",
                self.name
            )
        })
    }

    /// The catalogs only stand in for the primary's version, because they are often outdated.
    fn mismatch(
        &self,
        own: &CollationVersions,
        primary: &CollationVersions,
        imported: Option<&Self>,
    ) -> Option<String> {
        let Some(expected) = primary.get(&self.provider) else {
            return self.catalog_mismatch(imported);
        };
        let found = own.get(&self.provider).map_or("none", String::as_str);
        // The form of this version depends on the locale of the database that it was read in.
        if self.provider == "u" && found.starts_with("order") != expected.starts_with("order") {
            return self.catalog_mismatch(imported);
        }
        (found != expected && (self.actual.is_some() || self.recorded.is_some())).then(|| {
            format!(
                "collation version mismatch: the library of {} has version {found}, but {expected} \
                 on the primary",
                self.name
            )
        })
    }
}

async fn list(session: &mut SqlSession, query: &str) -> Result<Vec<Collation>, Error> {
    session.query(query).await?.iter().map(Collation::from_row).collect()
}

async fn major_version(session: &mut SqlSession) -> Result<u32, Error> {
    let sql = "SELECT current_setting('server_version_num')::int / 10000 AS major";
    single_row(session.query(sql).await?)?.parse("major")
}

/// Describes the first collation of the session's database whose version is not the recorded one.
pub async fn recorded_mismatch(
    session: &mut SqlSession,
    major: u32,
) -> Result<Option<String>, Error> {
    let used = list(session, &Collation::versioned_query(major)).await?;
    Ok(used.iter().find_map(Collation::recorded_mismatch))
}

fn library_query(major: u32) -> String {
    // The version of a tailored ICU collation includes that of the locale data.
    let mut sql =
        "SELECT DISTINCT collprovider AS provider, pg_collation_actual_version(oid) AS version \
         FROM pg_collation WHERE collprovider = 'c' OR collname = 'sv-x-icu'"
            .to_owned();
    if major >= DEFAULT_VERSION_MAJOR {
        sql += " UNION SELECT datlocprovider, pg_database_collation_actual_version(oid) \
                FROM pg_database WHERE datlocprovider = 'c'";
    }
    format!("{sql} UNION SELECT 'u', {C_UTF8_VERSION} ORDER BY version")
}

fn parse_versions(rows: &[Row]) -> Result<CollationVersions, Error> {
    let mut versions = CollationVersions::new();
    for row in rows {
        if let Some(version) = row.optional("version")? {
            versions.insert(row.parse("provider")?, version.to_owned());
        }
    }
    Ok(versions)
}

/// Returns the versions of libc and ICU, as far as the catalogs have collations that reveal them.
pub async fn library_versions(session: &mut SqlSession) -> Result<CollationVersions, Error> {
    let sql = library_query(major_version(session).await?);
    parse_versions(&session.query(&sql).await?)
}

impl SourceSession {
    /// Returns its [`library_versions`].
    pub async fn collation_libraries(&self) -> Result<CollationVersions, Error> {
        parse_versions(&self.query(&library_query(self.state().await?.major)).await?)
    }
}

impl RemoteServer {
    /// Returns its [`library_versions`].
    pub async fn library_versions(
        &self,
        major: u32,
        timeout: Duration,
    ) -> Result<CollationVersions, Error> {
        parse_versions(&self.query(&library_query(major), timeout).await?)
    }
}

/// Describes the first collation, in any database, that a standby with the libraries `own` may sort
/// differently than its `primary`, which is empty if unknown. Connects to each database unless both
/// have the same libraries.
pub async fn standby_mismatch(
    session: &mut SqlSession,
    own: &CollationVersions,
    primary: &CollationVersions,
) -> Result<Option<String>, Error> {
    if own == primary {
        return Ok(None);
    }
    let major = major_version(session).await?;
    let imported = list(session, IMPORTED).await?;
    for name in databases(session).await? {
        let mut session = SqlSession::new(session.target().with_database(&name), session.timeout());
        // A database that cannot be opened returns no results at all.
        match session.query("SELECT").await {
            Err(Error::Server { code, .. }) if code == UNDEFINED_DATABASE => continue,
            Err(error) if persistent_error(&error).is_some() => continue,
            opened => opened?,
        };
        let used = list(&mut session, &Collation::query(major)).await?;
        if let Some(found) =
            used.iter().find_map(|collation| collation.mismatch(own, primary, imported.first()))
        {
            return Ok(Some(format!("database \"{name}\": {found}")));
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_standby_is_compared_with_its_primary_if_that_is_known() {
        let libc = |version: Option<&str>| -> CollationVersions {
            version.map(|version| ("c".to_owned(), version.to_owned())).into_iter().collect()
        };
        let (old, new) = (Some("2.27"), Some("2.36"));
        let collation = |recorded: Option<&str>, actual: Option<&str>| Collation {
            name: String::new(),
            provider: "c".to_owned(),
            recorded: recorded.map(str::to_owned),
            actual: actual.map(str::to_owned),
            is_unrecorded: false,
        };
        for case @ (recorded, actual, primary, at_initdb, is_mismatch) in [
            (old, new, new, old, false),
            (old, new, None, new, true),
            (new, new, None, old, false),
            (new, new, old, new, true),
            (None, new, old, new, true),
            (None, None, old, old, false),
            (None, None, None, None, false),
            (None, new, None, new, false),
            (None, new, None, old, true),
            (None, new, None, None, true),
        ] {
            let imported = at_initdb.map(|_| collation(at_initdb, new));
            let found =
                collation(recorded, actual).mismatch(&libc(new), &libc(primary), imported.as_ref());
            assert_eq!(found.is_some(), is_mismatch, "{case:?}");
        }
    }
}
