//! Detects a replay that has ended before the archived WAL does.
//!
//! PostgreSQL takes any invalid record for the end of the WAL. The repository's checksums do not
//! reveal one that was damaged before its upload. Only the last record may be incomplete.

use std::cell::RefCell;
use std::io;

use quorate_postgres::tools::controldata;
use quorate_postgres::wal::decoder::WalDecoder;
use quorate_postgres::wal::layout::PAGE_BYTES;
use quorate_postgres::wal::reader::{self, WalReader};
use quorate_postgres::wal::timeline_history;
use quorate_types::Lsn;
use tokio::runtime::Handle;
use tokio::task::spawn_blocking;

use super::drop_scan::fetch_segment;
use super::recover::{Error, RecoveryJob, file_error};
use super::{spool, work_dir};
use crate::repositories::OpenRepository;
use crate::wal::{DamageStop, WalFetcher};

/// Where a replay has ended.
#[derive(Debug, Clone, Copy)]
pub(crate) enum ReplayEnd {
    /// At the start of the data directory's newest timeline.
    Promotion,
    /// At this end of a record.
    At(Lsn),
    /// After the record that starts here.
    After(Lsn),
}

#[derive(Debug, thiserror::Error)]
#[error(
    "WAL replay stopped at an invalid record near {at}, but the archived WAL ends at {archived}"
)]
pub(crate) struct UnreplayedWal {
    at: Lsn,
    archived: Lsn,
}

/// Checks a stopped server, whose replay began when the archive ended at `archived`.
pub(crate) async fn find_unreplayed(
    job: &RecoveryJob<'_>,
    repository: &OpenRepository,
    end: ReplayEnd,
    archived: Lsn,
) -> Result<Option<UnreplayedWal>, Error> {
    let control = controldata::read(job.binaries, job.user, job.data).await?;
    let at = match end {
        ReplayEnd::At(lsn) | ReplayEnd::After(lsn) => lsn,
        ReplayEnd::Promotion => {
            let wal = job.data.join("pg_wal");
            let history = timeline_history::read(&wal, control.newest_timeline());
            let history = history.map_err(io::Error::other).map_err(file_error(&wal))?;
            let missing = || io::Error::other("the history file of the new timeline is missing");
            history.ok_or_else(missing).map_err(file_error(&wal))?.start()
        }
    };
    let (unreplayed, bytes) = (UnreplayedWal { at, archived }, job.segment_bytes);
    if at >= archived {
        return Ok(None);
    }
    // The WAL of a nonstandard build cannot be decoded, so only a short last record is accepted.
    if control.unsupported.is_some() {
        return Ok((archived.0 - at.0 > PAGE_BYTES).then_some(unreplayed));
    }
    let spool = spool::path_for(job.data);
    let _lock = spool::acquire(job.user, &spool).await.map_err(file_error(&spool))?;
    let (repositories, cipher) = (repository.repositories.clone(), repository.cipher.clone());
    let fetcher = WalFetcher::new(repositories, cipher, job.timeline, bytes, spool.clone()).await?;
    let fetcher = fetcher.cut_at(Some(archived)).stop_at_damage(&DamageStop::default());
    let (fetcher, runtime) = (RefCell::new(fetcher), Handle::current());
    let next = spawn_blocking(move || {
        let open =
            |number| runtime.block_on(fetch_segment(&mut fetcher.borrow_mut(), number, bytes));
        let mut reader = WalReader::new(WalDecoder::at_record(at, 0), bytes, open);
        if matches!(end, ReplayEnd::After(_)) && reader.next_before(archived)?.is_none() {
            return Ok(None);
        }
        reader.next_before(archived)
    });
    let next = next.await.map_err(io::Error::other).map_err(file_error(&spool))?;
    // A canceled prefetch may still write there. The next recovery empties the directory.
    _ = work_dir::remove(job.user, &spool);
    match next {
        Ok(None) => Ok(None),
        Ok(Some(_)) | Err(reader::Error::Invalid(_)) => Ok(Some(unreplayed)),
        Err(error) => Err(file_error(&spool)(io::Error::other(error))),
    }
}
