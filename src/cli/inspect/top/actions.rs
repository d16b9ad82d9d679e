//! Keyboard shortcuts of `hactl top`. Each runs an ordinary `hactl` command on the normal screen,
//! so the user learns the command, gets its confirmation prompt and sees its dry run.

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::process::ExitStatus;

use quorate_pb::v1;

use crate::CommandContext;
use crate::confirm::read_line;
use crate::failure::Failure;
use crate::render::output;

/// An action bound to a keyboard shortcut of `hactl top`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum KeyAction {
    Switchover,
    Restart,
    Pause,
    Explain,
    History,
    Logs,
    Doctor,
}

/// The keyboard shortcuts of `hactl top`: key, action, label and help text.
pub(super) const SHORTCUTS: [(char, KeyAction, &str, &str); 7] = [
    ('s', KeyAction::Switchover, "switchover", "switch over to a standby"),
    ('r', KeyAction::Restart, "restart", "restart one member, or all in a rolling restart"),
    ('p', KeyAction::Pause, "pause", "pause or resume automatic failover"),
    ('e', KeyAction::Explain, "explain", "explain what the cluster is waiting for"),
    ('h', KeyAction::History, "history", "show the cluster's recent events"),
    ('l', KeyAction::Logs, "logs", "follow the logs of all nodes"),
    ('d', KeyAction::Doctor, "doctor", "run all health checks"),
];

pub(super) fn action_for_key(key: char) -> Option<KeyAction> {
    SHORTCUTS.iter().find(|(k, ..)| *k == key).map(|(_, action, ..)| *action)
}

impl KeyAction {
    /// Checks whether a keyboard shortcut's action applies to a single cluster.
    pub(super) fn needs_cluster(self) -> bool {
        !matches!(self, Self::Logs | Self::Doctor)
    }
}

/// Runs `hactl` commands against the same endpoints as this process.
pub(super) struct ActionRunner {
    endpoints: String,
}

impl ActionRunner {
    pub(super) fn new(context: &CommandContext) -> Self {
        Self { endpoints: context.client.endpoints().join(",") }
    }

    /// Runs the `hactl` command behind a keyboard shortcut. The terminal must be in its normal
    /// mode.
    pub(super) async fn run(
        &self,
        action: KeyAction,
        selected: Option<&v1::Cluster>,
    ) -> Result<(), Failure> {
        let cluster = selected.map(|cluster| cluster.name.as_str()).unwrap_or_default();
        match action {
            // The user stops this with Ctrl-C, so there is no need to wait for Enter.
            KeyAction::Logs => return self.hactl("", &["logs", "--follow"]).await.map(drop),
            KeyAction::Explain => drop(self.hactl(cluster, &["explain"]).await?),
            KeyAction::History => drop(self.hactl(cluster, &["history"]).await?),
            KeyAction::Doctor => drop(self.hactl("", &["doctor"]).await?),
            KeyAction::Pause if selected.is_some_and(|cluster| cluster.paused.is_none()) => {
                self.hactl(cluster, &["pause"]).await?;
            }
            KeyAction::Pause => {
                let answer =
                    read_line(&format!("Resume automatic failover for cluster {cluster}? [y/N] "))?;
                if matches!(answer.to_ascii_lowercase().as_str(), "y" | "yes") {
                    self.hactl(cluster, &["resume"]).await?;
                }
            }
            KeyAction::Switchover | KeyAction::Restart => {
                self.switchover_or_restart(action, selected).await?
            }
        }
        read_line("\nPress Enter to return. ")?;
        Ok(())
    }

    /// Runs a switchover or restart from `hactl top`: prompts for a member, does a dry run, and
    /// then runs the command, which asks for confirmation.
    async fn switchover_or_restart(
        &self,
        action: KeyAction,
        selected: Option<&v1::Cluster>,
    ) -> Result<(), Failure> {
        let Some(cluster) = selected else { return Ok(()) };
        let members: Vec<&str> = cluster.members.iter().map(|m| m.name.as_str()).collect();
        let members = members.join(", ");
        let restart = action == KeyAction::Restart;
        let answer = read_line(&match restart {
            true => format!("Member to restart ({members}; Enter for a rolling restart): "),
            false => format!("New primary ({members}; Enter for the best standby): "),
        })?;
        // The input must be a member name, not an option.
        if answer.starts_with('-') {
            return output::note(&format!("{answer} is not a member name"));
        }
        let words = match (restart, answer.as_str()) {
            (true, "") => vec!["restart", "--rolling"],
            (true, member) => vec!["restart", member],
            (false, "") => vec!["switchover"],
            (false, member) => vec!["switchover", "--to", member],
        };
        let checked = self.hactl(&cluster.name, &[&words[..], &["--dry-run"]].concat()).await?;
        if checked.success() {
            self.hactl(&cluster.name, &words).await?;
        }
        Ok(())
    }

    /// Prints a `hactl` command line and runs it.
    async fn hactl(&self, cluster: &str, words: &[&str]) -> Result<ExitStatus, Failure> {
        let mut all: Vec<OsString> = words.iter().map(OsString::from).collect();
        if !cluster.is_empty() {
            all.extend(["--cluster".into(), cluster.into()]);
        }
        let typed: Vec<String> =
            all.iter().map(|word| word.to_string_lossy().into_owned()).collect();
        output::note(&format!("\n$ hactl {}", typed.join(" ")))?;
        // Run this executable with `argv[0]` set to `hactl`.
        let mut command = std::process::Command::new(std::env::current_exe()?);
        command.arg0("hactl").args(all).env("HACTL_ENDPOINTS", &self.endpoints);
        Ok(tokio::process::Command::from(command).status().await?)
    }
}
