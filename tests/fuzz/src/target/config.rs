//! Fuzz target for the configuration file. Any text is either rejected with reasons or yields a
//! usable configuration.

use std::path::Path;

use quorate_config::{Config, Error};
use quorate_domain::invariants::spec_problem;
use quorate_postgres::conf::check_operator;

use crate::{alloc, postgresql};

/// The input is the file's contents.
pub fn run(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    let file = Path::new("/etc/quorate/hanode.toml");
    let bytes_max = 256 * 1024 + 512 * text.len();
    let read = alloc::within(bytes_max, "a configuration", || Config::parse(text, file));
    match read {
        Ok(config) => accepted(text, file, &config),
        Err(error) => refused(&error),
    }
}

/// Checks that an error names the key and gives a hint, and that the input cannot inject line
/// breaks.
fn refused(error: &Error) {
    let told = error.to_string();
    assert!(told.contains("hanode.toml") && told.contains("To mend it: "), "{told:?}");
    assert!(!told.chars().any(|c| c.is_control() && c != '\n'), "{told:?}");
    let problems = error.problems();
    assert_eq!(problems.is_empty(), matches!(error, Error::Syntax { .. }), "{told:?}");
    for problem in problems {
        let told = problem.to_string();
        assert!(!problem.key.is_empty() && !problem.problem.is_empty(), "{problem:?}");
        assert!(!problem.mend.is_empty(), "{problem:?}");
        assert!(told.contains(&problem.key) && told.contains(&problem.value), "{problem:?}");
        assert!(!told.chars().any(char::is_control), "{problem:?}");
    }
}

fn accepted(text: &str, file: &Path, config: &Config) {
    let table: toml::Table = text.parse().expect("it was read as TOML");
    let again = Config::parse(&table.to_string(), file).expect("the same in another form");
    assert_eq!(again, *config);
    for cluster in config.clusters.values() {
        // Later stages must not reject what the parser accepted. That would show only when the
        // cluster fails to start.
        assert_eq!(spec_problem(cluster), None, "{cluster:?}");
        for line in &cluster.hba {
            assert_eq!(
                postgresql::hba_problem(line),
                Ok(()),
                "accepted by the configuration: {line}"
            );
        }
        assert_eq!(check_operator(&cluster.parameters), Ok(()), "{:?}", cluster.parameters);
    }
    for member in &config.members {
        assert!(config.clusters.contains_key(&member.cluster));
        assert!(member.data_dir.is_absolute() && member.socket_dir.is_absolute());
        let address = member.address.to_string();
        assert_eq!(address.parse().as_ref(), Ok(&member.address), "{address}");
    }
}
