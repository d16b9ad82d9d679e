//! Tests that `hactl init` and `[cluster.sizing]` size a new cluster alike.

use std::path::Path;
use std::process::Command;

use quorate_config::Config;

/// Returns the file of a node, or the error.
fn init(flags: &str) -> Result<String, String> {
    let dir = tempfile::tempdir().unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_hactl"));
    command.args(["init", "--node=n1=127.0.0.1", "--proxy", "--out=out"]).current_dir(dir.path());
    let output = command.args(flags.split_whitespace()).output().unwrap();
    std::fs::read_to_string(dir.path().join("out/n1/hanode.toml"))
        .map_err(|_| String::from_utf8_lossy(&output.stderr).into_owned())
}

fn parse(text: &str) -> Result<Config, String> {
    Config::parse(text, Path::new("/etc/quorate/hanode.toml")).map_err(|error| error.to_string())
}

/// Parses a file that has this `[cluster.sizing]` and no pool sizes.
fn with_section(flags: &str, section: &str) -> Result<Config, String> {
    let text = init(flags)?.replace("pool_size = 20\nservers_max = 25\n", "");
    parse(&text.replace("[[member]]", &format!("[cluster.sizing]\n{section}\n[[member]]")))
}

#[test]
fn the_flags_write_what_the_section_adds() {
    let text = init("--memory=64GB --cpus=16").unwrap();
    for line in ["shared_buffers = \"16GB\"", "pool_size = 32", "\"pg_stat_statements\""] {
        assert!(text.contains(line), "{line}: {text}");
    }
    for section in ["memory = '64Gi'\ncpus = '15500m'", "memory = 68719476736\ncpus = 15.5"] {
        assert_eq!(with_section("", section), parse(&text));
    }
    for (flag, wal) in [("--storage=5G", "476MB"), ("--wal-segsize=1024", "2GB")] {
        let text = init(&format!("--memory=1.5Gi {flag}")).unwrap();
        assert!(text.contains(&format!("max_wal_size = {wal:?}")), "{text}");
    }
    for flags in ["--memory=64", "--memory=64m", "--memory=1,5GB", "--memory=1GB --cpus=0"] {
        assert!(init(flags).unwrap_err().contains("such as"), "{flags}");
    }
    assert!(with_section("", "cpus = 2").unwrap_err().contains("sizing.memory"));
}

#[test]
fn configured_and_adopted_parameters_are_never_overridden() {
    let section = "memory = '64GB'\n[cluster.parameters]\nMax_Connections = 40";
    let config = with_section("", section).unwrap();
    assert_eq!(config.clusters.values().next().unwrap().parameters["max_connections"], "40");
    assert_eq!(config.proxy.unwrap().pool.servers_max, Some(10));
    let adopt = "--adopt --data-dir=/data";
    assert!(init(&format!("{adopt} --memory=64GB")).unwrap_err().contains("would override"));
    assert!(with_section(adopt, "memory = '64GB'").unwrap_err().contains("would override"));
}
