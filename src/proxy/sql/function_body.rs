//! Finds session state other than settings, and SQL that comes from tables, in procedural code.

use std::collections::BTreeSet;

use quorate_pgwire::sql::{TIME_WORDS, Token, lexers};

use super::setting_use::{arguments, code_in, contains, is_executor};

/// Words after which a statement of PL/pgSQL begins.
const SEPARATORS: &[&str] = &[";", "declare", "begin", "then", "else", "loop"];
/// Functions whose result cannot add code to a statement.
const QUOTING_FUNCTIONS: &[&str] =
    &["quote_ident", "quote_literal", "quote_nullable", "to_char", "date_part", "extract"];
/// Keywords and built-in functions with which dynamic SQL is assembled. They add no code of their
/// own. Each one also hides a user's function of that name, so the list is short.
#[rustfmt::skip]
const STRING_BUILDERS: &[&str] = &[
    "abs", "and", "any", "array", "array_to_string", "as", "btrim", "case", "cast", "coalesce",
    "concat", "concat_ws", "current_database", "current_schema", "date_trunc", "else", "format",
    "from", "greatest", "in", "least", "left", "length", "lower", "lpad", "ltrim", "md5", "not",
    "now", "nullif", "or", "regexp_replace", "repeat", "replace", "right", "rpad", "rtrim",
    "split_part", "substr", "substring", "then", "trim", "upper", "when",
];
/// Last words of the types whose values cannot add code to a statement.
const SAFE_TYPES: &[&str] = &[
    "smallint",
    "integer",
    "bigint",
    "numeric",
    "real",
    "precision",
    "boolean",
    "date",
    "zone",
    "interval",
    "uuid",
    "oid",
    "regclass",
    "regnamespace",
    "regrole",
    "regtype",
];
const RAISE_LEVELS: &[&str] = &["debug", "log", "info", "notice", "warning", "exception"];
/// Number of assignments against the order of the text, as in a loop, that are followed.
const PASSES: usize = 3;
/// Maximum number of tokens in which the end of a call is looked for.
const CALL_TOKENS_MAX: usize = 512;

/// Checks whether a function may create or remove an advisory lock, a temporary object, a cursor,
/// a prepared statement or a `LISTEN` registration that outlasts its transaction.
pub(super) fn keeps_state(body: &[u8]) -> bool {
    let hints = ["listen", "prepare", "temp", "hold", "deallocate"];
    contains(body, "advisory_lock")
        || hints.iter().any(|word| contains(body, word)) && has_stateful_command(body, true)
}

/// Checks for a string that may be a constant such as `'now'`, whose value a cached plan keeps.
pub(super) fn has_relative_time(body: &[u8]) -> bool {
    TIME_WORDS.iter().any(|word| contains(body, word))
        && lexers(body).any(|mut lexer| {
            let mut is_message = false;
            lexer.any(|token| {
                let is_found =
                    !is_message && code_in(&token).is_some_and(|text| has_time_word(&text));
                is_message = token.is("raise") || is_message && token.is_any(RAISE_LEVELS);
                is_found
            })
        })
}

/// The string may be dynamic SQL, so the word counts anywhere in it.
fn has_time_word(string: &[u8]) -> bool {
    let mut start = 0;
    string.split(|byte| !byte.is_ascii_alphabetic() && *byte != b'_').any(|word| {
        // `'now()'` is such a constant too. Within a longer string, that is a call.
        let is_call = start > 0 && string.get(start + word.len()) == Some(&b'(');
        start += word.len() + 1;
        !is_call && TIME_WORDS.iter().any(|time| word.eq_ignore_ascii_case(time.as_bytes()))
    })
}

/// Returns the names in the types and collations of a function's variables that have no schema.
/// PL/pgSQL looks them up once per backend, and not even `DISCARD ALL` undoes that.
pub(super) fn unqualified_types(body: &[u8]) -> Vec<Vec<u8>> {
    let mut names = Vec::new();
    if !contains(body, "declare") {
        return names;
    }
    for lexer in lexers(body) {
        let tokens: Vec<_> = lexer.collect();
        for rest in tokens.split(|token| token.is("declare")).skip(1) {
            let statements = rest.split(|token| token.is(";"));
            let is_declaration =
                |words: &&[Token<'_>]| words.first().is_some_and(|it| !it.is("begin"));
            for declaration in statements.take_while(is_declaration) {
                names.extend(declared_types(declaration).filter_map(unqualified_name));
            }
        }
    }
    names
}

/// Returns the tokens from the start of a variable's type and collation, or of the type of each of a
/// cursor's arguments.
fn declared_types<'a, 'b>(declaration: &'a [Token<'b>]) -> impl Iterator<Item = &'a [Token<'b>]> {
    let head = declaration[1..].split(|token| token.is_any(&["=", "default", "for", "is"])).next();
    let head = head.unwrap_or_default();
    let is_cursor = head.iter().any(|token| token.is("cursor"));
    let begins_type = move |at: usize| match head[..at] {
        [] => !head[0].is("constant"),
        [first] if first.is("constant") => true,
        [.., last] if last.is("collate") => true,
        [.., before, _name] => is_cursor && before.is_any(&["(", ","]),
        _ => false,
    };
    (0..head.len()).filter(move |at| begins_type(*at)).map(move |at| &head[at..])
}

fn unqualified_name(words: &[Token<'_>]) -> Option<Vec<u8>> {
    let name = match words {
        // Each session has other tables there.
        [schema, dot, name, ..] if schema.is("pg_temp") && dot.is(".") => name,
        // The type of `table.column`.
        [table, dot, _, percent, kind, ..] if dot.is(".") && percent.is("%") && kind.is("type") => {
            table
        }
        [_, dot, ..] if dot.is(".") => return None,
        _ => words.first()?,
    };
    name.name().map(Vec::from)
}

fn has_stateful_command(code: &[u8], is_outermost: bool) -> bool {
    lexers(code).any(|lexer| {
        let tokens: Vec<_> = lexer.collect();
        let is_stateful = |statement: &[Token<'_>]| {
            let has = |first: &[&str], second: &[&str]| {
                statement.windows(2).any(|pair| pair[0].is_any(first) && pair[1].is_any(second))
            };
            let is_temporary =
                has(&["create", "replace", "local", "global", "into"], &["temp", "temporary"])
                    || has(&["pg_temp"], &["."]) && statement[0].is("create");
            statement
                .first()
                .is_some_and(|word| word.is_any(&["listen", "unlisten", "prepare", "deallocate"]))
                || has(&["with"], &["hold"])
                || is_temporary && !has(&["commit"], &["drop"])
        };
        tokens.split(|token| token.is_any(SEPARATORS)).any(is_stateful)
            || is_outermost
                && tokens.iter().any(is_executor)
                && tokens.iter().filter_map(code_in).any(|code| has_stateful_command(&code, false))
    })
}

type Variables = BTreeSet<Vec<u8>>;

/// Checks whether a function puts a value that it has read from a table into dynamic SQL, unquoted.
pub(super) fn executes_table_data(tokens: &[Token<'_>]) -> bool {
    executes(tokens, Variables::from([b"new".to_vec(), b"old".to_vec()]))
}

/// Checks the same for an argument and for the result of another function, which can be table data
/// too. `function` is the list of arguments, a semicolon, and the body.
pub(super) fn executes_argument(function: &[u8]) -> bool {
    lexers(function).any(|lexer| {
        let tokens: Vec<_> = lexer.collect();
        let (list, body) = tokens.split_at(tokens.iter().position(|t| t.is(";")).unwrap_or(0));
        let mut data = Variables::from([b"tg_argv".to_vec()]);
        for argument in list.split(|token| token.is(",")) {
            let mut words =
                argument.iter().skip_while(|t| t.is_any(&["in", "out", "inout", "variadic"]));
            if argument.last().is_some_and(|kind| !kind.is_any(SAFE_TYPES)) {
                data.extend(words.next().and_then(Token::name).map(Vec::from));
                data.insert(b"$".to_vec());
            }
        }
        for pair in body.windows(2) {
            let is_call = pair[1].is("(") && !pair[0].is_any(QUOTING_FUNCTIONS);
            if pair[1].is("alias") || is_call && !pair[0].is_any(STRING_BUILDERS) {
                data.extend(pair[0].name().map(Vec::from));
            }
        }
        executes(body, data)
    })
}

fn executes(tokens: &[Token<'_>], mut data: Variables) -> bool {
    let statements = || tokens.split(|token| token.is_any(&[";", "loop"]));
    for statement in (0..PASSES).flat_map(|_| statements()) {
        add_assigned(statement, &mut data);
    }
    statements().any(|statement| {
        let command = statement.splitn(2, is_executor).nth(1).unwrap_or_default();
        let mut parts = command.split(|token| token.is_any(&["into", "using"]));
        has_unquoted(parts.next().unwrap_or_default(), &data)
    })
}

/// Adds the variables to which a statement assigns table data.
fn add_assigned(statement: &[Token<'_>], data: &mut Variables) {
    let name = |token: &Token<'_>| token.name().map(Vec::from);
    let is_range = statement.windows(2).any(|pair| pair[0].is(".") && pair[1].is("."));
    // The first word after the latest separator, until it is known whether it is assigned to.
    let mut target = statement.first();
    let (mut has_assignment, mut in_list) = (false, false);
    for (at, token) in statement.iter().enumerate().skip(1) {
        let previous = &statement[at - 1];
        let is_listed = previous.is("into")
            && !statement[at.saturating_sub(2)].is_any(&["insert", "merge"])
            || previous.is_any(&["for", "foreach"]) && !is_range
            || in_list && previous.is_any(&["strict", ","]);
        data.extend(name(token).filter(|_| is_listed));
        in_list = is_listed || in_list && token.is(",");
        if previous.is_any(SEPARATORS) {
            target = Some(token);
        } else if token.is("=")
            && !has_assignment
            && let Some(target) =
                target.filter(|word| !word.is_any(&["if", "elsif", "case", "when"]))
        {
            has_assignment = true;
            if has_unquoted(&statement[at..], data) {
                data.extend(name(target));
            }
        }
    }
}

fn has_unquoted(mut expression: &[Token<'_>], data: &Variables) -> bool {
    // Any specifier of `format` other than `%I` and `%L` inserts its argument as it is.
    let only_quotes = |pattern: &Token<'_>| {
        let is_raw = |rest: &[u8]| rest.iter().find(|b| b.is_ascii_alphabetic()) == Some(&b's');
        pattern.string().is_some_and(|text| !text.split(|b| *b == b'%').skip(1).any(is_raw))
    };
    while let [token, rest @ ..] = expression {
        if token.is("select")
            || data.contains(token.text)
            || token.name().is_some_and(|name| data.contains(&*name))
        {
            return true;
        }
        expression = rest;
        if let [open, call @ ..] = rest
            && open.is("(")
            && (token.is("format") || token.is_any(QUOTING_FUNCTIONS))
        {
            let arguments = arguments(&call[..call.len().min(CALL_TOKENS_MAX)]);
            let is_safe = |pattern: &&[Token<'_>]| {
                pattern.iter().all(|part| part.is("|") || only_quotes(part))
            };
            if !token.is("format") || arguments.first().is_some_and(is_safe) {
                expression = &call[arguments.iter().map(|argument| argument.len() + 1).sum()..];
            }
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unquoted_text_can_add_code() {
        for (arguments, command, is_unknown) in [
            ("a text", "'SELECT ' || a", true),
            ("text", "'SELECT ' || $1", true),
            ("VARIADIC a text[]", "format('SELECT %s', a[1])", true),
            ("", "'SELECT ' || formula()", true),
            ("", "'SELECT ' || translate(1)", true),
            ("", "'SELECT ' || rank()", true),
            ("", "'TABLE t' || lower(to_char(now(), 'Mon'))", false),
            ("a text", "format('TABLE %I', a)", false),
            ("a text", "'SELECT $1' USING a", false),
            ("t regclass, n integer", "'TABLE ' || t || ' LIMIT ' || abs(n)", false),
        ] {
            let function = format!("{arguments};BEGIN EXECUTE {command}; END");
            assert_eq!(executes_argument(function.as_bytes()), is_unknown, "{function}");
        }
    }

    #[test]
    fn only_state_that_outlasts_the_transaction_counts() {
        for (code, is_kept) in [
            ("PERFORM pg_try_advisory_lock(1)", true),
            ("IF a THEN LISTEN news; END IF", true),
            ("EXECUTE 'CREATE TEMP TABLE t ()'", true),
            ("EXECUTE 'DECLARE c CURSOR WITH HOLD FOR SELECT'", true),
            ("PERFORM pg_advisory_xact_lock(1)", false),
            ("CREATE TEMP TABLE t () ON COMMIT DROP", false),
            ("UPDATE t SET temp = 1, step = 'prepare'", false),
        ] {
            assert_eq!(keeps_state(format!("BEGIN {code}; END").as_bytes()), is_kept, "{code}");
        }
    }

    #[test]
    fn only_strings_can_be_relative_times() {
        for (code, expected) in [
            ("RETURN date 'Today'", true),
            ("RETURN 'now()'::timestamptz", true),
            ("RETURN $q$[yesterday 12:00,)$q$::tsrange", true),
            ("RAISE NOTICE '%', 'now'::timestamptz", true),
            ("RAISE NOTICE 'it is now %', now()", false),
            ("today := 'known at now()'; /* 'tomorrow' */ RETURN today", false),
        ] {
            let body = format!("BEGIN {code}; END");
            assert_eq!(has_relative_time(body.as_bytes()), expected, "{code}");
        }
    }

    #[test]
    fn only_unqualified_types_depend_on_the_search_path() {
        for (declarations, expected) in [
            ("orders int := 1; t CONSTANT text = 'x'; c CURSOR FOR TABLE orders;", false),
            ("r app.orders%ROWTYPE; p app.orders.price%TYPE; s app.orders;", false),
            ("n int; r Orders%ROWTYPE;", true),
            ("p \"orders\".price%TYPE;", true),
            ("s CONSTANT orders[] := '{}';", true),
            ("BEGIN DECLARE r orders;", true),
            ("c CURSOR (orders int, k app.orders) FOR SELECT (1), x orders;", false),
            ("c NO SCROLL CURSOR (n numeric(3, 1), k orders.id%TYPE) IS SELECT;", true),
            ("c CURSOR FOR SELECT 1 AS begin; r orders;", true),
            ("t text COLLATE orders;", true),
            ("p pg_temp.orders.price%TYPE;", true),
        ] {
            let body = format!("DECLARE {declarations} BEGIN PERFORM f(); END");
            let names = unqualified_types(body.as_bytes());
            assert_eq!(names.contains(&b"orders".to_vec()), expected, "{declarations}");
        }
    }
}
