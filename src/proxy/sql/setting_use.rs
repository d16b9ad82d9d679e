//! Finds out from SQL or procedural code which settings it changes, and whether their names are
//! known.

use std::collections::BTreeSet;

use quorate_pgwire::sql::{Token, TokenKind, has_escaped_name, lexers};

use super::function_body::executes_table_data;
use super::setting_names::{AFFECT_PARSING, AFFECT_PARSING_REPORTED, custom_name};

/// Stands for every setting, as in `RESET ALL`.
pub(crate) const ALL: &str = "all";
/// Stands for a custom setting whose name is computed, such as `'app.' || key`.
const SOME_CUSTOM: &[u8] = b".";
/// Levels of quoting that are searched: a function body, its dynamic SQL, and that of a block in it.
const DEPTH_MAX: u8 = 4;
/// Maximum number of tokens in which the end of a call or an `EXECUTE` is looked for.
const LOOKAHEAD_MAX: usize = 4096;
/// Words that run a string as SQL.
const EXECUTORS: &[&str] = &["execute", "query_to_xml", "spi_exec", "spi_exec_query"];
/// First words of the strings from which code usually builds a command.
const COMMANDS: &[&str] = &[
    "alter", "analyze", "call", "comment", "copy", "create", "delete", "drop", "explain", "grant",
    "insert", "lock", "merge", "notify", "refresh", "reindex", "revoke", "select", "set",
    "truncate", "update", "with",
];

/// A parameter of a prepared statement that `set_config` takes as the name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct NameParameter {
    /// 1 for `$1`.
    pub(crate) number: usize,
    pub(crate) is_local: bool,
}

/// The possible effects of a text on settings. Names are in lower case.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(crate) struct SettingUse {
    /// The custom settings that it reads or changes.
    pub(crate) custom: BTreeSet<String>,
    /// The settings that it changes beyond the transaction.
    pub(crate) changed: BTreeSet<String>,
    /// The settings that it resets, other than by a top-level `RESET` or `SET ... TO DEFAULT`. An
    /// expression in `set_config` counts, because NULL resets too.
    pub(crate) resets: BTreeSet<String>,
    /// `resets`, and the settings whose new value is a parameter, which may be NULL.
    pub(crate) may_reset: BTreeSet<String>,
    pub(crate) name_parameters: BTreeSet<NameParameter>,
    /// It changes how statements are parsed, and the server may not report that.
    pub(crate) changes_parsing: bool,
    /// It may change `search_path`, even if only for the transaction.
    pub(crate) changes_path: bool,
    /// It changes `seed`. Even a local change outlasts the transaction.
    pub(crate) sets_seed: bool,
    /// It changes a setting with a computed name beyond the transaction.
    pub(crate) computes_name: bool,
    /// It changes a setting with a computed name for the transaction only.
    pub(crate) computes_local_name: bool,
    /// It executes SQL that it assembles, and so may use any table or function.
    pub(crate) assembles_sql: bool,
    /// It executes SQL that includes table data, or of which not even the command is in the text.
    pub(crate) runs_any_sql: bool,
}

/// Searches for a lower-case word, in any case and anywhere.
pub(crate) fn contains(text: &[u8], word: &str) -> bool {
    let word = word.as_bytes();
    text.windows(word.len()).any(|w| w[0] | 0x20 == word[0] && w.eq_ignore_ascii_case(word))
}

pub(super) fn is_executor(token: &Token<'_>) -> bool {
    token.is_any(EXECUTORS)
}

/// Returns the content of a string that may be code.
pub(super) fn code_in(token: &Token<'_>) -> Option<Vec<u8>> {
    let string = token.string()?;
    if !matches!(token.text[0], b'e' | b'E') {
        return Some(string.into_owned());
    }
    let (mut code, mut bytes) = (Vec::new(), token.text[2..token.text.len() - 1].iter().copied());
    while let Some(byte) = bytes.next() {
        code.push(match byte {
            b'\\' | b'\'' => match bytes.next()? {
                b'n' | b'r' => b'\n',
                b't' => b' ',
                other => other,
            },
            other => other,
        });
    }
    Some(code)
}

/// Splits the words after `SET` or `RESET` into whether the change is local, the setting's name,
/// and the rest.
pub(crate) fn split_target<'t, 'a>(tokens: &'t [Token<'a>]) -> (bool, Vec<u8>, &'t [Token<'a>]) {
    let (is_local, mut rest) = match tokens {
        [_, dot, ..] if dot.is(".") => (false, tokens),
        [scope, rest @ ..] if scope.is_any(&["session", "local"]) => (scope.is("local"), rest),
        _ => (false, tokens),
    };
    if let [time, zone, rest @ ..] = rest
        && time.is("time")
        && zone.is("zone")
    {
        return (is_local, b"timezone".to_vec(), rest);
    }
    let mut name = Vec::new();
    while let Some(part) = rest.first().and_then(Token::name) {
        name.extend(part.to_ascii_lowercase());
        rest = &rest[1..];
        if !rest.first().is_some_and(|next| next.is(".")) {
            break;
        }
        name.push(b'.');
        rest = &rest[1..];
    }
    (is_local, name, rest)
}

/// First words after `SET LOCAL` that count as a lasting change. A seed is one, and so may be the
/// encoding of a statement that is prepared meanwhile. `SESSION AUTHORIZATION` also changes the role.
const NEVER_LOCAL: [&str; 5] =
    ["client_encoding", "names", "seed", "session", "session_authorization"];

/// Checks the words after `SET` for a change that ends with its transaction.
pub(super) fn is_local_set(tokens: &[Token<'_>]) -> bool {
    let (is_local, name, _) = split_target(tokens);
    let is_among = |names: &[&str]| names.iter().any(|known| known.as_bytes() == name);
    // Even a local value defines a custom setting for the rest of the session.
    let may_be_custom = name.contains(&b'.') || !name.is_ascii() || has_escaped_name(tokens);
    !may_be_custom
        && !is_among(&NEVER_LOCAL)
        && (is_local || is_among(&["constraints", "transaction"]))
}

/// Checks whether the rest of a `SET` statement asks for the default value.
pub(crate) fn is_default(name: &[u8], rest: &[Token<'_>]) -> bool {
    match rest.get(..3).unwrap_or(rest).split(|token| token.is(";")).next() {
        Some([to, default]) => to.is_any(&["to", "="]) && default.is("default"),
        Some([value]) => name == b"timezone" && value.is_any(&["default", "local"]),
        _ => false,
    }
}

impl SettingUse {
    /// Analyzes what a client sends.
    pub(crate) fn of_statement(text: &[u8]) -> Self {
        let mut found = Self::default();
        found.scan(text, 0, true);
        found
    }

    /// Analyzes the body of a function.
    pub(crate) fn of_function(text: &[u8]) -> Self {
        let mut found = Self::default();
        found.scan(text, 1, true);
        found
    }

    /// Records a change of a setting; `None` if its name is computed.
    pub(super) fn change(&mut self, name: Option<&[u8]>, is_local: bool) -> Option<String> {
        let is_custom = name.is_some_and(|name| name.contains(&b'.'));
        let name = name.and_then(|name| match name.contains(&b'.') {
            true => custom_name(name).inspect(|name| _ = self.custom.insert(name.clone())),
            false if name.contains(&b'\\') || name.contains(&b'%') => None,
            false => Some(String::from_utf8_lossy(name).to_ascii_lowercase()),
        });
        self.computes_name |= name.is_none() && !is_local;
        self.computes_local_name |= name.is_none() && is_local;
        self.changes_parsing |= name.is_none() && !is_custom;
        // `SET XML OPTION` sets `xmloption`. The empty name stands for any row of `pg_settings`.
        // A second change may undo the first.
        self.changes_parsing |= name.as_deref().is_some_and(|name| {
            matches!(name, "xml" | "")
                || AFFECT_PARSING.contains(&name)
                || (is_local || self.changed.contains(name))
                    && AFFECT_PARSING_REPORTED.contains(&name)
        });
        self.changes_path |= matches!(name.as_deref(), Some("search_path" | "schema" | ""));
        self.sets_seed |= name.as_deref() == Some("seed");
        self.changed.extend(name.clone().filter(|_| !is_local));
        name
    }

    /// Whether it changes one of [`AFFECT_PARSING_REPORTED`] beyond the transaction.
    pub(super) fn changes_constants(&self) -> bool {
        AFFECT_PARSING_REPORTED.iter().any(|name| self.changed.contains(*name))
    }

    fn reset(&mut self, name: Option<String>) {
        let name = name.unwrap_or_else(|| ALL.to_owned());
        self.may_reset.insert(name.clone());
        self.resets.insert(name);
    }

    fn scan(&mut self, text: &[u8], depth: u8, begins_statement: bool) {
        if !["set", "exec", "query_to_xml", "load "].iter().any(|word| contains(text, word)) {
            return;
        }
        for lexer in lexers(text) {
            let tokens: Vec<_> = lexer.collect();
            let has_word = |words: &[&str]| tokens.iter().any(|token| token.is_any(words));
            let executes = depth > 0 && has_word(EXECUTORS) || has_word(&["query_to_xml"]);
            let lists_settings = has_word(&["pg_settings", "pg_show_all_settings"]);
            let has_parameters = depth == 0 && !has_word(&["prepare"]);
            let assembled = if executes { command_variables(&tokens) } else { BTreeSet::new() };
            self.runs_any_sql |= executes && depth == 1 && executes_table_data(&tokens);
            // After a string with UPDATE or ALTER, one that is appended may be its SET clause.
            let (mut in_block, mut expects_clause) = (false, false);
            for (at, token) in tokens.iter().enumerate() {
                let previous = at.checked_sub(1).map(|before| &tokens[before]);
                let rest = &tokens[at + 1..tokens.len().min(at + LOOKAHEAD_MAX)];
                let is_first = previous.map_or(begins_statement, |previous| {
                    previous.is(";")
                        || depth > 0 && previous.is_any(&["begin", "then", "else", "loop"])
                });
                in_block = if is_first { token.is("do") } else { in_block };
                if token.kind == TokenKind::String {
                    if (in_block || executes) && depth < DEPTH_MAX {
                        let code = code_in(token).unwrap_or_default();
                        let is_appended = previous.is_some_and(|previous| {
                            previous.is_any(&["|", ","]) || previous.kind == TokenKind::String
                        });
                        self.scan(&code, depth + 1, !(is_appended && expects_clause));
                        expects_clause |= contains(&code, "update") || contains(&code, "alter");
                    }
                } else if is_first && token.is_any(&["set", "reset"]) {
                    self.scan_set(token, rest, depth, text);
                } else if is_first && depth > 0 && token.is("load") {
                    // The library's code is unknown.
                    self.computes_name |= rest.first().is_none_or(|next| !next.is_any(&[":", "="]));
                } else if token.is("update") && names_pg_settings(rest) {
                    // Like `set_config` with its column `name`.
                    self.change(Some(b""), false);
                } else if depth == 1 && is_executor(token) {
                    self.scan_execute(rest, &assembled);
                } else if let [open, rest @ ..] = rest
                    && open.is("(")
                {
                    match token.name().as_deref() {
                        Some(b"set_config") => self.scan_call(rest, has_parameters, lists_settings),
                        Some(b"current_setting") => {
                            let name = rest.first().and_then(Token::string);
                            self.custom.extend(name.and_then(|name| custom_name(&name)));
                        }
                        _ => {}
                    }
                }
            }
        }
    }

    fn scan_set(&mut self, command: &Token<'_>, tokens: &[Token<'_>], depth: u8, text: &[u8]) {
        let (is_local, name, rest) = split_target(tokens);
        let is_reset = command.is("reset") || is_default(&name, rest);
        // In dynamic SQL, the name may continue in a format specifier or in the next string.
        let is_cut = match rest.first() {
            Some(next) => next.is("&") || next.is("%") && !text[..next.start].ends_with(b" "),
            None => depth > 1 && !is_reset && !text.last().is_some_and(u8::is_ascii_whitespace),
        };
        if name.is_empty() && depth == 0 {
            return;
        }
        let name = match is_cut || name.is_empty() {
            true => self.change(name.contains(&b'.').then_some(SOME_CUSTOM), is_local),
            false => self.change(Some(&name[..]), is_local),
        };
        if is_reset && depth > 0 {
            self.reset(name);
        }
    }

    /// Examines the arguments of `set_config`.
    fn scan_call(&mut self, tokens: &[Token<'_>], has_parameters: bool, lists_settings: bool) {
        let arguments = arguments(tokens);
        let argument = |index: usize| arguments.get(index).map_or(&[][..], |a| without_cast(a));
        let is_local =
            matches!(argument(2), [flag] if flag.is_any(&["true", "'t'", "'true'", "'on'"]));
        let name = match argument(0) {
            [constant] if constant.kind == TokenKind::String => {
                self.change(constant.string().as_deref(), is_local)
            }
            // pg_settings lists no custom setting.
            [column] if lists_settings && column.is("name") => self.change(Some(b""), is_local),
            [dollar, digits @ ..] if has_parameters && dollar.is("$") => {
                let digits: Vec<u8> = digits.iter().flat_map(|digit| digit.text).copied().collect();
                match String::from_utf8_lossy(&digits).parse() {
                    Ok(number) => {
                        _ = self.name_parameters.insert(NameParameter { number, is_local })
                    }
                    Err(_) => _ = self.change(None, is_local),
                }
                None
            }
            other => self.change(has_custom_prefix(other).then_some(SOME_CUSTOM), is_local),
        };
        let is_digit = |token: &Token<'_>| token.text[0].is_ascii_digit();
        match argument(1) {
            [value] if value.kind == TokenKind::String => {}
            [value] if value.is("null") => self.reset(name),
            number if number.iter().all(is_digit) => {}
            [dollar, digits @ ..]
                if has_parameters && dollar.is("$") && digits.iter().all(is_digit) =>
            {
                self.may_reset.extend(name);
            }
            _ if name.is_some() => self.reset(name),
            _ => {}
        }
    }

    /// Examines the expression after `EXECUTE`.
    fn scan_execute(&mut self, tokens: &[Token<'_>], assembled: &BTreeSet<Vec<u8>>) {
        let mut expression = tokens
            .iter()
            .take_while(|token| !token.is_any(&[";", "into", "using", "loop"]))
            .filter(|token| !token.is_any(&["(", ")", "pg_catalog", "."]))
            .skip_while(|token| token.is_any(&["format", "replace"]));
        let Some(mut first) = expression.next() else { return };
        // These belong to GRANT and CREATE TRIGGER.
        if first.is_any(&["on", "function", "procedure"]) {
            return;
        }
        if first.is("concat") {
            self.assembles_sql = true;
            first = expression.next().unwrap_or(first);
        }
        let Some(code) = code_in(first) else {
            self.assembles_sql = true;
            self.runs_any_sql |= first.name().is_none_or(|name| !assembled.contains(&*name));
            return;
        };
        self.runs_any_sql |= first_word(&code).is_none();
        self.assembles_sql |= expression.any(|token| token.is("|"))
            || code.windows(2).any(|pair| pair[0] == b'%' && pair[1] != b'L');
    }
}

/// Checks whether the value of an expression certainly begins like the name of a custom setting.
fn has_custom_prefix(expression: &[Token<'_>]) -> bool {
    let expression = match expression {
        [schema, dot, rest @ ..] if schema.is("pg_catalog") && dot.is(".") => rest,
        _ => expression,
    };
    let prefix = match expression {
        [first, bar, second_bar, ..] if bar.is("|") && second_bar.is("|") => first.string(),
        [function, open, first, comma, ..]
            if function.is_any(&["format", "concat"]) && open.is("(") && comma.is(",") =>
        {
            first.string()
        }
        _ => None,
    };
    prefix.is_some_and(|prefix| {
        prefix.first().is_some_and(u8::is_ascii_alphabetic) && prefix.contains(&b'.')
    })
}

/// Checks whether the words after `UPDATE` name the view whose rule calls `set_config`.
fn names_pg_settings(tokens: &[Token<'_>]) -> bool {
    let is_view = |token: &Token<'_>| token.name().as_deref() == Some(b"pg_settings");
    tokens.iter().take_while(|token| !token.is_any(&["set", ";"])).take(8).any(is_view)
}

fn first_word(code: &[u8]) -> Option<Token<'_>> {
    lexers(code).next()?.find(|token| !token.is("(")).filter(|token| token.kind == TokenKind::Word)
}

/// Returns the names in the statements that contain the beginning of an SQL command as a string.
/// They include the variables in which commands are assembled.
fn command_variables(tokens: &[Token<'_>]) -> BTreeSet<Vec<u8>> {
    let is_command = |token: &Token<'_>| {
        let code = code_in(token).unwrap_or_default();
        // A single word is more likely compared with TG_OP.
        first_word(&code).is_some_and(|word| word.is_any(COMMANDS) && word.end() < code.len())
    };
    tokens
        .split(|token| token.is_any(&[";", "loop"]))
        .filter(|statement| statement.iter().any(is_command))
        .flatten()
        .filter_map(|token| Some(token.name()?.into_owned()))
        .collect()
}

/// Splits the tokens after an opening parenthesis into the arguments that are complete.
pub(super) fn arguments<'t, 'a>(tokens: &'t [Token<'a>]) -> Vec<&'t [Token<'a>]> {
    let (mut arguments, mut start, mut depth) = (Vec::new(), 0, 0_usize);
    for (at, token) in tokens.iter().enumerate() {
        match (token.text, depth) {
            (b"," | b")", 0) => {
                arguments.push(&tokens[start..at]);
                start = at + 1;
                if token.is(")") {
                    break;
                }
            }
            (b"(" | b"[", _) => depth += 1,
            (b")" | b"]", _) => depth = depth.saturating_sub(1),
            _ => {}
        }
    }
    arguments
}

/// Removes the parentheses and casts that drivers put around a value.
fn without_cast<'t, 'a>(mut tokens: &'t [Token<'a>]) -> &'t [Token<'a>] {
    loop {
        tokens = match tokens {
            [value @ .., _, colon, name]
                if colon.is(":") && name.is_any(&["text", "varchar", "bool", "boolean"]) =>
            {
                value
            }
            [open, value @ .., close] if open.is("(") && close.is(")") => value,
            _ => return tokens,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_unknown(body: &str) -> bool {
        let found = SettingUse::of_statement(format!("DO $b$BEGIN {body}; END$b$").as_bytes());
        found.computes_name || found.runs_any_sql
    }

    #[test]
    fn computed_names_are_recognized() {
        for body in [
            "PERFORM set_config('app.' || k, v, false)",
            "PERFORM set_config('app.a' || k, v, is_local)",
            "PERFORM \"set_config\"(key, value, false) FROM json_each_text(j)",
            "PERFORM set_config($1, 'x', false)",
            "PERFORM set_config(E'app\\056a', 'x', false)",
            "EXECUTE format('SET app.%I = %L', k, v)",
            "EXECUTE format('SET app.user_%s = 1', k)",
            "EXECUTE format('SET %s = 1', k)",
            "EXECUTE 'SET SESSION ' || k || ' = 1'",
            "EXECUTE 'SET app.user_' || k || ' = 1'",
            "EXECUTE 'SELECT set_config(''app.' || k || ''', ''x'', false)'",
            "command := 'SET \"' || k || '\" = 1'; EXECUTE command",
            "EXECUTE 'SELECT 1'; EXECUTE new.command",
            "EXECUTE format('%s', command)",
            "LOAD 'auto_explain'",
            "EXECUTE 'SELECT ' || new.formula",
            "EXECUTE 'SELECT ' || (SELECT formula FROM t)",
            "SELECT 1, f INTO STRICT a, b FROM t; q := format('SELECT %s', b); EXECUTE q",
            "FOR r IN TABLE t LOOP EXECUTE 'SELECT ' || r.formula; END LOOP",
        ] {
            assert!(is_unknown(body), "{body}");
        }
    }

    #[test]
    fn ordinary_code_has_known_names() {
        for body in [
            "PERFORM set_config('app.a'::text, f(a, b), false)",
            "PERFORM set_config('app.' || k, v, true)",
            "PERFORM set_config(name, 'x', false) FROM pg_settings",
            "UPDATE t SET a = 1",
            "EXECUTE format('SET app.a = %L', v)",
            "EXECUTE format('SET ROLE %I', r)",
            "EXECUTE 'SET search_path TO ' || s",
            "EXECUTE format('SET LOCAL %I = 1', k)",
            "EXECUTE 'UPDATE ' || t || ' SET ' || c || ' = 1'",
            "q := 'SELECT * FROM ' || t; RETURN QUERY EXECUTE q",
            "EXECUTE format('INSERT INTO %I SELECT $1.*', new.part) USING new",
            "p := 't_' || to_char(new.day, 'YYYY'); EXECUTE 'DELETE FROM ' || p",
            "FOR r IN TABLE t LOOP EXECUTE 'TRUNCATE ' || quote_ident(r.name); END LOOP",
            "FOR i IN 1..9 LOOP EXECUTE 'TRUNCATE t' || i; END LOOP",
            "GRANT EXECUTE ON FUNCTION f TO app",
        ] {
            assert!(!is_unknown(body), "{body}");
        }
    }

    #[test]
    fn a_computed_name_may_change_parsing_unless_it_is_custom() {
        for (code, expected) in [
            ("PERFORM set_config(k, v, true)", true),
            ("EXECUTE format('SET LOCAL %I = 1', k)", true),
            ("PERFORM set_config(coalesce(k, 'app.x'), v, true)", true),
            ("PERFORM set_config(replace(k, 'app.', ''), v, true)", true),
            ("PERFORM set_config('app.' || k, v, true)", false),
            ("PERFORM set_config(concat('app.', k), v, true)", false),
            ("PERFORM set_config(pg_catalog.format('app.%s', k), v, true)", false),
            ("EXECUTE format('SET LOCAL app.%I = 1', k)", false),
        ] {
            let found = SettingUse::of_function(format!("BEGIN {code}; END").as_bytes());
            assert!(found.computes_local_name, "{code}");
            assert_eq!(found.changes_parsing, expected, "{code}");
        }
    }

    #[test]
    fn a_row_of_pg_settings_may_change_parsing() {
        for text in [
            "SELECT set_config(name, '13', true) FROM pg_settings WHERE name = 'TimeZone'",
            "UPDATE pg_settings SET setting = '13' WHERE name = 'TimeZone'",
        ] {
            assert!(SettingUse::of_statement(text.as_bytes()).changes_parsing, "{text}");
        }
    }

    #[test]
    fn only_nested_resets_are_listed() {
        let resets = |text: &str| SettingUse::of_statement(text.as_bytes()).resets;
        assert!(resets("RESET ALL; SET a TO DEFAULT").is_empty());
        let nested =
            "DO 'BEGIN RESET a; SET TIME ZONE LOCAL; END'; SELECT set_config('b', NULL, true)";
        assert!(resets(nested).iter().eq(["a", "b", "timezone"]));
    }
}
