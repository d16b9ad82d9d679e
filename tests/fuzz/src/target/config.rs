//! Fuzz target for the configuration file. Any text is either rejected with reasons or yields a
//! usable configuration.

use std::path::Path;

use quorate_config::{Config, Error};
use quorate_domain::state::invariants::spec_problem;
use quorate_postgres::config::conf::validate_operator_settings;

use crate::{alloc, pg_parsers};

/// The input is the file's contents.
pub fn run(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    let file = Path::new("/etc/quorate/hanode.toml");
    let bytes_max = 256 * 1024 + 512 * text.len();
    let read = alloc::with_memory_limit(bytes_max, "a configuration", || Config::parse(text, file));
    match read {
        Ok(config) => check_accepted(text, file, &config),
        Err(error) => check_rejected(&error),
    }
}

/// Checks that an error names the key and gives a hint, and that the input cannot inject line
/// breaks.
fn check_rejected(error: &Error) {
    let message = error.to_string();
    assert!(message.contains("hanode.toml") && message.contains("Hint: "), "{message:?}");
    assert!(!message.chars().any(|c| c.is_control() && c != '\n'), "{message:?}");
    let problems = error.problems();
    assert_eq!(problems.is_empty(), matches!(error, Error::Syntax { .. }), "{message:?}");
    for problem in problems {
        let message = problem.to_string();
        assert!(!problem.key.is_empty() && !problem.problem.is_empty(), "{problem:?}");
        assert!(!problem.hint.is_empty(), "{problem:?}");
        assert!(message.contains(&problem.key) && message.contains(&problem.value), "{problem:?}");
        assert!(!message.chars().any(char::is_control), "{problem:?}");
    }
}

fn check_accepted(text: &str, file: &Path, config: &Config) {
    let table: toml::Table = text.parse().expect("an accepted configuration is valid TOML");
    let reparsed =
        Config::parse(&table.to_string(), file).expect("parse the reformatted configuration");
    assert_eq!(reparsed, *config);
    for cluster in config.clusters.values() {
        // Later stages must not reject what the parser accepted. That would show only when the
        // cluster fails to start.
        assert_eq!(spec_problem(cluster), None, "{cluster:?}");
        for line in &cluster.hba {
            assert_eq!(
                pg_parsers::check_hba_line(line),
                Ok(()),
                "accepted by the configuration: {line}"
            );
        }
        assert_eq!(
            validate_operator_settings(&cluster.parameters),
            Ok(()),
            "{:?}",
            cluster.parameters
        );
    }
    for member in &config.members {
        assert!(config.clusters.contains_key(&member.cluster));
        assert!(member.data_dir.is_absolute() && member.socket_dir.is_absolute());
        let address = member.address.to_string();
        assert_eq!(address.parse().as_ref(), Ok(&member.address), "{address}");
    }
}
