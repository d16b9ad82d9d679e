//! Errors of `hactl`: their messages and exit codes.

use std::io;

use quorate_backup::operations;
use quorate_pb::v1;

use crate::render::output;

/// Why a command did not succeed.
#[derive(Debug)]
pub(super) enum Failure {
    /// The command line or the configuration is wrong.
    Usage(String),
    /// The command was refused by a local check.
    Refused {
        message: String,
        /// Suggested fix for the refused command. May be empty.
        hint: String,
    },
    /// A request to the control plane failed.
    Client(quorate_client::Error),
    /// The command failed because the control plane has no Raft leader. The text lists the
    /// unreachable controllers.
    Leaderless(String),
    /// The error was already printed, so only the exit code remains.
    AlreadyReported(u8),
    /// A confirmation is required, but there is no terminal.
    NoTerminal,
    /// `hactl` timed out waiting for a cluster operation, which is still running.
    StillRunning(u64),
    /// A revision of the cluster configuration was committed, but not all members had applied it at
    /// the deadline.
    RevisionPending {
        revision: u64,
        /// Members that have not reported the new configuration revision.
        members: Vec<String>,
    },
    /// The operator interrupted the wait for an operation.
    Interrupted(u64),
    /// A local I/O error.
    Io(io::Error),
}

/// Exit code of `hactl` on success.
const SUCCESS: u8 = 0;
/// Exit code of `hactl` if the command was refused or failed.
pub(super) const REFUSED: u8 = 1;
/// Exit code of `hactl` if the command line or the configuration is wrong.
const USAGE: u8 = 2;
/// `hactl doctor` found warnings. It uses the exit codes of monitoring plugins: 0, 1, 2, and 3 for
/// unknown.
pub(super) const WARNINGS: u8 = 1;
/// Exit code if `hactl doctor` found problems.
pub(super) const PROBLEMS: u8 = 2;
/// Exit code of `hactl` if no node responded, or there is no Raft leader.
pub(super) const UNREACHABLE: u8 = 3;
/// Exit code of `hactl` if the outcome of the command is unknown.
pub(super) const UNKNOWN: u8 = 4;

/// All exit codes with their meanings. Scripts can rely on them.
pub(super) const EXIT_CODES: [(u8, &str); 5] = [
    (SUCCESS, "Success"),
    (REFUSED, "The command was refused or failed. doctor: warnings were found"),
    (USAGE, "Invalid command line or configuration. doctor: problems were found"),
    (UNREACHABLE, "No node is reachable, or there is no Raft leader"),
    (UNKNOWN, "The outcome is unknown, or the operation is still running: check `hactl history`"),
];

/// The exit codes as text, for `hactl --help`.
pub(super) fn exit_codes() -> String {
    let lines: Vec<String> = EXIT_CODES.iter().map(|(c, what)| format!("  {c}  {what}")).collect();
    format!("Exit codes:\n{}", lines.join("\n"))
}

impl Failure {
    pub(super) fn refused(message: impl Into<String>, hint: impl Into<String>) -> Self {
        Failure::Refused { message: message.into(), hint: hint.into() }
    }

    /// Builds the error for a command whose preconditions the control plane rejected. Its hint
    /// names the rule of the first failed check.
    pub(super) fn from_checks(problems: &[v1::Check]) -> Self {
        let all: Vec<&str> = problems.iter().map(|p| p.message.as_str()).collect();
        let hint =
            problems.first().map(|first| format!("check `hactl status` (rule {})", first.rule));
        Failure::refused(all.join("; "), hint.unwrap_or_default())
    }

    /// The exit code, as `hactl --help` lists them.
    pub(super) fn exit_code(&self) -> u8 {
        match self {
            Failure::Usage(_)
            | Failure::NoTerminal
            | Failure::Client(quorate_client::Error::BadEndpoint { .. }) => USAGE,
            Failure::Leaderless(_)
            | Failure::Client(
                quorate_client::Error::Unreachable(_) | quorate_client::Error::NoLeader(_),
            ) => UNREACHABLE,
            Failure::Client(quorate_client::Error::UnknownOutcome { .. })
            | Failure::StillRunning(_)
            | Failure::RevisionPending { .. }
            | Failure::Interrupted(_) => UNKNOWN,
            Failure::Client(quorate_client::Error::Refused(r))
                if r.code == tonic::Code::InvalidArgument =>
            {
                USAGE
            }
            Failure::Client(quorate_client::Error::Refused(_)) | Failure::Refused { .. } => REFUSED,
            Failure::AlreadyReported(code) => *code,
            // The reader of the output closed the pipe because it has read enough.
            Failure::Io(e) if e.kind() == io::ErrorKind::BrokenPipe => SUCCESS,
            Failure::Io(_) => REFUSED,
        }
    }

    /// Prints the error to standard error.
    pub(super) fn print(&self) {
        let width = output::terminal_width(&io::stderr());
        for line in self.lines() {
            let line = output::wrap_lines(&line, width);
            // A failure to write to standard error cannot be reported.
            let _ = io::Write::write_fmt(&mut io::stderr(), format_args!("{line}\n"));
        }
    }

    /// Returns the error message in one line.
    pub(super) fn summary(&self) -> String {
        let line = self.lines().into_iter().next().unwrap_or_default();
        line.strip_prefix("error: ").unwrap_or(&line).to_owned()
    }

    fn lines(&self) -> Vec<String> {
        let with_hint = |message: &str, hint: &str| {
            let mut lines = vec![format!("error: {message}")];
            if !hint.is_empty() {
                lines.push(format!("  hint: {hint}"));
            }
            lines
        };
        match self {
            Failure::AlreadyReported(_) => Vec::new(),
            Failure::Io(e) if e.kind() == io::ErrorKind::BrokenPipe => Vec::new(),
            Failure::Io(e) => with_hint(&e.to_string(), ""),
            Failure::Usage(message) => with_hint(message, "see `hactl --help`"),
            Failure::Refused { message, hint } => with_hint(message, hint),
            Failure::Leaderless(missing) => with_hint(
                &format!("the control plane has no Raft leader: {missing}"),
                "run `hactl explain`",
            ),
            Failure::NoTerminal => with_hint(
                "cannot ask for confirmation: standard input is not a terminal",
                "add --yes to skip the confirmation",
            ),
            Failure::Interrupted(id) => with_hint(
                &format!("stopped waiting; operation {id} is still running"),
                &operation_hint(*id),
            ),
            Failure::RevisionPending { revision, members } => with_hint(
                &format!(
                    "revision {revision} is committed, but not yet applied on: {}",
                    members.join(", ")
                ),
                "run `hactl config show` to see the state of each member",
            ),
            Failure::StillRunning(id) => with_hint(
                &format!("timed out waiting for operation {id}, which is still running"),
                &format!("{}; --timeout sets how long to wait", operation_hint(*id)),
            ),
            Failure::Client(quorate_client::Error::Refused(refusal)) => refusal_lines(refusal),
            Failure::Client(error) => with_hint(&error.to_string(), client_hint(error)),
        }
    }
}

/// Returns a hint on how to check the state of an operation after `hactl` has stopped waiting for
/// it.
fn operation_hint(id: u64) -> String {
    format!("run `hactl operation show {id}` or `hactl operation wait {id}`")
}

fn client_hint(error: &quorate_client::Error) -> &'static str {
    match error {
        quorate_client::Error::Unreachable(_) => {
            "check that hanode is running (`systemctl status quorate`). To connect to other \
             nodes, use --endpoint, HACTL_ENDPOINTS, or `endpoints` in \
             ~/.config/quorate/hactl.toml"
        }
        quorate_client::Error::NoLeader(_) => {
            "a majority of the controllers must be running and able to reach each other; run \
             `hactl explain` to see which are unreachable"
        }
        quorate_client::Error::UnknownOutcome { .. } => {
            "the request may still take effect: check `hactl history` before you retry"
        }
        quorate_client::Error::BadEndpoint { .. } | quorate_client::Error::Refused(_) => "",
    }
}

fn refusal_lines(refusal: &quorate_client::Refusal) -> Vec<String> {
    if refusal.code == tonic::Code::Unimplemented {
        return vec![
            format!(
                "error: {} runs an older version of hanode that does not support this request",
                refusal.endpoint
            ),
            "  hint: upgrade that node, or select a newer one with --endpoint; if the address is \
             not a Quorate node, correct the endpoint"
                .to_owned(),
        ];
    }
    if refusal.infos.is_empty() {
        return vec![
            format!("error: {} responded: {}", refusal.endpoint, refusal.message),
            "  hint: check that the endpoint is hanode's API port (`listen` under [node] in \
             hanode.toml)"
                .to_owned(),
        ];
    }
    let mut lines = Vec::new();
    for info in &refusal.infos {
        lines.push(format!("error: {}", info.message));
        lines.push(format!("  rule: {}", info.rule));
        if !info.hint.is_empty() {
            lines.push(format!("  hint: {}", info.hint));
        }
    }
    lines
}

impl From<quorate_client::Error> for Failure {
    fn from(error: quorate_client::Error) -> Self {
        Failure::Client(error)
    }
}

impl From<operations::Error> for Failure {
    fn from(error: operations::Error) -> Self {
        use operations::Error;
        match error {
            Error::InvalidInput(message) => Failure::Usage(message),
            Error::Refused(refusal) => Failure::refused(refusal.to_string(), refusal.hint()),
            Error::ChecksFailed(problems) => Failure::from_checks(&problems),
            Error::InsufficientSpace { needed, free, dir } => Failure::refused(
                format!(
                    "not enough disk space: the restore needs {}, but only {} is free in {}",
                    output::bytes(needed),
                    output::bytes(free),
                    dir.display()
                ),
                "free some disk space there; `hactl old-data` lists old data directories",
            ),
            Error::ControlPlane(error) => Failure::Client(error),
            Error::Io(error) => Failure::Io(error),
            Error::Failed(message) => Failure::refused(message, ""),
        }
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Failure::Io(error)
    }
}

#[cfg(test)]
mod tests {
    use quorate_pb::v1::ErrorInfo;

    use super::*;

    #[test]
    fn refusals_show_rule_and_hint() {
        let info = ErrorInfo {
            rule: "epoch.current".to_owned(),
            message: "the cluster is at epoch 4".to_owned(),
            hint: "look again".to_owned(),
            ..Default::default()
        };
        let refusal = quorate_client::Refusal {
            endpoint: "a:1".to_owned(),
            code: tonic::Code::Aborted,
            message: String::new(),
            infos: vec![info],
        };
        let failure = Failure::Client(quorate_client::Error::Refused(refusal));
        assert_eq!(failure.exit_code(), REFUSED);
        let want =
            ["error: the cluster is at epoch 4", "  rule: epoch.current", "  hint: look again"];
        assert_eq!(failure.lines(), want);
    }

    #[test]
    fn operation_errors_keep_their_exit_codes_and_hints() {
        use operations::{Error, Refusal};
        let code = |error: Error| Failure::from(error).exit_code();
        assert_eq!(code(Error::InvalidInput(String::new())), USAGE);
        assert_eq!(code(Error::Failed(String::new())), REFUSED);
        assert_eq!(code(quorate_client::Error::Unreachable(vec![]).into()), UNREACHABLE);
        assert_eq!(code(io::Error::from(io::ErrorKind::BrokenPipe).into()), SUCCESS);
        let refusal = Refusal::NoPrimary;
        let want = [format!("error: {refusal}"), format!("  hint: {}", refusal.hint())];
        assert_eq!(Failure::from(Error::Refused(refusal)).lines(), want);
    }

    #[test]
    fn exit_codes() {
        let io = |kind| Failure::Io(io::Error::from(kind));
        assert_eq!(Failure::Usage(String::new()).exit_code(), 2);
        assert_eq!(Failure::from(quorate_client::Error::Unreachable(vec![])).exit_code(), 3);
        let unknown = quorate_client::Error::UnknownOutcome { why: String::new() };
        assert_eq!(Failure::from(unknown).exit_code(), 4);
        assert_eq!(Failure::StillRunning(1).exit_code(), 4);
        assert_eq!(io(io::ErrorKind::BrokenPipe).exit_code(), 0);
        assert_eq!(io(io::ErrorKind::NotFound).exit_code(), 1);
    }
}
