//! Checks the documentation against the actual commands, parameters, rules and alarms.

use std::path::{Path, PathBuf};

use clap::{CommandFactory, Parser};

use quorate_domain::rule::Rule;
use quorate_domain::spec::{FORMERLY_CONFIGURABLE, MANAGED_SETTINGS};
use quorate_domain::status::doctor;

use crate::{Cli, failure};

/// Returns the path and text of the README and of every page under `docs/`.
fn pages() -> Vec<(PathBuf, String)> {
    let root = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."));
    let mut paths = vec![root.join("README.md")];
    let mut dirs = vec![root.join("docs")];
    while let Some(dir) = dirs.pop() {
        for path in std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
            if path.is_dir() {
                dirs.push(path);
            } else if path.extension().is_some_and(|end| end == "md") {
                paths.push(path);
            }
        }
    }
    paths.sort();
    paths.into_iter().map(|p| (p.clone(), std::fs::read_to_string(&p).unwrap())).collect()
}

fn page(name: &str) -> String {
    let found = pages().into_iter().find(|(path, _)| path.ends_with(name));
    found.unwrap_or_else(|| panic!("{name} is missing")).1
}

/// Splits a line like a shell, as far as the docs need it. Stops at a comment or an output
/// redirection.
fn shell_words(line: &str) -> Vec<String> {
    let mut out = Vec::new();
    let mut word: Option<String> = None;
    let mut quote = None;
    for c in line.chars() {
        match (quote, c) {
            (Some(q), c) if c == q => quote = None,
            (None, '\'' | '"') => {
                quote = Some(c);
                word.get_or_insert_default();
            }
            (None, '#' | '>') if word.is_none() => break,
            (None, c) if c.is_whitespace() => out.extend(word.take()),
            (_, c) => word.get_or_insert_default().push(c),
        }
    }
    out.extend(word);
    // Placeholders that the reader replaces with a number.
    out.iter_mut()
        .filter(|w| matches!(w.as_str(), "ID" | "REVISION"))
        .for_each(|w| *w = "1".into());
    out
}

/// Returns the lines of shell code blocks that start with `hactl`.
fn block_commands(text: &str) -> Vec<String> {
    let mut block = false;
    let mut found = Vec::new();
    for line in text.lines().map(str::trim) {
        if line.contains("```") {
            block = line.ends_with("```sh");
        } else if block && line.starts_with("hactl ") {
            found.push(line.to_owned());
        }
    }
    found
}

/// Returns inline `hactl ...` commands, which may omit required arguments.
fn inline_commands(text: &str) -> Vec<String> {
    let one_line = text.replace('\n', " ");
    let spans = one_line.split('`').skip(1).step_by(2).map(str::trim);
    spans.filter(|s| s.starts_with("hactl ")).map(str::to_owned).collect()
}

/// Fails the test with all documentation problems at once, so that one run shows them.
fn assert_no_problems(problems: &[String]) {
    assert!(
        problems.is_empty(),
        "{} documentation problems:\n{}",
        problems.len(),
        problems.join("\n")
    );
}

#[test]
fn every_documented_command_parses() {
    let mut count = 0;
    let mut problems: Vec<String> = Vec::new();
    for (path, text) in pages() {
        let mut refuse = |line: &str, error: clap::Error| {
            let error = error.to_string();
            let reason = error.lines().next().unwrap_or_default().to_owned();
            problems.push(format!("{}: {line}: {reason}", path.display()));
        };
        for line in block_commands(&text) {
            count += 1;
            if let Err(error) = Cli::try_parse_from(shell_words(&line)) {
                refuse(&line, error);
            }
        }
        for line in inline_commands(&text.replace("```", "")) {
            count += 1;
            // Check only that the given words exist: with `--help`, missing arguments are not an
            // error.
            let before = line.split(" -- ").next().unwrap_or(&line).replace("...", "");
            let mut args = shell_words(&before);
            args.push("--help".to_owned());
            match Cli::try_parse_from(args) {
                Err(e) if e.kind() == clap::error::ErrorKind::DisplayHelp => {}
                Err(error) => refuse(&line, error),
                Ok(_) => panic!("{line}: --help was ignored"),
            }
        }
    }
    assert!(count > 100, "only {count} commands were found");
    assert_no_problems(&problems);
}

#[test]
fn the_help_and_the_reference_list_every_exit_code() {
    let help = Cli::command().render_long_help().to_string();
    let reference = page("reference/commands.md");
    for (code, meaning) in failure::EXIT_CODES {
        assert!(help.contains(&format!("  {code}  {meaning}")), "{help}");
        assert!(reference.contains(&format!("| {code} | {meaning} |")), "{code} in commands.md");
    }
}

#[test]
fn every_alarm_and_notice_is_documented() {
    let source = include_str!("../../domain/state/alarm.rs");
    let names = |enum_name: &str| -> Vec<String> {
        let arms = source.lines().filter(|l| l.trim().starts_with(&format!("{enum_name}::")));
        arms.filter_map(|l| Some(l.split_once("=> \"")?.1.split('"').next()?.to_owned())).collect()
    };
    let trouble = page("troubleshooting.md");
    let (alarms, notices) = (names("AlarmCode"), names("NoticeCode"));
    assert!(alarms.len() >= 27 && notices.len() >= 19, "{alarms:?} {notices:?}");
    for name in alarms {
        assert!(trouble.contains(&format!("| `{name}` |")), "alarm {name} in troubleshooting.md");
    }
    for name in notices {
        assert!(trouble.contains(&format!("`{name}`")), "notice {name} in troubleshooting.md");
    }
}

#[test]
fn every_rule_is_documented() {
    let trouble = page("troubleshooting.md");
    let missing = Rule::ALL.iter().filter(|rule| !trouble.contains(&format!("`{}`", rule.name)));
    assert_no_problems(
        &missing
            .map(|rule| format!("rule {} in troubleshooting.md", rule.name))
            .collect::<Vec<_>>(),
    );
    // Conversely, the first column of the rule tables must list only existing rules.
    let tables = trouble.split("## Messages of hactl explain").nth(1).unwrap();
    let names = tables.lines().filter_map(|line| line.strip_prefix("| `")?.split(" |").next());
    let unknown = names.flat_map(|cell| cell.trim_end_matches('`').split("`, `"));
    let unknown = unknown.filter(|name| Rule::ALL.iter().all(|rule| rule.name != *name));
    assert_no_problems(
        &unknown.map(|name| format!("{name} in troubleshooting.md is no rule")).collect::<Vec<_>>(),
    );
}

#[test]
fn every_doctor_check_is_documented() {
    let trouble = page("troubleshooting.md");
    let missing = doctor::CHECK_NAMES.iter().filter(|name| !trouble.contains(&format!("`{name}`")));
    assert_no_problems(
        &missing.map(|name| format!("check {name} in troubleshooting.md")).collect::<Vec<_>>(),
    );
}

#[test]
fn every_managed_parameter_is_documented() {
    let reference = page("reference.md");
    let all =
        MANAGED_SETTINGS.iter().chain(FORMERLY_CONFIGURABLE.iter().map(|(setting, _)| setting));
    let missing = all.filter(|setting| !reference.contains(&format!("`{}`", setting.name)));
    assert_no_problems(
        &missing.map(|s| format!("setting {} in reference.md", s.name)).collect::<Vec<_>>(),
    );
}

#[test]
fn documented_scripts_have_valid_syntax() {
    let mut problems = Vec::new();
    for (path, text) in pages() {
        for block in text.split("```sh\n").skip(1).filter_map(|rest| rest.split("```").next()) {
            let checked = std::process::Command::new("sh").args(["-n", "-c", block]).output();
            let checked = checked.unwrap();
            if !checked.status.success() {
                let reason = String::from_utf8_lossy(&checked.stderr).into_owned();
                problems.push(format!("{}: {reason}{block}", path.display()));
            }
        }
    }
    assert_no_problems(&problems);
}

#[test]
fn internal_links_resolve() {
    let anchor = |heading: &str| -> String {
        let text = heading.trim_start_matches('#').trim().to_lowercase();
        let kept = text.chars().filter(|c| c.is_alphanumeric() || matches!(c, ' ' | '-' | '_'));
        kept.map(|c| if c == ' ' { '-' } else { c }).collect()
    };
    let mut problems: Vec<String> = Vec::new();
    for (path, text) in pages() {
        for link in text.split("](").skip(1).filter_map(|rest| rest.split(')').next()) {
            if link.contains("://") {
                continue;
            }
            let (file, part) = link.split_once('#').unwrap_or((link, ""));
            let at = if file.is_empty() { path.clone() } else { path.parent().unwrap().join(file) };
            let heading = |l: &str| l.starts_with('#') && anchor(l) == part;
            let target = || std::fs::read_to_string(&at).unwrap_or_default();
            if !at.exists() || (!part.is_empty() && !target().lines().any(heading)) {
                problems.push(format!("{}: {link}", path.display()));
            }
        }
    }
    assert_no_problems(&problems);
}
