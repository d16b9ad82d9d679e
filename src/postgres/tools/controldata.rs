//! Inspects a data directory without a running server, using `pg_control` and `PG_VERSION`.
//!
//! Parses the output of `pg_controldata` with LC_MESSAGES=C (PostgreSQL manual, "pg_controldata").

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use quorate_domain::state::upgrade::StopCheckpoint;
use quorate_host::fs;
use quorate_types::{Lsn, SystemId, Timeline};

use crate::data_dir::format::{self, UnsupportedBuild};
use crate::files;
use crate::process::binaries::Binaries;
use crate::process::os_user::{self, Command, OsUser};

/// Path of the control file in a data directory.
pub const CONTROL_FILE: &str = "global/pg_control";
/// Path of the control file in data that must not be started, as after `pg_upgrade --link`.
pub const DISABLED_CONTROL_FILE: &str = "global/pg_control.old";

const CONTROLDATA_TIMEOUT: Duration = Duration::from_secs(10);

/// Errors from inspecting a data directory.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A line of `pg_controldata` output is missing or malformed.
    #[error("missing or invalid field {field:?} in the output of pg_controldata (found {found:?})")]
    Field {
        /// Label of the missing or malformed line of `pg_controldata` output.
        field: &'static str,
        /// The malformed value that `pg_controldata` printed, or `None` if the line is missing.
        found: Option<String>,
    },
    /// The checksum of `pg_control` is wrong.
    #[error("the control file is corrupt: pg_controldata reports {warning:?}")]
    Corrupt { warning: String },
    #[error(transparent)]
    Unsupported(#[from] UnsupportedBuild),
    #[error(transparent)]
    Run(#[from] os_user::Error),
    #[error(transparent)]
    File(#[from] files::Error),
}

/// The database cluster state in `pg_control`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DbState {
    /// The database cluster has never been started.
    StartingUp,
    /// Stopped cleanly as a primary.
    ShutDown,
    /// Stopped cleanly as a standby.
    ShutDownInRecovery,
    /// PostgreSQL was killed during shutdown.
    ShuttingDown,
    /// In crash recovery, or killed during it.
    InCrashRecovery,
    /// Killed as a standby, or running as one.
    InArchiveRecovery,
    /// Killed as a primary, or running as one.
    InProduction,
}

impl DbState {
    fn parse(text: &str) -> Option<Self> {
        Some(match text {
            "starting up" => Self::StartingUp,
            "shut down" => Self::ShutDown,
            "shut down in recovery" => Self::ShutDownInRecovery,
            "shutting down" => Self::ShuttingDown,
            "in crash recovery" => Self::InCrashRecovery,
            "in archive recovery" => Self::InArchiveRecovery,
            "in production" => Self::InProduction,
            _ => return None,
        })
    }

    /// Whether the server last ran as a standby.
    pub fn is_standby(self) -> bool {
        matches!(self, Self::ShutDownInRecovery | Self::InArchiveRecovery)
    }

    /// Whether the server was stopped cleanly, so that no recovery is needed.
    pub fn is_clean(self) -> bool {
        matches!(self, Self::ShutDown | Self::ShutDownInRecovery)
    }
}

/// The fields of `pg_control` that Quorate uses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ControlData {
    pub system_id: SystemId,
    /// Catalog version: two data directories with different ones cannot replicate.
    pub catalog_version: u64,
    pub state: DbState,
    /// LSN of the latest checkpoint.
    pub checkpoint: Lsn,
    /// LSN at which recovery starts.
    pub redo: Lsn,
    /// Timeline of the latest checkpoint.
    pub timeline: Timeline,
    /// The previous timeline if the checkpoint ended a recovery; otherwise the current one.
    pub previous_timeline: Timeline,
    /// LSN that a standby must replay to before it is consistent; 0/0 for a primary.
    pub min_recovery: Lsn,
    /// Timeline of the minimum recovery LSN; 0 for a primary.
    pub min_recovery_timeline: Timeline,
    /// Whether the data directory is a base backup whose WAL has not yet been replayed to the end
    /// of the backup.
    pub backup_end_required: bool,
    /// Whether hint bits are logged.
    pub wal_log_hints: bool,
    /// Data page checksum version; 0 if checksums are disabled.
    pub checksum_version: u32,
    /// WAL segment size in bytes.
    pub segment_bytes: u64,
    /// Settings that a standby must not have lower than they were when this WAL was written, with
    /// their values (PostgreSQL manual, section 27.4.3).
    pub floor: BTreeMap<&'static str, u64>,
    /// A build option that makes the files unreadable for Quorate.
    pub unsupported: Option<UnsupportedBuild>,
}

/// The settings that a standby must not have lower than its primary ([`ControlData::floor`]), with
/// their labels in the output of `pg_controldata`.
pub const FLOOR_SETTINGS: [(&str, &str); 5] = [
    ("max_connections", "max_connections setting"),
    ("max_worker_processes", "max_worker_processes setting"),
    ("max_wal_senders", "max_wal_senders setting"),
    ("max_prepared_transactions", "max_prepared_xacts setting"),
    ("max_locks_per_transaction", "max_locks_per_xact setting"),
];

impl ControlData {
    /// Whether `pg_rewind` can work on this data directory.
    pub fn can_rewind(&self) -> bool {
        self.wal_log_hints || self.checksum_version != 0
    }

    /// Returns the LSN up to which a standby is known to have replayed.
    pub fn replayed_lsn(&self) -> Lsn {
        self.checkpoint.max(self.min_recovery)
    }

    /// Returns the latest checkpoint, if the server was shut down cleanly on its timeline.
    pub fn stop_checkpoint(&self) -> Option<StopCheckpoint> {
        let is_consistent = !self.backup_end_required && self.newest_timeline() == self.timeline;
        (self.state.is_clean() && is_consistent).then(|| StopCheckpoint {
            system_id: self.system_id,
            epoch: self.timeline.epoch(),
            lsn: self.checkpoint,
        })
    }

    /// Returns the newest timeline in `pg_control`, where PostgreSQL starts its search for newer
    /// ones.
    pub fn newest_timeline(&self) -> Timeline {
        self.timeline.max(self.min_recovery_timeline)
    }
}

/// Parses the output of `pg_controldata`. Never panics.
pub fn parse(text: &str) -> Result<ControlData, Error> {
    let mut lines = BTreeMap::new();
    for line in text.lines() {
        if line.starts_with("WARNING:") {
            return Err(Error::Corrupt { warning: line.to_owned() });
        }
        if let Some((name, value)) = line.split_once(':') {
            lines.entry(name.trim()).or_insert(value.trim());
        }
    }
    let lines = OutputFields(lines);
    let segment_bytes: u64 = lines.number("Bytes per WAL segment")?;
    if !crate::wal::is_segment_size(segment_bytes) {
        return Err(lines.error("Bytes per WAL segment"));
    }
    let mut floor = BTreeMap::new();
    for (setting, line) in FLOOR_SETTINGS {
        floor.insert(setting, lines.number(line)?);
    }
    let state = "Database cluster state";
    let lsn = |name| lines.number::<Lsn>(name);
    Ok(ControlData {
        system_id: SystemId(lines.number("Database system identifier")?),
        catalog_version: lines.number("Catalog version number")?,
        state: lines.get(state).and_then(DbState::parse).ok_or_else(|| lines.error(state))?,
        checkpoint: lsn("Latest checkpoint location")?,
        redo: lsn("Latest checkpoint's REDO location")?,
        timeline: Timeline(lines.number("Latest checkpoint's TimeLineID")?),
        previous_timeline: Timeline(lines.number("Latest checkpoint's PrevTimeLineID")?),
        min_recovery: lsn("Minimum recovery ending location")?,
        min_recovery_timeline: Timeline(lines.number("Min recovery ending loc's timeline")?),
        backup_end_required: lsn("Backup start location")? != Lsn(0)
            || lines.on_off("End-of-backup record required", "yes", "no")?,
        wal_log_hints: lines.on_off("wal_log_hints setting", "on", "off")?,
        checksum_version: lines.number("Data page checksum version")?,
        segment_bytes,
        floor,
        unsupported: format::find_in_control_data(|label| lines.get(label)),
    })
}

struct OutputFields<'a>(BTreeMap<&'a str, &'a str>);

impl<'a> OutputFields<'a> {
    fn get(&self, name: &str) -> Option<&'a str> {
        self.0.get(name).copied()
    }

    fn error(&self, field: &'static str) -> Error {
        Error::Field { field, found: self.get(field).map(str::to_owned) }
    }

    fn number<T: FromStr>(&self, name: &'static str) -> Result<T, Error> {
        self.get(name).and_then(|v| v.parse().ok()).ok_or_else(|| self.error(name))
    }

    fn on_off(&self, name: &'static str, on: &str, off: &str) -> Result<bool, Error> {
        match self.get(name) {
            Some(v) if v == on => Ok(true),
            Some(v) if v == off => Ok(false),
            _ => Err(self.error(name)),
        }
    }
}

/// Reads the control file of `pgdata`.
pub async fn read(binaries: &Binaries, user: &OsUser, pgdata: &Path) -> Result<ControlData, Error> {
    binaries.match_data_version(pgdata, user).await;
    let program = binaries.program("pg_controldata");
    let output =
        Command::new(&program, user, CONTROLDATA_TIMEOUT).arg("-D").arg(pgdata).run_ok().await?;
    parse_output(&output.stdout, &output.stderr)
}

/// Reads the control file of data that `binaries` have just created, and refuses an unsupported build.
pub async fn read_new(
    binaries: &Binaries,
    user: &OsUser,
    pgdata: &Path,
) -> Result<ControlData, Error> {
    let control = read(binaries, user, pgdata).await?;
    format::check(pgdata, &control, binaries.major())?;
    Ok(control)
}

/// Parses the output of `pg_controldata` unless it contains a warning, after which no value can be
/// trusted. Warnings go to stdout up to PostgreSQL 16 and to stderr since 17. The exit status is 0
/// either way.
fn parse_output(stdout: &str, stderr: &str) -> Result<ControlData, Error> {
    match stderr.lines().find(|line| line.to_ascii_lowercase().contains("warning:")) {
        Some(line) => Err(Error::Corrupt { warning: line.trim().to_owned() }),
        None => parse(stdout),
    }
}

/// Offset of the state in `pg_control`, after the system identifier and two version numbers. It is
/// the same in every version (PostgreSQL's `ControlFileData`).
const STATE_OFFSET: u64 = 16;
/// Value of the state in `pg_control` for a cleanly stopped primary (`DB_SHUTDOWNED`).
const STATE_SHUT_DOWN: u32 = 1;

/// Checks whether `pg_control` shows a cleanly stopped primary, with its shutdown checkpoint
/// written. Reads the file directly, so it is cheap enough to poll.
pub fn is_shut_down(pgdata: &Path) -> Result<bool, files::Error> {
    use std::os::unix::fs::FileExt;
    let path = pgdata.join("global/pg_control");
    let mut state = [0; 4];
    fs::open(&path)
        .and_then(|file| file.read_exact_at(&mut state, STATE_OFFSET))
        .map_err(|e| files::Error::new("read", &path, e))?;
    Ok(u32::from_ne_bytes(state) == STATE_SHUT_DOWN)
}

/// Returns the content of a data directory's control file, even if the data is disabled.
pub(crate) fn read_raw(pgdata: &Path) -> Result<Option<Vec<u8>>, files::Error> {
    match files::read_if_exists(&pgdata.join(CONTROL_FILE))? {
        None => files::read_if_exists(&pgdata.join(DISABLED_CONTROL_FILE)),
        found => Ok(found),
    }
}

/// Returns the system identifier of a data directory, or `None` if it has no control file. Needs no
/// binaries, because the control file of every version begins with it. Verifies no checksum.
pub fn stored_system_id(pgdata: &Path) -> Result<Option<SystemId>, files::Error> {
    let content = read_raw(pgdata)?.unwrap_or_default();
    Ok(content.first_chunk().map(|bytes| SystemId(u64::from_ne_bytes(*bytes))))
}

/// Returns the LSN of a data directory's last checkpoint or restartpoint, like [`stored_system_id`].
pub fn stored_checkpoint(pgdata: &Path) -> Result<Option<Lsn>, files::Error> {
    /// Offset of `checkPoint` in `ControlFileData`.
    const OFFSET: usize = 32;
    let content = read_raw(pgdata)?.unwrap_or_default();
    Ok(content
        .get(OFFSET..)
        .and_then(<[u8]>::first_chunk)
        .map(|bytes| Lsn(u64::from_ne_bytes(*bytes))))
}

/// The result of inspecting a data directory's path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DataDirectory {
    Absent,
    Empty,
    /// The path holds something other than a PostgreSQL data directory. Nothing may be created or
    /// removed there.
    Foreign {
        /// Why the path is not a PostgreSQL data directory.
        why: String,
    },
    /// A data directory of another major version.
    OtherVersion {
        /// Content of the data directory's `PG_VERSION` file.
        found: String,
    },
    /// A data directory of the expected major version.
    Present(ControlData),
}

/// Determines whether `pgdata` holds a data directory of the expected major version, or something
/// else.
pub async fn inspect(
    binaries: &Binaries,
    user: &OsUser,
    pgdata: &Path,
) -> Result<DataDirectory, Error> {
    binaries.match_data_version(pgdata, user).await;
    match classify_dir(pgdata)? {
        DirContents::Absent => Ok(DataDirectory::Absent),
        DirContents::Empty => Ok(DataDirectory::Empty),
        DirContents::Foreign(why) => Ok(DataDirectory::Foreign { why }),
        DirContents::Version(found) if found != binaries.major().to_string() => {
            Ok(DataDirectory::OtherVersion { found })
        }
        DirContents::Version(_) => Ok(DataDirectory::Present(read(binaries, user, pgdata).await?)),
    }
}

/// Classification of a directory by the files in it.
enum DirContents {
    Absent,
    Empty,
    Foreign(String),
    Version(String),
}

fn classify_dir(pgdata: &Path) -> Result<DirContents, Error> {
    let entries = match fs::read_dir(pgdata) {
        Ok(entries) => entries,
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(DirContents::Absent),
        Err(e) if e.kind() == std::io::ErrorKind::NotADirectory => {
            return Ok(DirContents::Foreign("it is not a directory".into()));
        }
        Err(e) => return Err(files::Error::new("list", pgdata, e).into()),
    };
    if entries.into_iter().next().is_none() {
        return Ok(DirContents::Empty);
    }
    let Some(version) = files::read_if_exists(&pgdata.join("PG_VERSION"))? else {
        return Ok(DirContents::Foreign("it is not empty and PG_VERSION is missing".into()));
    };
    let control: PathBuf = pgdata.join("global/pg_control");
    if !files::exists(&control)? {
        return Ok(DirContents::Foreign("global/pg_control is missing".into()));
    }
    Ok(DirContents::Version(String::from_utf8_lossy(&version).trim().to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const TEXT: &str = "\
pg_control version number:            1300
Catalog version number:               202209061
Database system identifier:           7412345678901234567
Database cluster state:               in archive recovery
pg_control last modified:             Sun Nov 22 01:00:00 2026
Latest checkpoint location:           0/3000060
Latest checkpoint's REDO location:    0/3000028
Latest checkpoint's REDO WAL file:    000000020000000000000003
Latest checkpoint's TimeLineID:       2
Latest checkpoint's PrevTimeLineID:   1
Minimum recovery ending location:     0/3000148
Min recovery ending loc's timeline:   2
Backup start location:                0/0
Backup end location:                  0/0
End-of-backup record required:        no
wal_log_hints setting:                on
max_connections setting:              100
max_worker_processes setting:         8
max_wal_senders setting:              10
max_prepared_xacts setting:           0
max_locks_per_xact setting:           64
Bytes per WAL segment:                16777216
Data page checksum version:           1
";

    #[test]
    fn the_output_is_parsed() {
        let data = parse(TEXT).unwrap();
        assert_eq!(data.system_id, SystemId(7_412_345_678_901_234_567));
        assert_eq!(data.state, DbState::InArchiveRecovery);
        assert_eq!((data.timeline, data.previous_timeline), (Timeline(2), Timeline(1)));
        assert_eq!(data.min_recovery, Lsn(0x300_0148));
        assert!(data.can_rewind() && !data.backup_end_required);
    }

    #[test]
    fn missing_line_is_an_error() {
        for line in TEXT.lines().filter(|l| {
            !["pg_control", "REDO WAL", "Backup end"].iter().any(|skip| l.contains(skip))
        }) {
            assert!(parse(&TEXT.replace(line, "")).is_err(), "{line}");
        }
        assert!(parse(&format!("WARNING: Calculated CRC\n{TEXT}")).is_err());
    }

    #[test]
    fn unsupported_build_options_are_named() {
        let refusal =
            |line| parse(&format!("{TEXT}{line}")).unwrap().unsupported.map(|e| e.to_string());
        assert_eq!(refusal("WAL block size: 8192\nData encryption version: 0"), None);
        for (line, named) in [
            ("WAL block size: 16384", "\"WAL block size\" is 16384"),
            ("Database block size: 32768", "\"Database block size\" is 32768"),
            ("Data encryption version: 1", "encrypted"),
        ] {
            assert!(refusal(line).unwrap().contains(named), "{line}");
        }
    }

    #[test]
    fn warning_on_stderr_means_corrupt() {
        assert!(parse_output(TEXT, "").is_ok());
        let warning = "pg_controldata: warning: calculated CRC checksum does not match value \
                       stored in control file\npg_controldata: detail: Either the control file is \
                       corrupt\n";
        let Err(Error::Corrupt { warning }) = parse_output(TEXT, warning) else { panic!() };
        assert!(warning.ends_with("stored in control file"), "{warning}");
    }

    proptest! {
        #[test]
        fn parser_never_panics(text in "\\PC*", at in 0..TEXT.len(), with in "\\PC{0,8}") {
            let _ = parse(&text);
            let _ = parse(&format!("{}{with}{}", &TEXT[..at], &TEXT[at..]));
        }
    }
}
