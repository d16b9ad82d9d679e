//! Per-member database settings: the paths, users and limits of one instance, derived once from a
//! `[[member]]` section.

use std::path::PathBuf;

use quorate_postgres::auth::credentials::{self, Credentials, Login, Password};
pub use quorate_postgres::auth::credentials::{REPLICATION_USER, REWIND_USER, SUPERUSER};
use quorate_postgres::config::standby_names::StandbyNames;
use quorate_postgres::data_dir::layout::{self, Layout};
use quorate_types::{ClusterName, MemberName};

use crate::security::keyring::Keyring;

/// Error in a member's settings.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A password file is unusable.
    #[error("{0}")]
    Password(quorate_config::ConfigProblem),
    #[error("the password of {user} must be one line of 1 to 512 bytes without control characters")]
    PasswordContent { user: &'static str },
    /// A role name is invalid.
    #[error(transparent)]
    Login(#[from] credentials::Error),
    /// A path in the member's PostgreSQL directory layout is invalid.
    #[error(transparent)]
    Layout(#[from] layout::Error),
    #[error("could not determine the path of the hanode executable: {0}")]
    Program(std::io::Error),
}

/// Settings of a member's database. They include passwords, which are never displayed.
#[derive(Debug, Clone)]
pub struct Settings {
    pub cluster: ClusterName,
    pub member: MemberName,
    /// `listen_addresses` of PostgreSQL.
    pub listen_addresses: String,
    pub port: u16,
    /// PGDATA, sockets, logs and password files of PostgreSQL.
    pub layout: Layout,
    /// How local users reach PostgreSQL and its server log.
    pub local_access: quorate_config::LocalAccess,
    /// Directory of the member's durable record and of the password file for PostgreSQL's
    /// programs.
    pub state_dir: PathBuf,
    /// Directory for the guard's socket, lock and record, and for the file that tells a restarted
    /// agent the role of the running PostgreSQL.
    pub guard_dir: PathBuf,
    /// Directory of PostgreSQL's programs; `None` to search for them.
    pub bin_dir: Option<PathBuf>,
    /// Configuration directory of the server to adopt, if the operator has named it.
    pub adopt_config_dir: Option<PathBuf>,
    /// OS user that PostgreSQL runs as. `None` means `postgres` when running as root, otherwise the
    /// current user.
    pub run_as: Option<String>,
    /// Credentials derived from the node secret.
    pub keyring: Keyring,
    /// Whether a process tree may run without kernel-enforced fencing.
    pub best_effort: bool,
    /// Maximum number of replaced data directories to keep.
    pub aside_count_max: usize,
    /// Maximum total size of the replaced data directories.
    pub aside_bytes_max: u64,
    /// Virtual IP of the primary, and its interface on this host.
    pub virtual_address: Option<quorate_config::VirtualAddress>,
    /// Programs that are notified of the member's role.
    pub hooks: quorate_config::Hooks,
    /// Path of the node's configuration file, if it configures backups that a clone can use.
    pub backups: Option<PathBuf>,
    /// The member's section of the configuration file, if it has `[member.stream]`.
    pub streaming_member: Option<Box<quorate_config::MemberConfig>>,
    /// The program that becomes the guard when it is run as `<program> guard ...`.
    pub guard_program: PathBuf,
}

/// Returns the credentials of the internal roles of `member`. Reads password files if any are
/// configured.
///
/// # Errors
/// A password is unusable. The error names the option, never the password.
pub fn credentials(
    config: &quorate_config::Config,
    member: &quorate_config::MemberConfig,
    secret: &quorate_config::Secret,
) -> Result<Credentials, Error> {
    let login = |user: &'static str, role| {
        let password = config.password(member, role, secret).map_err(Error::Password)?;
        let password = Password::new(password.expose()).ok_or(Error::PasswordContent { user })?;
        Ok::<_, Error>(Login::new(user, password)?)
    };
    Ok(Credentials {
        superuser: login(SUPERUSER, quorate_config::PasswordRole::Superuser)?,
        replication: login(REPLICATION_USER, quorate_config::PasswordRole::Replication)?,
        rewind: login(REWIND_USER, quorate_config::PasswordRole::Rewind)?,
    })
}

impl Settings {
    /// Builds the settings of `member`. `secret` is the shared node secret, and `names` is the
    /// secret from which private standby names are derived. Reads password files if any are
    /// configured, and touches nothing else.
    ///
    /// # Errors
    /// A password or a path is unusable. The error names the option, never the password.
    pub fn from_config(
        config: &quorate_config::Config,
        member: &quorate_config::MemberConfig,
        secret: &quorate_config::Secret,
        names: &quorate_config::Secret,
    ) -> Result<Self, Error> {
        let credentials = credentials(config, member, secret)?;
        let layout = Layout::new(
            member.data_dir.clone(),
            member.socket_dir.clone(),
            config.member_run_dir(member),
            member.log_dir.clone(),
        )?;
        let bytes_max = member.aside_bytes_max;
        Ok(Self {
            cluster: member.cluster.clone(),
            member: member.name.clone(),
            listen_addresses: member.listen_addresses.clone(),
            port: member.address.port(),
            layout,
            local_access: member.local_access.clone(),
            state_dir: config.member_state_dir(member),
            guard_dir: config.guard_dir(member),
            bin_dir: member.bin_dir.clone(),
            adopt_config_dir: member.adopt_config_dir.clone(),
            run_as: member.run_as.clone(),
            keyring: Keyring::new(
                credentials,
                StandbyNames::new(names.clone(), member.cluster.clone()),
            ),
            best_effort: member.fencing == quorate_config::FencingPolicy::BestEffort,
            aside_count_max: usize::try_from(member.aside_count_max).unwrap_or(usize::MAX),
            aside_bytes_max: if bytes_max == 0 { u64::MAX } else { bytes_max },
            virtual_address: member.virtual_address.clone(),
            hooks: member.hooks.clone(),
            backups: config.backup.is_some().then(|| config.file.clone()),
            streaming_member: member.stream.is_some().then(|| Box::new(member.clone())),
            guard_program: std::env::current_exe().map_err(Error::Program)?,
        })
    }

    /// The password file for PostgreSQL's programs, see `Credentials::write_passfile`.
    pub(super) fn passfile(&self) -> PathBuf {
        self.state_dir.join("pgpass")
    }

    /// The superuser's password file, for the operator: `PGPASSFILE=... hactl psql -U postgres`.
    pub(super) fn operator_passfile(&self) -> PathBuf {
        self.state_dir.join("superuser.pgpass")
    }

    /// The superuser's password file for a hook. It exists only while the hook runs.
    pub(super) fn hook_passfile(&self) -> PathBuf {
        self.state_dir.join("hook.pgpass")
    }

    /// Returns the path of the member's durable record, which holds its promises to accept no WAL
    /// from older epochs.
    pub(super) fn record_file(&self) -> PathBuf {
        self.state_dir.join("member.json")
    }

    /// Returns the path of the file that holds the state of the current PostgreSQL run.
    pub(super) fn run_file(&self) -> PathBuf {
        self.guard_dir.join("run.json")
    }
}
