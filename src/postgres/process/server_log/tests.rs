use std::fs;
use std::time::Duration;

use super::*;

/// 2026-11-22 01:00:00 UTC.
const BASE_TIME_MS: u64 = 1_795_309_200_000;

fn write(dir: &Path, name: &str, text: &str, written_ms: u64) {
    let path = dir.join(name);
    fs::write(&path, text).unwrap();
    let file = File::options().append(true).open(path).unwrap();
    file.set_modified(UNIX_EPOCH + Duration::from_millis(written_ms)).unwrap();
}

fn append(dir: &Path, name: &str, text: &str) {
    use std::io::Write as _;
    let mut file = File::options().append(true).create(true).open(dir.join(name)).unwrap();
    file.write_all(text.as_bytes()).unwrap();
}

fn texts(lines: &[ServerLogLine]) -> Vec<&str> {
    lines.iter().map(|line| line.text.as_str()).collect()
}

#[test]
fn parses_timestamps_in_every_format_and_zone() {
    let at =
        |line: &str| parse_timestamp(line.as_bytes()).map(|time| (time.local_ms, time.ahead_ms));
    let one = i64::try_from(BASE_TIME_MS).unwrap();
    let hour = 3_600_000;
    let cases = [
        ("2026-11-22 01:00:00.250 UTC [7] LOG:  x", Some((one + 250, Some(0)))),
        ("2026-11-22 01:00:00 GMT app@db", Some((one, Some(0)))),
        ("2026-11-22 01:00:00.001 +0530 [7]", Some((one + 1, Some(hour * 11 / 2)))),
        ("2026-11-22 01:00:00.001 -03 [7]", Some((one + 1, Some(-3 * hour)))),
        ("2026-11-22 01:00:00.001 CET [7]", Some((one + 1, None))),
        ("2026-11-22 01:00:00.250 UTC,\"app\",\"db\",7", Some((one + 250, Some(0)))),
        ("{\"timestamp\":\"2026-11-22 01:00:00.250 UTC\",\"pid\":7}", Some((one + 250, Some(0)))),
        ("[7] app 2026-11-22 01:00:00 UTC: x", Some((one, Some(0)))),
        ("\tFROM t WHERE day = '2026-11-22'", None),
        ("2026-99-22 01:00:00 UTC", None),
        ("", None),
    ];
    for (line, want) in cases {
        assert_eq!(at(line), want, "{line}");
    }
}

#[test]
fn infers_zone_offset_from_file_mtime() {
    let lines = ["2026-11-22 02:00:00 CET a", "\tgoes on", "2026-11-22 02:00:09 CET b"];
    let all = with_timestamps(lines.map(str::to_owned).to_vec(), BASE_TIME_MS + 9_200);
    let times: Vec<u64> = all.iter().map(|line| line.at_ms - BASE_TIME_MS).collect();
    assert_eq!(times, [0, 0, 9_000]);
}

#[test]
fn merges_tails_and_follows_new_lines() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path();
    let entry = |second: u32, text: &str| format!("2026-11-22 01:00:{second:02}.000 UTC {text}\n");
    write(dir, "old.log", &entry(1, "long ago"), BASE_TIME_MS + 1_000);
    write(dir, "a.log", &(entry(2, "a2") + &entry(5, "a5")), BASE_TIME_MS + 5_000);
    write(dir, "b.log", &(entry(3, "b3") + "\tof b3\n" + &entry(4, "b4")), BASE_TIME_MS + 4_000);
    // The same log in another format, and a symlink.
    write(dir, "a.csv", &entry(5, "a5 again"), BASE_TIME_MS + 5_000);
    std::os::unix::fs::symlink("/etc/passwd", dir.join("c.log")).unwrap();

    let mut logs = ServerLogReader::new(dir.to_owned(), 0, 5);
    let end = logs.read().unwrap();
    assert_eq!(
        end.iter().map(|l| l.at_ms - BASE_TIME_MS).collect::<Vec<_>>(),
        [2_000, 3_000, 3_000, 4_000, 5_000]
    );
    assert!(end[2].text == "\tof b3" && end[4].text.ends_with("a5"));
    assert!(logs.read().unwrap().is_empty());

    append(dir, "a.log", "2026-11-22 01:00:06.000 UTC a6\n2026-11-22 01:00:07");
    assert_eq!(texts(&logs.read().unwrap()), ["2026-11-22 01:00:06.000 UTC a6"]);
    append(dir, "a.log", ".000 UTC a7\n");
    append(dir, "new.log", "2026-11-22 01:00:08.000 UTC new\n");
    let new_lines = logs.read().unwrap();
    assert!(
        new_lines.len() == 2
            && new_lines[0].text.ends_with("a7")
            && new_lines[1].text.ends_with("new")
    );
    // Truncated, as happens with weekday rotation.
    fs::write(dir.join("b.log"), entry(9, "b9")).unwrap();
    assert_eq!(logs.read().unwrap().len(), 1);

    let mut since = ServerLogReader::new(dir.to_owned(), BASE_TIME_MS + 6_000, 99);
    assert_eq!(since.read().unwrap().len(), 4);
}

#[test]
fn reads_only_the_tail_of_a_large_log() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path();
    // A sparse 1 TiB file with data only at its end.
    let file = File::create(dir.join("a.log")).unwrap();
    file.set_len(1 << 40).unwrap();
    drop(file);
    append(dir, "a.log", "\n2026-11-22 01:00:01 UTC x\n2026-11-22 01:00:02 UTC y\n");
    let mut logs = ServerLogReader::new(dir.to_owned(), 0, 1);
    assert_eq!(texts(&logs.read().unwrap()), ["2026-11-22 01:00:02 UTC y"]);
    // The read is also bounded when the time range would reach further back.
    let mut logs = ServerLogReader::new(dir.to_owned(), 1, 1000);
    assert!(logs.read().unwrap().len() >= 2);
    let long = "x".repeat(3 * LINE_BYTES_MAX);
    fs::write(dir.join("a.log"), format!("{long}\n")).unwrap();
    let cut = &logs.read().unwrap()[0].text;
    assert!(cut.len() < 2 * LINE_BYTES_MAX && cut.ends_with("(49152 bytes)"), "{}", cut.len());
}

#[test]
fn missing_directory_is_an_error() {
    let mut logs = ServerLogReader::new("/nonexistent".into(), 0, 1);
    assert!(logs.read().is_err());
}
