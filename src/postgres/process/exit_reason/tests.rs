//! Tests of finding and classifying fatal errors in each server log format.

use super::*;

const MARKER: &str = "quorate:main:a/";

fn parse_text_log(lines: &str) -> Option<FatalError> {
    last_fatal_error(Path::new("postgresql.log"), lines, MARKER)
}

#[test]
fn finds_the_error_that_terminated_the_server() {
    let found = parse_text_log(
        "12:00 [7] quorate:main:a/startup/58P01 FATAL:  directory \"/ts/new\" does not exist\n\
         12:00 [7] quorate:main:a/startup/58P01 HINT:  Create this directory for the tablespace.\n\
         12:00 [7] quorate:main:a/startup/00000 CONTEXT:  WAL redo at 0/3000028\n\
         12:00 [9] quorate:main:a/client backend/57P03 FATAL:  the database system is starting up\n\
         12:00 [9] quorate:main:a/walreceiver/08006 FATAL:  could not connect to the primary server: x\n\
         12:00 [9] quorate:main:a/some extension/XX000 FATAL:  x\n\
         12:00 [1] quorate:main:a/postmaster/00000 LOG:  aborting startup\n",
    )
    .unwrap();
    assert_eq!((found.process.as_str(), found.code.as_str()), ("startup", "58P01"));
    assert!(
        found.text.ends_with("does not exist; HINT:  Create this directory for the tablespace.")
    );
    assert!(
        !found.proves_data_damage(),
        "a directory missing on this host does not prove data damage"
    );
}

#[test]
fn connection_errors_without_sqlstate_are_recognized_by_text() {
    for line in [
        "FATAL:  the database system is starting up",
        "FATAL:  terminating connection due to administrator command",
        "FATAL:  database \"x\" does not exist",
        "FATAL:  role \"x\" does not exist",
        "FATAL:  could not connect to the primary server: connection refused",
        "FATAL:  streaming replication receiver \"x\" could not connect to the primary server: x",
        "LOG:  FATAL is no level here",
    ] {
        assert_eq!(parse_text_log(line), None, "{line}");
    }
    let found =
        parse_text_log("[1] FATAL:  directory \"/ts/ä\" does not exist\n\tsecond line").unwrap();
    assert_eq!(found.text, "directory \"/ts/ä\" does not exist second line");
    assert_eq!(
        parse_text_log("PANIC:  could not locate a valid checkpoint record").unwrap().code,
        ""
    );
}

#[test]
fn csv_and_json_logs_are_parsed() {
    let csv = concat!(
        "in the middle of, \"a line\"\n",
        "2026-12-18 10:00:00.1 UTC,,,7,,6f.7,3,,2026-12-18 10:00:00 UTC,,0,PANIC,XX001,",
        "\"replication slot file \"\"pg_replslot/x/state\"\" has\nwrong magic number\",\"one, two\",",
        ",,,,,,,\"\",\"startup\",,0\n",
        "2026-12-18 10:00:00.2 UTC,,,1,,6f.1,3,,2026-12-18 10:00:00 UTC,,0,LOG,00000,\"x\",,,,,,,,,\"\",",
        "\"postmaster\",,0\n"
    );
    let json = "cut off\"}\n{\"error_severity\":\"PANIC\",\"state_code\":\"XX001\",\"message\":\"replication \
                slot file \\\"pg_replslot/x/state\\\" has\\nwrong magic number\",\"detail\":\"one, two\",\
                \"backend_type\":\"startup\"}\n{\"error_severity\":\"LOG\",\"message\":\"x\"}\n";
    for (name, content) in [("a.csv", csv), ("a.json", json)] {
        let found =
            last_fatal_error(Path::new(name), content, MARKER).unwrap_or_else(|| panic!("{name}"));
        let text = "replication slot file \"pg_replslot/x/state\" has wrong magic number; \
                    DETAIL:  one, two";
        assert_eq!(found.text, text, "{name}");
        assert_eq!((found.code.as_str(), found.process.as_str()), ("XX001", "startup"), "{name}");
        assert!(!found.proves_data_damage(), "{name}: the file may belong to another server");
    }
}

#[test]
fn log_prefix_contains_the_member_marker() {
    let (cluster, member) = (ClusterName::new("main").unwrap(), MemberName::new("a").unwrap());
    assert_eq!(log_marker(&cluster, &member), MARKER);
    assert!(diagnostic_log_prefix(&cluster, &member).contains(MARKER));
    let other_member_line = "[1] quorate:main:b/startup/XX001 PANIC:  x";
    assert!(!parse_text_log(other_member_line).unwrap().proves_data_damage());
    assert!(parse_text_log(&other_member_line.replace(":b/", ":a/")).unwrap().proves_data_damage());
}

#[test]
fn only_conclusive_errors_prove_data_damage() {
    let error = |process: &str, code: &str, text: &str| FatalError {
        text: text.to_owned(),
        code: code.to_owned(),
        process: process.to_owned(),
        has_marker: true,
    };
    for (process, code, message) in [
        ("startup", "XX000", "could not locate a valid checkpoint record"),
        (
            "startup",
            "58P01",
            "could not access status of transaction 7; DETAIL:  Could not open file \"pg_xact/0000\": No such file or directory.",
        ),
        ("postmaster", "XX001", "x"),
    ] {
        assert!(error(process, code, message).proves_data_damage(), "{message}");
    }
    for (process, code, message) in [
        ("", "", "could not locate a valid checkpoint record"),
        ("postmaster", "XX000", "could not map anonymous shared memory"),
        ("postmaster", "F0000", "could not load server certificate file \"server.crt\""),
        ("postmaster", "58P01", "could not access file \"nope\": No such file or directory"),
        ("startup", "58P01", "directory \"/ts/new\" does not exist"),
        (
            "startup",
            "XX000",
            "could not create missing directory \"pg_wal/archive_status\": Permission denied",
        ),
        ("startup", "XX000", "required WAL directory \"pg_wal\" does not exist"),
        ("startup", "58030", "could not read file \"base/1/2\": Input/output error"),
        ("startup", "53100", "could not write to file \"pg_wal/x\": No space left on device"),
        ("startup", "22023", "recovery aborted because of insufficient parameter settings"),
    ] {
        assert!(!error(process, code, message).proves_data_damage(), "{message}");
    }
    assert!(error("startup", "58030", "x").is_host_fault());
    assert!(error("", "", "could not write: No space left on device").is_host_fault());
    assert!(!error("postmaster", "F0000", "x").is_host_fault());
}
