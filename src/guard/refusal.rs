//! Reasons for which the guard, PostgreSQL's fencing process, refuses a request from the agent.

use std::io;

use quorate_types::BootTime;

/// The step at which the guard failed to start PostgreSQL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StartStage {
    /// Creating the init process, which becomes the postmaster's parent.
    Clone,
    /// Writing the user and group maps of a user namespace.
    UserMap,
    /// Communicating with the init process, the postmaster's parent.
    Init = 3, // 2 is reserved
    /// Writing `guard.json`.
    Record,
    /// Forking the postmaster.
    Fork,
    /// Setting groups, group or user of the postmaster.
    Credentials,
    /// Changing to the working directory.
    WorkingDirectory,
    /// Opening the log file of the postmaster.
    LogFile,
    /// Executing the postmaster program.
    Exec,
}

impl StartStage {
    const ALL: [StartStage; 9] = [
        StartStage::Clone,
        StartStage::UserMap,
        StartStage::Init,
        StartStage::Record,
        StartStage::Fork,
        StartStage::Credentials,
        StartStage::WorkingDirectory,
        StartStage::LogFile,
        StartStage::Exec,
    ];

    pub(super) fn code(self) -> u8 {
        self as u8
    }

    pub(super) fn from_code(code: u8) -> Option<StartStage> {
        Self::ALL.into_iter().find(|stage| stage.code() == code)
    }

    fn description(self) -> &'static str {
        match self {
            StartStage::Clone => "creating the init process",
            StartStage::UserMap => "writing the ID maps of the user namespace",
            StartStage::Init => "communicating with the init process",
            StartStage::Record => "writing guard.json",
            StartStage::Fork => "forking the postmaster",
            StartStage::Credentials => "switching to the postmaster's user and groups",
            StartStage::WorkingDirectory => "changing to the working directory",
            StartStage::LogFile => "opening the postmaster's log file",
            StartStage::Exec => "executing the postmaster",
        }
    }
}

/// The reason why the guard did not execute a request. Nothing has changed, except as documented
/// for [`GuardRefusal::Failed`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum GuardRefusal {
    /// The packet cannot be decoded.
    #[error("the guard could not decode the request")]
    Malformed,
    /// The guard runs an older version that does not know this request.
    #[error("the guard does not support this request")]
    Unsupported,
    /// The start request is refused: this guard process has already started PostgreSQL, and does so
    /// only once.
    #[error("this guard has already started PostgreSQL; each start needs a new guard")]
    AlreadyStarted,
    /// The request is refused because PostgreSQL has not been started or its postmaster is not
    /// running.
    #[error("the postmaster is not running under this guard")]
    NotRunning,
    /// The request is refused because PostgreSQL has exited. A guard cannot start it a second time,
    /// so it has no lease left to enforce.
    #[error("the guard's PostgreSQL processes have exited")]
    TreeEnded,
    /// The guard refuses to exit while any of its PostgreSQL processes is running.
    #[error("the guard's PostgreSQL processes are still running")]
    TreeAlive,
    #[error("the fencing deadline has passed")]
    DeadlinePassed,
    /// The requested fencing deadline is more than an hour away, which is treated as a mistake.
    #[error("the fencing deadline is more than an hour away")]
    DeadlineTooFar,
    /// The requested fencing deadline is earlier than the current one, which can only be extended.
    #[error(
        "the fencing deadline is earlier than the current one ({} ns after boot)",
        in_force.as_nanos()
    )]
    DeadlineBackwards {
        /// The fencing deadline that stays in force.
        in_force: BootTime,
    },
    /// A system call failed, such as setting the timer or sending a signal.
    #[error("system call failed: {}", io::Error::from_raw_os_error(*errno))]
    System { errno: i32 },
    /// No permitted fencing method works on this host. Nothing was started, and the start can be
    /// retried.
    #[error(
        "no fencing method is available (PID namespace: {}; PID namespace in a user namespace: \
         {}); in a container, use the seccomp profile /usr/share/quorate/seccomp.json, and an \
         AppArmor profile that allows user namespaces; on a host, run hanode as root, or allow \
         unprivileged user namespaces, which AppArmor may restrict",
        describe_errno(*pid_namespace), describe_errno(*user_namespace)
    )]
    NoFencing {
        /// `errno` of the attempt to fence with a PID namespace alone, or 0 if it was not tried.
        pid_namespace: i32,
        /// `errno` of the attempt with a PID namespace inside a user namespace, or 0 if it was not
        /// tried.
        user_namespace: i32,
    },
    /// Starting PostgreSQL failed partway. If the init process was already running, its process
    /// tree exits and the guard cannot start another. A retry is possible if the guard's status is
    /// `Idle`.
    #[error("{} failed: {}", stage.description(), io::Error::from_raw_os_error(*errno))]
    Failed { stage: StartStage, errno: i32 },
}

fn describe_errno(errno: i32) -> String {
    match errno {
        0 => "not tried".to_owned(),
        errno => io::Error::from_raw_os_error(errno).to_string(),
    }
}
