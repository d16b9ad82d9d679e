//! Benchmarks backups and restores against pgBackRest, barman-cloud and `pg_basebackup`, where
//! installed.
//!
//! All tools take turns on the same running PostgreSQL, with two processes or threads, zstd level
//! 1, and encryption if they support it. The output shows the medians of the rounds: elapsed time,
//! CPU time and bytes written.
//!
//! Run `cargo bench -p quorate-backup -- --megabytes 1000 --rounds 3`, optionally with `--only-s3`.
//! After the last round, pgbench runs for `--load 60` seconds before a third backup.
//!
//! `--relations 100000` adds that many one-page relation files.
//!
//! `scripts/get-barman.sh` prints what to add to `PATH` for Barman.

// Real processes take real time.
#![allow(clippy::disallowed_methods)]

use std::collections::BTreeMap;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Instant;

use quorate_backup::{Cipher, Repositories, RepositoryConfig, base, restore};
use quorate_servers::archived_postgres::{Postgres, create_server_dir, path_str, run};

const THREADS: usize = 2;

/// One measurement.
#[derive(Clone, Copy, Default)]
struct Cost {
    seconds: f64,
    cpu_seconds: f64,
    bytes: u64,
    /// Peak memory of this process in MB, so meaningful only for Quorate.
    peak_memory: u64,
}

/// Returns the CPU time of this process and its waited-for children.
fn cpu_time() -> f64 {
    let mut sum = 0.0;
    for who in [libc::RUSAGE_SELF, libc::RUSAGE_CHILDREN] {
        // SAFETY: zeroes are a valid rusage, and the pointer lives for the call.
        let mut usage: libc::rusage = unsafe { std::mem::zeroed() };
        // SAFETY: see above.
        unsafe { libc::getrusage(who, &raw mut usage) };
        for time in [usage.ru_utime, usage.ru_stime] {
            sum += time.tv_sec as f64 + time.tv_usec as f64 / 1e6;
        }
    }
    sum
}

/// Returns the total size of the files below a directory.
fn size(dir: &Path) -> u64 {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let of = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => size(&entry.path()),
        Ok(metadata) => metadata.len(),
        Err(_) => 0,
    };
    entries.map(of).sum()
}

/// Returns the peak memory of this process since [`reset_peak_memory`], in MB.
fn peak_memory() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    line.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok()).unwrap_or(0) >> 10
}

fn reset_peak_memory() {
    quorate_backup::trim_memory();
    let _ = std::fs::write("/proc/self/clear_refs", "5");
}

struct Bench {
    server: Postgres,
    cipher: Cipher,
    /// Whether pgBackRest is installed.
    has_pgbackrest: bool,
    ours_first: bool,
    runtime: tokio::runtime::Runtime,
    costs: BTreeMap<(usize, &'static str, &'static str), Vec<Cost>>,
}

const STEPS: [&str; 6] = [
    "full backup",
    "second backup",
    "restore",
    "restore onto old data",
    "full backup to S3",
    "backup after pgbench",
];

impl Bench {
    fn at(&self, name: &str) -> PathBuf {
        self.server.root.path().join(name)
    }

    fn measure(&mut self, step: usize, tool: &'static str, into: &Path, work: impl FnOnce(&Self)) {
        self.measure_by(step, tool, || size(into), work);
    }

    fn measure_by(
        &mut self,
        step: usize,
        tool: &'static str,
        size: impl Fn() -> u64,
        work: impl FnOnce(&Self),
    ) {
        // Flush the previous tool's writes, so that they are not charged to this one.
        // SAFETY: `sync` takes no arguments.
        unsafe { libc::sync() };
        reset_peak_memory();
        let (before, started, spent) = (size(), Instant::now(), cpu_time());
        work(self);
        let (seconds, cpu_seconds) = (started.elapsed().as_secs_f64(), cpu_time() - spent);
        let cost = Cost {
            seconds,
            cpu_seconds,
            bytes: size().saturating_sub(before),
            peak_memory: peak_memory(),
        };
        eprintln!("{:22} {tool:14} {seconds:7.2} s {:5} MB", STEPS[step], cost.bytes >> 20);
        self.costs.entry((step, STEPS[step], tool)).or_default().push(cost);
    }

    fn back_up(&self) {
        self.back_up_to(RepositoryConfig {
            address: path_str(&self.at("ours")).to_owned(),
            ..RepositoryConfig::default()
        });
    }

    fn back_up_to(&self, config: RepositoryConfig) {
        let job = base::BackupJob {
            user: quorate_postgres::process::os_user::OsUser::resolve(None).unwrap(),
            data: self.server.data.clone(),
            label: "bench".to_owned(),
            fast: true,
            threads: THREADS,
            bytes_per_second: None,
            read_all: true,
            predecessor: None,
        };
        self.runtime.block_on(async {
            let repositories =
                Repositories::open(&[config], 1).expect("open the backup repository");
            let client = self.server.client().await;
            let taken =
                base::take_backup(&job, client, &repositories, &self.cipher, &Arc::default()).await;
            taken.expect("take a backup");
        });
    }

    fn restore(&self, into: &Path) {
        self.runtime.block_on(async {
            let repositories =
                Repositories::directory(&self.at("ours")).expect("open the backup repository");
            let backups = base::BackupList::read(&repositories, &self.cipher)
                .await
                .expect("list the backups");
            let job = restore::RestoreJob {
                data: into.to_owned(),
                backup: backups.readable.last().expect("a backup exists").id.clone(),
                tablespaces: BTreeMap::new(),
                wal: None,
                owner: quorate_servers::archived_postgres::server_user(),
                recovery: None,
                threads: THREADS,
                ..restore::RestoreJob::default()
            };
            let restored =
                restore::restore(&job, &repositories, &self.cipher, &Arc::default()).await;
            restored.expect("restore the backup");
        });
    }

    /// Runs pgBackRest with its own repository and lock directories.
    fn pgbackrest(&self, data: &Path, arguments: &[&str]) {
        let port = self.server.port;
        let sockets = self.at(&format!("s{port}"));
        let mut options = vec![
            "--stanza=bench".to_owned(),
            "--no-config".to_owned(),
            format!("--pg1-path={}", data.display()),
            format!("--repo1-path={}", self.at("theirs").display()),
            format!("--lock-path={}", self.at("lock").display()),
            "--log-level-file=off".to_owned(),
            "--log-level-console=warn".to_owned(),
            "--repo1-cipher-type=aes-256-cbc".to_owned(),
        ];
        match arguments[0] {
            "restore" => options.push(format!("--process-max={THREADS}")),
            of_server => {
                options.push(format!("--pg1-port={port}"));
                options.push(format!("--pg1-socket-path={}", sockets.display()));
                if of_server == "backup" {
                    options.extend(
                        [
                            "--start-fast",
                            "--no-archive-check",
                            "--compress-type=zst",
                            "--compress-level=1",
                        ]
                        .map(str::to_owned),
                    );
                    options.push(format!("--process-max={THREADS}"));
                }
            }
        }
        let mut command = Command::new("pgbackrest");
        command.args(options).args(arguments).env("PGBACKREST_REPO1_CIPHER_PASS", "of this bench");
        as_postgres(command);
    }

    /// barman-cloud cannot write to a directory, so both tools write to the in-memory test S3
    /// server.
    fn s3_round(&mut self) {
        let store = quorate_servers::mock_s3::MockStore::start("");
        let endpoint = format!("http://{}", store.address);
        let size = || store.state().objects.values().map(|object| object.len() as u64).sum();
        let config = RepositoryConfig {
            address: "s3://bucket/ours".to_owned(),
            endpoint: Some(endpoint.clone()),
            account: Some("bench".to_owned()),
            secret: Some("bench".to_owned()),
            ..RepositoryConfig::default()
        };
        self.measure_by(4, "quorate", size, |bench| bench.back_up_to(config));
        let mut command = Command::new("barman-cloud-backup");
        command.env_clear().env("PATH", std::env::var_os("PATH").unwrap_or_default());
        command.envs(["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"].map(|name| (name, "bench")));
        command.env("AWS_EC2_METADATA_DISABLED", "true").args(["--endpoint-url", &endpoint]);
        // Snappy is its fastest compression.
        command.args(["--snappy", "--immediate-checkpoint", "--jobs", &THREADS.to_string()]);
        command.args(["-h", "127.0.0.1", "-p", &self.server.port.to_string(), "-U", "postgres"]);
        command.args(["s3://bucket/theirs", "bench"]);
        self.measure_by(4, "barman-cloud", size, |_| as_postgres(command));
        store.state().objects.clear();
    }

    /// Measures Quorate and pgBackRest. They alternate in going first, because the first pays for
    /// memory that the machine has not used yet.
    fn measure_both(
        &mut self,
        step: usize,
        into: [&Path; 2],
        ours: impl Fn(&Self),
        theirs: impl Fn(&Self),
    ) {
        for is_ours in [self.ours_first, !self.ours_first] {
            if is_ours {
                self.measure(step, "quorate", into[0], &ours);
            } else if self.has_pgbackrest {
                self.measure(step, "pgBackRest", into[1], &theirs);
            }
        }
    }

    /// Measures a backup on top of the existing ones.
    fn measure_backup(&mut self, step: usize, kind: &str) {
        let theirs = |it: &Self| it.pgbackrest(&it.server.data, &["backup", kind]);
        self.measure_both(step, [&self.at("ours"), &self.at("theirs")], Self::back_up, theirs);
    }

    fn round(&mut self) {
        self.ours_first = !self.ours_first;
        for dir in ["ours", "theirs", "copy", "lock", "to-ours", "to-theirs"] {
            let _ = std::fs::remove_dir_all(self.at(dir));
            create_server_dir(self.at(dir));
        }
        let (to_ours, to_theirs) = (self.at("to-ours"), self.at("to-theirs"));
        if self.has_pgbackrest {
            self.pgbackrest(&self.server.data, &["stanza-create"]);
        }
        self.measure_backup(0, "--type=full");
        let copy = self.at("copy");
        self.measure(0, "pg_basebackup", &copy, |bench| {
            let port = bench.server.port.to_string();
            let from =
                ["-h", "127.0.0.1", "-p", &port, "-U", "postgres", "-c", "fast", "-X", "none"];
            run(
                "pg_basebackup",
                &[&from[..], &["-Ft", "-Z", "client-zstd:1", "-D", path_str(&copy)]].concat(),
            );
        });
        let _ = std::fs::remove_dir_all(&copy);
        // Update one row on every hundredth page.
        self.server.psql(
            "UPDATE pgbench_accounts SET abalance = abalance + 1 WHERE aid % 5500 = 0; CHECKPOINT",
        );
        self.measure_backup(1, "--type=incr");
        for (step, how) in [(2, &["restore"][..]), (3, &["restore", "--delta"])] {
            let theirs = |bench: &Self| bench.pgbackrest(&to_theirs, how);
            self.measure_both(
                step,
                [&to_ours, &to_theirs],
                |bench| bench.restore(&to_ours),
                theirs,
            );
            modify_pages(&to_ours);
            if self.has_pgbackrest {
                modify_pages(&to_theirs);
            }
        }
    }
}

fn as_postgres(mut command: Command) {
    if let Some((user, group)) = quorate_servers::archived_postgres::server_user() {
        use std::os::unix::process::CommandExt as _;
        command.uid(user).gid(group);
    }
    let output = command.current_dir("/").output().expect("run the program");
    assert!(output.status.success(), "{command:?}: {output:?}");
}

/// Changes one page in a hundred of all large files.
fn modify_pages(data: &Path) {
    let databases = std::fs::read_dir(data.join("base")).expect("list the databases").flatten();
    for file in databases
        .flat_map(|dir| std::fs::read_dir(dir.path()).expect("list the database's files").flatten())
    {
        let length = file.metadata().map_or(0, |metadata| metadata.len());
        let open =
            std::fs::OpenOptions::new().write(true).open(file.path()).expect("open the file");
        for at in (0..length).step_by(100 * 8192).skip(1) {
            open.write_all_at(b"changed", at).expect("modify a page");
        }
    }
}

fn main() {
    let arguments: Vec<String> = std::env::args().collect();
    let number = |name: &str, otherwise: u64| {
        let at = arguments.iter().position(|a| a == name);
        at.and_then(|at| arguments.get(at + 1)?.parse().ok()).unwrap_or(otherwise)
    };
    let (megabytes, rounds) = (number("--megabytes", 1000), number("--rounds", 3));
    let server = Postgres::primary();
    let port = server.port.to_string();
    // Half of the data is pgbench's mostly empty rows, and half is text that compresses by 50%.
    let scale = (megabytes / 30).max(1).to_string();
    run(
        "pgbench",
        &[
            "-h",
            "127.0.0.1",
            "-p",
            &port,
            "-U",
            "postgres",
            "-i",
            "-q",
            "-F",
            "90",
            "-s",
            &scale,
            "postgres",
        ],
    );
    server.psql(&format!(
        "CREATE TABLE texts AS SELECT g, md5(g::text) || md5((g + 1)::text) || md5((g + 2)::text) AS t \
         FROM generate_series(1, {}) g",
        megabytes * 3700
    ));
    // A sequence is the cheapest relation with a file. Batches fit into the lock table.
    for batch in 0..number("--relations", 0).div_ceil(2000) {
        server.psql(&format!(
            "DO $$ BEGIN FOR n IN 1..2000 LOOP EXECUTE format('CREATE SEQUENCE s{batch}_%s', n); END LOOP; END $$"
        ));
    }
    for sql in ["VACUUM", "CHECKPOINT"] {
        server.psql(sql);
    }
    let has_pgbackrest = Command::new("pgbackrest").arg("version").output().is_ok();
    let runtime = tokio::runtime::Runtime::new().expect("create the runtime");
    let (cipher, costs) = (Cipher::new(&[7; 32]), BTreeMap::new());
    let mut bench = Bench { server, cipher, has_pgbackrest, ours_first: false, runtime, costs };
    quorate_backup::tune_allocator();
    if !arguments.iter().any(|argument| argument == "--only-s3") {
        (0..rounds).for_each(|_| bench.round());
        let to = ["-h", "127.0.0.1", "-p", &port, "-U", "postgres"];
        let load = ["-n", "-c", "8", "-T", &number("--load", 60).to_string(), "postgres"];
        run("pgbench", &[&to[..], &load].concat());
        bench.server.psql("CHECKPOINT");
        bench.measure_backup(5, "--type=incr");
    }
    if Command::new("barman-cloud-backup").arg("--version").output().is_ok() {
        (0..rounds).for_each(|_| bench.s3_round());
    }
    println!(
        "{} MB of data, medians of {rounds} rounds",
        size(&bench.server.data.join("base")) >> 20
    );
    println!("{:22} {:14} {:>8} {:>10} {:>8}", "", "", "seconds", "CPU", "MB");
    for ((_, step, tool), costs) in &mut bench.costs {
        let mut median = |of: fn(&Cost) -> f64| {
            costs.sort_by(|a, b| of(a).total_cmp(&of(b)));
            of(&costs[costs.len() / 2]).midpoint(of(&costs[(costs.len() - 1) / 2]))
        };
        let (seconds, cpu_seconds) = (median(|c| c.seconds), median(|c| c.cpu_seconds));
        let written = median(|c| c.bytes as f64) / f64::from(1 << 20);
        println!("{step:22} {tool:14} {seconds:8.2} {cpu_seconds:10.2} {written:8.1}");
    }
    // Skip the S3 step, because the test S3 server shares this process's memory.
    for ((_, step, _), costs) in bench.costs.iter().filter(|(of, _)| of.0 != 4 && of.2 == "quorate")
    {
        let most = costs.iter().map(|cost| cost.peak_memory).max().unwrap_or(0);
        println!("peak memory of quorate, {step}: {most} MB");
    }
}
