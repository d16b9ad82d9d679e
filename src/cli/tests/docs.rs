//! Checks the documentation against the actual commands, parameters, rules and alarms.

use std::path::{Path, PathBuf};

use clap::{CommandFactory, Parser};

use quorate_domain::rule::Rule;
use quorate_domain::spec::{FORMERLY_CONFIGURABLE, MANAGED_SETTINGS};
use quorate_domain::status::doctor;

use crate::{Cli, failure};

fn root() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."))
}

/// Returns the path and content of every text file at or under `path`.
fn text_files(path: &Path) -> Vec<(PathBuf, String)> {
    if path.is_dir() {
        let entries = std::fs::read_dir(path).unwrap();
        return entries.flat_map(|entry| text_files(&entry.unwrap().path())).collect();
    }
    let text = String::from_utf8(std::fs::read(path).unwrap());
    text.map(|text| (path.to_owned(), text)).into_iter().collect()
}

/// Returns the path and text of the README and of every page under `docs/`.
fn pages() -> Vec<(PathBuf, String)> {
    let mut files = ["README.md", "docs"].map(|name| text_files(&root().join(name))).concat();
    files.retain(|(path, _)| path.extension().is_some_and(|end| end == "md"));
    files.sort();
    files
}

fn page(name: &str) -> String {
    std::fs::read_to_string(root().join("docs").join(name)).expect(name)
}

fn links(text: &str) -> impl Iterator<Item = &str> {
    text.split("](").skip(1).filter_map(|rest| rest.split(')').next())
}

/// Returns the name and text of the pages that the index lists before the reference.
fn user_pages() -> Vec<(String, String)> {
    let index = page("README.md");
    let (contents, _) = index.split_once("## Reference").unwrap();
    links(contents).map(|name| (name.to_owned(), page(name))).collect()
}

/// Returns the user pages and the reference.
fn manual_pages() -> Vec<(String, String)> {
    let reference = text_files(&root().join("docs/reference")).into_iter();
    let named = reference
        .map(|(path, text)| (format!("reference/{}", path.file_name().unwrap().display()), text));
    user_pages().into_iter().chain(named).collect()
}

fn anchor(heading: &str) -> String {
    let text = heading.trim_start_matches('#').trim().to_lowercase();
    let kept = text.chars().filter(|c| c.is_alphanumeric() || matches!(c, ' ' | '-' | '_'));
    kept.map(|c| if c == ' ' { '-' } else { c }).collect()
}

/// Checks whether a link in the file `from` leads to a file, and to a heading if it names one.
fn resolves(from: &Path, link: &str) -> bool {
    let (file, part) = link.split_once('#').unwrap_or((link, ""));
    let target = if file.is_empty() { from.to_owned() } else { from.with_file_name(file) };
    let is_heading = |line: &str| line.starts_with('#') && anchor(line) == part;
    target.exists()
        && (part.is_empty() || std::fs::read_to_string(&target).unwrap().lines().any(is_heading))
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
    let reference = page("reference/alarms.md");
    let (alarms, notices) = (names("AlarmCode"), names("NoticeCode"));
    assert!(alarms.len() >= 27 && notices.len() >= 19, "{alarms:?} {notices:?}");
    for name in alarms {
        assert!(reference.contains(&format!("| `{name}` |")), "alarm {name} in alarms.md");
    }
    for name in notices {
        assert!(reference.contains(&format!("`{name}`")), "notice {name} in alarms.md");
    }
}

#[test]
fn every_rule_is_documented() {
    let reference = page("reference/rules.md");
    let missing = Rule::ALL.iter().filter(|rule| !reference.contains(&format!("`{}`", rule.name)));
    assert_no_problems(
        &missing.map(|rule| format!("rule {} in rules.md", rule.name)).collect::<Vec<_>>(),
    );
    // Conversely, the first column of the rule tables must list only existing rules.
    let tables = reference.split("## Messages of hactl explain").nth(1).unwrap();
    let names = tables.lines().filter_map(|line| line.strip_prefix("| `")?.split(" |").next());
    let unknown = names.flat_map(|cell| cell.trim_end_matches('`').split("`, `"));
    let unknown = unknown.filter(|name| Rule::ALL.iter().all(|rule| rule.name != *name));
    assert_no_problems(
        &unknown.map(|name| format!("{name} in rules.md is no rule")).collect::<Vec<_>>(),
    );
}

#[test]
fn every_doctor_check_is_documented() {
    let reference = page("reference/alarms.md");
    let missing =
        doctor::CHECK_NAMES.iter().filter(|name| !reference.contains(&format!("`{name}`")));
    assert_no_problems(
        &missing.map(|name| format!("check {name} in alarms.md")).collect::<Vec<_>>(),
    );
}

#[test]
fn every_managed_parameter_is_documented() {
    let reference = page("reference/configuration.md");
    let all =
        MANAGED_SETTINGS.iter().chain(FORMERLY_CONFIGURABLE.iter().map(|(setting, _)| setting));
    let missing = all.filter(|setting| !reference.contains(&format!("`{}`", setting.name)));
    assert_no_problems(
        &missing.map(|s| format!("setting {} in configuration.md", s.name)).collect::<Vec<_>>(),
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
    let mut problems = Vec::new();
    for (path, text) in pages() {
        let broken = links(&text).filter(|link| !link.contains("://") && !resolves(&path, link));
        problems.extend(broken.map(|link| format!("{}: {link}", path.display())));
    }
    assert_no_problems(&problems);
}

#[test]
fn links_in_messages_and_alerts_resolve() {
    let sources = ["src", "proto", "packaging", "scripts", "cluster-configs", "examples"];
    let mut count = 0;
    let mut problems = Vec::new();
    for (path, text) in sources.iter().flat_map(|dir| text_files(&root().join(dir))) {
        for (at, _) in text.match_indices("docs/") {
            let is_end = |c: char| !c.is_ascii_alphanumeric() && !"/.#_-".contains(c);
            let link = text[at..].split(is_end).next().unwrap().trim_end_matches('.');
            if !link.contains(".md") {
                continue;
            }
            // A message names a section as: "Heading" in PAGE.
            let heading = text[..at].strip_suffix("\" in ").and_then(|s| s.rsplit('"').next());
            let link = heading.map_or(link.to_owned(), |h| format!("{link}#{}", anchor(h)));
            count += 1;
            if !resolves(&root().join("README.md"), &link) {
                problems.push(format!("{}: {link}", path.display()));
            }
        }
    }
    assert!(count > 40, "only {count} links were found");
    assert_no_problems(&problems);
}

#[test]
fn pages_that_releases_name_can_be_found() {
    let index = page("README.md");
    let names = include_str!("../../../tests/released/pages.txt").lines();
    let moved = names.filter(|name| !root().join("docs").join(name).exists());
    let lost = moved.filter(|name| !index.contains(&format!("`{name}`")));
    assert_no_problems(&lost.map(|name| format!("the index lacks {name}")).collect::<Vec<_>>());
}

#[test]
fn the_index_lists_every_page() {
    let index = page("README.md");
    let listed: Vec<_> = links(&index).map(|link| root().join("docs").join(link)).collect();
    let paths = pages().into_iter().map(|(path, _)| path);
    let missing = paths.filter(|path| !path.ends_with("README.md") && !listed.contains(path));
    assert_no_problems(&missing.map(|path| path.display().to_string()).collect::<Vec<_>>());
}

#[test]
fn the_manual_is_short() {
    let words: usize = user_pages().iter().map(|(_, text)| text.split_whitespace().count()).sum();
    assert!(words <= 25_000, "the user pages have {words} words: move rare cases to the reference");
}

/// Returns the shell and SQL blocks of a page: the name that `tests/package/manual.sh` uses for
/// each, and the line above it.
fn examples<'a>(page: &str, text: &'a str) -> Vec<(String, &'a str)> {
    let mut found = Vec::new();
    let (mut section, mut count, mut in_block, mut above) = (String::new(), 0, false, "");
    for line in text.lines().map(str::trim) {
        if line.starts_with('#') && !in_block {
            (section, count) = (format!("{}#{}", page.trim_end_matches(".md"), anchor(line)), 0);
        } else if matches!(line, "```sh" | "```sql") {
            count += 1;
            let name = if count > 1 { format!("{section}:{count}") } else { section.clone() };
            found.push((name, above));
        }
        in_block ^= line.starts_with("```");
        above = line;
    }
    found
}

#[test]
fn every_example_is_run_or_says_why_not() {
    let script = std::fs::read_to_string(root().join("tests/package/manual.sh")).unwrap();
    let pages = manual_pages();
    let blocks: Vec<_> = pages.iter().flat_map(|(name, text)| examples(name, text)).collect();
    let is_block_name = |word: &&str| {
        word.split_once('#').is_some_and(|(page, _)| {
            pages.iter().any(|(name, _)| name.trim_end_matches(".md") == page)
        })
    };
    let run: Vec<&str> = script.split([' ', '\n', ';', ')']).filter(is_block_name).collect();
    let gone = run.iter().filter(|name| blocks.iter().all(|(block, _)| block != **name));
    let mut problems: Vec<_> = gone.map(|name| format!("manual.sh: no block {name}")).collect();
    for (name, above) in &blocks {
        let marker = |start: &str| above.strip_prefix(start)?.strip_suffix(" -->");
        let is_tested = marker("<!-- tested by ").is_some_and(|file| root().join(file).is_file());
        if !is_tested && marker("<!-- not run: ").is_none() && !run.contains(&name.as_str()) {
            problems.push(format!("{name}: see \"Examples in the manual\" in docs/develop.md"));
        }
    }
    assert!(blocks.len() > 50, "only {} blocks were found", blocks.len());
    assert_no_problems(&problems);
}

/// The file to which the manual's TOML examples are added.
const NODE_FILE: &str = r#"
control_plane = "north"
secret_file = "/etc/quorate/secret"
node = { name = "n1", roles = ["controller", "agent", "proxy"], listen = "10.0.0.1:7400", data_dir = "/var/lib/quorate" }
raft.node_id = 1
controller = [{ id = 1, name = "n1", address = "10.0.0.1:7400" }]
cluster = [{ name = "main", bootstrap_members = ["n2", "n1", "n3"] }]
member = [{ cluster = "main", name = "n1", address = "10.0.0.1:5432", data_dir = "/srv/main", standby_cluster = true }]
proxy.cluster = [{ name = "main", pool_port = 6434 }]
backup.repository = [{ address = "/mnt/backup" }]
"#;

/// Adds options to a section, or to the first of a list of sections.
fn add_options(base: &mut toml::Value, added: &toml::Value) {
    use toml::Value::{Array, Table};
    match (base, added) {
        (Table(base), Table(added)) => {
            for (key, value) in added {
                add_options(base.entry(key).or_insert(false.into()), value);
            }
        }
        (Array(base), Table(_)) => add_options(&mut base[0], added),
        (Array(base), Array(added)) if added.len() == 1 => add_options(&mut base[0], &added[0]),
        (base, _) => *base = added.clone(),
    }
}

#[test]
fn configuration_examples_are_valid() {
    let parse = |example: &str, section: &[&str]| {
        let [mut file, mut added] =
            [NODE_FILE, example].map(|text| toml::Value::Table(text.parse().expect(text)));
        for name in section.iter().rev() {
            added = toml::Table::from_iter([(name.to_string(), added)]).into();
        }
        add_options(&mut file, &added);
        quorate_config::Config::parse(&toml::to_string(&file).unwrap(), Path::new("/hanode.toml"))
    };
    // The text around an example may name its section.
    let problem = |example: &str| {
        let sections = [&[][..], &["cluster"], &["member"], &["proxy", "cluster"]].into_iter();
        let errors = sections.map(|section| Some(parse(example, section).err()?.to_string()));
        errors.collect::<Option<Vec<_>>>().map(|errors| format!("{example}{}", errors.join("\n")))
    };
    assert_eq!(problem(""), None);
    assert!(problem("[proxy]\npool_sise = 2").is_some());
    let pages = manual_pages();
    let blocks = pages.iter().flat_map(|(_, text)| text.split("```toml\n").skip(1));
    assert_no_problems(
        &blocks.filter_map(|rest| problem(rest.split("```").next()?)).collect::<Vec<_>>(),
    );
}
