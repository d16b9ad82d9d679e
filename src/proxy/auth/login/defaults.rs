//! Keeps `ALTER ROLE ... SET` and `ALTER DATABASE ... SET` from changing an established session.
//!
//! PostgreSQL applies these defaults at login, so a session's next backend may have others. The
//! proxy then logs in again with the old values in the startup message. They take precedence there,
//! and `RESET` returns to them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

use quorate_pgwire::error_response::ErrorResponse;
use quorate_types::lock::MutexExt;

use super::LoginFailure;
use super::identity::{library_settings, settings_from_catalog};
use crate::auth::local_catalog::unhex;
use crate::auth::remote_catalog::FallbackServer;
use crate::frontend::startup::StartupMessage;
use crate::message_stream::MessageStream;
use crate::session::ProxyPort;

/// The built-in settings that decide what a statement returns or stores. For the others, a session
/// accepts new defaults. `default_transaction_read_only` in a startup message would override the
/// write hold of a new primary.
const KEPT: [&str; 24] = [
    "array_nulls",
    "bytea_output",
    "client_encoding",
    "datestyle",
    "default_tablespace",
    "default_text_search_config",
    "default_transaction_isolation",
    "extra_float_digits",
    "gin_fuzzy_search_limit",
    "intervalstyle",
    "lc_monetary",
    "lc_numeric",
    "lc_time",
    "quote_all_identifiers",
    "role",
    "search_path",
    "session_replication_role",
    "standard_conforming_strings",
    "synchronous_commit",
    "timezone",
    "timezone_abbreviations",
    "transform_null_equals",
    "xmlbinary",
    "xmloption",
];
/// The prefixes of the only settings with a dot that are not kept.
const IGNORED_PREFIXES: [&str; 5] =
    ["auto_explain.", "pg_stat_statements.", "pgaudit.", "quorate.", "quorate_pool."];
/// The prefixes of common libraries that define their settings only at their first use, and would
/// then warn about an empty value.
const LATE_PREFIXES: [&str; 5] = ["hnsw.", "ivfflat.", "pg_trgm.", "plpgsql.", "postgis."];
/// Maximum number of entries in [`FileValuesCache`], which is cleared when it is full.
const FILE_VALUES_MAX: usize = 1000;

/// Lists of values that a backend had from no default. Each begins with the time at which the
/// configuration files were loaded, which tells servers and reloads apart. Asking for the sources
/// at every login would add over a millisecond to it.
#[derive(Debug, Default)]
pub(crate) struct FileValuesCache(Mutex<BTreeSet<Vec<u8>>>);

impl FileValuesCache {
    fn contains(&self, list: &[u8]) -> bool {
        self.0.lock_unpoisoned().contains(list)
    }

    fn insert(&self, list: Vec<u8>) {
        let mut lists = self.0.lock_unpoisoned();
        if lists.len() >= FILE_VALUES_MAX {
            lists.clear();
        }
        lists.insert(list);
    }
}

/// Setting values by their names in lower case, both in the server's encoding.
type Values<'a> = BTreeMap<Vec<u8>, &'a [u8]>;

/// What a role may read about its defaults.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DefaultsAccess {
    /// The catalog, and the value of each setting in it.
    Values,
    /// Only the catalog. An extension can hide the value of its setting.
    Catalog,
    Revoked,
}

/// The defaults that a backend got at its login. Each list has terminated `name=value` entries.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct LoginDefaults {
    /// The values of [`KEPT`] and of the custom settings in `stored`, wherever they came from.
    effective: Vec<u8>,
    /// The entries of `pg_db_role_setting`, by rising precedence. `None` if they may not be read.
    /// They may have changed since the login. See also [`Self::add_removed`].
    stored: Option<Vec<u8>>,
}

impl LoginDefaults {
    /// Returns the SQL for the two columns that [`Self::parse`] takes, which needs at most the
    /// privileges of `access`. `role` and `database` are expressions for OIDs.
    pub(super) fn columns(role: &str, database: &str, access: DefaultsAccess) -> String {
        let current = |from: &str| {
            hex_array("pg_catalog.concat(n, '=', pg_catalog.current_setting(n, true))", from)
        };
        let rows = format!(
            "pg_catalog.pg_db_role_setting \
             WHERE setrole OPERATOR(pg_catalog.=) ANY (ARRAY['0', {role}]) \
             AND setdatabase OPERATOR(pg_catalog.=) ANY (ARRAY['0', {database}::pg_catalog.oid]) \
             ORDER BY setrole, setdatabase"
        );
        let effective =
            current(&format!("pg_catalog.unnest('{{{}}}'::pg_catalog.text[]) n", KEPT.join(",")));
        let stored = hex_array("pg_catalog.unnest(setconfig)", &rows);
        match access {
            DefaultsAccess::Values => {
                let custom = current(&format!(
                    "(SELECT pg_catalog.split_part(pg_catalog.unnest(setconfig), '=', 1) \
                     FROM {rows}) s(n) WHERE n OPERATOR(pg_catalog.~~) '%.%'"
                ));
                format!("pg_catalog.array_cat({effective}, {custom}), {stored}")
            }
            DefaultsAccess::Catalog => format!("{effective}, {stored}"),
            DefaultsAccess::Revoked => format!("{effective}, NULL"),
        }
    }

    pub(super) fn parse(effective: &str, stored: Option<&str>) -> Self {
        Self { effective: decode(effective), stored: stored.map(decode) }
    }

    /// Checks whether `DISCARD ALL` returns to the login's role. PostgreSQL's minor releases before
    /// November 2024 set the role to `none` instead.
    pub(crate) fn survive_discard(&self) -> bool {
        values(&self.effective).get(&b"role"[..]).is_some_and(|role| *role == b"none")
    }

    /// Adds the defaults of [`KEPT`] that the new connection `server` has got, and that were removed
    /// before the catalog was read. They would pass for values from the configuration files.
    /// PostgreSQL lists no custom setting that an extension has not defined.
    pub(super) async fn add_removed(
        &mut self,
        server: &mut MessageStream,
        start: &StartupMessage,
        loaded_at: Option<&str>,
        cache: &FileValuesCache,
    ) -> Result<(), LoginFailure> {
        let Some(stored) = &mut self.stored else { return Ok(()) };
        let (known, mut others) = (values(stored), values(&self.effective));
        others.retain(|name, _| !known.contains_key(name) && start.has_setting(name) != Some(true));
        let key = loaded_at.map(|time| [time.as_bytes(), encode(&others).as_slice()].concat());
        if key.as_ref().is_some_and(|key| cache.contains(key)) {
            return Ok(());
        }
        let Some(applied) = settings_from_catalog(server).await? else { return Ok(()) };
        // `pg_settings` omits `role`, which no file can set.
        others
            .retain(|name, value| applied.contains(name) || (name == b"role" && *value != b"none"));
        stored.extend(encode(&others));
        if let Some(key) = key.filter(|_| others.is_empty()) {
            cache.insert(key);
        }
        Ok(())
    }

    /// Encodes the stored defaults, and the values that differ from them because the catalog has
    /// changed since the login. Two backends with the same result have the same defaults.
    pub(crate) fn fingerprint(&self, start: &StartupMessage) -> Vec<u8> {
        let effective = values(&self.effective);
        let mut applied = values(self.stored.as_deref().unwrap_or_default());
        for (name, value) in &mut applied {
            let actual = effective.get(name).copied().filter(|actual| {
                !is_shown_as(name, value, actual) && start.has_setting(name) == Some(false)
            });
            *value = actual.unwrap_or(*value);
        }
        encode(&applied)
    }

    /// Returns the settings to add to `start`, because the new connection `server`, which has got
    /// the defaults `found` with it, differs from this one.
    pub(crate) async fn to_restore(
        &self,
        found: &Self,
        port: &ProxyPort,
        address: &str,
        server: &mut MessageStream,
        start: &StartupMessage,
    ) -> Result<Vec<u8>, LoginFailure> {
        let mut added = self.added_custom(found, start, port.cluster.verifiers.is_some());
        if !added.is_empty() {
            // An extension would reject an empty value, or stop protecting something.
            let defined = library_settings(server).await?;
            added.retain(|name| !defined.contains(name));
        }
        let files = match added.first() {
            Some(name) => configured(port, address, name).await?,
            None => Vec::new(),
        };
        let files = values(&files);
        // No startup option can undefine a setting. `RESET` would leave it empty too.
        let with_value = |name: Vec<u8>| {
            let value = files.get(&name).copied().unwrap_or_default();
            (name, value)
        };
        let mut added: Values<'_> = added.into_iter().map(with_value).collect();
        let new = values(found.stored.as_deref().unwrap_or_default());
        added.retain(|name, value| new.get(name).copied() != Some(*value));
        Ok(self.parameters(found, &added, start)?)
    }

    /// Returns the custom settings that get a value from `found`, and had no default here.
    /// Without a local member, an empty one is accepted: it could only hide a value from the
    /// configuration files, and the manual recommends adding it to a running pool.
    fn added_custom(&self, found: &Self, start: &StartupMessage, has_member: bool) -> Vec<Vec<u8>> {
        let (Some(old), Some(new)) = (&self.stored, &found.stored) else { return Vec::new() };
        let (old, mut new) = (values(old), values(new));
        new.retain(|name, value| {
            is_custom(name)
                && (has_member || !value.is_empty())
                && !old.contains_key(name)
                && !has_prefix(name, &LATE_PREFIXES)
                && start.has_setting(name) != Some(true)
        });
        new.into_keys().collect()
    }

    /// Encodes the old values of the defaults that differ in `found`, and those in `added`.
    fn parameters(
        &self,
        found: &Self,
        added: &Values<'_>,
        start: &StartupMessage,
    ) -> Result<Vec<u8>, ErrorResponse> {
        let mut parameters = Vec::new();
        if self == found {
            return Ok(parameters);
        }
        let is_readable = self.stored.is_some() && found.stored.is_some();
        let [old, new] = [self, found].map(|it| values(it.stored.as_deref().unwrap_or_default()));
        let [before, after] = [self, found].map(|it| values(&it.effective));
        let names: BTreeSet<_> = before.keys().chain(old.keys()).chain(added.keys()).collect();
        for name in names {
            // A session follows a change of the configuration files, also on a direct connection.
            let is_stored = old.contains_key(name) || new.contains_key(name) || name == b"role";
            if is_readable && !is_stored || has_prefix(name, &IGNORED_PREFIXES) {
                continue;
            }
            if name == b"synchronous_commit"
                && durability(after.get(name).copied()) > durability(before.get(name).copied())
            {
                continue;
            }
            let value: &[u8] = match (before.get(name), old.get(name)) {
                (Some(value), _) if after.get(name) != Some(value) => value,
                (None, Some(value)) if is_custom(name) && new.get(name) != Some(value) => value,
                _ if added.contains_key(name) => added[name],
                _ => continue,
            };
            match start.has_setting(name) {
                Some(true) => {}
                Some(false) if start.has_room(parameters.len() + name.len() + value.len() + 2) => {
                    parameters.extend([name.as_slice(), b"\0", value, b"\0"].concat());
                }
                _ => return Err(cannot_keep(name)),
            }
        }
        Ok(parameters)
    }
}

/// Returns the SQL for an array that [`decode`] takes. Hexadecimal text passes any client encoding
/// unchanged. `convert_to` would reject a role's default that was set in a database with another
/// encoding.
fn hex_array(entry: &str, from: &str) -> String {
    let escaped = format!(r"pg_catalog.replace({entry}, E'\\', E'\\\\')");
    format!(
        "ARRAY(SELECT pg_catalog.encode(pg_catalog.decode({escaped}, 'escape'), 'hex') FROM {from})"
    )
}

fn decode(array: &str) -> Vec<u8> {
    let entries = array.trim_matches(['{', '}']).split(',');
    let entries = entries.filter_map(|entry| unhex(entry.as_bytes()));
    entries.flat_map(|entry| entry.into_iter().chain([0])).collect()
}

/// Returns the custom settings of the configuration files. A backend with a default for one has
/// forgotten that value, and only a superuser may read the files. `name` is for the error.
async fn configured(port: &ProxyPort, address: &str, name: &[u8]) -> Result<Vec<u8>, LoginFailure> {
    let catalog = port.cluster.verifiers.as_ref().ok_or_else(|| cannot_keep(name))?;
    let rows = "pg_file_settings WHERE name LIKE '%.%' ORDER BY seqno";
    let sql = format!("SELECT {}", hex_array("concat(name, '=', setting)", rows));
    let server = FallbackServer { connector: port.connector.clone(), address: address.to_owned() };
    let rows = catalog.query_with_fallback(&server, sql).await;
    let array = rows.and_then(|mut rows| rows.pop()?.pop()?).ok_or_else(|| {
        LoginFailure::TryNextServer(
            "could not read the custom settings of the configuration files".to_owned(),
        )
    })?;
    Ok(decode(&String::from_utf8_lossy(&array)))
}

fn values(entries: &[u8]) -> Values<'_> {
    let entries = entries.split(|byte| *byte == 0).filter_map(|entry| {
        let equals = entry.iter().position(|byte| *byte == b'=')?;
        Some((entry[..equals].to_ascii_lowercase(), &entry[equals + 1..]))
    });
    let mut values = Values::new();
    values.extend(entries);
    values
}

/// The inverse of [`values`].
fn encode(values: &Values<'_>) -> Vec<u8> {
    values
        .iter()
        .flat_map(|(name, &value)| [name.as_slice(), b"=", value, b"\0"].concat())
        .collect()
}

/// Whether a backend that has applied the default `stored` may show it as `actual`. PostgreSQL
/// completes a date style, and turns an offset into the name of a time zone.
fn is_shown_as(name: &[u8], stored: &[u8], actual: &[u8]) -> bool {
    let is_separator = |byte: &u8| !byte.is_ascii_alphabetic();
    let is_shown =
        |word: &[u8]| actual.split(is_separator).any(|shown| shown.eq_ignore_ascii_case(word));
    match name {
        b"datestyle" => stored.split(is_separator).all(|word| word.is_empty() || is_shown(word)),
        b"timezone" if stored.iter().all(is_separator) && actual.starts_with(b"<") => true,
        _ => actual.eq_ignore_ascii_case(stored),
    }
}

/// Ranks a value of `synchronous_commit`. A session accepts a stronger default, because no alarm
/// would show that it still has the weaker one.
fn durability(value: Option<&[u8]>) -> Option<usize> {
    let levels = ["off", "local", "remote_write", "on", "remote_apply"];
    levels.into_iter().position(|level| value == Some(level.as_bytes()))
}

fn is_custom(name: &[u8]) -> bool {
    name.contains(&b'.') && !has_prefix(name, &IGNORED_PREFIXES)
}

fn has_prefix(name: &[u8], prefixes: &[&str]) -> bool {
    prefixes.iter().any(|prefix| name.starts_with(prefix.as_bytes()))
}

fn cannot_keep(name: &[u8]) -> ErrorResponse {
    let text = format!(
        "the session cannot continue on a new server connection: ALTER ROLE or ALTER DATABASE has \
         changed the default of \"{}\" since its login",
        String::from_utf8_lossy(name)
    );
    ErrorResponse { hint: "Reconnect.".to_owned(), ..ErrorResponse::primary_changed(text) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frontend::startup::{StartupPacket, encode_packet, parse};

    #[test]
    fn only_changes_of_stored_defaults_that_affect_results_are_undone() {
        let packet = encode_packet(&[("user", "app"), ("options", "-c App.Own=1")]);
        let Ok(StartupPacket::Startup(start)) = parse(&packet) else { panic!() };
        let defaults = |effective: &str, stored: &str| LoginDefaults {
            effective: effective.into(),
            stored: Some(stored.into()),
        };
        let login = defaults("timezone=UTC", "app.k=0\0app.k=1");
        let restore = |effective: &str, stored: &str, start: &StartupMessage| {
            let found = defaults(effective, stored);
            let added = login.added_custom(&found, start, false).into_iter();
            let added: Values<'_> = added.map(|name| (name, &b""[..])).collect();
            login.parameters(&found, &added, start).unwrap()
        };
        let harmless =
            "app.k=1\0work_mem=1MB\0app.new=\0app.own=2\0pgaudit.log=all\0hnsw.ef_search=9";
        assert!(restore("timezone=CET", harmless, &start).is_empty());
        assert_eq!(login.added_custom(&defaults("", harmless), &start, true), [b"app.new"]);
        let changed = "TimeZone=CET\0app.new=1";
        let added = restore("timezone=CET", changed, &start);
        assert_eq!(added, b"app.k\x001\0app.new\0\0timezone\0UTC\0");
        assert!(restore("timezone=CET", changed, &start.with_parameters(&added)).is_empty());
    }

    /// A client with a detached setting has to match the connections that were opened without it.
    #[test]
    fn a_startup_value_does_not_change_the_fingerprint() {
        let packet = encode_packet(&[("user", "app")]);
        let Ok(StartupPacket::Startup(start)) = parse(&packet) else { panic!() };
        let stored = b"DateStyle=iso\0TimeZone=5";
        let fingerprint = |effective: &str, start: &StartupMessage| {
            LoginDefaults { effective: effective.into(), stored: Some(stored.to_vec()) }
                .fingerprint(start)
        };
        let own = start.with_parameters(b"DateStyle\0German\0TimeZone\0UTC\0");
        let expected = fingerprint("datestyle=German, DMY\0timezone=UTC", &own);
        assert_eq!(fingerprint("datestyle=ISO, MDY\0timezone=<+05>-05", &start), expected);
        assert_ne!(fingerprint("datestyle=SQL, MDY\0timezone=<+05>-05", &start), expected);
    }

    #[test]
    fn a_weaker_synchronous_commit_is_not_restored() {
        let packet = encode_packet(&[("user", "app")]);
        let Ok(StartupPacket::Startup(start)) = parse(&packet) else { panic!() };
        let [off, on] = ["synchronous_commit=off", "synchronous_commit=on"]
            .map(|entry| LoginDefaults { effective: entry.into(), stored: Some(entry.into()) });
        assert!(off.parameters(&on, &Values::new(), &start).unwrap().is_empty());
        assert_eq!(
            on.parameters(&off, &Values::new(), &start).unwrap(),
            b"synchronous_commit\0on\0"
        );
    }
}
