//! Archives and downloads a backlog of incompressible WAL through a slow link, with Quorate and with
//! pgBackRest. Both compress with zstd at level 1, and encrypt. Neither download is replayed.

use std::fs;
use std::io::Read as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use quorate_bench::stats::Table;
use quorate_bench::{log_progress, pause_for};
use quorate_harness::{Cluster, Options, hactl_bin, restored, write_file};
use quorate_servers::minio::{Minio, SECRET};

use crate::slow_link::SlowLink;
use crate::{ArchiveBench, peak_memory_kb};

const SEGMENT_BYTES: u64 = 16 << 20;
/// Content of one WAL record that fills a segment except for its headers.
const RECORD_BYTES: u64 = SEGMENT_BYTES - (64 << 10);

struct Results {
    table: Table,
    link: SlowLink,
    segments: u64,
}

impl Results {
    fn rate(&self, time: Duration) -> String {
        format!("{:.1}", (self.segments * SEGMENT_BYTES) as f64 / 1e6 / time.as_secs_f64())
    }

    /// Times one transfer of the backlog, which returns its peak memory in kB if that is known.
    async fn time(&mut self, name: &str, transfer: impl Future<Output = Option<u64>>) {
        self.link.take_peak_connections();
        let started = Instant::now();
        let memory = transfer.await.map_or("not measured".to_owned(), |kb| (kb >> 10).to_string());
        let row = vec![
            name.to_owned(),
            self.rate(started.elapsed()),
            self.link.take_peak_connections().to_string(),
            memory,
        ];
        log_progress(&row.join(", "));
        self.table.row(row);
    }
}

pub async fn measure(segments: u64) -> Table {
    let minio = Minio::start(quorate_testkit::port::free_port());
    minio.mc("mb local/bench");
    let title = format!("{segments} WAL segments, 50 ms round trip, 4 MB/s per connection");
    let table = Table::new(&title, &["", "MB/s", "most busy connections", "peak memory, MB"]);
    let mut results = Results { table, link: SlowLink::start(minio.port).await, segments };
    let data = restored::repository_dir();
    measure_quorate(&mut results, data.path()).await;
    measure_pgbackrest(&mut results, data.path()).await;
    results.table
}

/// Leaves the downloaded WAL and `pg_control` in the directory `data`.
async fn measure_quorate(results: &mut Results, data: &Path) {
    let dir = restored::repository_dir();
    let (secret, ca) = (dir.path().join("store.secret"), dir.path().join("store.crt"));
    write_file(&secret, SECRET, 0o600);
    write_file(&ca, &results.link.certificate, 0o644);
    let section = format!(
        "[backup]\nevery_hours = 0\nverify_days = 0\n[[backup.repository]]\n\
         address = \"s3://bench/quorate\"\nendpoint = \"https://127.0.0.1:{}\"\n\
         account = \"admin\"\nsecret_file = {secret:?}\nca_file = {ca:?}",
        results.link.port
    );
    let options = Options { nodes: 2, member: vec![section.clone()], ..Options::default() };
    let bench = ArchiveBench { cluster: Cluster::start("archive", &options).await, dir };
    bench.back_up().await;
    let primary = bench.cluster.primary().await;
    let conn = bench.cluster.superuser(primary.index).await;
    let mut random = fs::File::open("/dev/urandom").expect("open").take(RECORD_BYTES);
    let mut noise = fs::File::create(primary.data_dir().join("noise")).expect("create a file");
    std::io::copy(&mut random, &mut noise).expect("write random bytes");
    let switch = async || {
        let end = format!(
            "SELECT l - (l - '0/0') % {SEGMENT_BYTES} + {SEGMENT_BYTES} FROM pg_switch_wal() l"
        );
        conn.must("SELECT pg_logical_emit_message(true, '', '')").await;
        conn.must(&end).await
    };
    let from = switch().await;
    restored::wait_for_archive(&bench.cluster).await;
    let write = async {
        for _ in 0..results.segments {
            conn.must("SELECT pg_logical_emit_message(true, '', pg_read_binary_file('noise'))")
                .await;
        }
        let to = switch().await;
        conn.must("CHECKPOINT").await;
        to
    };
    let to = bench.with_archiving_frozen(write).await;
    let archive = async {
        wait_until_archived(&primary.member_dir().join("backup.json"), &to).await;
        peak_memory_kb(primary.backup_scheduler()?.pid())
    };
    results.time("Quorate, archiving", archive).await;
    restored::wait_for_archive(&bench.cluster).await;
    fs::create_dir(data.join("global")).expect("mkdir");
    for file in ["global/pg_control", "PG_VERSION"] {
        fs::copy(primary.data_dir().join(file), data.join(file)).expect("copy");
    }
    let config = restored::restore_config(&bench.cluster, bench.dir.path(), &section);
    let mut export = Command::new(hactl_bin());
    export.args(["backup", "export-wal", "--from", &from, "--to", &to, "--config", &config]);
    let (wal, started) = (data.join("pg_wal"), Instant::now());
    let mut planning = Duration::ZERO;
    let download = async {
        // The directory is created once the keys and the catalog have been read.
        let planned = async {
            while !wal.exists() {
                pause_for(Duration::from_millis(10)).await;
            }
            planning = started.elapsed();
        };
        tokio::join!(run(export.arg(&wal)), planned).0
    };
    results.time("Quorate, export-wal", download).await;
    let name = format!("  without {:.1} s of reading the catalog", planning.as_secs_f64());
    let rate = results.rate(started.elapsed() - planning);
    results.table.row(vec![name, rate, String::new(), String::new()]);
}

async fn wait_until_archived(status: &Path, lsn: &str) {
    let archived = || {
        let status: quorate_domain::state::backup::BackupStatus =
            serde_json::from_slice(&fs::read(status).ok()?).ok()?;
        status.log_wanted
    };
    let (started, wanted) = (Instant::now(), Some(lsn.parse().expect("parse an LSN")));
    while archived() < wanted {
        assert!(started.elapsed() < Duration::from_secs(600), "the backlog is not archived");
        pause_for(Duration::from_millis(20)).await;
    }
}

/// Runs `archive-push` and then `archive-get` for each segment in `data`, as PostgreSQL would.
async fn measure_pgbackrest(results: &mut Results, data: &Path) {
    let (path, port) = (data.display(), results.link.port);
    let settings = format!(
        "[global]\nrepo1-type=s3\nrepo1-path=/pgbackrest\nrepo1-s3-bucket=bench\n\
         repo1-s3-endpoint=127.0.0.1\nrepo1-storage-port={port}\nrepo1-storage-verify-tls=n\n\
         repo1-s3-uri-style=path\nrepo1-s3-region=us-east-1\nrepo1-s3-key=admin\n\
         repo1-s3-key-secret={SECRET}\nrepo1-cipher-type=aes-256-cbc\nrepo1-cipher-pass={SECRET}\n\
         compress-type=zst\ncompress-level=1\narchive-async=y\nprocess-max=8\n\
         archive-get-queue-max=1GiB\nspool-path={path}/spool\nlock-path={path}/lock\n\
         log-level-file=off\n[main]\npg1-path={path}\n"
    );
    write_file(&data.join("pgbackrest.conf"), &settings, 0o600);
    let pgbackrest = async |arguments: &[&str]| {
        let mut command = Command::new("pgbackrest");
        command.arg(format!("--config={path}/pgbackrest.conf")).arg("--stanza=main");
        run(command.current_dir(data).args(arguments)).await;
    };
    pgbackrest(&["stanza-create", "--no-online"]).await;
    let files = fs::read_dir(data.join("pg_wal")).expect("list the WAL").flatten();
    let names = files.filter_map(|file| file.file_name().into_string().ok());
    let mut names: Vec<_> = names.filter(|name| name.len() == 24).collect();
    names.sort();
    assert_eq!(names.len() as u64, results.segments);
    let ready = |name: &str| data.join(format!("pg_wal/archive_status/{name}.ready"));
    fs::create_dir(data.join("pg_wal/archive_status")).expect("mkdir");
    names.iter().for_each(|name| write_file(&ready(name), "", 0o600));
    let push = async {
        for name in &names {
            pgbackrest(&["archive-push", &format!("pg_wal/{name}")]).await;
            fs::remove_file(ready(name)).expect("remove the status file");
        }
        None
    };
    results.time("pgBackRest, archive-push", push).await;
    let get = async {
        for name in &names {
            pgbackrest(&["archive-get", name, &format!("pg_wal/{name}")]).await;
        }
        None
    };
    results.time("pgBackRest, archive-get", get).await;
}

/// Runs a program successfully, and returns its peak memory in kB.
async fn run(command: &mut Command) -> Option<u64> {
    let (mut child, mut peak) =
        (command.stdin(Stdio::null()).spawn().expect("start the program"), None);
    while child.try_wait().expect("poll the program").is_none() {
        peak = peak_memory_kb(child.id()).or(peak);
        pause_for(Duration::from_millis(5)).await;
    }
    assert!(child.wait().expect("wait for the program").success(), "{command:?}");
    peak
}
