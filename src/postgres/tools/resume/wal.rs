//! Streams the WAL of a resumed clone with `pg_receivewal`, so that the source need not retain it.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_host::fs;
use quorate_types::Lsn;
use tokio::sync::Notify;

use super::source::Start;
use super::tree::{create, ensure_dir, remove};
use super::{Error, Resume};
use crate::data_dir::external_dirs::is_wal_entry;
use crate::process::os_user::{Command, check_exit_status};
use crate::process::watchdog::ProgressSign;
use crate::tools::basebackup::APPLICATION_NAME;
use crate::wal::Segment;

pub(super) const WAL_DIR: &str = "pg_wal";
const STATUS_DIR: &str = "pg_wal/archive_status";
const PROGRAM: &str = "pg_receivewal";
const PARTIAL_SUFFIX: &str = ".partial";
const CREATE_SLOT_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for the WAL that is still missing when all files have been copied.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3600);

pub(super) struct WalStream<'a> {
    clone: &'a Resume,
    start: &'a Start,
}

impl<'a> WalStream<'a> {
    /// Removes the WAL of earlier attempts, which may be torn or of an abandoned timeline.
    pub(super) async fn prepare(clone: &'a Resume, start: &'a Start) -> Result<Self, Error> {
        // `pg_receivewal` ignores a placeholder for segment 0.
        if start.redo.0 / start.wal_segment_bytes < 2 {
            return Err(Error::Unsupported("the source's checkpoint is in the first WAL segment"));
        }
        let stream = Self { clone, start };
        stream.remove_files(|_| true)?;
        let placeholder = format!("{WAL_DIR}/{}", stream.placeholder());
        clone.with_path(placeholder, |path| create(path)?.set_len(start.wal_segment_bytes))?;
        if let Some(slot) = clone.job.slot.as_ref().filter(|_| clone.job.create_slot) {
            let create = ["--create-slot", "--if-not-exists", "--slot", slot];
            stream.command(CREATE_SLOT_TIMEOUT).args(create).run_ok().await?;
        }
        Ok(stream)
    }

    /// Receives WAL until `work` completes.
    pub(super) async fn receive_during<T>(
        &self,
        work: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let (job, stop) = (&self.clone.job, Notify::new());
        let slot = job.slot.iter().flat_map(|slot| ["--slot", slot]);
        let command = self.command(job.timeout).restart_timeout_on(ProgressSign::Activity);
        let mut receiving = Box::pin(command.args(slot).run_until(stop.notified()));
        let done = tokio::select! {
            biased;
            output = &mut receiving => {
                check_exit_status(PROGRAM, output?)?;
                return Err(Error::Interrupted("the source stopped sending WAL"));
            }
            done = work => done,
        };
        stop.notify_one();
        receiving.await?;
        done
    }

    /// Receives the WAL up to `end`, and leaves it as `pg_basebackup` would.
    pub(super) async fn finish(&self, end: Lsn) -> Result<(), Error> {
        let (clone, last) = (self.clone, Lsn(end.0.saturating_sub(1)));
        // The killed program may not have finished creating this file, or released its slot.
        self.remove_files(|name| name.ends_with(PARTIAL_SUFFIX))?;
        self.command(CATCH_UP_TIMEOUT).arg(format!("--endpos={last}")).run_ok().await?;
        self.remove_files(|name| name == self.placeholder())?;
        let (names, dir) = (self.names()?, clone.dir.join(WAL_DIR));
        clone.with_path(STATUS_DIR, ensure_dir)?;
        for name in names {
            clone.with_path(dir.join(&name), |path| {
                fs::open(path)?.sync_all()?;
                match name.strip_suffix(PARTIAL_SUFFIX) {
                    Some(segment) => fs::rename(path, dir.join(segment)),
                    // Archiving it is the source's job.
                    None => create(&clone.dir.join(format!("{STATUS_DIR}/{name}.done"))).map(drop),
                }
            })?;
        }
        let (names, bytes) = (self.names()?, self.start.wal_segment_bytes);
        match (self.start.redo.0 / bytes..=last.0 / bytes).all(|n| names.contains(&self.segment(n)))
        {
            true => Ok(()),
            false => Err(Error::Interrupted("the source has changed its timeline")),
        }
    }

    fn command(&self, timeout: Duration) -> Command {
        let Resume { binaries, user, dir, job, .. } = self.clone;
        Command::new(&binaries.program(PROGRAM), user, timeout)
            .current_dir(dir)
            .args(["--no-loop", "--no-password", "--directory", WAL_DIR, "--dbname"])
            .arg(job.source.conninfo(None, APPLICATION_NAME))
    }

    fn segment(&self, number: u64) -> String {
        Segment { timeline: self.start.timeline, number }.file_name(self.start.wal_segment_bytes)
    }

    /// Returns the name of the segment before the first. `pg_receivewal` has no option for its start
    /// LSN, but continues after the last file that it finds.
    fn placeholder(&self) -> String {
        self.segment((self.start.redo.0 / self.start.wal_segment_bytes).saturating_sub(1))
    }

    fn names(&self) -> Result<BTreeSet<String>, Error> {
        let names: Vec<_> = self.clone.with_path(WAL_DIR, |dir| {
            fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name())).collect()
        })?;
        let ours = names.into_iter().filter(|name| is_wal_entry(name));
        Ok(ours.filter_map(|name| name.into_string().ok()).collect())
    }

    fn remove_files(&self, matches: impl Fn(&str) -> bool) -> Result<(), Error> {
        let mut names = self.names()?.into_iter().filter(|name| matches(name));
        names.try_for_each(|name| self.clone.with_path(format!("{WAL_DIR}/{name}"), remove))
    }
}
