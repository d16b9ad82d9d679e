//! The section `[backup]`: in the file of a node, or in one of its own on a host that only restores.

use std::path::{Path, PathBuf};
use std::time::Duration;

use toml::Table;

use crate::place::{Place, problems as of_places};
use crate::reader::Section;
use crate::{Error, Problem};

/// Where backups of this node's members go, and when.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Backup {
    /// One site or two.
    pub sites: Vec<Place>,
    /// How many of them have to have something before it counts as written.
    pub write_sites: usize,
    /// Time between two WAL uploads while clients write.
    pub archive_interval: Duration,
    /// Time between two base backups; `None` for none but those that somebody orders.
    pub every_hours: Option<u64>,
    /// How far back every moment can be reached.
    pub keep_days: u64,
    /// How many of the newest backups are kept, with all WAL since the oldest of them.
    pub keep_backups: usize,
    /// For how many weeks the last backup of the week is kept.
    pub keep_weekly: usize,
    /// The same for months.
    pub keep_monthly: usize,
    /// The same for years.
    pub keep_yearly: usize,
    /// Most of the log that a member keeps for sites that are away; without, what its disk has room for.
    pub log_bytes_max: Option<u64>,
    /// Bytes that a base backup reads in a second, at most.
    pub bytes_per_second_max: Option<u64>,
    /// How many threads a backup or a restore has.
    pub threads: usize,
    /// Time between two restores that are tried; `None` for none but those that somebody orders.
    pub verify_days: Option<u64>,
    /// What a restored server is asked then: an error or `false` means that something is wrong.
    pub verify_query: Option<String>,
    /// In which database.
    pub verify_database: String,
    /// The operator's own command for base backups, which runs as often as ours would.
    pub command: Option<String>,
    /// After so many hours it is ended.
    pub command_hours_max: u64,
    /// How the operator's tool makes the data of a member.
    pub restore: Option<RestoreCommands>,
    /// A file with the key as it was printed, where the backups are of another control plane.
    pub key_file: Option<PathBuf>,
}

/// The commands by which a tool of the operator's gives a backup back.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestoreCommands {
    /// Puts the newest base backup into the directory `$QUORATE_DATA`.
    pub files: String,
    /// Fetches the file `%f` of the log to `%p`.
    pub log: String,
}

/// The file of a host without a node, for a restore there.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupHost {
    /// Where backups are.
    pub backup: Backup,
    /// The secret of the control plane, which opens them. Without it the key has to be typed.
    pub secret_file: Option<PathBuf>,
}

impl BackupHost {
    /// Reads and validates the file at `path`; `None` where it is the file of a node.
    ///
    /// # Errors
    /// As [`crate::Config::load`].
    pub fn load(path: &Path) -> Result<Option<Self>, Error> {
        let unread = |source| Error::Read { file: path.to_path_buf(), source };
        let text = std::fs::read_to_string(path).map_err(unread)?;
        let table: Table = text.parse().map_err(|e| crate::syntax(path, &text, &e))?;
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

/// Reads the section. Relative paths are meant from `base`.
pub(super) fn read(mut s: Section, base: &Path, problems: &mut Vec<Problem>) -> Option<Backup> {
    let sections = s.tables("site");
    let command = s.text("command", "\"pgbackrest --stanza=main backup\"");
    let command_hours_max = s.number_or("command_hours_max", 1..=1000, 24);
    let key_file = s.path("key_file", "\"/etc/quorate/backup.key\"", base);
    let restore = read_restore(&mut s);
    if sections.is_empty() && command.is_none() && restore.is_none() && s.is_clean() {
        let mend = "add a section [[backup.site]] with address = \"s3://BUCKET/PATH\" or a directory, or the \
                    command of a tool of your own";
        s.refuse("site", "", "is missing: there is nowhere to write to", mend);
    }
    let count = u64::try_from(sections.len()).unwrap_or(1).max(1);
    let write_sites = s.number_or("write_sites", 1..=count, 1);
    let archive_interval_ms = s.number_or("archive_interval_ms", 100..=60_000, 1000);
    let every_hours = s.number_or("every_hours", 0..=8760, 24);
    let keep_days = s.number_or("keep_days", 0..=36_500, 14);
    let keep_backups = s.number_or("keep_backups", 1..=10_000, 1);
    let [keep_weekly, keep_monthly, keep_yearly] =
        ["keep_weekly", "keep_monthly", "keep_yearly"].map(|key| s.number_or(key, 0..=10_000, 0));
    if keep_days == 0 && keep_backups < 2 {
        let fix = "set it to 1 or more, or set keep_backups to 2 or more";
        s.refuse("keep_days", "0", "leaves nothing to go back to after each backup", fix);
    }
    let log_bytes_max = s.number("log_bytes_max", (1 << 26)..=i64::MAX as u64);
    let bytes_per_second_max = s.number("bytes_per_second_max", (1 << 16)..=i64::MAX as u64);
    let threads = s.number_or("threads", 1..=64, 2);
    let verify_days = s.number_or("verify_days", 0..=365, 7);
    let verify_query = s.text("verify_query", "\"SELECT count(*) > 0 FROM orders\"");
    let verify_database = s.text("verify_database", "\"shop\"");
    let clean = s.is_clean();
    s.finish(problems);
    let sites: Vec<_> = sections.into_iter().map(|s| read_site(s, base, problems)).collect();
    let sites: Vec<_> = sites.into_iter().collect::<Option<_>>()?;
    let wrong = of_places(&sites);
    if !wrong.is_empty() {
        let problem = |wrong: String| {
            let (problem, mend) = wrong.rsplit_once(": ").unwrap_or((&wrong, "correct it"));
            Problem::new("backup.site", "", problem, mend)
        };
        problems.extend(wrong.into_iter().map(problem));
        return None;
    }
    let number = |n: u64| usize::try_from(n).unwrap_or(usize::MAX);
    clean.then(|| Backup {
        sites,
        write_sites: number(write_sites),
        archive_interval: Duration::from_millis(archive_interval_ms),
        every_hours: Some(every_hours).filter(|hours| *hours > 0),
        keep_days,
        keep_backups: number(keep_backups),
        keep_weekly: number(keep_weekly),
        keep_monthly: number(keep_monthly),
        keep_yearly: number(keep_yearly),
        log_bytes_max,
        bytes_per_second_max,
        threads: number(threads),
        verify_days: Some(verify_days).filter(|days| *days > 0),
        verify_query,
        verify_database: verify_database.unwrap_or_else(|| "postgres".to_owned()),
        command,
        command_hours_max,
        restore,
        key_file,
    })
}

/// Files without their log make no server, so both commands are there or none is.
fn read_restore(s: &mut Section) -> Option<RestoreCommands> {
    let files = s.text("restore_files_command", "\"wal-g backup-fetch $QUORATE_DATA LATEST\"");
    let log = s.text("restore_log_command", "\"wal-g wal-fetch %f %p\"");
    match (files, log) {
        (Some(files), Some(log)) if log.contains("%f") && log.contains("%p") => {
            return Some(RestoreCommands { files, log });
        }
        (Some(_), Some(_)) => {
            let mend = "write %f for the name of the file, and %p for where it is to be";
            s.refuse("restore_log_command", "", "lacks %f or %p", mend);
        }
        (Some(_), None) if s.is_clean() => {
            let mend = "add the command that fetches the file %f of the log to %p";
            s.refuse("restore_log_command", "", "is missing", mend);
        }
        (None, Some(_)) if s.is_clean() => {
            let mend = "add the command that puts a base backup into $QUORATE_DATA";
            s.refuse("restore_files_command", "", "is missing", mend);
        }
        _ => {}
    }
    None
}

fn read_site(mut s: Section, base: &Path, problems: &mut Vec<Problem>) -> Option<Place> {
    let site = Place::read(&mut s, base);
    let clean = s.is_clean();
    s.finish(problems);
    clean.then_some(site)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Backup, Vec<String>> {
        let table: Table = text.parse().unwrap();
        let mut problems = Vec::new();
        let read = read(Section::new("backup", table), Path::new("/etc/quorate"), &mut problems);
        match read {
            Some(backup) if problems.is_empty() => Ok(backup),
            _ => Err(problems.iter().map(ToString::to_string).collect()),
        }
    }

    #[test]
    fn a_directory_is_enough() {
        let backup = parse("[[site]]\naddress = \"/backup\"\n").unwrap();
        assert_eq!((backup.every_hours, backup.keep_days, backup.write_sites), (Some(24), 14, 1));
        assert_eq!(backup.archive_interval, Duration::from_secs(1));
        let backup = parse("every_hours = 0\n[[site]]\naddress = \"/backup\"\n").unwrap();
        assert_eq!((backup.every_hours, backup.verify_days), (None, Some(7)));
        let other = parse("command = \"pgbackrest backup\"\n").unwrap();
        assert_eq!((other.sites.len(), other.command_hours_max), (0, 24));
        let s3 = "[[site]]\naddress = \"s3://b/p\"\nregion = \"x\"\naccount = \"a\"\nsecret_file = \"key\"\n";
        let backup = parse(s3).unwrap();
        assert_eq!(backup.sites[0].secret_file.as_deref(), Some(Path::new("/etc/quorate/key")));
    }

    #[test]
    fn all_that_is_wrong_is_told_at_once() {
        for (text, expected) in [
            ("", "backup.site"),
            ("restore_files_command = \"x\"\n", "backup.restore_log_command"),
            ("restore_log_command = \"x %f %p\"\n", "backup.restore_files_command"),
            ("restore_files_command = \"x\"\nrestore_log_command = \"x %f\"\n", "lacks %f or %p"),
            ("write_sites = 2\n[[site]]\naddress = \"/backup\"\n", "backup.write_sites"),
            ("archive_interval_ms = 0\n[[site]]\naddress = \"/b\"\n", "backup.archive_interval_ms"),
            ("keep_days = 0\n[[site]]\naddress = \"/backup\"\n", "keep_backups"),
            ("keep_day = 3\n[[site]]\naddress = \"/backup\"\n", "keep_days"),
            ("[[site]]\naddress = \"ftp://x\"\n", "ftp://x"),
            ("[[site]]\naddress = \"/b\"\n[[site]]\naddress = \"/b\"\n", "one place"),
        ] {
            let problems = parse(text).unwrap_err();
            assert!(problems.iter().any(|p| p.contains(expected)), "{text}: {problems:?}");
        }
    }
}
