//! Checks the option tables against the parser and the reference page.

use std::collections::BTreeSet;
use std::path::Path;

use toml::{Table, Value};

use super::{DefaultValue, FileKind, OptionInfo, SECTIONS, SectionInfo, Type, reference_page};
use crate::parse::units::BaseUnit;
use crate::{Config, ConfigProblem, Error, ProxyHostConfig, RestoreHostConfig};

/// A valid node file that has every section and sets no option with a fixed default.
const NODE_FILE: &str = r#"
control_plane = "demo"
secret_file = "/secret"
tls = { cert = "/cert", key = "/key" }
raft = { node_id = 1 }
controller = [{ id = 1, name = "n1", address = "10.0.0.1:7400" }]
[node]
name = "n1"
roles = ["controller", "agent", "proxy"]
listen = "10.0.0.1:7400"
data_dir = "/node"
[http]
[timing]
[hooks]
[[cluster]]
name = "main"
bootstrap_members = ["a", "b", "c"]
initdb = {}
sizing = {}
role = [{ name = "app" }]
database = [{ name = "app" }]
[[member]]
cluster = "main"
name = "a"
address = "10.0.0.1:5432"
data_dir = "/a"
[proxy]
cluster = [{ name = "main", rw_port = 6432 }]
pool = [{ user = "app", pool_size = 5 }]
[backup]
repository = [{ address = "s3://bucket", credentials = "instance" }]
"#;

/// Additional member options for the tests of `[member.stream]`.
const STREAM: &str = r#"
standby_cluster = true
stream = { from = ["10.1.0.1:5432"], user = "dr", password_file = "/dr" }
"#;

const PROXY_FILE: &str = r#"
endpoints = ["10.0.0.1:7400"]
authority = "certificate"
proxy = { cluster = [{ name = "main", rw_port = 6432 }] }
"#;

const BACKUP_FILE: &str = "backup = { repository = [{ address = \"/backup\" }] }";

#[derive(Debug, PartialEq)]
enum Parsed {
    Node(Box<Config>),
    Proxy(Box<ProxyHostConfig>),
    Backup(Box<RestoreHostConfig>),
}

type Outcome = Result<Parsed, Vec<ConfigProblem>>;

fn value(toml: &str) -> Value {
    format!("value = {toml}").parse::<Table>().unwrap().remove("value").unwrap()
}

fn table_at<'a>(root: &'a mut Table, path: &str) -> &'a mut Table {
    path.split('.').filter(|part| !part.is_empty()).fold(root, |table, part| {
        match table.get_mut(part).unwrap() {
            Value::Array(items) => items[0].as_table_mut().unwrap(),
            other => other.as_table_mut().unwrap(),
        }
    })
}

/// Parses a valid file after `edit` has changed the table of `section` in it.
fn parse_edited(section: &SectionInfo, edit: impl FnOnce(&mut Table)) -> Outcome {
    let text = match section.file {
        FileKind::Node => NODE_FILE,
        FileKind::Proxy => PROXY_FILE,
        FileKind::Backup => BACKUP_FILE,
    };
    let mut root: Table = text.parse().unwrap();
    if section.path == "member.stream" {
        table_at(&mut root, "member").extend(STREAM.parse::<Table>().unwrap());
    }
    edit(table_at(&mut root, section.path));
    let (text, file) = (toml::to_string(&root).unwrap(), Path::new("/etc/quorate/file.toml"));
    let parsed = match section.file {
        FileKind::Node => Config::parse(&text, file).map(|c| Parsed::Node(c.into())),
        FileKind::Proxy => {
            ProxyHostConfig::parse(&text, file).map(|c| Parsed::Proxy(c.unwrap().into()))
        }
        FileKind::Backup => {
            let file = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(file.path(), text).unwrap();
            RestoreHostConfig::load(file.path()).map(|c| Parsed::Backup(c.unwrap().into()))
        }
    };
    parsed.map_err(|error| match error {
        Error::Invalid { problems, .. } => problems,
        other => panic!("{other}"),
    })
}

fn parse_with(section: &SectionInfo, name: &str, toml: &str) -> Outcome {
    parse_edited(section, |table| _ = table.insert(name.to_owned(), value(toml)))
}

fn all_options() -> impl Iterator<Item = (&'static SectionInfo, &'static OptionInfo)> {
    SECTIONS.iter().flat_map(|section| section.options.iter().map(move |option| (section, option)))
}

fn section_at(path: &str) -> &'static SectionInfo {
    SECTIONS.iter().find(|section| section.path == path).unwrap()
}

fn last_part(key: &str) -> &str {
    key.rsplit('.').next().unwrap()
}

/// Returns the names of the sections directly below `section`.
fn subsections(section: &SectionInfo) -> Vec<&'static str> {
    let child = |other: &'static SectionInfo| {
        let (parent, name) = other.path.rsplit_once('.').unwrap_or(("", other.path));
        (parent == section.path && !name.is_empty()).then_some(name)
    };
    match section.file {
        FileKind::Proxy => vec!["proxy"],
        FileKind::Backup => vec!["backup"],
        // `[member.hooks]` is documented with `[hooks]`.
        FileKind::Node if section.path == "member" => {
            SECTIONS.iter().filter_map(child).chain(["hooks"]).collect()
        }
        FileKind::Node => SECTIONS.iter().filter_map(child).collect(),
    }
}

#[test]
fn parser_and_table_have_the_same_options() {
    for section in SECTIONS {
        // The hint for an unknown option lists every option that the parser asked for.
        let problems = parse_with(section, "no_such_option_at_all", "1").unwrap_err();
        let [problem] = problems.as_slice() else { panic!("{problems:?}") };
        let listed = problem.hint.strip_prefix("valid options in this section are ").unwrap();
        let parser: BTreeSet<_> = listed.split(", ").collect();
        let names = section.options.iter().map(|option| option.name);
        let table: BTreeSet<_> = names.chain(subsections(section)).collect();
        assert_eq!(parser, table, "{}", section.title);
    }
}

#[test]
fn documented_defaults_are_the_real_ones() {
    for (section, option) in all_options() {
        let name = option.name;
        match option.default {
            DefaultValue::Value(toml) => {
                let unset = parse_edited(section, |table| assert!(!table.contains_key(name)));
                assert_eq!(parse_with(section, name, toml), Ok(unset.unwrap()), "{name}");
            }
            DefaultValue::Required => {
                let problems = parse_edited(section, |table| _ = table.remove(name)).unwrap_err();
                assert!(problems.iter().any(|p| last_part(&p.key) == name), "{problems:?}");
            }
            DefaultValue::Unset | DefaultValue::Derived(_) => {}
        }
    }
}

#[test]
fn every_duration_and_size_takes_units() {
    // A sample may be out of range for an option. Both forms must then fail alike.
    let causes = |outcome: Outcome| {
        outcome.map_err(|all| all.into_iter().map(|p| (p.key, p.problem)).collect::<Vec<_>>())
    };
    for (section, option) in all_options() {
        let name = option.name;
        let unit = BaseUnit::from_option_name(name).map(|unit| unit.name);
        let (with_unit, bare) = match (option.kind, unit) {
            (Type::Duration, Some("milliseconds")) => ("'2s'", "2000"),
            (Type::Duration, Some("hours")) => ("'2d'", "48"),
            (Type::Duration, Some("days")) => ("'72h'", "3"),
            (Type::Size, Some("bytes")) => ("'1GB'", "1073741824"),
            (Type::Duration | Type::Size, _) | (_, Some(_)) => panic!("{name}: unit {unit:?}"),
            _ => continue,
        };
        let [with_unit, bare] = [with_unit, bare].map(|v| causes(parse_with(section, name, v)));
        assert_eq!(with_unit, bare, "{name}");
    }
}

#[test]
fn a_duration_is_never_rounded() {
    let problems = parse_with(section_at("backup"), "every_hours", "'30min'").unwrap_err();
    assert_eq!(problems[0].problem, "must be a whole number of hours");
}

#[test]
fn former_names_are_aliases() {
    for (section, option) in all_options() {
        let (name, Some(former)) = (option.name, option.former) else { continue };
        assert_eq!(all_options().filter(|(_, other)| other.name == name).count(), 1, "{name}");
        let (sample, companion) = match (name, option.kind) {
            ("virtual_ip", _) => ("'10.0.0.9/24'", Some(("virtual_ip_interface", "'eth0'"))),
            ("virtual_ip_interface", _) => ("'eth0'", Some(("virtual_ip", "'10.0.0.9/24'"))),
            ("restore_wal_command", _) => ("'x %f %p'", Some(("restore_files_command", "'x'"))),
            (_, Type::Sections) => ("[{ address = '/backup' }]", None),
            (_, Type::Boolean) => ("true", None),
            (_, Type::Integer) => ("1", None),
            (_, Type::Size) => ("'1GB'", None),
            _ => ("'/x'", None),
        };
        let parse = |names: &[&str], toml: &str| {
            parse_edited(section, |table| {
                table.remove(name);
                let entries = names.iter().map(|name| (*name, toml)).chain(companion);
                table.extend(entries.map(|(name, toml)| (name.to_owned(), value(toml))));
            })
        };
        assert_eq!(parse(&[former], sample), Ok(parse(&[name], sample).unwrap()), "{name}");

        let both = parse(&[name, former], sample).unwrap_err();
        let [problem] = both.as_slice() else { panic!("{both:?}") };
        assert!(last_part(&problem.key) == former && problem.problem.contains(name), "{problem}");

        for written in [name, former] {
            let problems = parse(&[written], "1.5").unwrap_err();
            assert!(problems.iter().all(|p| last_part(&p.key) == written), "{problems:?}");
        }
    }
}

#[test]
fn a_misspelled_former_name_suggests_the_standard_name() {
    let problems = parse_with(section_at("cluster"), "early_takover", "true").unwrap_err();
    assert!(problems[0].to_string().ends_with("Hint: did you mean early_failover?"));
}

#[test]
fn later_checks_name_options_as_written() {
    for (sections, name) in [("repository", "ca_file"), ("site", "authority_file")] {
        let problems = parse_edited(section_at("backup"), |backup| {
            let repository = value(&format!("[{{ address = '/backup', {name} = '/ca' }}]"));
            backup.clear();
            backup.insert(sections.to_owned(), repository);
        });
        let problems = problems.unwrap_err();
        assert_eq!(last_part(&problems[0].key), sections);
        assert!(problems[0].problem.contains(name), "{problems:?}");
    }
}

#[test]
fn reference_page_is_current() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference/options.md");
    if std::env::var_os("QUORATE_UPDATE_DOCS").is_some_and(|update| update == "1") {
        std::fs::write(&path, reference_page()).unwrap();
    }
    let is_current = std::fs::read_to_string(&path).unwrap() == reference_page();
    assert!(is_current, "{} is stale; rerun with QUORATE_UPDATE_DOCS=1", path.display());
}
