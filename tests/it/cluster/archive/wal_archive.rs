//! Test fixture: a WAL archive as in the PostgreSQL manual, a base backup, and a server restored
//! from both.

use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use quorate_harness::{
    Cluster, HEAL_TIMEOUT, Outcome, poll_until, postgres_program, restored, until,
};

/// Runs a PostgreSQL program as the `postgres` user and returns its output.
fn postgres(program: &str, arguments: &[&str]) -> Result<String, String> {
    let mut command = restored::isolated_command("setpriv");
    command.args(["--reuid=postgres", "--regid=postgres", "--init-groups"]);
    command
        .arg(postgres_program(program))
        .args(arguments)
        .current_dir("/tmp")
        .env("LC_ALL", "C.UTF-8");
    let output = command.output().expect("setpriv");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    match output.status.success() {
        true => Ok(text(&output.stdout)),
        false => Err(text(&output.stderr)),
    }
}

fn path(path: &Path) -> &str {
    path.to_str().expect("UTF-8")
}

/// A temporary directory that holds the WAL archive and base backup.
pub struct TestArchive {
    dir: tempfile::TempDir,
}

impl TestArchive {
    pub fn new() -> Self {
        let dir = tempfile::Builder::new().prefix("quo-archive-").tempdir_in("/tmp");
        let store = TestArchive { dir: dir.expect("create a temporary directory") };
        let mode = |path: &Path, mode| {
            std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).expect("chmod");
        };
        mode(store.dir(), 0o755);
        for dir in [store.wal(), store.run_dir()] {
            std::fs::create_dir(&dir).expect("mkdir");
            mode(&dir, 0o777);
        }
        store
    }

    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    pub fn wal(&self) -> PathBuf {
        self.dir().join("wal")
    }

    /// Directory of the restored server's socket and log.
    pub fn run_dir(&self) -> PathBuf {
        self.dir().join("run")
    }

    pub fn base(&self) -> PathBuf {
        self.dir().join("base")
    }

    /// Returns the archive settings. Like the command in the PostgreSQL manual (section 26.3.1),
    /// this one refuses to overwrite a file. It renames a complete copy, because a server that is
    /// killed during `cp` would otherwise leave a truncated segment in the archive for good.
    pub fn parameters(&self) -> Vec<String> {
        let wal = self.wal();
        let wal = path(&wal);
        let copy = format!("copy=$(mktemp -p {wal}) && cp %p $copy && mv $copy {wal}/%f");
        vec![
            "archive_mode = \"on\"".to_owned(),
            format!("archive_command = \"test ! -f {wal}/%f && {copy}\""),
        ]
    }

    /// Makes the archive unavailable, so that every archive attempt fails.
    pub fn make_unavailable(&self) {
        std::fs::rename(self.wal(), self.dir().join("away")).expect("rename");
    }

    pub fn make_available(&self) {
        std::fs::rename(self.dir().join("away"), self.wal()).expect("rename");
    }

    /// Names of the files in the archive.
    pub fn files(&self) -> BTreeSet<String> {
        let entries = std::fs::read_dir(self.wal()).expect("list the archive");
        entries
            .map(|e| e.expect("read a directory entry").file_name().into_string().expect("UTF-8"))
            .collect()
    }

    /// Takes a base backup of the primary (manual, section 26.3.3).
    pub async fn take_base_backup(&self, cluster: &Cluster) {
        let primary = cluster.primary().await;
        let conn = cluster.superuser(primary.index).await;
        let major: u32 =
            conn.must("SHOW server_version_num").await.parse().expect("parse server_version_num");
        // PostgreSQL 15 renamed these functions when it removed exclusive backups.
        let (start, stop) = match major {
            150_000.. => ("pg_backup_start('base', true)", "pg_backup_stop()"),
            _ => ("pg_start_backup('base', true, false)", "pg_stop_backup(false)"),
        };
        conn.must(&format!("SELECT {start}")).await;
        // Ignore errors: a file that disappears during the copy is not needed in the backup.
        let data = primary.data_dir();
        drop(Command::new("cp").args(["-a", path(&data), path(&self.base())]).output());
        let label = conn.must(&format!("SELECT labelfile FROM {stop}")).await;
        let base = self.base();
        std::fs::remove_dir_all(base.join("pg_wal")).expect("remove pg_wal");
        for gone in ["standby.signal", "postmaster.pid", "postgresql.auto.conf"] {
            drop(std::fs::remove_file(base.join(gone)));
        }
        std::fs::create_dir_all(base.join("pg_wal/archive_status")).expect("mkdir");
        std::fs::write(base.join("backup_label"), label).expect("write backup_label");
        std::fs::write(base.join("recovery.signal"), "").expect("write recovery.signal");
        std::fs::write(base.join("pg_hba.conf"), "local all all trust\n")
            .expect("write pg_hba.conf");
        let settings = format!(
            "restore_command = 'cp {}/%f %p'\nlisten_addresses = ''\n\
             unix_socket_directories = '{}'\nmax_connections = 60\nmax_wal_senders = 32\n\
             shared_buffers = '16MB'\n",
            path(&self.wal()),
            path(&self.run_dir())
        );
        std::fs::write(base.join("postgresql.conf"), settings).expect("write postgresql.conf");
        quorate_testkit::Capability::Root.require();
        let chown = Command::new("chown").args(["-R", "postgres:postgres", path(&base)]).status();
        assert!(chown.expect("chown").success());
    }

    /// Waits until the archive has all WAL of the primary, including the backlog of earlier
    /// primaries.
    pub async fn wait_until_archived(&self, cluster: &Cluster) {
        let primary = cluster.primary().await;
        let conn = cluster.superuser(primary.index).await;
        let last = conn.must("SELECT pg_walfile_name(pg_switch_wal())").await;
        let timeline = u32::from_str_radix(&last[..8], 16).expect("parse the timeline ID");
        // The previous primary's report may arrive late, and the backfill is incomplete until then.
        let record = primary.member_dir().join("archive.json");
        until("the WAL of earlier primaries is queued for archiving", HEAL_TIMEOUT, || async {
            let record = std::fs::read(&record).ok()?;
            let record: serde_json::Value = serde_json::from_slice(&record).ok()?;
            (record["segments_of"] == timeline).then_some(())
        })
        .await;
        let all = || async {
            let pending =
                "SELECT count(*) FROM pg_ls_archive_statusdir() WHERE name LIKE '%.ready'";
            let pending = conn.must(pending).await;
            (self.files().contains(&last) && pending == "0").then_some(())
        };
        until(&format!("{last} is archived and no file is pending"), HEAL_TIMEOUT, all).await;
    }

    /// Restores a plain server to the end of the WAL and checks that it has every acknowledged row.
    pub async fn verify_restore(&self, cluster: &Cluster) {
        let (base, run) = (self.base(), self.run_dir());
        let log = run.join("log");
        let server = RestoredServer { base: path(&base).to_owned() };
        let start = ["start", "-w", "-s", "-t", "60", "-D", &server.base, "-l", path(&log)];
        let started = postgres("pg_ctl", &start);
        let server_log = || std::fs::read_to_string(&log).unwrap_or_default();
        assert!(started.is_ok(), "{started:?}: {}", server_log());
        let query = |sql: &str| {
            let arguments = ["-h", path(&run), "-U", "postgres", "-d", "postgres", "-qAtc", sql];
            postgres("psql", &arguments)
        };
        poll_until("recovery completes", HEAL_TIMEOUT, || {
            (query("SELECT pg_is_in_recovery()").ok()?.trim() == "f").then_some(())
        })
        .await;
        let sums =
            restored::checksums(&cluster.superuser(cluster.primary().await.index).await).await;
        assert_eq!(query(restored::CHECKSUMS).expect("query the checksums").trim(), sums);
        let rows = query("SELECT id FROM q_rows").expect("query the rows");
        let rows: BTreeSet<i64> = rows.lines().filter_map(|l| l.parse().ok()).collect();
        let acknowledged = cluster.journal.entries().into_iter();
        let acknowledged =
            acknowledged.filter(|e| matches!(e.outcome, Outcome::Acknowledged { .. }));
        let acknowledged: BTreeSet<i64> = acknowledged.map(|e| e.id).collect();
        let missing: Vec<_> = acknowledged.difference(&rows).collect();
        let (files, server_log) = (self.files(), server_log());
        assert!(
            missing.is_empty(),
            "{} of {} acknowledged rows are missing: {files:#?}\n{server_log}",
            missing.len(),
            acknowledged.len()
        );
    }
}

/// Stops the restored server when dropped.
struct RestoredServer {
    base: String,
}

impl Drop for RestoredServer {
    fn drop(&mut self) {
        let stop = ["stop", "-w", "-s", "-m", "immediate", "-D", &self.base];
        drop(postgres("pg_ctl", &stop));
    }
}
