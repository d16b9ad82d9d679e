//! Finds the names of custom settings, such as `app.tenant`, in what a client sends.
//!
//! PostgreSQL does not list these settings, so their values can only be queried by name. A false
//! match costs one lookup. A session that may have changed a setting with a computed name cannot
//! move.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_pgwire::sql::{lexers, split_cstring, truncate_name};

use super::mentions::{Key, Mentions};
use super::setting_use::{ALL, NameParameter, SettingUse};
use super::stored_settings::{Effect, StoredSettings};

/// Why a session with a setting of unknown name cannot move.
pub(crate) const COMPUTED_NAME: &str = "it may have changed a setting whose name is computed";

/// Maximum number of custom setting names, such as `app.tenant`, that are tracked per session.
pub(crate) const NAMES_MAX: usize = 128;
/// Strings that merely look like custom setting names are only recorded while a session has fewer
/// names than this, so that data cannot crowd out real names.
const GUESSES_MAX: usize = 64;
/// Maximum length of a custom setting's name, in bytes.
const NAME_MAX: usize = 128;
/// Number of bytes of an argument that are searched for a command.
const COMMAND_MAX: usize = 1024;

/// Settings that decide how a statement is parsed, and whose changes the server does not report.
pub(crate) const AFFECT_PARSING: [&str; 5] =
    ["array_nulls", "lc_monetary", "timezone_abbreviations", "transform_null_equals", "xmloption"];

/// The others. The server reports only the values that they have at the end of a request.
pub(super) const AFFECT_PARSING_REPORTED: [&str; 4] =
    ["datestyle", "intervalstyle", "standard_conforming_strings", "timezone"];

/// Settings that a session can change, and that `pg_settings` omits after `SET ROLE` to an ordinary role.
pub(super) const SUPERUSER_ONLY: [&str; 2] = ["dynamic_library_path", "extension_control_path"];

/// The custom settings that a session may have.
#[derive(Debug, Default, Clone)]
pub(crate) struct SettingNames {
    names: BTreeSet<String>,
    /// The entries that only look like custom setting names: strings or parameters that were passed
    /// to some function.
    guesses: BTreeSet<String>,
    /// The session has used more custom setting names than can be tracked.
    pub(crate) overflowed: bool,
    /// Whether the client has run `SET` or `RESET` on a built-in setting, as opposed to a custom
    /// one.
    pub(crate) saw_builtin: bool,
    /// Whether the client, or code that it has used, has had [`SettingUse::changes_parsing`].
    pub(crate) changes_parsing: bool,
    /// Whether an outstanding request changes one of [`AFFECT_PARSING_REPORTED`]. A reset or a
    /// rollback may undo that before the server reports it.
    pub(crate) is_changing_constants: bool,
    /// Whether any request has, so that `RESET ALL` or `EXECUTE` may be such a change too.
    has_changed_constants: bool,
    /// The prepared statements that make such a change.
    changing_constants: BTreeSet<Box<[u8]>>,
    /// Whether the client has sent [`SettingUse::changes_path`] since the latest capture.
    pub(crate) changes_path: bool,
    /// The prepared statements that make such a change.
    changing_path: BTreeSet<Box<[u8]>>,
    /// Whether the client's own text has changed one of [`SUPERUSER_ONLY`].
    pub(crate) changes_superuser_only: bool,
    /// Whether the client's own text has set the random seed. Not even `DISCARD ALL` undoes that.
    pub(crate) sets_seed: bool,
    /// Whether the client's own text may have changed a setting with a computed name.
    pub(crate) computes_name: bool,
    /// The same for a change that ended with its transaction.
    pub(crate) computes_local_name: bool,
    /// See [`SettingUse::may_reset`].
    may_reset: BTreeSet<String>,
    /// The prepared statements that pass a parameter to `set_config` as the name.
    parameters: BTreeMap<Box<[u8]>, BTreeSet<NameParameter>>,
    pub(crate) mentions: Mentions,
    /// The database's stored code, once a session with a dedicated connection has prepared to move.
    pub(crate) stored: Option<Arc<StoredSettings>>,
    /// The names whose values the latest capture of such a session has read.
    captured: BTreeSet<String>,
    /// Whether the captures of such a session look for dblink connections.
    pub(crate) checks_dblink: bool,
    /// Whether the latest one has.
    has_checked_dblink: bool,
}

/// Returns the name in lower case, if it is valid for a custom setting.
pub(crate) fn custom_name(text: &[u8]) -> Option<String> {
    if text.len() > NAME_MAX || !text.contains(&b'.') {
        return None;
    }
    let name = std::str::from_utf8(text).ok()?;
    let begins = |c: char| c.is_ascii_alphabetic() || c == '_' || !c.is_ascii();
    let continues = |c: char| begins(c) || c.is_ascii_digit() || c == '$';
    let is_valid = |part: &str| part.starts_with(begins) && part.chars().all(continues);
    name.split('.').all(is_valid).then(|| name.to_ascii_lowercase())
}

impl SettingNames {
    pub(crate) fn iter(&self) -> impl Iterator<Item = &String> {
        self.names.iter()
    }

    /// Drops the guessed custom setting names that the server has no value for.
    pub(crate) fn drop_unset_guesses(&mut self, is_set: impl Fn(&str) -> bool) {
        for guess in std::mem::take(&mut self.guesses).iter().filter(|guess| !is_set(guess)) {
            self.names.remove(guess);
        }
    }

    pub(crate) fn add(&mut self, text: &[u8], is_certain: bool) {
        let Some(name) = custom_name(text) else { return };
        if self.names.contains(&name) {
            if is_certain {
                self.guesses.remove(&name);
            }
        } else if is_certain && self.names.len() >= NAMES_MAX {
            self.overflowed = true;
        } else if is_certain {
            self.names.insert(name);
        } else if self.names.len() < GUESSES_MAX {
            self.guesses.insert(name.clone());
            self.names.insert(name);
        }
    }

    /// Records the settings of a query, or of the prepared statement of this name.
    pub(crate) fn scan(&mut self, text: &[u8], statement: Option<&[u8]>) {
        let mut found = SettingUse::of_statement(text);
        let parameters = std::mem::take(&mut found.name_parameters);
        if let Some(statement) = statement.filter(|_| !parameters.is_empty()) {
            self.parameters.entry(statement.into()).or_default().extend(parameters);
        }
        self.changing_constants
            .extend(statement.filter(|_| found.changes_constants()).map(Box::from));
        self.changing_path.extend(statement.filter(|_| found.changes_path).map(Box::from));
        self.merge(found);
        for string in lexers(text).flatten().filter_map(|token| token.string()) {
            self.guess(&string);
        }
    }

    /// Dynamic SQL may take a name or a command from an argument.
    fn guess(&mut self, value: &[u8]) {
        self.add(value, false);
        let start = &value[..value.len().min(COMMAND_MAX)];
        SettingUse::of_statement(start)
            .custom
            .iter()
            .for_each(|name| self.add(name.as_bytes(), false));
    }

    fn merge(&mut self, found: SettingUse) {
        found.custom.iter().for_each(|name| self.add(name.as_bytes(), true));
        self.saw_builtin |= found.changed.iter().any(|name| !name.contains('.'));
        self.changes_superuser_only |=
            SUPERUSER_ONLY.iter().any(|name| found.changed.contains(*name));
        self.changes_parsing |= found.changes_parsing;
        self.changes_path |= found.changes_path;
        self.sets_seed |= found.sets_seed;
        self.has_changed_constants |= found.changes_constants();
        self.is_changing_constants |= found.changes_constants()
            || found.computes_name
            || self.has_changed_constants && found.changed.contains(ALL);
        self.computes_name |= found.computes_name || found.runs_any_sql;
        self.computes_local_name |= found.computes_local_name;
        if found.assembles_sql {
            self.mentions.insert(Key::ANYTHING, false);
        }
        self.note_resets(found.may_reset);
    }

    pub(crate) fn note_resets(&mut self, names: impl IntoIterator<Item = String>) {
        for name in names {
            let is_full = self.may_reset.len() >= NAMES_MAX;
            self.may_reset.insert(if is_full { ALL.to_owned() } else { name });
        }
    }

    /// Checks whether the client has sent code that may return a setting to its default.
    pub(crate) fn may_reset(&self, name: &str) -> bool {
        self.may_reset.contains(name) || self.may_reset.contains(ALL)
    }

    pub(crate) fn retain_statements(&mut self, exists: impl Fn(&[u8]) -> bool) {
        self.parameters.retain(|name, _| exists(name));
        self.changing_constants.retain(|name| exists(name));
        self.changing_path.retain(|name| exists(name));
    }

    /// Returns whether the unnamed statement took the name of a setting as a parameter.
    pub(super) fn forget_unnamed(&mut self) -> bool {
        self.changing_constants.remove(&b""[..]);
        self.changing_path.remove(&b""[..]);
        self.parameters.remove(&b""[..]).is_some()
    }

    /// Records a query that may run a prepared statement with SQL `EXECUTE`, whose arguments are
    /// expressions.
    pub(crate) fn scan_execute(&mut self, text: &[u8]) {
        self.mentions.ran_prepared = true;
        self.is_changing_constants |=
            self.has_changed_constants && super::setting_use::contains(text, "execute");
        self.changes_path |=
            !self.changing_path.is_empty() && super::setting_use::contains(text, "execute");
        self.computes_name |= !self.parameters.is_empty()
            && lexers(text).any(|lexer| {
                let names = lexer.skip_while(|token| !token.is("execute"));
                names.filter_map(|token| token.name()).any(|n| self.parameters.contains_key(&*n))
            });
    }

    /// Searches the parameters of a Bind message, whose body may be truncated, for setting names.
    pub(crate) fn scan_parameters(&mut self, bind: &[u8]) {
        let (statement, rest) = split_cstring(split_cstring(bind).1);
        let (mut values, mut found) = (Vec::new(), SettingUse::default());
        read_parameters(rest, &mut values);
        self.is_changing_constants |= self.changing_constants.contains(truncate_name(statement));
        self.changes_path |= self.changing_path.contains(truncate_name(statement));
        let has_null = values.contains(&None);
        for NameParameter { number, is_local } in
            self.parameters.get(truncate_name(statement)).into_iter().flatten()
        {
            let name = values.get(number.wrapping_sub(1)).map(|name| name.unwrap_or_default());
            let name = found.change(name, *is_local);
            found.may_reset.extend(name.filter(|_| has_null));
        }
        self.merge(found);
        values.into_iter().flatten().for_each(|value| self.guess(value));
    }

    /// Adds the custom settings that stored code may have changed.
    pub(crate) fn add_stored(&mut self) {
        let Some(stored) = self.stored.clone() else { return };
        let changed: Vec<_> = stored.changed_by(&self.mentions).map(str::to_owned).collect();
        changed.iter().for_each(|name| self.add(name.as_bytes(), true));
        self.computes_name |= stored.computes_name(&self.mentions);
    }

    /// Sets [`Self::checks_dblink`] if the session may have opened a connection. `latest` is the
    /// latest scan of its database.
    pub(crate) fn note_dblink(&mut self, latest: Option<&StoredSettings>) {
        let mut scans = self.stored.as_deref().into_iter().chain(latest);
        let is_indirect = scans.any(|stored| stored.had_ever(&Effect::OpensDblink, &self.mentions));
        let is_direct = self.mentions.all().any(|key| Key::DBLINK_CONNECT.contains(&key));
        self.checks_dblink |= is_direct || is_indirect;
    }

    /// Records that the values of all names have been read from the server.
    pub(crate) fn mark_captured(&mut self) {
        self.captured.clone_from(&self.names);
        self.has_checked_dblink = self.checks_dblink;
        self.changes_path = false;
        self.mentions.captured();
    }

    /// Checks whether the latest capture includes all that stored code may have changed.
    pub(crate) fn is_captured(&self, stored: &StoredSettings) -> bool {
        !stored.has_changed_since_capture(&self.mentions)
            && stored.changed_by(&self.mentions).all(|name| self.captured.contains(name))
            && (self.has_checked_dblink || !stored.had_ever(&Effect::OpensDblink, &self.mentions))
    }
}

/// Reads the complete parameter values from the part of a Bind message after its names.
pub(crate) fn read_parameters<'a>(
    bind: &'a [u8],
    values: &mut Vec<Option<&'a [u8]>>,
) -> Option<()> {
    let (formats, rest) = bind.split_first_chunk::<2>()?;
    let rest = rest.get(2 * usize::from(u16::from_be_bytes(*formats))..)?;
    let (count, mut rest) = rest.split_first_chunk::<2>()?;
    for _ in 0..u16::from_be_bytes(*count) {
        let (length, after) = rest.split_first_chunk::<4>()?;
        let length = usize::try_from(i32::from_be_bytes(*length)).ok();
        let (value, after) = after.split_at_checked(length.unwrap_or_default())?;
        values.push(length.map(|_| value));
        rest = after;
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(text: &str) -> Vec<String> {
        let mut names = SettingNames::default();
        names.scan(text.as_bytes(), None);
        names.drop_unset_guesses(|_| false);
        names.iter().cloned().collect()
    }

    #[test]
    fn setting_name_is_found_in_any_syntax() {
        for text in [
            "SET App.Tenant = '1.5'",
            "SELECT 1; SET SESSION \"app\" . \"tenant\" TO x.y",
            "SET \"app.tenant\" = 'other.name'",
            "SELECT pg_catalog.set_config('app.tenant', 'other.name', false)",
            "SELECT current_setting($$app.tenant$$)",
            "DO $$BEGIN SET app.tenant = 1; END$$",
            "DO 'BEGIN EXECUTE ''SET app.tenant = 1''; END'",
        ] {
            assert_eq!(found(text), ["app.tenant"], "{text}");
        }
        assert!(found("UPDATE t SET a.b = 1; SELECT own(u.id, 'a.b') FROM u").is_empty());
    }

    #[test]
    fn data_does_not_crowd_out_names() {
        let mut names = SettingNames::default();
        for i in 0..1000 {
            names.scan(format!("CALL p('host{i}.example.org')").as_bytes(), None);
        }
        names.scan(b"SET app.tenant = 1", None);
        names.drop_unset_guesses(|name| name == "host1.example.org");
        assert!(!names.overflowed && names.iter().eq(["app.tenant", "host1.example.org"]));
    }
}
