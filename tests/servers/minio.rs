//! A MinIO server on loopback, administered with `mc`.

use std::fs::File;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// The secret key of every user.
pub const SECRET: &str = "secret-of-tests";
/// The name of the server's only KMS key.
pub const KMS_KEY: &str = "backup-key";

const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Stops the server when dropped.
pub struct Minio {
    pub port: u16,
    process: Child,
    dir: tempfile::TempDir,
}

/// Returns a command for a MinIO program that inherits no settings and does not check for updates.
fn program(name: &str, dir: &tempfile::TempDir) -> Command {
    let bin = std::env::var_os("MINIO_BIN").expect("MINIO_BIN is set: run `make test-s3`");
    let mut command = Command::new(PathBuf::from(bin).join(name));
    command.env_clear().env("HOME", dir.path()).env("PATH", "/usr/bin:/bin").stdin(Stdio::null());
    command.envs(
        ["MINIO_UPDATE", "MC_UPDATE", "MINIO_CALLHOME_ENABLE", "MINIO_BROWSER"]
            .map(|name| (name, "off")),
    );
    command
}

impl Minio {
    pub fn start(port: u16) -> Self {
        let dir = tempfile::tempdir().expect("create a temporary directory");
        let log = File::create(dir.path().join("log")).expect("create the log file");
        let process = program("minio", &dir)
            .args(["server", "--address", &format!("127.0.0.1:{port}")])
            .arg(dir.path().join("data"))
            .env("MINIO_ROOT_USER", "admin")
            .env("MINIO_ROOT_PASSWORD", SECRET)
            // Enables virtual-hosted style.
            .env("MINIO_DOMAIN", "localhost")
            .env("MINIO_KMS_SECRET_KEY", format!("{KMS_KEY}:{}=", "A".repeat(43)))
            .stdout(log.try_clone().expect("clone the file handle"))
            .stderr(log)
            .spawn();
        let mut minio = Self { port, process: process.expect("minio starts"), dir };
        let started = Instant::now();
        // The administration API is the last part to come up.
        while std::net::TcpStream::connect(("127.0.0.1", port)).is_err()
            || minio.try_mc("admin user list local").is_err()
        {
            let is_running =
                minio.process.try_wait().expect("check whether MinIO is running").is_none();
            let log = || std::fs::read_to_string(minio.dir.path().join("log"));
            assert!(
                is_running && started.elapsed() < START_TIMEOUT,
                "MinIO does not start: {:?}",
                log()
            );
            std::thread::sleep(Duration::from_millis(100));
        }
        minio
    }

    fn try_mc(&self, arguments: &str) -> Result<String, String> {
        let mut mc = program("mc", &self.dir);
        mc.env("MC_HOST_local", format!("http://admin:{SECRET}@127.0.0.1:{}", self.port));
        let output =
            mc.current_dir(&self.dir).args(arguments.split(' ')).output().expect("mc starts");
        match output.status.success() {
            true => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
            false => Err(format!("mc {arguments}: {output:?}")),
        }
    }

    /// Runs `mc` as the administrator. The server's alias is `local`.
    pub fn mc(&self, arguments: &str) -> String {
        self.try_mc(arguments).unwrap_or_else(|error| panic!("{error}"))
    }

    /// Adds the user `quorate` with the manual's policy, which covers
    /// `s3://company-backups/quorate`.
    pub fn add_user(&self, may_delete: bool) {
        let manual = include_str!("../../docs/reference/backup-stores.md");
        let (_, section) =
            manual.split_once("\n## Permissions").expect("the manual has a Permissions section");
        let (_, policy) = section.split_once("```json").expect("the section has a JSON policy");
        let policy = policy.split("```").next().expect("the policy's code block is closed");
        let delete = ", \"s3:DeleteObject\"";
        assert!(policy.contains(delete), "{policy}");
        let policy = if may_delete { policy.to_owned() } else { policy.replace(delete, "") };
        std::fs::write(self.dir.path().join("policy.json"), policy).expect("write the file");
        self.mc("admin policy create local backup policy.json");
        self.mc(&format!("admin user add local quorate {SECRET}"));
        self.mc("admin policy attach local backup --user quorate");
    }
}

impl Drop for Minio {
    fn drop(&mut self) {
        _ = self.process.kill();
        _ = self.process.wait();
    }
}
