//! Compares the collation versions that a host provides with those that its data was written with.

use quorate_domain::spec::CollationVersions;

use super::connection::{Error, Row};
use super::readiness::{databases, persistent_error};
use super::session::{SqlSession, single_row};

/// The first major version that records the version of a database's default collation.
const DEFAULT_VERSION_MAJOR: u32 = 15;
const UNDEFINED_DATABASE: &str = "3D000";

/// The hundreds of collations that nothing uses do not matter. `pg_depend` omits built-in ones.
const NAMED: &str = "\
SELECT format('collation \"%s\"', collname), collprovider, collversion, pg_collation_actual_version(oid)
FROM pg_collation c WHERE collprovider <> 'd'
 AND (oid IN (SELECT refobjid FROM pg_depend WHERE refclassid = 'pg_collation'::regclass)
  OR collname = 'unicode' AND EXISTS (SELECT FROM pg_index WHERE c.oid = ANY (indcollation)))
ORDER BY oid";

const DEFAULT: &str = "\
SELECT 'the default collation' AS name, datlocprovider AS provider, datcollversion AS recorded,
 pg_database_collation_actual_version(oid) AS actual
FROM pg_database WHERE datname = current_database()";

/// All collations of libc have the same version.
const UNRECORDED_DEFAULT: &str = "\
SELECT 'the default collation' AS name, 'c'::\"char\" AS provider, NULL AS recorded,
 (SELECT max(pg_collation_actual_version(oid)) FROM pg_collation WHERE collprovider = 'c') AS actual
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

/// A collation that a database uses.
pub(crate) struct Collation {
    /// A description for messages.
    pub name: String,
    /// A key of [`CollationVersions`].
    pub provider: String,
    recorded: Option<String>,
    /// The version that the host provides. Collations that compare bytes have none.
    pub actual: Option<String>,
}

impl Collation {
    /// Returns the query for those of the session's database.
    pub(crate) fn query(major: u32) -> String {
        format!(
            "{} UNION ALL SELECT 'locale C.UTF-8', 'u', NULL, {C_UTF8_VERSION} WHERE {USES_C_UTF8}",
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

    /// The recorded version only stands in for the primary's, because it is often outdated there too.
    fn mismatch(&self, own: &CollationVersions, primary: &CollationVersions) -> Option<String> {
        let Some(expected) = primary.get(&self.provider) else { return self.recorded_mismatch() };
        let found = own.get(&self.provider).map_or("none", String::as_str);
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

/// Returns the versions of libc and ICU, as far as the catalogs have collations that reveal them.
pub async fn library_versions(session: &mut SqlSession) -> Result<CollationVersions, Error> {
    // The version of a tailored ICU collation includes that of the locale data.
    let mut sql =
        "SELECT DISTINCT collprovider AS provider, pg_collation_actual_version(oid) AS version \
                   FROM pg_collation WHERE collprovider = 'c' OR collname = 'sv-x-icu'"
            .to_owned();
    if major_version(session).await? >= DEFAULT_VERSION_MAJOR {
        sql += " UNION SELECT datlocprovider, pg_database_collation_actual_version(oid) \
                FROM pg_database WHERE datlocprovider = 'c'";
    }
    let mut versions = CollationVersions::new();
    for row in
        session.query(&format!("{sql} UNION SELECT 'u', {C_UTF8_VERSION} ORDER BY version")).await?
    {
        if let Some(version) = row.optional("version")? {
            versions.insert(row.parse("provider")?, version.to_owned());
        }
    }
    Ok(versions)
}

/// Describes the first collation, in any database, that a standby may sort differently than its
/// `primary`. Connects to each database unless both have the same libraries.
pub async fn standby_mismatch(
    session: &mut SqlSession,
    primary: &CollationVersions,
) -> Result<Option<String>, Error> {
    let own = library_versions(session).await?;
    if own == *primary {
        return Ok(None);
    }
    let major = major_version(session).await?;
    for name in databases(session).await? {
        let mut session = SqlSession::new(session.target().with_database(&name), session.timeout());
        // A database that cannot be opened returns no results at all.
        match session.query("SELECT").await {
            Err(Error::Server { code, .. }) if code == UNDEFINED_DATABASE => continue,
            Err(error) if persistent_error(&error).is_some() => continue,
            opened => opened?,
        };
        let used = list(&mut session, &Collation::query(major)).await?;
        if let Some(found) = used.iter().find_map(|collation| collation.mismatch(&own, primary)) {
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
        for (recorded, actual, primary, is_mismatch) in [
            (old, new, new, false),
            (old, new, None, true),
            (new, new, None, false),
            (new, new, old, true),
            (None, new, old, true),
            (None, None, old, false),
        ] {
            let collation = Collation {
                name: String::new(),
                provider: "c".to_owned(),
                recorded: recorded.map(str::to_owned),
                actual: actual.map(str::to_owned),
            };
            let found = collation.mismatch(&libc(new), &libc(primary));
            assert_eq!(found.is_some(), is_mismatch, "{recorded:?} {actual:?} {primary:?}");
        }
    }
}
