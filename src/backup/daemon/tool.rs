//! Clones a member from the backups of an external tool, such as pgBackRest.
//!
//! One command restores the files and another fetches WAL. A member has no `restore_command`, so
//! all WAL that the tool has is fetched here. The rest comes from the primary.

use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Duration;
use std::{fs, io};

use quorate_config::{Member, RestoreCommands};
use quorate_postgres::binaries::{Binaries, major_of};
use quorate_postgres::history::{self, History};
use quorate_postgres::os_user::{Command, OsUser};
use quorate_postgres::wal::Segment;
use quorate_postgres::{controldata, files, standalone};
use quorate_types::{Lsn, Timeline};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::copy::{Error, Order, say_once, useless};
use crate::base::Progress;

/// Timeout for one command. The agent terminates a command that writes nothing much sooner.
const LIMIT: Duration = Duration::from_secs(24 * 3600);
/// Interval between measurements of how much the command has written.
const LOOK: Duration = Duration::from_secs(2);

/// Shell prefix that kills the process group when the shell exits. To abort a copy the agent kills
/// this process, and the kernel then kills only the shell. Its children must not continue writing
/// where the next copy is made.
const ENDS_WITH_SHELL: &str =
    "(while kill -0 $$; do sleep 0.1; done; kill -s KILL -- -$$) >/dev/null 2>&1 &";

/// The restore commands of the external tool, and the copy that they perform.
struct Tool<'a> {
    commands: &'a RestoreCommands,
    user: &'a OsUser,
    order: &'a Order,
}

/// Clones the member with the external commands, and reports progress.
pub(super) async fn copy(
    commands: &RestoreCommands,
    own: &Member,
    user: &OsUser,
    order: &Order,
) -> Result<(), Error> {
    // A tool restores tablespaces to their original locations, which hold the member's old data.
    if !order.tablespaces.is_empty() {
        return useless("restore_files_command is not used for a cluster with tablespaces");
    }
    let tool = Tool { commands, user, order };
    tokio::select! {
        copied = tool.copy(own) => copied,
        () = say(order, user) => Ok(()),
    }
}

impl Tool<'_> {
    /// Returns a shell command that runs as PostgreSQL's OS user.
    fn shell(&self, line: &str) -> Command {
        Command::new(Path::new("/bin/sh"), self.user, LIMIT)
            .args(["-c", line])
            .env("QUORATE_CLUSTER", &self.order.cluster)
            .env("QUORATE_MEMBER", &self.order.member)
            .env("QUORATE_DATA", &self.order.into)
    }

    /// Fetches a file into `pg_wal`. Returns whether the tool has it.
    async fn fetch(&self, name: &str) -> Result<bool, Error> {
        let to = self.order.into.join("pg_wal").join(name);
        let line = self.commands.log.replace("%f", name).replace("%p", "\"$QUORATE_TO\"");
        let ended = self.shell(&line).env("QUORATE_TO", &to).run().await;
        let ended = ended.map_err(|error| Error::Machine(error.to_string()))?;
        if !ended.success {
            self.act(&to, || files::remove_if_exists(&to).map_err(io::Error::other))?;
        }
        Ok(ended.success && to.exists())
    }

    /// Runs a file operation with only the privileges of PostgreSQL's OS user, who owns the files.
    fn act<T: Send>(
        &self,
        path: &Path,
        work: impl FnOnce() -> io::Result<T> + Send,
    ) -> Result<T, Error> {
        let done = self.user.act(work).flatten();
        Ok(done.map_err(|error| files::Error::new("use", path, error))?)
    }

    async fn copy(&self, own: &Member) -> Result<(), Error> {
        let (data, wal) = (&self.order.into, self.order.into.join("pg_wal"));
        let files = format!("{ENDS_WITH_SHELL}\n{}", self.commands.files);
        if let Err(error) = self.shell(&files).run_ok().await {
            return useless(format!("restore_files_command failed: {error}"));
        }
        let label = data.join("backup_label");
        let Some((start, from)) = begins(&self.act(&label, || fs::read_to_string(&label))?) else {
            return useless("restore_files_command has left no backup_label that can be read");
        };
        self.act(data, || self.prepare(&wal))?;
        standalone::prepare_member_copy(data, self.user)
            .map_err(|error| Error::Machine(error.to_string()))?;
        let binaries = Binaries::find(own.bin_dir.as_deref(), major_of(data), self.user).await;
        let binaries = binaries.map_err(|error| Error::Machine(error.to_string()))?;
        let control = controldata::read(&binaries, self.user, data).await?;
        let (bytes, timeline) = (control.segment_bytes, Timeline(self.order.timeline));

        self.fetch(&history::file_name(timeline)).await?;
        let history = history::read(&wal, timeline)?;
        let history = history.unwrap_or(History { timeline, entries: Vec::new() });
        // The end of a standby's backup is in its control file. The end of a primary's backup is in
        // the archived backup history file.
        let first = Segment::of(from, start, bytes).file_name(bytes);
        let told = format!("{first}.{:08X}.backup", start.0 % bytes);
        let mut stop = control.min_recovery.max(start);
        if self.fetch(&told).await? {
            let told = wal.join(told);
            let text = self.act(&told, || fs::read_to_string(&told))?;
            stop = position(&text, "STOP WAL LOCATION").map_or(stop, |at| at.max(stop));
        }
        let ends_on = control.newest_timeline().max(from);
        if history.timeline_of(start) != from || history.common(ends_on, Lsn(0)) < stop {
            return useless(format!("the backup of the tool does not lead to timeline {timeline}"));
        }
        for entry in history.entries.iter().filter(|entry| entry.timeline >= from) {
            self.fetch(&history::file_name(entry.timeline)).await?;
        }
        if timeline > from {
            // At startup, PostgreSQL probes timeline IDs upward and stops at the first gap.
            let own = wal.join(history::file_name(timeline));
            self.act(&own, || fs::remove_file(&own))?;
            history::fill_below(&wal, from, timeline, self.user)?;
            files::write_atomic(&own, history.render().as_bytes(), 0o600, self.user)?;
        }
        let mut end = Lsn(start.0 - start.0 % bytes);
        loop {
            // A segment is read from the newest timeline that begins in it.
            let by = history.timeline_of(Lsn(end.0 + bytes - 1));
            if !self.fetch(&Segment::of(by, end, bytes).file_name(bytes)).await? {
                break;
            }
            end.0 += bytes;
        }
        if end <= start || end < stop {
            return useless(format!("restore_log_command gives no log from {end} on"));
        }
        // Not every tool syncs what it writes.
        for dir in [data, &wal] {
            let sync = Command::new(Path::new("/bin/sync"), self.user, LIMIT).arg("-f").arg(dir);
            sync.run_ok().await.map_err(|error| Error::Machine(error.to_string()))?;
        }
        eprintln!("write-ahead log start point: {start} on timeline {from}");
        eprintln!("write-ahead log end point: {stop}");
        Ok(())
    }

    /// Removes what the tool prepared for its own recovery, and creates the WAL directory at its
    /// configured location.
    fn prepare(&self, wal: &Path) -> io::Result<()> {
        let gone = |removed: io::Result<()>| match removed {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            other => other,
        };
        for name in ["recovery.signal", "standby.signal", "postmaster.pid"] {
            gone(fs::remove_file(self.order.into.join(name)))?;
        }
        // A file system snapshot has the source's slots, which would retain WAL here forever.
        let slots = self.order.into.join("pg_replslot");
        gone(fs::remove_dir_all(&slots))?;
        fs::create_dir(&slots)?;
        // If `pg_wal` is a symlink, only the link is removed: it points to the WAL of the server
        // that was backed up.
        gone(fs::remove_dir_all(wal))?;
        if let Some(elsewhere) = &self.order.wal {
            std::os::unix::fs::symlink(elsewhere, wal)?;
        }
        fs::create_dir_all(wal.join("archive_status"))
    }
}

/// Parses the LSN in the line of a backup label that has this key.
fn position(label: &str, key: &str) -> Option<Lsn> {
    value(label, key)?.parse().ok()
}

fn value<'a>(label: &'a str, key: &str) -> Option<&'a str> {
    let rest = label.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(": "))?;
    rest.split_whitespace().next()
}

/// Returns the start LSN and timeline from a backup label.
fn begins(label: &str) -> Option<(Lsn, Timeline)> {
    let timeline = value(label, "START TIMELINE")?.parse().ok()?;
    Some((position(label, "START WAL LOCATION")?, Timeline(timeline)))
}

/// Prints the number of bytes written whenever it changes, until dropped.
async fn say(order: &Order, user: &OsUser) {
    let progress = Progress::default();
    loop {
        let dirs: Vec<_> = order.wal.iter().chain([&order.into]).cloned().collect();
        let user = user.clone();
        let bytes =
            spawn_blocking(move || user.act(|| dirs.iter().map(|dir| written(dir)).sum())).await;
        let bytes: u64 = bytes.ok().and_then(Result::ok).unwrap_or_default();
        if progress.done.swap(bytes, Ordering::Relaxed) != bytes {
            progress.total.store(bytes, Ordering::Relaxed);
            say_once(&progress);
        }
        sleep(LOOK).await;
    }
}

/// Returns the disk usage of the files under a directory, in bytes.
fn written(dir: &Path) -> u64 {
    use std::os::unix::fs::MetadataExt as _;
    let bytes = |entry: fs::DirEntry| match entry.metadata() {
        Ok(about) if about.is_dir() => written(&entry.path()),
        about => about.map_or(0, |about| about.blocks() * 512),
    };
    fs::read_dir(dir).into_iter().flatten().flatten().map(bytes).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_label_says_where_the_log_begins() {
        let label =
            "START WAL LOCATION: 0/2000028 (file 000000030000000000000002)\nSTART TIMELINE: 3\n";
        assert_eq!(begins(label), Some((Lsn(0x200_0028), Timeline(3))));
        assert_eq!(begins(&label[1..]), None);
    }
}
