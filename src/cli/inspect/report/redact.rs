//! Redacts secrets from the text of a report.
//!
//! There are three layers. Known secret values are replaced wherever they occur. So are values that
//! look like secrets by name or format. Finally, anything a user may have written is removed from
//! PostgreSQL's server log, because no rule can tell which parts of a statement are secret.

use quorate_domain::spec::{is_secret_name, may_be_secret};
use quorate_pb::v1;

/// Placeholder for a secret.
pub(super) const HIDDEN: &str = "(hidden)";
/// Placeholder for SQL statements and user data removed from the server log in an incident report.
const OMITTED: &str = "(left out)";
/// Minimum length at which a known secret value is redacted from a report. Shorter values would
/// match inside ordinary words.
const SECRET_CHARS_MIN: usize = 6;
/// Minimum run of hex digits that is treated as a digest or key. WAL file names have 24.
const HEX_DIGITS_MIN: usize = 32;
/// Words after which the next word is redacted as a secret.
const SECRET_PREFIXES: [&str; 2] = ["bearer", "--key"];
/// Labels of server log lines that contain statements or user data.
const USER_DATA_LABELS: [&str; 6] =
    ["STATEMENT", "DETAIL", "QUERY", "CONTEXT", "LOCATION", "BACKTRACE"];
/// Labels of PostgreSQL server log lines that hold the server's own messages rather than user data.
const SERVER_LABELS: [&str; 4] = ["LOG", "FATAL", "PANIC", "HINT"];
/// Prefixes of messages written by `log_statement` or `log_min_duration_statement`.
const STATEMENT_PREFIXES: [&str; 6] =
    ["statement:", "execute ", "duration:", "parse ", "bind ", "fastpath"];

/// Redacts secrets from the text of an incident report, using the secret values collected so far.
#[derive(Debug, Clone, Default)]
pub(super) struct Redactor {
    secret_values: Vec<String>,
    /// Whether SQL statements and user data are kept in the server logs of an incident report.
    pub(super) keep_statements: bool,
}

impl Redactor {
    pub(super) fn new(keep_statements: bool) -> Self {
        Self { secret_values: Vec::new(), keep_statements }
    }

    /// Collects the values in a cluster configuration that may be secrets, so that they are
    /// redacted from the incident report.
    pub(super) fn add_spec_secrets(&mut self, spec: &v1::ClusterSpec) {
        let secret = spec.parameters.iter().filter(|p| may_be_secret(&p.name));
        let values = secret.map(|p| p.value.clone());
        let options = spec.hba.iter().flat_map(|line| line.split_whitespace());
        let options = options.filter_map(|field| field.split_once('='));
        let options = options.map(|(_, value)| value.trim_matches('"').to_owned());
        let long = |text: &String| text.chars().count() >= SECRET_CHARS_MIN;
        self.secret_values.extend(values.chain(options).filter(long));
        // Longest first, because one secret may contain another.
        self.secret_values.sort_by_key(|text| std::cmp::Reverse(text.len()));
        self.secret_values.dedup();
    }

    /// Replaces known secrets and anything that looks like a secret.
    pub(super) fn redact(&self, text: &str) -> String {
        let mut out = text.to_owned();
        for secret in &self.secret_values {
            out = out.replace(secret.as_str(), HIDDEN);
        }
        let lines = out
            .split('\n')
            .map(|line| redact_named_values(&redact_hex(&redact_url_passwords(line))));
        lines.collect::<Vec<_>>().join("\n")
    }

    /// Removes statements and user data from PostgreSQL's server log, unless they were requested.
    pub(super) fn redact_server_log<'a>(&self, lines: impl Iterator<Item = &'a str>) -> String {
        let (mut out, mut keep_continuation) = (String::new(), true);
        for line in lines {
            let redacted = match line.starts_with('\t') {
                _ if self.keep_statements => line.to_owned(),
                true if keep_continuation => line.to_owned(),
                true => continue,
                false => {
                    let (line, may_continue) = redact_log_line(line);
                    keep_continuation = may_continue;
                    line
                }
            };
            out.push_str(&redacted);
            out.push('\n');
        }
        out
    }
}

/// Removes possible user data from one server log line. Also returns whether its continuation lines
/// may be kept.
fn redact_log_line(line: &str) -> (String, bool) {
    let omit_after = |prefix: &str| (format!("{prefix}{OMITTED}"), false);
    let Some((label, at)) = find_label(line) else {
        // CSV and JSON entries have no such label but also contain statements. Output from before
        // the server's logging starts has no label either, and is kept.
        let is_entry = line.starts_with('{') || line.matches(',').count() > 10;
        return if is_entry { omit_after("") } else { (line.to_owned(), true) };
    };
    let (head, message) = line.split_at(at);
    if USER_DATA_LABELS.contains(&label) {
        return omit_after(head);
    }
    if !SERVER_LABELS.contains(&label) {
        // Session errors name user objects and quote user input. A localized label could be any
        // kind of line.
        let is_session_message = ["ERROR", "WARNING", "NOTICE", "INFO"].contains(&label);
        return if is_session_message {
            (format!("{head}{}", redact_quoted(message)), false)
        } else {
            omit_after(head)
        };
    }
    if STATEMENT_PREFIXES.iter().any(|begin| message.starts_with(begin)) {
        let took = message.split_once(" ms").filter(|_| message.starts_with("duration:"));
        let took = took.map(|(took, _)| format!("{took} ms ")).unwrap_or_default();
        return omit_after(&format!("{head}{took}"));
    }
    match message.split_once(" changed to ") {
        Some((setting, _)) => omit_after(&format!("{head}{setting} changed to ")),
        None => (line.to_owned(), true),
    }
}

/// Returns the first label of a line, such as `LOG`, and the offset of the message. PostgreSQL
/// writes two spaces after the label.
fn find_label(line: &str) -> Option<(&str, usize)> {
    let mut from = 0;
    while let Some(at) = line.get(from..)?.find(":  ") {
        let end = from + at;
        let before = line.get(..end)?;
        let word = before.rsplit([' ', '\t', ']', ':']).next().unwrap_or_default();
        let odd = |c: char| c.is_lowercase() || c.is_ascii_punctuation();
        if word.chars().any(char::is_alphabetic) && !word.chars().any(odd) {
            return Some((word, end + 3));
        }
        from = end + 3;
    }
    None
}

/// Replaces text in double or single quotes with an ellipsis.
fn redact_quoted(text: &str) -> String {
    let (mut out, mut quote) = (String::new(), None);
    let mut before = ' ';
    for c in text.chars() {
        match quote {
            // An apostrophe inside a word does not open a quote.
            None if c == '"' || (c == '\'' && !before.is_alphanumeric()) => {
                quote = Some(c);
                out.push(c);
                out.push_str("...");
            }
            None => out.push(c),
            Some(q) if q == c => {
                quote = None;
                out.push(c);
            }
            Some(_) => {}
        }
        before = c;
    }
    out
}

/// Redacts passwords in URLs: `postgresql://user:password@host`.
fn redact_url_passwords(line: &str) -> String {
    let mut out = String::new();
    let mut rest = line;
    while let Some((before, after)) = rest.split_once("://") {
        out.push_str(before);
        out.push_str("://");
        let end = after.find(|c: char| c.is_whitespace() || "/\"'<>".contains(c));
        let (authority, next) = after.split_at(end.unwrap_or(after.len()));
        match authority.rsplit_once('@').map(|(userinfo, host)| (userinfo.split_once(':'), host)) {
            Some((Some((user, _)), host)) => out.push_str(&format!("{user}:{HIDDEN}@{host}")),
            _ => out.push_str(authority),
        }
        rest = next;
    }
    out.push_str(rest);
    out
}

/// Redacts long hex strings, which may be digests or keys.
fn redact_hex(line: &str) -> String {
    let mut out = String::new();
    let mut run = String::new();
    for c in line.chars().chain([' ']) {
        if c.is_ascii_hexdigit() {
            run.push(c);
            continue;
        }
        out.push_str(if run.len() >= HEX_DIGITS_MIN { HIDDEN } else { &run });
        run.clear();
        out.push(c);
    }
    out.pop();
    out
}

/// Redacts values whose names suggest a secret, in any of these forms: `name=value`, `"name":
/// "value"`, `PASSWORD 'value'`, `--name value`.
fn redact_named_values(line: &str) -> String {
    let is_word = |c: char| c.is_alphanumeric() || c == '_' || c == '-';
    let mut out = String::new();
    let mut rest = line;
    while let Some(begin) = rest.find(is_word) {
        let (before, from) = rest.split_at(begin);
        let (word, after) = from.split_at(from.find(|c| !is_word(c)).unwrap_or(from.len()));
        out.push_str(before);
        out.push_str(word);
        rest = after;
        let name = word.to_ascii_lowercase();
        let is_secret = is_secret_name(&name);
        let hidden = match word {
            _ if SECRET_PREFIXES.contains(&name.as_str()) => {
                split_around_value(after, Separator::Whitespace)
            }
            _ if is_secret && name.starts_with("--") => {
                split_around_value(after, Separator::Whitespace)
            }
            _ if is_secret => split_around_value(after, Separator::Punctuation),
            // A password verifier.
            "SCRAM-SHA-256" if after.starts_with('$') => Some(("", skip_unquoted_value(after))),
            _ => None,
        };
        if let Some((between, after)) = hidden {
            out.push_str(between);
            out.push_str(HIDDEN);
            rest = after;
        }
    }
    out.push_str(rest);
    out
}

/// The separator required between a secret's name and its value for the value to be redacted.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Separator {
    /// Whitespace or punctuation may separate a secret's name from its value.
    Whitespace,
    /// `=`, `:` or a quote must separate a secret's name from its value. Without one, the next word
    /// is just part of a sentence.
    Punctuation,
}

/// Splits the text that follows a secret's name into the parts before and after the value to
/// redact; `None` if there is no value.
fn split_around_value(text: &str, separator: Separator) -> Option<(&str, &str)> {
    let signs = |c: char| c.is_whitespace() || matches!(c, '=' | ':' | '"' | '\'' | '\\');
    let begin = text.find(|c| !signs(c))?;
    let (before, rest) = text.split_at(begin);
    let has_sign = before.contains(['=', ':', '\'']);
    if before.is_empty() || (separator == Separator::Punctuation && !has_sign) {
        return None;
    }
    // The name's closing quote may come first; the last quote opens the value.
    match before.chars().next_back().filter(|c| matches!(c, '"' | '\'')) {
        Some(quote) => Some((before, rest.find(quote).and_then(|at| rest.get(at..)).unwrap_or(""))),
        None => Some((before, skip_unquoted_value(rest))),
    }
}

/// Skips the unquoted value at the start of `text`, and returns the rest.
fn skip_unquoted_value(text: &str) -> &str {
    let at = text.find(|c: char| c.is_whitespace() || "&;,)\"'".contains(c)).unwrap_or(text.len());
    text.get(at..).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn likely_secrets_are_redacted() {
        let key = "ab".repeat(32);
        let secrets = Redactor::default();
        let cases = [
            "host=a password=hunter2 user=x".to_owned(),
            "primary_conninfo = 'host=a password=''hunter2'' port=1'".to_owned(),
            "{\"password\":\"hunter2\",\"a\":1}".to_owned(),
            "{\"ldapbindpasswd\": \"hunter2\"}".to_owned(),
            "ALTER ROLE app PASSWORD 'hunter2 and more hunter2'".to_owned(),
            "AWS_SECRET_ACCESS_KEY=hunter2 s3 cp".to_owned(),
            "s3 --key hunter2 --region x".to_owned(),
            "s3 --secret-token hunter2 --region x".to_owned(),
            "authorization: Bearer hunter2".to_owned(),
            "postgresql://app:hunter2@db:5432/app?sslmode=require".to_owned(),
            "http://db/x?token=hunter2&b=1".to_owned(),
            "SCRAM-SHA-256$4096:hunter2$x:hunter2".to_owned(),
            format!("key = quorate.anna.{key}"),
            format!("digest {key}"),
        ];
        for text in cases {
            let hidden = secrets.redact(&text);
            assert!(hidden.contains(HIDDEN), "{text}: {hidden}");
            assert!(!hidden.contains("hunter2") && !hidden.contains(&key), "{text}: {hidden}");
        }
        for kept in [
            "password authentication failed for user \"app\"",
            "secret_file = \"/etc/quorate/secret\"",
            "archived 00000001000000000000000A",
            "http://db:8008/patroni",
            "tokens of a line",
            "",
        ] {
            assert_eq!(secrets.redact(kept), kept);
        }
    }

    #[test]
    fn spec_secrets_are_redacted_everywhere() {
        let parameter = |name: &str, value: &str| v1::Parameter {
            name: name.to_owned(),
            value: value.to_owned(),
        };
        let mut secrets = Redactor::default();
        secrets.add_spec_secrets(&v1::ClusterSpec {
            parameters: vec![
                parameter("archive_command", "s3 x7-33 %p"),
                parameter("port", "54321"),
            ],
            hba: vec!["host all all all ldap ldapbindpasswd=\"quiet-one\"".to_owned()],
            ..Default::default()
        });
        let text = secrets.redact("ran s3 x7-33 %p on 54321\nwith quiet-one");
        assert_eq!(text, "ran (hidden) on 54321\nwith (hidden)");
    }

    #[test]
    fn server_log_keeps_only_server_messages() {
        let head = "2026-11-22 01:00:00.000 UTC [7] ";
        let cases = [
            ("LOG:  database system is ready to accept connections", None),
            ("FATAL:  password authentication failed for user \"app\"", None),
            ("LOG:  statement: SELECT 'mine'", Some("LOG:  (left out)")),
            (
                "LOG:  duration: 12.5 ms  statement: x mine",
                Some("LOG:  duration: 12.5 ms (left out)"),
            ),
            ("LOG:  execute s1: SELECT mine", Some("LOG:  (left out)")),
            (
                "LOG:  parameter \"x\" changed to \"mine\"",
                Some("LOG:  parameter \"x\" changed to (left out)"),
            ),
            ("STATEMENT:  SELECT mine", Some("STATEMENT:  (left out)")),
            ("DETAIL:  Key (a)=(mine) exists.", Some("DETAIL:  (left out)")),
            ("ERROR:  no column \"mine\" of 'mine'", Some("ERROR:  no column \"...\" of '...'")),
            ("ANWEISUNG:  SELECT mine", Some("ANWEISUNG:  (left out)")),
        ];
        let secrets = Redactor::default();
        for (line, want) in cases {
            let shown = secrets.redact_server_log([format!("{head}{line}").as_str()].into_iter());
            assert_eq!(shown, format!("{head}{}\n", want.unwrap_or(line)));
        }
        let several =
            ["x LOG:  statement: a", "\tmine", "x LOG:  one", "\ttwo", "{\"a\": \"mine\"}"];
        let shown = secrets.redact_server_log(several.into_iter());
        assert_eq!(shown, "x LOG:  (left out)\nx LOG:  one\n\ttwo\n(left out)\n");
        let all = Redactor::new(true);
        let shown =
            all.redact_server_log(["x LOG:  statement: a", "\tPASSWORD 'mine'"].into_iter());
        assert_eq!(all.redact(&shown), "x LOG:  statement: a\n\tPASSWORD '(hidden)'\n");
    }
}
