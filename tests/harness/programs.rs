//! Runs client programs, so that neither a hang nor an early exit of one decides a test.

use std::process::{Command, Stdio};
use std::time::Duration;

use tokio::task::JoinSet;

/// Longest run of a program or a login. It only bounds a test that would hang.
pub(crate) const CLIENT_TIMEOUT: Duration = Duration::from_secs(300);
const RESTART_BACKOFF: Duration = Duration::from_millis(200);

/// Exit code and output of a `hactl` run.
#[derive(Debug, Clone)]
pub struct HactlOutput {
    pub code: i32,
    pub stdout: String,
    pub stderr: String,
}

impl HactlOutput {
    /// Parses stdout as JSON.
    pub fn json(&self) -> Option<serde_json::Value> {
        serde_json::from_str(&self.stdout).ok()
    }
}

/// Runs a program to its end. It is killed at a deadline, or if the caller stops waiting.
pub async fn run_program(command: Command) -> HactlOutput {
    let mut command = tokio::process::Command::from(command);
    let output =
        match tokio::time::timeout(CLIENT_TIMEOUT, command.kill_on_drop(true).output()).await {
            Ok(output) => output.unwrap_or_else(|error| panic!("{command:?}: {error}")),
            Err(_) => panic!("{command:?} did not exit within {CLIENT_TIMEOUT:?}"),
        };
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let code = output.status.code().unwrap_or(-1);
    HactlOutput { code, stdout: text(&output.stdout), stderr: text(&output.stderr) }
}

/// A program that runs until this is dropped. It is restarted whenever it exits, as by a service
/// manager: pgbench and pg_recvlogical exit if they lose a connection.
pub struct SupervisedClient(JoinSet<()>);

impl SupervisedClient {
    pub fn start(command: Command) -> Self {
        let mut command = tokio::process::Command::from(command);
        command.stdin(Stdio::null()).kill_on_drop(true);
        let mut spawn = move || command.spawn().unwrap_or_else(|e| panic!("{command:?}: {e}"));
        let (mut child, mut supervisor) = (spawn(), JoinSet::new());
        supervisor.spawn(async move {
            loop {
                let status = child.wait().await.expect("wait for the client");
                eprintln!("   restarting a client after {status}");
                tokio::time::sleep(RESTART_BACKOFF).await;
                child = spawn();
            }
        });
        Self(supervisor)
    }
}
