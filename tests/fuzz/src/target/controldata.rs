//! Fuzz target for the parser of `pg_controldata` output.

use std::fmt::Write;

use quorate_postgres::tools::controldata::{ControlData, DbState, Error, FLOOR_SETTINGS, parse};
use quorate_postgres::wal::is_segment_size;
use quorate_types::Lsn;

use crate::alloc;

/// The input is the program's output.
pub fn run(bytes: &[u8]) {
    // The product also decodes it lossily.
    let text = String::from_utf8_lossy(bytes);
    let bytes_max = 64 * 1024 + 64 * text.len();
    let data = match alloc::with_memory_limit(bytes_max, "pg_controldata", || parse(&text)) {
        Ok(data) => data,
        Err(error) => {
            assert!(!error.to_string().is_empty());
            return;
        }
    };
    let warned = text.lines().any(|line| line.starts_with("WARNING:"));
    assert!(!warned, "the control file was accepted despite a pg_controldata warning");
    assert!(is_segment_size(data.segment_bytes));
    assert!(data.newest_timeline() >= data.timeline);
    match parse(&format_output(&data)) {
        Ok(reparsed) => assert_eq!(reparsed, ControlData { unsupported: None, ..data }),
        Err(error) => panic!("could not parse the reformatted output: {error}: {data:?}"),
    }
    let damaged = format!("WARNING: Calculated CRC checksum does not match\n{text}");
    assert!(matches!(parse(&damaged), Err(Error::Corrupt { .. })));
}

/// Formats `data` as `pg_controldata` would print it.
fn format_output(data: &ControlData) -> String {
    let state = match data.state {
        DbState::StartingUp => "starting up",
        DbState::ShutDown => "shut down",
        DbState::ShutDownInRecovery => "shut down in recovery",
        DbState::ShuttingDown => "shutting down",
        DbState::InCrashRecovery => "in crash recovery",
        DbState::InArchiveRecovery => "in archive recovery",
        DbState::InProduction => "in production",
    };
    let on = |b: bool, yes: &str, no: &str| if b { yes.to_owned() } else { no.to_owned() };
    let mut lines = vec![
        ("Catalog version number", data.catalog_version.to_string()),
        ("Database system identifier", data.system_id.to_string()),
        ("Database cluster state", state.to_owned()),
        ("Latest checkpoint location", data.checkpoint.to_string()),
        ("Latest checkpoint's REDO location", data.redo.to_string()),
        ("Latest checkpoint's TimeLineID", data.timeline.to_string()),
        ("Latest checkpoint's PrevTimeLineID", data.previous_timeline.to_string()),
        ("Minimum recovery ending location", data.min_recovery.to_string()),
        ("Min recovery ending loc's timeline", data.min_recovery_timeline.to_string()),
        ("Backup start location", Lsn(0).to_string()),
        ("End-of-backup record required", on(data.backup_end_required, "yes", "no")),
        ("wal_log_hints setting", on(data.wal_log_hints, "on", "off")),
        ("Bytes per WAL segment", data.segment_bytes.to_string()),
        ("Data page checksum version", data.checksum_version.to_string()),
    ];
    for (setting, line) in FLOOR_SETTINGS {
        lines.push((line, data.floor[setting].to_string()));
    }
    lines.iter().fold(String::new(), |mut text, (name, value)| {
        let _ = writeln!(text, "{:<38}{value}", format!("{name}:"));
        text
    })
}
