//! Fuzz target for the parsers of PostgreSQL tool output and of the kernel's process information.

use quorate_postgres::data_dir::set_aside::{SetAsideDir, utc_timestamp};
use quorate_postgres::process::binaries::Version;
use quorate_postgres::process::proc_stats;
use quorate_postgres::tools::basebackup::{parse_lsns, parse_progress};
use quorate_postgres::tools::rewind;
use quorate_types::WallMillis;

/// Feeds the text to each parser. If a parser needs two files, the first line serves as one of
/// them.
pub fn run(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    if let Some(progress) = parse_progress(&text) {
        assert!(progress.bytes_done % 1024 == 0 && progress.bytes_total % 1024 == 0);
    }
    parse_lsns(&text);
    rewind::parse_divergence(&text);
    if let Some(version) = Version::parse(&text) {
        assert!(
            version.full.starts_with(&version.major.to_string()) || version.full.starts_with('0')
        );
    }
    let (first, rest) = text.split_once('\n').unwrap_or((&text, ""));
    proc_stats::parse(first, rest);
    let aside = |stamp: String| {
        SetAsideDir { path: "/x".into(), timestamp: stamp, reason: String::new(), bytes: 0 }
            .at_unix_ms()
    };
    aside(first.to_owned());
    // Every timestamp must round-trip with a precision of one second.
    let mut number = [0; 8];
    number.iter_mut().zip(bytes).for_each(|(to, from)| *to = *from);
    let at = u64::from_le_bytes(number);
    let stamp = utc_timestamp(WallMillis(at));
    if stamp.len() == 16 {
        assert_eq!(aside(stamp.clone()), at / 1000 * 1000, "{stamp}");
    }
}
