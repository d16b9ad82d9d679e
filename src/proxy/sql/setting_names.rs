//! Finds the names of custom settings, such as `app.tenant`, in what a client sends.
//!
//! PostgreSQL does not list these settings, so their values can only be queried by name. A false
//! match costs one lookup. A missed name loses its value when the session migrates; it never leaks,
//! because a reset clears all settings.

use std::collections::BTreeSet;

use quorate_pgwire::sql::{Token, TokenKind, lexers, split_cstring};

/// Maximum number of custom setting names, such as `app.tenant`, that are tracked per session.
pub(crate) const NAMES_MAX: usize = 128;
/// Strings that merely look like custom setting names are only recorded while a session has fewer
/// names than this, so that data cannot crowd out real names.
const GUESSES_MAX: usize = 64;
/// Maximum length of a custom setting's name, in bytes.
const NAME_MAX: usize = 128;
/// How many levels of SQL quoting are searched for custom setting names: a `DO` block, and a
/// command that it executes.
const DEPTH_MAX: u8 = 2;

/// The custom settings that a session may have.
#[derive(Debug, Default)]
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

    fn add(&mut self, text: &[u8], is_certain: bool) {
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

    /// Searches SQL text for the names of custom settings and records them.
    pub(crate) fn scan(&mut self, text: &[u8]) {
        self.scan_level(text, 0);
    }

    fn scan_level(&mut self, text: &[u8], depth: u8) {
        for lexer in lexers(text) {
            let mut tokens = lexer.peekable();
            // The two tokens before the current one.
            let mut before: [Option<Token<'_>>; 2] = [None; 2];
            let mut in_block = depth > 0;
            while let Some(token) = tokens.next() {
                let is_first = before[1].is_none_or(|previous| previous.is(";"));
                in_block |= is_first && token.is("do");
                if token.is_any(&["set", "reset", "show"]) && (is_first || depth > 0) {
                    let scope = tokens.next_if(|next| next.is_any(&["session", "local"]));
                    let mut name = Vec::new();
                    while let Some(part) = tokens.next_if(|next| next.name().is_some()) {
                        name.extend_from_slice(&part.name().unwrap_or_default());
                        match tokens.next_if(|next| next.is(".")) {
                            Some(_) => name.push(b'.'),
                            None => break,
                        }
                    }
                    let is_lasting = !token.is("show") && !scope.is_some_and(|s| s.is("local"));
                    self.saw_builtin |= is_lasting && !name.contains(&b'.');
                    self.add(&name, true);
                } else if let Some(string) = token.string() {
                    let function = before[0].filter(|_| before[1].is_some_and(|t| t.is("(")));
                    let function =
                        function.filter(|t| t.kind != TokenKind::Symbol).and_then(|t| t.name());
                    let sets = function.as_deref() == Some(b"set_config");
                    self.saw_builtin |= sets && !string.contains(&b'.');
                    self.add(&string, sets || function.as_deref() == Some(b"current_setting"));
                    if in_block && depth < DEPTH_MAX {
                        self.scan_level(&string, depth + 1);
                    }
                }
                before = [before[1], Some(token)];
            }
        }
    }

    /// Searches the parameters of a Bind message, whose body may be truncated, for custom setting
    /// names. `is_certain` is set if the statement calls `set_config` itself.
    pub(crate) fn scan_parameters(&mut self, bind: &[u8], is_certain: bool) -> Option<()> {
        let (formats, rest) = split_cstring(split_cstring(bind).1).1.split_first_chunk::<2>()?;
        let rest = rest.get(2 * usize::from(u16::from_be_bytes(*formats))..)?;
        let (count, mut rest) = rest.split_first_chunk::<2>()?;
        for _ in 0..u16::from_be_bytes(*count) {
            let (length, after) = rest.split_first_chunk::<4>()?;
            let length = usize::try_from(i32::from_be_bytes(*length)).unwrap_or_default();
            let (value, after) = after.split_at_checked(length)?;
            // A value can look like a name too, so it stays a guess until the server confirms it.
            let name = custom_name(value).filter(|name| is_certain && !self.names.contains(name));
            match name {
                Some(name) if self.names.len() < NAMES_MAX => {
                    self.guesses.insert(name.clone());
                    self.names.insert(name);
                }
                Some(_) => self.overflowed = true,
                None => self.add(value, false),
            }
            rest = after;
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(text: &str) -> Vec<String> {
        let mut names = SettingNames::default();
        names.scan(text.as_bytes());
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
            names.scan(format!("CALL p('host{i}.example.org')").as_bytes());
        }
        names.scan(b"SET app.tenant = 1");
        names.drop_unset_guesses(|name| name == "host1.example.org");
        assert!(!names.overflowed && names.iter().eq(["app.tenant", "host1.example.org"]));
    }
}
