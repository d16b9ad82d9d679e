//! A scanner for Rust source text, exact enough for the architecture tests.

/// Blanks comments and string contents, preserving line numbers. Handles raw strings and character
/// literals as far as this code base uses them.
pub fn code_only(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut chars = text.chars().peekable();
    let mut before = ' ';
    while let Some(c) = chars.next() {
        match c {
            '/' if chars.peek() == Some(&'/') => {
                while chars.peek().is_some_and(|c| *c != '\n') {
                    chars.next();
                }
            }
            '/' if chars.peek() == Some(&'*') => {
                let mut last = ' ';
                for c in chars.by_ref() {
                    if c == '\n' {
                        out.push(c);
                    }
                    if last == '*' && c == '/' {
                        break;
                    }
                    last = c;
                }
            }
            '\'' => {
                // A character literal, unless it is a lifetime.
                let mut ahead = chars.clone();
                let first = ahead.next();
                if first == Some('\\') || ahead.next() == Some('\'') {
                    chars.next();
                    if first == Some('\\') {
                        chars.next();
                    }
                    chars.by_ref().find(|c| *c == '\'');
                    out.push_str("' '");
                } else {
                    out.push(c);
                }
            }
            'r' if !before.is_alphanumeric()
                && before != '_'
                && skip_raw_string(&mut chars, &mut out) => {}
            '"' => {
                out.push('"');
                while let Some(c) = chars.next() {
                    match c {
                        '\\' => {
                            let escaped = chars.next();
                            out.extend(escaped.filter(|c| *c == '\n'));
                        }
                        '\n' => out.push('\n'),
                        '"' => break,
                        _ => {}
                    }
                }
                out.push('"');
            }
            c => out.push(c),
        }
        before = c;
    }
    out
}

/// Skips a raw string, if one starts after the `r` that was just read.
fn skip_raw_string(chars: &mut std::iter::Peekable<std::str::Chars<'_>>, out: &mut String) -> bool {
    let mut ahead = chars.clone();
    let mut hashes = 0;
    while ahead.peek() == Some(&'#') {
        ahead.next();
        hashes += 1;
    }
    if ahead.next() != Some('"') {
        return false;
    }
    let end = format!("\"{}", "#".repeat(hashes));
    let rest: String = ahead.collect();
    let Some(length) = rest.find(&end) else { return false };
    let whole = 1 + hashes + rest[..length].chars().count() + end.len();
    for c in chars.by_ref().take(whole) {
        if c == '\n' {
            out.push(c);
        }
    }
    out.push_str("\"\"");
    true
}

/// Flattens the tree of a `use`: `a::{b, c::{d, e as f}}` gives `a::b`, `a::c::d`, `a::c::e`.
fn flatten(prefix: &str, tree: &str, out: &mut Vec<String>) {
    let mut depth = 0;
    let mut start = 0;
    let mut parts = Vec::new();
    for (i, c) in tree.char_indices() {
        match c {
            '{' => depth += 1,
            '}' => depth -= 1,
            ',' if depth == 0 => {
                parts.push(&tree[start..i]);
                start = i + 1;
            }
            _ => {}
        }
    }
    parts.push(&tree[start..]);
    for part in parts.into_iter().map(str::trim).filter(|p| !p.is_empty()) {
        match part.split_once('{') {
            Some((head, rest)) => {
                let rest = rest.trim_end().strip_suffix('}').unwrap_or(rest);
                flatten(&format!("{prefix}{}", head.trim()), rest, out);
            }
            None => {
                let name = part.split(" as ").next().unwrap_or(part).trim();
                let path = format!("{prefix}{name}");
                out.push(path.strip_suffix("::self").unwrap_or(&path).to_owned());
            }
        }
    }
}

/// Returns every path containing `::`, in `use` or in code, with its line number.
pub fn paths(text: &str) -> Vec<(usize, String)> {
    let code = code_only(text);
    let mut out = Vec::new();
    let mut push = |offset: usize, path: String| {
        out.push((code[..offset].matches('\n').count() + 1, path));
    };
    let mut at = 0;
    while at < code.len() {
        let rest = &code[at..];
        let word = rest.find(|c: char| !(c.is_alphanumeric() || c == '_')).unwrap_or(rest.len());
        if word == 0 {
            at += rest.chars().next().map_or(1, char::len_utf8);
            continue;
        }
        if &rest[..word] == "use" {
            let end = rest.find(';').unwrap_or(rest.len());
            let tree: String = rest[word..end].split_whitespace().collect::<Vec<_>>().join(" ");
            let mut paths = Vec::new();
            flatten("", &tree, &mut paths);
            paths.into_iter().for_each(|p| push(at, p.trim_start_matches("::").to_owned()));
            at += end;
            continue;
        }
        // A path in code: identifiers separated by `::`.
        let mut length = word;
        while rest[length..].starts_with("::") {
            let tail = &rest[length + 2..];
            let next =
                tail.find(|c: char| !(c.is_alphanumeric() || c == '_')).unwrap_or(tail.len());
            if next == 0 {
                break;
            }
            length += 2 + next;
        }
        let continued = code[..at].ends_with("::") || code[..at].ends_with('.');
        if length > word && !continued {
            push(at, rest[..length].to_owned());
        }
        at += length;
    }
    out
}

/// Returns the name of every struct, enum, trait and type alias, with its line number. Indented
/// `type` items are left out, because a trait dictates the names of its associated types.
pub fn type_names(text: &str) -> Vec<(usize, String)> {
    let mut out = Vec::new();
    for (index, line) in code_only(text).lines().enumerate() {
        let words: Vec<&str> = line.split(|c: char| !c.is_alphanumeric() && c != '_').collect();
        for pair in words.windows(2) {
            let is_alias = pair[0] == "type" && !line.starts_with(' ');
            if is_alias || matches!(pair[0], "struct" | "enum" | "trait") {
                out.push((index + 1, pair[1].to_owned()));
            }
        }
    }
    out
}

#[test]
fn finds_paths_outside_comments_and_strings() {
    let text = r##"//! crate::raft::store in a comment
use crate::{
    domain::{types::Lsn as L, plan},
    raft::store,
};
/* crate::http */ pub(crate) use ::openraft::Raft;
const T: &str = "crate::api::x // \" crate::api::y";
const R: &str = r#"crate::api::"z""#;
fn f<'a>(c: char) -> bool { c == '"' || c == '\'' || crate::pb::y::z::<u8>(c) }
"##;
    let found: Vec<_> = paths(text).iter().map(|(line, path)| format!("{line} {path}")).collect();
    assert_eq!(
        found,
        [
            "2 crate::domain::types::Lsn",
            "2 crate::domain::plan",
            "2 crate::raft::store",
            "6 openraft::Raft",
            "9 crate::pb::y::z",
        ]
    );
}

#[test]
fn finds_type_names_but_not_associated_types() {
    let text = "// struct A\npub(crate) struct B<T>(T);\ntype C = u8;\nimpl X for Y {\n    type D = u8;\n}";
    assert_eq!(type_names(text), [(2, "B".to_owned()), (3, "C".to_owned())]);
}
