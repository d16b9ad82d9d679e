//! Compares the WAL decoder with `pg_waldump`. `make test-majors` runs this on every version.

use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::time::SystemTime;

use quorate_postgres::data_dir::adopt::end_of_checkpoint;
use quorate_postgres::data_dir::format::{self, FormatDifference};
use quorate_postgres::process::os_user::Command;
use quorate_postgres::tools::controldata::{self, ControlData};
use quorate_postgres::wal::decoder::WalDecoder;
use quorate_postgres::wal::layout::{self, PAGE_BYTES, page_start};
use quorate_postgres::wal::local_end::{LocalEnd, LocalWal};
use quorate_postgres::wal::reader::WalReader;
use quorate_postgres::wal::record::Record;
use quorate_postgres::wal::tail::{WalTail, find_damage};
use quorate_postgres::wal::{self, Segment};
use quorate_types::{Lsn, Timeline};

use super::server::{PgEnv, TEST_TIMEOUT};

/// One statement per line. The server kills itself after a record that is longer than a segment.
const WORKLOAD: &str = "\
CREATE TABLE t AS SELECT generate_series(1, 300) AS n
CHECKPOINT
INSERT INTO t VALUES (0)
SET wal_compression = on
CHECKPOINT
INSERT INTO t VALUES (0)
SELECT pg_replication_origin_create('o'), pg_replication_origin_session_setup('o')
BEGIN; SAVEPOINT s; INSERT INTO t VALUES (0); UPDATE t SET n = -n; COMMIT
SELECT pg_replication_origin_session_reset(), pg_replication_origin_drop('o')
DROP TABLE t
SELECT count(pg_logical_emit_message(false, 'p', repeat('x', n % 37))) FROM generate_series(1, 6000) n
SELECT pg_logical_emit_message(true, 'p', repeat('x', SEGMENT_BYTES))
SELECT pg_switch_wal()
SELECT pg_logical_emit_message(true, 'p', repeat('x', SEGMENT_BYTES))
COPY (SELECT) TO PROGRAM 'kill -9 $PPID'
";

struct WalFixture<'a> {
    env: &'a PgEnv,
    pgdata: PathBuf,
    segment_bytes: u64,
}

impl WalFixture<'_> {
    fn command(&self, program: &str) -> Command {
        Command::new(&self.env.binaries.program(program), &self.env.user, TEST_TIMEOUT)
            .env("PGDATA", &self.pgdata)
    }

    fn wal_dir(&self) -> PathBuf {
        self.pgdata.join("pg_wal")
    }

    async fn control(&self) -> ControlData {
        controldata::read_new(&self.env.binaries, &self.env.user, &self.pgdata).await.unwrap()
    }

    /// Replaces the WAL with that of the workload and of the recovery after it. Returns its start.
    async fn generate(&self) -> Lsn {
        let size = format!("--wal-segsize={}", self.segment_bytes >> 20);
        self.command("pg_resetwal").arg(size).arg(&self.pgdata).run_ok().await.unwrap();
        let start = self.control().await.checkpoint;
        let options =
            "--single -F --wal_level=logical --wal_keep_size=1GB --exit_on_error=on postgres";
        let server = || self.command("postgres").args(options.split(' '));
        let sql = WORKLOAD.replace("SEGMENT_BYTES", &self.segment_bytes.to_string());
        let crashed = server().stdin(sql).run().await.unwrap();
        assert!(!crashed.success && !crashed.stderr.contains("FATAL"), "{}", crashed.stderr);
        let last = wal::segments(&self.wal_dir(), self.segment_bytes).unwrap().pop_last().unwrap();
        std::fs::remove_file(self.wal_dir().join(last.file_name(self.segment_bytes))).unwrap();
        server().stdin("").run_ok().await.unwrap();
        start
    }

    fn waldump(&self, start: Lsn) -> String {
        let mut command = std::process::Command::new(self.env.binaries.program("pg_waldump"));
        command.arg("-p").arg(self.wal_dir()).args(["-s", &start.to_string()]).env("LC_ALL", "C");
        // It fails at the end of WAL.
        String::from_utf8(command.output().unwrap().stdout).unwrap()
    }

    fn reader(&self, decoder: WalDecoder) -> WalReader<'_> {
        WalReader::in_dir(decoder, self.segment_bytes, &self.wal_dir()).unwrap()
    }

    fn decode(&self, start: Lsn) -> Vec<Record> {
        let mut reader = self.reader(WalDecoder::at_record(start, usize::MAX));
        std::iter::from_fn(|| reader.next_record().ok()).collect()
    }

    /// Runs `check` while one bit of the byte at `lsn` is inverted.
    fn with_damage<T>(&self, lsn: u64, check: impl FnOnce() -> T) -> T {
        let segment = Segment::containing(Timeline(1), Lsn(lsn), self.segment_bytes);
        let path = self.wal_dir().join(segment.file_name(self.segment_bytes));
        let file = std::fs::File::options().read(true).write(true).open(path).unwrap();
        let (mut byte, offset) = ([0], lsn % self.segment_bytes);
        file.read_exact_at(&mut byte, offset).unwrap();
        file.write_all_at(&[byte[0] ^ 0x40], offset).unwrap();
        let result = check();
        file.write_all_at(&byte, offset).unwrap();
        result
    }
}

/// Returns the decimal numbers after the first `label` in a line of `pg_waldump`.
fn numbers_after(line: &str, label: &str, count: usize) -> Option<Vec<u32>> {
    let words = line.split_once(label)?.1.split(|c: char| !c.is_ascii_digit());
    Some(words.filter_map(|word| word.parse().ok()).take(count).collect())
}

fn assert_same(record: &Record, line: &str, major: u32) {
    let line = &line[..line.len().min(20_000)];
    let lsn = line.split_once("lsn: ").unwrap().1.split(',').next().unwrap();
    assert_eq!(record.lsn, lsn.parse::<Lsn>().unwrap());
    assert_eq!(
        numbers_after(line, "len", 3).unwrap()[1..],
        [record.length as u32, record.xid],
        "{line}"
    );
    let manager = line.split_whitespace().nth(1).unwrap();
    for (id, name) in [
        (layout::RM_XLOG, "XLOG"),
        (layout::RM_XACT, "Transaction"),
        (layout::RM_STANDBY, "Standby"),
        (layout::RM_HEAP2, "Heap2"),
        (layout::RM_HEAP, "Heap"),
        (layout::RM_LOGICAL_MESSAGE, "LogicalMessage"),
    ] {
        assert_eq!(record.resource_manager == id, manager == name, "{line}");
    }
    assert_eq!(record.is_segment_switch(), line.contains("desc: SWITCH"), "{line}");
    let (block, data) = record.contents(major).expect(line);
    let block = block.map(|b| vec![b.tablespace, b.database, b.file, b.block]);
    assert_eq!(block, numbers_after(line, "blkref #", 5).map(|n| n[1..].to_vec()), "{line}");
    assert_eq!(record.main_data(), block.is_none().then_some(data));
    // The main data of an insertion begins with the tuple's offset.
    if let Some(offset) = numbers_after(line, "desc: INSERT off", 1) {
        assert_eq!(offset, [u32::from(u16::from_ne_bytes([data[0], data[1]]))], "{line}");
    }
}

/// Starts and stops at page boundaries, as at a flush LSN.
fn check_partial_reads(wal: &WalFixture<'_>, records: &[Record]) {
    for pair in records.windows(2).filter(|pair| page_start(pair[1].lsn.0) > pair[0].lsn.0) {
        let page = Lsn(page_start(pair[1].lsn.0));
        let found = wal.reader(WalDecoder::at_page_of(page, usize::MAX)).next_record().unwrap();
        assert!(found == pair[1], "from {page}");
        let mut reader = wal.reader(WalDecoder::at_record(pair[0].lsn, 0));
        assert_eq!(reader.next_before(page).unwrap().is_some(), pair[0].end <= page, "to {page}");
    }
}

fn check_damage(wal: &WalFixture<'_>, records: &[Record]) {
    let is_damaged = |replayed| {
        let (timeline, booted) = (Timeline(1), SystemTime::UNIX_EPOCH);
        let tail = WalTail { timeline, replayed, received: None, written_here: false, booted };
        find_damage(&wal.wal_dir(), wal.segment_bytes, &tail).unwrap().is_some()
    };
    assert!(!is_damaged(records.last().unwrap().end));
    let long = records.iter().position(|r| r.length as u64 > wal.segment_bytes).unwrap();
    let before = &records[long - 1];
    // The next page's address, its continuation length, and its content.
    for offset in [8, 16, 100] {
        wal.with_damage(page_start(records[long].lsn.0) + PAGE_BYTES + offset, || {
            assert_eq!(
                (wal.decode(before.lsn).len(), wal.waldump(before.lsn).lines().count()),
                (1, 1)
            );
            assert!(is_damaged(before.end));
        });
    }
}

async fn check_local_end(wal: &WalFixture<'_>, records: &[Record]) {
    let (dir, segment_bytes) = (&wal.wal_dir(), wal.segment_bytes);
    let (checkpoint, system_id) = ((records[0].lsn, Timeline(1)), wal.control().await.system_id);
    let local = LocalWal { dir, system_id, segment_bytes, checkpoint, history: None };
    let end = LocalEnd { lsn: records.last().unwrap().end, damaged_page: None };
    let last = end.lsn.0 / segment_bytes;
    for reached in checkpoint.0.0 / segment_bytes..=last + 1 {
        assert_eq!(local.find_end(reached).unwrap(), (reached >= last).then_some(end), "{reached}");
    }
    // The magic number, the flags and the timeline; then the system identifier and the two sizes.
    let short = [1, 2, 4].map(|offset| (page_start(end.lsn.0 - 1), offset));
    let long = [24, 32, 36].map(|offset| (last * segment_bytes, offset));
    for (page, offset) in short.into_iter().chain(long) {
        let found = wal.with_damage(page + offset, || local.find_end(last));
        let lsn = records.iter().rfind(|record| record.end.0 <= page).unwrap().end;
        let expected = LocalEnd { lsn, damaged_page: Some(Lsn(page)) };
        assert_eq!(found.unwrap(), Some(expected), "{offset}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn decoder_agrees_with_pg_waldump() {
    let env = &PgEnv::new().await;
    let major = env.binaries.major();
    let mut wal = WalFixture { env, pgdata: env.root.path().join("data"), segment_bytes: 0 };
    wal.command("initdb").args(["--no-sync", "--no-locale"]).run_ok().await.unwrap();
    for segment_bytes in [1 << 20, 2 << 20] {
        wal.segment_bytes = segment_bytes;
        let start = wal.generate().await;
        let (dump, records) = (wal.waldump(start), wal.decode(start));
        records
            .iter()
            .zip(dump.lines())
            .for_each(|(record, line)| assert_same(record, line, major));
        assert_eq!(records.len(), dump.lines().count());
        for case in ["OVERWRITE_CONTRECORD", "desc: SWITCH", "desc: INSERT off", " FPW"] {
            assert!(dump.contains(case), "the WAL has no {case}");
        }
        assert!(
            records.iter().any(|r| r.lsn.0 % PAGE_BYTES >= PAGE_BYTES - 16),
            "no header is split"
        );
        check_partial_reads(&wal, &records);
        check_damage(&wal, &records);
        check_local_end(&wal, &records).await;

        let control = wal.control().await;
        assert_eq!(
            end_of_checkpoint(control.checkpoint, segment_bytes, major),
            records.last().unwrap().end
        );
        let refusal = || format::check(&wal.pgdata, &control, major).unwrap_err().0;
        let page = page_start(control.checkpoint.0);
        assert!(matches!(wal.with_damage(page + 1, refusal), FormatDifference::Magic { .. }));
        assert!(matches!(wal.with_damage(page + 8, refusal), FormatDifference::Undecodable(_)));
    }
}
