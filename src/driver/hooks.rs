//! Runs hooks as programs on this host, with their arguments, environment and password file.
//!
//! Hooks are started on a separate thread, so that even a hung file system cannot block a thread
//! that leases need.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use quorate_agent::hooks::{Hook, HookCall, Hooks};
use quorate_host::fs;
use quorate_host::runtime::Boxed;
use quorate_postgres::process::os_user::{Command, Error, OsUser, Output};
use tokio::sync::oneshot;
use tracing::{info, warn};

use crate::settings::{SUPERUSER, Settings};

/// Maximum number of trailing bytes of a hook's output that are logged.
const LOGGED_BYTES_MAX: usize = 2000;
/// Time beyond a hook's timeout after which the agent stops waiting for it.
const EXIT_GRACE: Duration = Duration::from_secs(2);

/// The hook programs of a member.
#[derive(Debug)]
pub(super) struct HookRunner {
    hooks: quorate_config::Hooks,
    settings: Settings,
    user: OsUser,
}

impl HookRunner {
    /// Creates the hooks named in `settings`. They run as `postgres` unless another user is
    /// configured.
    pub(super) fn new(settings: &Settings, postgres: &OsUser) -> Result<Arc<Self>, Error> {
        let hooks = settings.hooks.clone();
        let user = match hooks.run_as.as_deref() {
            None => postgres.clone(),
            Some(name) => {
                let current = OsUser::current()?;
                // Root is allowed if configured explicitly: moving an IP address requires it.
                if current.name() == name { current } else { OsUser::resolve(Some(name))? }
            }
        };
        Ok(Arc::new(Self { hooks, settings: settings.clone(), user }))
    }

    fn path(&self, hook: Hook) -> Option<&Path> {
        match hook {
            Hook::RoleChange => self.hooks.on_role_change.as_deref(),
            Hook::BeforePromotion => self.hooks.before_promotion.as_deref(),
            Hook::AfterBootstrap => self.hooks.after_bootstrap.as_deref(),
        }
    }

    fn timeout(&self, hook: Hook) -> Duration {
        Duration::from_millis(match hook {
            Hook::BeforePromotion => self.hooks.before_promotion_timeout_ms,
            Hook::RoleChange | Hook::AfterBootstrap => self.hooks.timeout_ms,
        })
    }

    /// Builds the command for a hook call, and returns the password file that it needs.
    fn command(&self, path: &Path, call: HookCall) -> (Command, Option<PathBuf>) {
        let (cluster, member) = (self.settings.cluster.as_str(), self.settings.member.as_str());
        let mut command = Command::new(path, &self.user, self.timeout(call.hook()))
            .args([cluster, member])
            .env("QUORATE_HOOK", call.hook().name())
            .env("QUORATE_CLUSTER", cluster)
            .env("QUORATE_MEMBER", member);
        let mut passfile = None;
        match call {
            HookCall::RoleChange(role, epoch) => {
                let (role, epoch) = (role.to_string(), epoch.to_string());
                command = command
                    .args([&role, &epoch])
                    .env("QUORATE_ROLE", &role)
                    .env("QUORATE_EPOCH", &epoch);
            }
            HookCall::BeforePromotion(epoch) => {
                let epoch = epoch.to_string();
                command = command.arg(&epoch).env("QUORATE_EPOCH", &epoch);
            }
            HookCall::AfterBootstrap => {
                let path = self.settings.hook_passfile();
                let conninfo = format!(
                    "host={} port={} user={SUPERUSER} dbname=postgres passfile={}",
                    quoted(&self.settings.layout.socket_dir),
                    self.settings.port,
                    quoted(&path)
                );
                command = command.arg(&conninfo).env("QUORATE_CONNINFO", &conninfo);
                passfile = Some(path);
            }
        }
        (command, passfile)
    }
}

/// Quotes a connection string value (PostgreSQL manual, section 34.1.1).
fn quoted(path: &Path) -> String {
    let text = path.to_string_lossy().replace('\\', "\\\\").replace('\'', "\\'");
    format!("'{text}'")
}

impl Hooks for HookRunner {
    fn has(&self, hook: Hook) -> bool {
        self.path(hook).is_some()
    }

    fn is_required(&self) -> bool {
        self.hooks.before_promotion_required
    }

    fn run(&self, call: HookCall) -> Boxed<'static, Result<(), String>> {
        let Some(path) = self.path(call.hook()).map(Path::to_owned) else {
            return Box::pin(async { Ok(()) });
        };
        let limit = self.timeout(call.hook());
        let (command, passfile) = self.command(&path, call);
        let (credentials, user) = (self.settings.keyring.logins.active(), self.user.clone());
        Box::pin(async move {
            info!(hook = call.hook().name(), path = %path.display(), "running {call}");
            // Dropping this future drops the sender, which kills the program.
            let (_cancel_guard, canceled) = oneshot::channel::<()>();
            let runtime = tokio::runtime::Handle::current();
            let run = tokio::task::spawn_blocking(move || {
                if let Some(passfile) = &passfile {
                    let written = credentials.write_superuser_passfile(passfile, &user);
                    written.map_err(|e| format!("could not write its password file: {e}"))?;
                }
                let outcome = runtime.block_on(async {
                    tokio::select! {
                        // Polled first: at daemon shutdown, the timers stop before this thread
                        // does.
                        biased;
                        _ = canceled => Err("canceled".to_owned()),
                        outcome = command.run() => report_outcome(call, outcome),
                    }
                });
                if let Some(passfile) = &passfile {
                    // The file may already have been removed.
                    let _ = fs::remove_file(passfile);
                }
                outcome
            });
            match tokio::time::timeout(limit + EXIT_GRACE, run).await {
                Ok(Ok(outcome)) => outcome,
                Ok(Err(_)) => Err("could not run the program".to_owned()),
                Err(_) => {
                    Err("timed out starting the program; check that its file system responds"
                        .to_owned())
                }
            }
        })
    }
}

/// Converts a hook's outcome to a result that is safe to show to anyone. Its output goes only to
/// this node's log.
fn report_outcome(call: HookCall, outcome: Result<Output, Error>) -> Result<(), String> {
    match outcome {
        Ok(output) => {
            let printed = tail(&format!("{}{}", output.stdout, output.stderr));
            if output.success {
                info!(%printed, "{call} succeeded");
                return Ok(());
            }
            warn!(status = %output.status, %printed, "{call} failed");
            Err(output.status)
        }
        Err(error) => {
            warn!(%error, "{call} failed");
            Err(match error {
                Error::Timeout { deadline, .. } => {
                    format!("timed out after {} ms and was killed", deadline.as_millis())
                }
                Error::Spawn { program, source } => {
                    format!("could not execute {}: {source}", program.display())
                }
                _ => "the result is unknown; see `hactl logs`".to_owned(),
            })
        }
    }
}

fn tail(text: &str) -> String {
    let text = text.trim();
    let mut from = text.len().saturating_sub(LOGGED_BYTES_MAX);
    while !text.is_char_boundary(from) {
        from += 1;
    }
    text.get(from..).unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_of_connection_strings_are_quoted() {
        assert_eq!(quoted(Path::new("/run/it's a\\b")), "'/run/it\\'s a\\\\b'");
    }

    #[test]
    fn logged_output_is_truncated() {
        let text = "ä".repeat(5_000);
        assert!(tail(&text).len() <= LOGGED_BYTES_MAX);
        assert_eq!(tail(" x \n"), "x");
    }
}
