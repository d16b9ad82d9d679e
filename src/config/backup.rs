//! Section `[backup]`, in a node's configuration or in a separate file on a restore-only host.

pub mod repository;

use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_host::fs;

use crate::backup::repository::RepositoryConfig;
use crate::options::Spelling;
use crate::parse::section::Section;
use crate::{ConfigProblem, Error};

/// Repositories, schedule and retention for the backups of this node's members.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupConfig {
    /// The backup repositories, at most two.
    pub repositories: Vec<RepositoryConfig>,
    /// Number of repositories that must store an object before it counts as written.
    pub write_sites: usize,
    /// Interval between WAL uploads while clients write.
    pub archive_interval: Duration,
    /// Interval between base backups; `None` for manual backups only.
    pub every_hours: Option<u64>,
    /// Length of the point-in-time recovery window.
    pub keep_days: u64,
    /// Number of newest backups to keep, with all WAL since the oldest of them.
    pub keep_backups: usize,
    /// Number of weeks for which the last backup of the week is kept.
    pub keep_weekly: usize,
    /// Number of months for which the last backup of the month is kept.
    pub keep_monthly: usize,
    /// Number of years for which the last backup of the year is kept.
    pub keep_yearly: usize,
    /// Maximum WAL that a member retains for unreachable repositories; `None` is limited only by
    /// disk space.
    pub wal_bytes_max: Option<u64>,
    /// Maximum read rate of a base backup.
    pub bytes_per_second_max: Option<u64>,
    /// Number of threads for a backup or restore.
    pub threads: usize,
    /// Interval between test restores; `None` for manual ones only.
    pub verify_days: Option<u64>,
    /// Query to run after a test restore. An error or `false` fails the test.
    pub verify_query: Option<String>,
    /// Database in which the verification query runs.
    pub verify_database: String,
    /// Directory for test restores; `None` to run them next to the data directory.
    pub verify_dir: Option<PathBuf>,
    /// The operator's custom base backup command, run on the base backup schedule.
    pub command: Option<String>,
    /// Timeout of the operator's custom base backup command, in hours, after which it is
    /// terminated.
    pub command_hours_max: u64,
    /// Commands that restore a member's data with the operator's own tool.
    pub restore: Option<RestoreCommands>,
    /// File with the printed encryption key, for backups of another control plane.
    pub key_file: Option<PathBuf>,
}

/// Commands that restore a backup with an external tool.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestoreCommands {
    /// Command that restores the newest base backup into the directory `$QUORATE_DATA`.
    pub files: String,
    /// Command that fetches the archived WAL file `%f` to `%p`.
    pub wal: String,
}

/// Configuration of a restore-only host, which runs no node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestoreHostConfig {
    pub backup: BackupConfig,
    /// File with the control plane's secret, which decrypts the backups. Without it the encryption
    /// key must be entered.
    pub secret_file: Option<PathBuf>,
}

impl RestoreHostConfig {
    /// Reads and validates the file at `path`. Returns `None` if it is a node's configuration.
    ///
    /// # Errors
    /// As [`crate::Config::load`].
    pub fn load(path: &Path) -> Result<Option<Self>, Error> {
        let read_error = |source| Error::Read { file: path.to_path_buf(), source };
        let text = fs::read_own_to_string(path).map_err(read_error)?;
        let table = crate::parse::read_table(&text, path)?;
        if !table.contains_key("backup") || table.contains_key("node") {
            return Ok(None);
        }
        let base = path.parent().unwrap_or(Path::new(""));
        let mut problems = Vec::new();
        let mut root = Section::new("", table);
        let secret_file = root.path("secret_file", "\"/etc/quorate/secret\"", base);
        let section = root.table("backup");
        root.finish(&mut problems);
        match read(section, base, &mut problems) {
            Some(backup) if problems.is_empty() => Ok(Some(Self { backup, secret_file })),
            _ => Err(Error::Invalid { file: path.to_path_buf(), problems }),
        }
    }
}

/// Reads the `[backup]` section. Relative paths are resolved against `base`.
pub(super) fn read(
    mut s: Section,
    base: &Path,
    problems: &mut Vec<ConfigProblem>,
) -> Option<BackupConfig> {
    let sections = s.tables("repository");
    let command = s.text("command", "\"pgbackrest --stanza=main backup\"");
    let command_hours_max = s.number_or("command_hours_max", 1..=1000, 24);
    let key_file = s.path("key_file", "\"/etc/quorate/backup.key\"", base);
    let restore = read_restore(&mut s);
    if sections.is_empty() && command.is_none() && restore.is_none() && s.is_clean() {
        let hint = "add a [[backup.repository]] section whose address is s3://BUCKET/PATH or a \
             directory, or set command to use your own backup tool";
        s.refuse("repository", "", "no backup repository is configured", hint);
    }
    let count = u64::try_from(sections.len()).unwrap_or(1).max(1);
    let write_sites = s.number_or("write_repositories", 1..=count, 1);
    let archive_interval_ms = s.number_or("archive_interval_ms", 100..=60_000, 1000);
    let every_hours = s.number_or("every_hours", 0..=8760, 24);
    let keep_days = s.number_or("keep_days", 0..=36_500, 14);
    let keep_backups = s.number_or("keep_backups", 1..=10_000, 1);
    let [keep_weekly, keep_monthly, keep_yearly] =
        ["keep_weekly", "keep_monthly", "keep_yearly"].map(|key| s.number_or(key, 0..=10_000, 0));
    if keep_days == 0 && keep_backups < 2 {
        let retention_hint = "set keep_days to 1 or more, or keep_backups to 2 or more";
        s.refuse(
            "keep_days",
            "0",
            "leaves no recovery window, because each backup would expire all earlier ones",
            retention_hint,
        );
    }
    let wal_bytes_max = s.number("wal_bytes_max", (1 << 26)..=i64::MAX as u64);
    let bytes_per_second_max = s.number("bytes_per_second_max", (1 << 16)..=i64::MAX as u64);
    let threads = s.number_or("threads", 1..=64, 2);
    let verify_days = s.number_or("verify_days", 0..=365, 7);
    let verify_query = s.text("verify_query", "\"SELECT count(*) > 0 FROM orders\"");
    let verify_dir = s.path("verify_dir", "\"/mnt/scratch\"", base);
    let verify_database = s.text("verify_database", "\"shop\"");
    let clean = s.is_clean();
    let repository_key = s.key("repository");
    s.finish(problems);
    let repositories: Vec<_> =
        sections.into_iter().map(|s| read_repository(s, base, problems)).collect();
    let (repositories, spellings): (Vec<_>, Vec<_>) =
        repositories.into_iter().collect::<Option<Vec<_>>>()?.into_iter().unzip();
    let invalid = repository::problems(&repositories);
    if !invalid.is_empty() {
        let problem = |invalid: String| {
            let invalid = spellings.iter().fold(invalid, |text, spelling| spelling.apply(text));
            let (problem, hint) = invalid
                .rsplit_once(": ")
                .unwrap_or((&invalid, "check the [[backup.repository]] section"));
            ConfigProblem::new(repository_key.as_str(), "", problem, hint)
        };
        problems.extend(invalid.into_iter().map(problem));
        return None;
    }
    let number = |n: u64| usize::try_from(n).unwrap_or(usize::MAX);
    clean.then(|| BackupConfig {
        repositories,
        write_sites: number(write_sites),
        archive_interval: Duration::from_millis(archive_interval_ms),
        every_hours: Some(every_hours).filter(|hours| *hours > 0),
        keep_days,
        keep_backups: number(keep_backups),
        keep_weekly: number(keep_weekly),
        keep_monthly: number(keep_monthly),
        keep_yearly: number(keep_yearly),
        wal_bytes_max,
        bytes_per_second_max,
        threads: number(threads),
        verify_days: Some(verify_days).filter(|days| *days > 0),
        verify_query,
        verify_dir,
        verify_database: verify_database.unwrap_or_else(|| "postgres".to_owned()),
        command,
        command_hours_max,
        restore,
        key_file,
    })
}

/// Reads the restore commands. Both or neither must be set, because a base backup is useless
/// without its WAL.
fn read_restore(s: &mut Section) -> Option<RestoreCommands> {
    let files = s.text("restore_files_command", "\"wal-g backup-fetch $QUORATE_DATA LATEST\"");
    let wal = s.text("restore_wal_command", "\"wal-g wal-fetch %f %p\"");
    match (files, wal) {
        (Some(files), Some(wal)) if wal.contains("%f") && wal.contains("%p") => {
            return Some(RestoreCommands { files, wal });
        }
        (Some(_), Some(_)) => {
            let hint = "use %f for the name of the WAL file and %p for its destination path";
            s.refuse("restore_wal_command", "", "must contain %f and %p", hint);
        }
        (Some(_), None) if s.is_clean() => {
            let hint = "set it to the command that copies the archived WAL file %f to %p";
            s.refuse("restore_wal_command", "", "is required with the other restore command", hint);
        }
        (None, Some(_)) if s.is_clean() => {
            let hint = "set it to the command that restores a base backup into $QUORATE_DATA";
            s.refuse(
                "restore_files_command",
                "",
                "is required with the other restore command",
                hint,
            );
        }
        _ => {}
    }
    None
}

fn read_repository(
    mut s: Section,
    base: &Path,
    problems: &mut Vec<ConfigProblem>,
) -> Option<(RepositoryConfig, Spelling)> {
    let repository = RepositoryConfig::read(&mut s, base);
    let (clean, spelling) = (s.is_clean(), s.spelling());
    s.finish(problems);
    clean.then_some((repository, spelling))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<BackupConfig, Vec<String>> {
        let table: toml::Table = text.parse().unwrap();
        let mut problems = Vec::new();
        let read = read(Section::new("backup", table), Path::new("/etc/quorate"), &mut problems);
        match read {
            Some(backup) if problems.is_empty() => Ok(backup),
            _ => Err(problems.iter().map(ToString::to_string).collect()),
        }
    }

    #[test]
    fn a_repository_needs_only_a_directory() {
        let backup = parse("[[repository]]\naddress = \"/backup\"\n").unwrap();
        assert_eq!((backup.every_hours, backup.keep_days, backup.write_sites), (Some(24), 14, 1));
        assert_eq!(backup.archive_interval, Duration::from_secs(1));
        let backup = parse("every_hours = 0\n[[repository]]\naddress = \"/backup\"\n").unwrap();
        assert_eq!((backup.every_hours, backup.verify_days), (None, Some(7)));
        let other = parse("command = \"pgbackrest backup\"\n").unwrap();
        assert_eq!((other.repositories.len(), other.command_hours_max), (0, 24));
        let s3 = "[[repository]]\naddress = \"s3://b/p\"\nregion = \"x\"\naccount = \"a\"\nsecret_file = \"key\"\n";
        let backup = parse(s3).unwrap();
        assert_eq!(
            backup.repositories[0].secret_file.as_deref(),
            Some(Path::new("/etc/quorate/key"))
        );
    }

    #[test]
    fn invalid_options_are_reported() {
        for (text, expected) in [
            ("", "backup.repository"),
            ("restore_files_command = \"x\"\n", "backup.restore_wal_command"),
            ("restore_wal_command = \"x %f %p\"\n", "backup.restore_files_command"),
            (
                "restore_files_command = \"x\"\nrestore_wal_command = \"x %f\"\n",
                "must contain %f and %p",
            ),
            (
                "write_repositories = 2\n[[repository]]\naddress = \"/backup\"\n",
                "backup.write_repositories",
            ),
            (
                "archive_interval_ms = 0\n[[repository]]\naddress = \"/b\"\n",
                "backup.archive_interval_ms",
            ),
            ("keep_days = 0\n[[repository]]\naddress = \"/backup\"\n", "keep_backups"),
            ("keep_day = 3\n[[repository]]\naddress = \"/backup\"\n", "keep_days"),
            ("[[repository]]\naddress = \"ftp://x\"\n", "ftp://x"),
            (
                "[[repository]]\naddress = \"/b\"\n[[repository]]\naddress = \"/b\"\n",
                "lost together",
            ),
        ] {
            let problems = parse(text).unwrap_err();
            assert!(problems.iter().any(|p| p.contains(expected)), "{text}: {problems:?}");
        }
    }
}
