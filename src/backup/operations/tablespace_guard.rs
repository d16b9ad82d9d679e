//! Keeps a recovering server out of the tablespaces of the cluster's other servers on this machine.
//!
//! The replay of `CREATE TABLESPACE` links the tablespace to its original location, even if the backup
//! has it and it was restored elsewhere. So each segment is read before the server receives it, and
//! [`tablespace_block`] makes the replay of such a record fail. It may lie beyond the target.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use quorate_host::fs::{self, File};
use quorate_postgres::data_dir::external_dirs::{self, ExternalDir};
use quorate_postgres::data_dir::tablespace_block::{self, LINKS_DIR};
use quorate_postgres::tools::controldata::{stored_checkpoint, stored_system_id};
use quorate_postgres::wal::Segment;
use quorate_postgres::wal::decoder::WalDecoder;
use quorate_postgres::wal::layout::{PAGE_BYTES, page_start};
use quorate_postgres::wal::record::Record;
use quorate_types::Lsn;
use tokio::task::spawn_blocking;

use super::recover::RecoveryJob;

/// Enough for the whole record that creates a tablespace, whose path is shorter than 1 kB.
const KEPT_BYTES: usize = 2048;

/// Guards one run of a server. If that is abandoned, the block remains, because the server may still run.
pub(super) struct TablespaceGuard<'a> {
    job: &'a RecoveryJob<'a>,
    /// The other data directories of the cluster on this machine.
    neighbors: BTreeSet<PathBuf>,
    /// The decoders at the start and at the end of the last segment, which can be requested again.
    decoders: Vec<WalDecoder>,
    is_blocking: bool,
}

impl<'a> TablespaceGuard<'a> {
    /// A server that `follows` also replays WAL that this process does not see.
    pub(super) fn new(job: &'a RecoveryJob<'a>, follows: bool) -> io::Result<Self> {
        // The server cannot write into the files of another user's cluster.
        let known =
            job.others.iter().filter(|dir| stored_system_id(dir).is_ok()).cloned().collect();
        let neighbors = tablespace_block::find_neighbors(job.data, &known);
        let mut guard = Self { job, neighbors, decoders: Vec::new(), is_blocking: false };
        // An earlier process may have been killed while it was blocking.
        guard.set_blocked(follows && !guard.neighbors.is_empty())?;
        Ok(guard)
    }

    /// Examines a segment before the server replays it: the `served` file, or else that in `pg_wal`.
    pub(super) async fn examine(
        &mut self,
        segment: Segment,
        served: Option<&File>,
    ) -> io::Result<()> {
        if self.is_blocking || self.neighbors.is_empty() {
            return Ok(());
        }
        let file = match served {
            Some(file) => Some(file.try_clone()?),
            None => self.open_local(segment)?,
        };
        let (Some(file), bytes) = (file, self.job.segment_bytes) else { return Ok(()) };
        let start = segment.start(bytes);
        self.decoders.retain(|decoder| decoder.position() == start);
        self.decoders.truncate(1);
        let decoder = self.decoders.first().cloned();
        let decoder = decoder.unwrap_or_else(|| WalDecoder::at_page_of(start, KEPT_BYTES));
        let (created, next) = spawn_blocking(move || scan(decoder, &file, bytes)).await??;
        self.decoders.extend(next);
        let is_shared = |record: &Record| self.neighbors.iter().any(|dir| may_use(dir, record));
        if !created.is_empty() && self.job.user.run_as(|| created.iter().any(is_shared))? {
            self.set_blocked(true)?;
        }
        Ok(())
    }

    fn open_local(&self, segment: Segment) -> io::Result<Option<File>> {
        let path = self.job.data.join("pg_wal").join(segment.file_name(self.job.segment_bytes));
        let open = || fs::OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK).open(path);
        let is_whole =
            |file: &File| file.metadata().is_ok_and(|it| it.len() == self.job.segment_bytes);
        Ok(self.job.user.run_as(open)?.ok().filter(is_whole))
    }

    /// Returns the cause of a failed replay, if that is the block.
    pub(super) fn explain(&self, log: &str) -> Option<String> {
        (self.is_blocking && is_blocked_replay(log)).then(|| {
            "the WAL creates a tablespace in a directory that another server uses, or that a standby \
             on this host may use: take a new base backup, or restore on another host"
                .to_owned()
        })
    }

    fn set_blocked(&mut self, is_blocked: bool) -> io::Result<()> {
        if is_blocked {
            tablespace_block::check_version(self.job.binaries)?;
        }
        let data = self.job.data;
        self.job.user.run_as(|| tablespace_block::set_blocked(data, is_blocked))??;
        self.is_blocking = is_blocked;
        Ok(())
    }

    /// Lifts the block once the server has exited, and completes the drops that it has hindered.
    pub(super) fn finish(&mut self) -> io::Result<()> {
        if !self.is_blocking {
            return Ok(());
        }
        self.set_blocked(false)?;
        let data = self.job.data;
        let remove = |oid: u32| fs::remove_file(data.join(LINKS_DIR).join(oid.to_string()));
        self.job
            .user
            .run_as(|| tablespace_block::dangling_links(data).into_iter().try_for_each(remove))?
    }
}

/// Checks whether a server log shows that the block has ended a replay.
pub(crate) fn is_blocked_replay(log: &str) -> bool {
    let is_refusal =
        |line: &str| line.contains("FATAL:") && line.contains("symbolic link \"pg_tblspc/");
    log.lines().any(is_refusal)
}

/// Returns the records that create a tablespace in the segment at whose start `decoder` is, and the
/// decoder for the next segment unless the records end in this one.
fn scan(
    mut decoder: WalDecoder,
    file: &File,
    segment_bytes: u64,
) -> io::Result<(Vec<Record>, Option<WalDecoder>)> {
    let end = Lsn(decoder.position().0 + segment_bytes);
    let (mut page, mut loaded, mut created) = (vec![0; PAGE_BYTES as usize], None, Vec::new());
    while decoder.position() < end {
        let address = page_start(decoder.position().0);
        if loaded.replace(address) != Some(address) {
            file.read_exact_at(&mut page, address % segment_bytes)?;
        }
        match decoder.decode(Lsn(address), &page) {
            Ok(record) => created.extend(record.filter(Record::creates_tablespace)),
            Err(_) => return Ok((created, None)),
        }
    }
    Ok((created, Some(decoder)))
}

/// Checks whether the server in `data` uses the location that `record` names, or may have yet to replay it.
fn may_use(data: &Path, record: &Record) -> bool {
    // The record has the OID, and then the path.
    let path = record.main_data().and_then(|data| data.get(4..)?.split(|byte| *byte == 0).next());
    let Some(location) = path.map(|path| Path::new(OsStr::from_bytes(path))) else { return true };
    // PostgreSQL creates no location. An empty one is inside the data directory.
    let Ok(location) = fs::canonicalize(location) else { return false };
    let is_there = |dir: &Path| fs::canonicalize(dir).is_ok_and(|dir| dir == location);
    let is_standby = !matches!(fs::exists(data.join("standby.signal")), Ok(false));
    if is_standby && !matches!(stored_checkpoint(data), Ok(Some(replayed)) if replayed > record.lsn)
    {
        return true;
    }
    let is_used =
        |one: &ExternalDir| is_there(&one.dir) || is_there(&external_dirs::original_dir(&one.dir));
    external_dirs::find_all(data).map_or(true, |all| all.iter().any(is_used))
}
