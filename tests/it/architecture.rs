//! Enforces which modules of `src/` may import which other modules and crates.
//!
//! The table matches the architecture document. An import that is not in it fails here with file
//! and line: change the import, or update the table and the document together.

use std::path::{Path, PathBuf};

/// Each top-level module of `src/`, with the other modules that it may import. An entry also allows
/// everything below it.
const ALLOWED_IMPORTS: &[(&str, &[&str])] = &[
    ("raft", &["domain", "pb", "net", "clock", "watch", "disk"]),
    ("runtime", &["raft::AsyncRuntime", "raft::runtime"]),
    ("service_manager", &[]),
    ("session", &["domain", "pb", "net", "watch"]),
    (
        "controller",
        &["domain", "pb", "net", "session", "raft", "view", "clock", "runtime", "watch"],
    ),
    // `config` only for the database settings.
    (
        "agent",
        &[
            "domain",
            "postgres",
            "guard",
            "session",
            "view",
            "clock",
            "runtime",
            "config",
            "watch",
            "resolver",
            "small_file",
            "disk",
        ],
    ),
    // The process that gives the backup crate the locations of data and repositories.
    (
        "backups",
        &[
            "config",
            "domain",
            "postgres",
            "node::known_secrets",
            "node::current_secrets",
            "convert",
            "small_file",
            "disk",
            "client",
            "pb",
            "api::SOCKET",
        ],
    ),
    // An API client in a separate process. It needs the name of the node's socket.
    ("routing", &["pb", "client", "config", "api::SOCKET", "service_manager"]),
    ("rescue", &["domain", "raft"]),
    ("client", &["pb", "net"]),
    // The domain types, the clock and the store are for offline commands.
    (
        "cli",
        &[
            "pb",
            "convert",
            "client",
            "config",
            "rescue",
            "raft",
            "domain",
            "clock",
            "small_file",
            "disk",
            "backups",
            "postgres",
            "node::known_secrets",
        ],
    ),
    ("telemetry", &["config", "domain"]),
];

/// Checks whether a module is a separate crate. The compiler then enforces the imports in its
/// manifest.
fn is_crate(part: &str) -> bool {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("src").join(part).join("Cargo.toml").exists()
}

/// Modules that may import anything: the wiring and the binaries.
const UNRESTRICTED: &[&str] = &["node", "stop", "bin", "lib"];

/// Modules that may use generated protobuf types. `pb` defines them and `convert` maps them to
/// domain types; the others send or serve RPCs.
const GENERATED: &[&str] =
    &["pb", "api", "raft", "session", "controller", "client", "cli", "routing", "backups"];

/// External crates and the only modules that may use them, so that a change in one stays contained.
const OWNERS: &[(&str, &[&str])] = &[
    ("openraft", &["raft"]),
    ("openraft_rt_tokio", &["raft", "node"]),
    ("rocksdb", &["raft"]),
    // The proxy's tests act as clients.
    ("tokio_postgres", &["postgres", "proxy", "backup"]),
    ("prost", GENERATED),
    ("tonic_prost", GENERATED),
    ("toml", &["config", "cli"]),
    ("clap", &["cli", "bin"]),
    ("clap_complete", &["cli"]),
    ("clap_mangen", &["cli"]),
];

/// A path used in a source file, and its location.
struct PathUse {
    part: String,
    at: String,
    path: String,
}

fn sources(dir: &Path, out: &mut Vec<PathBuf>) {
    let mut entries: Vec<_> = std::fs::read_dir(dir).unwrap().map(|e| e.unwrap().path()).collect();
    entries.sort();
    for path in entries {
        if path.is_dir() {
            sources(&path, out);
        } else if path.extension().is_some_and(|e| e == "rs") {
            out.push(path);
        }
    }
}

/// Blanks comments and string contents, preserving line numbers. Handles raw strings and character
/// literals as far as this code base uses them.
fn code_only(text: &str) -> String {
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

/// Returns every path containing `::` in a file, in `use` or in code, with its line.
fn paths_in_file(file: &Path, src: &Path) -> Vec<PathUse> {
    let relative = file.strip_prefix(src).unwrap();
    let part = relative.components().next().unwrap().as_os_str().to_string_lossy();
    let part = part.trim_end_matches(".rs").to_owned();
    let code = code_only(&std::fs::read_to_string(file).unwrap());
    let mut out = Vec::new();
    let mut push = |offset: usize, path: String| {
        let line = code[..offset].matches('\n').count() + 1;
        let at = format!("src/{}:{line}", relative.display());
        out.push(PathUse { part: part.clone(), at, path });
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

/// Returns the paths used in all source files.
fn all_paths() -> Vec<PathUse> {
    let src = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut files = Vec::new();
    sources(&src, &mut files);
    assert!(files.len() > 10, "the sources are not where they are looked for");
    files.iter().flat_map(|f| paths_in_file(f, &src)).collect()
}

fn allowed(entry: &str, target: &str) -> bool {
    target == entry || target.strip_prefix(entry).is_some_and(|rest| rest.starts_with("::"))
}

/// Returns a message if `named` violates the import table.
fn import_violation(named: &PathUse) -> Option<String> {
    let target =
        named.path.strip_prefix("crate::").or_else(|| named.path.strip_prefix("quorate::"))?;
    let PathUse { part, at, .. } = named;
    if UNRESTRICTED.contains(&part.as_str()) || allowed(part, target) || is_crate(part) {
        return None;
    }
    let Some((_, may)) = ALLOWED_IMPORTS.iter().find(|(p, _)| p == part) else {
        return Some(format!("{at}: {part} is not in the table of imports"));
    };
    let fine = may.iter().any(|entry| allowed(entry, target));
    (!fine).then(|| {
        format!(
            "{at}: {part} names {target}, and may name {} only",
            [&["itself"], *may].concat().join(", ")
        )
    })
}

fn crate_of(path: &str) -> &str {
    path.split("::").next().unwrap_or(path)
}

#[test]
fn imports_match_the_table() {
    let wrong: Vec<String> = all_paths().iter().filter_map(import_violation).collect();
    assert!(wrong.is_empty(), "against the table of imports:\n{}", wrong.join("\n"));
}

#[test]
fn super_does_not_escape_a_top_level_module() {
    // From a direct child of a top-level module, `super` reaches that module. One more reaches the
    // crate root, which would bypass the table.
    let src = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let wrong: Vec<String> = all_paths()
        .iter()
        .filter(|n| {
            let file = n.at.rsplit_once(':').map_or("", |(file, _)| file);
            let file = src.join(file.trim_start_matches("src/"));
            let relative = file.strip_prefix(&src).unwrap();
            let mut depth = relative.components().count();
            if relative.ends_with("mod.rs") {
                depth -= 1;
            }
            // One level of inline `mod tests` may be in between.
            n.path.split("::").take_while(|p| *p == "super").count() > depth
        })
        .map(|n| format!("{}: {}", n.at, n.path))
        .collect();
    assert!(wrong.is_empty(), "super leaves the part:\n{}", wrong.join("\n"));
}

/// The external crates that `domain` may use are listed in its manifest.
#[test]
fn the_domain_is_pure() {
    let wrong: Vec<String> = all_paths()
        .iter()
        // Its tests read the number of iterations from the environment.
        .filter(|n| n.part == "domain" && !n.at.contains("_test.rs:") && impure(&n.path))
        .map(|n| format!("{}: {}", n.at, n.path))
        .collect();
    assert!(wrong.is_empty(), "the domain names what it may not:\n{}", wrong.join("\n"));
}

/// Checks for parts of `std` that access time, files, the network or the process, or that iterate
/// in random order.
fn impure(path: &str) -> bool {
    const IMPURE: &[&str] = &[
        "std::fs",
        "std::net",
        "std::process",
        "std::thread",
        "std::env",
        "std::io",
        "std::os",
        "std::time::Instant",
        "std::time::SystemTime",
        "std::collections::HashMap",
        "std::collections::HashSet",
    ];
    IMPURE.iter().any(|p| allowed(p, path))
}

#[test]
fn restricted_crates_are_used_only_by_their_owners() {
    let wrong: Vec<String> = all_paths()
        .iter()
        .filter_map(|n| {
            let (name, owners) = OWNERS.iter().find(|(c, _)| *c == crate_of(&n.path))?;
            let fine = owners.contains(&n.part.as_str());
            (!fine).then(|| format!("{}: {} belongs to {}", n.at, name, owners.join(", ")))
        })
        .collect();
    assert!(wrong.is_empty(), "crates outside their owners:\n{}", wrong.join("\n"));
}

#[test]
fn generated_types_stay_at_the_edges() {
    let wrong: Vec<String> = all_paths()
        .iter()
        .filter(|n| n.path.starts_with("crate::pb") || n.path.starts_with("quorate::pb"))
        .filter(|n| {
            !GENERATED.contains(&n.part.as_str()) && !UNRESTRICTED.contains(&n.part.as_str())
        })
        .map(|n| format!("{}: {}", n.at, n.path))
        .collect();
    assert!(wrong.is_empty(), "generated types outside the edges:\n{}", wrong.join("\n"));
}

#[test]
fn scanner_finds_paths_outside_comments_and_strings() {
    let dir = tempfile::tempdir().unwrap();
    let part = dir.path().join("agent");
    std::fs::create_dir(&part).unwrap();
    let file = part.join("x.rs");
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
    std::fs::write(&file, text).unwrap();
    let found = paths_in_file(&file, dir.path());
    let found: Vec<_> = found.iter().map(|n| format!("{} {}", n.at, n.path)).collect();
    assert_eq!(
        found,
        [
            "src/agent/x.rs:2 crate::domain::types::Lsn",
            "src/agent/x.rs:2 crate::domain::plan",
            "src/agent/x.rs:2 crate::raft::store",
            "src/agent/x.rs:6 openraft::Raft",
            "src/agent/x.rs:9 crate::pb::y::z",
        ]
    );
    let wrong: Vec<_> =
        paths_in_file(&file, dir.path()).iter().filter_map(import_violation).collect();
    assert_eq!(wrong.len(), 2, "{wrong:?}");
    assert!(wrong[0].starts_with("src/agent/x.rs:2: agent names raft::store"), "{wrong:?}");
}
