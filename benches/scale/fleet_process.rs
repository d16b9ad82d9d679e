//! The benchmark's handle on the process of the simulated nodes.

use std::process::Stdio;
use std::time::Duration;

use quorate_bench::machine;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};

use crate::messages::FleetCommand;

/// A second instance of this program that runs the simulated nodes. Dropping it kills the process.
pub struct FleetProcess {
    child: Child,
    commands: ChildStdin,
    replies: Lines<BufReader<ChildStdout>>,
}

impl FleetProcess {
    pub fn spawn() -> Self {
        let mut command = Command::new(std::env::current_exe().expect("find this program"));
        command.arg("--fleet").stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
        let mut child = command.spawn().expect("start the simulated nodes");
        let commands = child.stdin.take().expect("stdin is piped");
        let replies = BufReader::new(child.stdout.take().expect("stdout is piped")).lines();
        Self { child, commands, replies }
    }

    /// Sends a command and returns its reply.
    pub async fn call<R: DeserializeOwned>(&mut self, command: &FleetCommand) -> R {
        let line = serde_json::to_string(command).expect("encode the command") + "\n";
        self.commands.write_all(line.as_bytes()).await.expect("send the command");
        let reply = self.replies.next_line().await.expect("read the reply");
        serde_json::from_str(&reply.expect("the simulated nodes exited")).expect("decode the reply")
    }

    pub fn cpu_time(&self) -> Duration {
        self.child.id().map_or(Duration::ZERO, |pid| machine::precise_cpu_time(pid.cast_signed()))
    }
}
