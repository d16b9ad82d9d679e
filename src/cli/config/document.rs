//! Converts the cluster configuration to and from the TOML document that operators read and edit.

use std::collections::BTreeSet;
use std::io::{self, IsTerminal as _};

use quorate_api::convert;
use quorate_domain::protocol::lease::LeaseTiming;
use quorate_domain::spec::settings_catalog::edit_distance;
use quorate_domain::state::ClusterSpec;
use quorate_pb::v1;
use toml::{Table, Value};

use crate::failure::Failure;
use crate::render::output::Format;

/// Maximum edit distance at which a misspelled key gets a suggestion.
const EDIT_DISTANCE_MAX: usize = 2;

/// Converts the cluster configuration in an API response to a TOML table.
pub(crate) fn from_response(response: &v1::GetSpecResponse) -> Result<Table, Failure> {
    let unusable = || {
        Failure::refused("the response contains no valid cluster configuration", "upgrade hactl")
    };
    let spec = response.spec.clone().ok_or_else(unusable)?;
    // Earlier releases do not send the timing.
    let has_timing = spec.timing.is_some();
    // Immutable settings are not part of the document.
    let spec = convert::spec_from(spec, &ClusterSpec::new(Vec::new())).map_err(|_| unusable())?;
    let mut document = quorate_config::spec_to_document(&spec);
    if has_timing {
        document
            .insert("timing".to_owned(), quorate_config::timing_to_document(&spec.timing).into());
    }
    Ok(document)
}

/// Chooses between current and former option names for printing the cluster configuration: the
/// current ones on a terminal, and the former ones otherwise, because scripts search for them.
pub(crate) fn for_output(table: Table, format: Format) -> Table {
    match format == Format::Table && io::stdout().is_terminal() {
        true => table,
        false => quorate_config::with_former_spec_keys(table),
    }
}

/// Converts the cluster configuration in an API response to TOML text.
pub(crate) fn text(response: &v1::GetSpecResponse, format: Format) -> Result<String, Failure> {
    to_text(for_output(from_response(response)?, format))
}

/// The timing is written with dotted keys. A `[timing]` section would come last, and capture the
/// lines that existing scripts append to the document.
fn to_text(mut table: Table) -> Result<String, Failure> {
    let mut lines = Vec::new();
    if let Some(Value::Table(timing)) = table.remove("timing") {
        lines.extend(timing.iter().map(|(name, value)| format!("timing.{name} = {value}")));
    }
    lines.push(toml::to_string_pretty(&table).map_err(io::Error::other)?);
    Ok(label_former_keys(&lines.join("\n")))
}

/// Adds a comment with the standard name above each option that has its former name.
fn label_former_keys(text: &str) -> String {
    let label = |line: &str| {
        let key = line.split_once(" = ").map_or("", |(key, _)| key);
        match quorate_config::standard_spec_key(key) {
            standard if standard == key => format!("{line}\n"),
            standard => format!("# {standard}, under its former name:\n{line}\n"),
        }
    };
    text.lines().map(label).collect()
}

/// Parses a cluster configuration from its TOML document. Every problem is reported with its key,
/// its value and a hint.
pub(crate) fn read(
    table: Table,
    cluster: &str,
    members: &BTreeSet<String>,
) -> Result<v1::ClusterSpec, Failure> {
    let unusable = |what: &str| Failure::refused(format!("the response contains {what}"), "");
    let name = cluster.parse().map_err(|_| unusable("an invalid cluster name"))?;
    let members = members.iter().map(|m| m.parse()).collect::<Result<BTreeSet<_>, _>>();
    let members = members.map_err(|_| unusable("an invalid member name"))?;
    // Parsing the whole document reports the problems of this section too.
    let timing = table.get("timing").cloned().map(quorate_config::parse_timing_update);
    let timing = timing.and_then(Result::ok).as_ref().map(convert::timing_update);
    let has_initdb = table.contains_key("initdb");
    let spec = quorate_config::parse_spec_document(table, &name, &members).map_err(|problems| {
        let messages: Vec<String> = problems.iter().map(ToString::to_string).collect();
        Failure::Usage(messages.join("\n       "))
    })?;
    // A document without `[initdb]` keeps the current options.
    let initdb = has_initdb.then(|| convert::initdb(&spec.initdb));
    Ok(v1::ClusterSpec { timing, initdb, ..convert::spec(&spec) })
}

/// Qualifies a key with its table. A bare `work_mem`, which users type first, can only mean
/// `parameters.work_mem`.
fn qualify_key(key: &str) -> Result<String, Failure> {
    let key = quorate_config::standard_spec_key(key.trim());
    // Patroni's path to a parameter. Its other options would pass for an extension's parameters.
    if let Some(option) = key.strip_prefix("postgresql.") {
        return match option.strip_prefix("parameters.") {
            Some(name) => Ok(format!("parameters.{name}")),
            None => Err(Failure::Usage(format!(
                "{key} is a Patroni option: see docs/reference/equivalents.md for its equivalent"
            ))),
        };
    }
    if LeaseTiming::default().options().iter().any(|(name, _)| *name == key) {
        return Ok(format!("timing.{key}"));
    }
    let is_known = |key: &str| quorate_config::spec_keys().any(|known| known == key);
    if let Some(name) = key.strip_prefix("parameters.").filter(|name| is_known(name)) {
        let message =
            format!("{name} is a Quorate option, not a PostgreSQL parameter: omit \"parameters.\"");
        return Err(Failure::Usage(message));
    }
    if quorate_config::options::is_initdb_option(key) {
        return Ok(format!("initdb.{key}"));
    }
    if key.is_empty() || is_known(key.split_once('.').map_or(key, |(table, _)| table)) {
        return Ok(key.to_owned());
    }
    match similar_names(key, quorate_config::spec_keys()) {
        // Treat it as a parameter. PostgreSQL validates those and reports unknown ones.
        near if near.is_empty() => Ok(format!("parameters.{key}")),
        near => Err(Failure::Usage(format!("unknown option {key}; did you mean {near}?"))),
    }
}

/// Returns the known names that are similar to `name`, joined by "or". Empty if there are none.
fn similar_names<'a>(name: &str, known: impl Iterator<Item = &'a str>) -> String {
    let near = known.filter(|k| {
        name.len() > 2 * EDIT_DISTANCE_MAX && edit_distance(name, k) <= EDIT_DISTANCE_MAX
    });
    near.collect::<Vec<_>>().join(" or ")
}

/// Returns the TOML table that holds the dotted `key`, and the last part of the key.
fn parent_table<'a, 'k>(
    table: &'a mut Table,
    key: &'k str,
) -> Result<(&'a mut Table, &'k str), Failure> {
    match key.split_once('.') {
        None => Ok((table, key)),
        // The name of an extension's parameter contains a dot itself.
        Some((section @ ("parameters" | "timing" | "initdb" | "sizing"), name))
            if !name.is_empty() =>
        {
            let inner =
                table.entry(section).or_insert_with(|| Value::Table(Table::new())).as_table_mut();
            let inner =
                inner.ok_or_else(|| Failure::Usage(format!("{section} must be a TOML table")))?;
            Ok((inner, name))
        }
        Some(_) => Err(Failure::Usage(format!(
            "{key}: nested options cannot be set this way; use `hactl config edit`, or \
             parameters.NAME for a PostgreSQL parameter"
        ))),
    }
}

pub(crate) fn set(table: &mut Table, assignment: &str) -> Result<(), Failure> {
    let Some((key, value)) = assignment.split_once('=') else {
        let message =
            format!("{assignment}: expected KEY=VALUE; to reset an option, use --unset KEY");
        return Err(Failure::Usage(message));
    };
    let key = qualify_key(key)?;
    let (inner, name) = parent_table(table, &key)?;
    // Numbers, lists and tables are parsed as TOML. Everything else is a string.
    let parsed = format!("value = {value}").parse::<Table>();
    let parsed = parsed.ok().and_then(|mut t| t.remove("value"));
    let value = parsed.unwrap_or_else(|| Value::String(value.to_owned()));
    inner.insert(name.to_owned(), value);
    Ok(())
}

pub(crate) fn unset(table: &mut Table, key: &str) -> Result<(), Failure> {
    let key = qualify_key(key)?;
    // A timing option that is left out would keep its value, so name its default.
    let mut defaults = quorate_config::timing_to_document(&LeaseTiming::default());
    if key == "timing" {
        table.insert(key, defaults.into());
        return Ok(());
    }
    // So would `failsafe`.
    if key == "failsafe" {
        table.insert(key, true.into());
        return Ok(());
    }
    let (inner, name) = parent_table(table, &key)?;
    if let Some(default) = defaults.remove(name).filter(|_| key.starts_with("timing.")) {
        inner.insert(name.to_owned(), default);
        return Ok(());
    }
    if inner.remove(name).is_some() {
        return Ok(());
    }
    let hint = match similar_names(name, inner.keys().map(String::as_str)) {
        near if near.is_empty() => "see `hactl config show`".to_owned(),
        near => format!("did you mean {near}?"),
    };
    Err(Failure::Usage(format!("{key} is not set; {hint}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table() -> Table {
        "write_quorum = 1\n[parameters]\nwork_mem = \"4MB\"".parse().unwrap()
    }

    #[test]
    fn options_are_set_and_removed() {
        let mut t = table();
        for assignment in [
            "write_quorum=2",
            "work_mem=64MB",
            "parameters.pg_stat_statements.max=5000",
            "parameters.search_path=\"a\", b",
            "hba=[\"host all all all md5\"]",
            "synchronous=priority",
        ] {
            set(&mut t, assignment).unwrap();
        }
        let parameters = t["parameters"].as_table().unwrap();
        assert_eq!(t["write_quorum"].as_integer(), Some(2));
        assert_eq!(parameters["work_mem"].as_str(), Some("64MB"));
        assert_eq!(parameters["pg_stat_statements.max"].as_integer(), Some(5000));
        assert_eq!(parameters["search_path"].as_str(), Some("\"a\", b"));
        assert_eq!(t["hba"].as_array().unwrap().len(), 1);
        assert_eq!(t["synchronous"].as_str(), Some("priority"));
        unset(&mut t, "parameters.work_mem").unwrap();
        assert!(unset(&mut t, "parameters.work_mem").is_err());
        let Err(Failure::Usage(message)) = unset(&mut t, "write_qorum") else { panic!() };
        assert!(message.contains("did you mean write_quorum?"), "{message}");
        let Err(Failure::Usage(message)) = unset(&mut t, "serch_path") else { panic!() };
        assert!(message.ends_with("is not set; did you mean search_path?"), "{message}");
        let Err(Failure::Usage(message)) = set(&mut t, "parameters.failsafe=true") else {
            panic!()
        };
        assert!(message.contains("omit"), "{message}");
        assert!(set(&mut t, "write_quorum").is_err());
        assert!(set(&mut t, "role.app=1").is_err());
    }

    #[test]
    fn an_appended_line_is_a_parameter() {
        let mut t = table();
        set(&mut t, "timing.ttl_ms=5000").unwrap();
        let appended: Table = (to_text(t.clone()).unwrap() + "jit = \"off\"").parse().unwrap();
        assert_eq!(appended["timing"], t["timing"]);
        assert_eq!(appended["parameters"]["jit"].as_str(), Some("off"));
    }

    #[test]
    fn only_the_named_timing_options_are_sent() {
        let members = ["a", "b", "c"].map(str::to_owned).into();
        let sent = |table: &Table| read(table.clone(), "main", &members).unwrap().timing;
        let mut t = table();
        assert_eq!(sent(&t), None);
        set(&mut t, "timing.ttl_ms=10s").unwrap();
        let ttl = v1::TimingSpec { ttl_ms: Some(10_000), ..Default::default() };
        assert_eq!(sent(&t), Some(ttl));
        unset(&mut t, "renew_ms").unwrap();
        assert_eq!(sent(&t), Some(v1::TimingSpec { renew_ms: Some(500), ..ttl }));
        unset(&mut t, "timing").unwrap();
        assert_eq!(sent(&t).unwrap().suspect_ms, Some(2200));
        set(&mut t, "timing.ttl_ms=soon").unwrap();
        assert!(read(t, "main", &members).is_err());
    }

    #[test]
    fn a_bare_setting_is_a_parameter() {
        for (typed, expected) in [
            ("work_mem", "parameters.work_mem"),
            ("jit", "parameters.jit"),
            ("pg_stat_statements.max", "parameters.pg_stat_statements.max"),
            ("parameters.work_mem", "parameters.work_mem"),
            ("write_quorum", "write_quorum"),
            ("hba", "hba"),
            ("locale", "initdb.locale"),
            ("early_takeover", "early_failover"),
            ("postgresql.parameters.work_mem", "parameters.work_mem"),
            ("role.app", "role.app"),
        ] {
            assert_eq!(qualify_key(typed).unwrap(), expected);
        }
    }

    #[test]
    fn patroni_options_are_not_taken_for_parameters() {
        let Err(Failure::Usage(message)) = qualify_key("postgresql.use_pg_rewind") else {
            panic!()
        };
        assert!(message.contains("is a Patroni option"), "{message}");
    }

    #[test]
    fn machine_readable_output_keeps_former_names_and_labels_them() {
        let table = for_output("early_failover = true".parse().unwrap(), Format::Toml);
        let want = "# early_failover, under its former name:\nearly_takeover = true\n";
        assert_eq!(label_former_keys(&toml::to_string_pretty(&table).unwrap()), want);
    }

    #[test]
    fn misspelled_option_gets_suggestion() {
        let Err(Failure::Usage(message)) = qualify_key("writequorum") else { panic!() };
        assert!(
            message.contains("unknown option writequorum; did you mean write_quorum?"),
            "{message}"
        );
    }
}
