//! Detects a replay that has ended before the archived WAL does.
//!
//! PostgreSQL takes any invalid record for the end of the WAL. The repository's checksums do not
//! reveal one that was damaged before its upload. Only the last record may be incomplete, and
//! PostgreSQL flushes such a record only in whole pages.

use std::cell::RefCell;
use std::io;
use std::ops::Range;
use std::path::Path;

use quorate_postgres::tools::controldata;
use quorate_postgres::wal::decoder::WalDecoder;
use quorate_postgres::wal::layout::{PAGE_BYTES, may_be_page_start};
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
    pub(crate) at: Lsn,
    pub(crate) archived: Lsn,
}

/// The state of the archived record that follows the last replayed one.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum NextRecord {
    /// Nothing, or the beginning of a record.
    None,
    Valid,
    Invalid,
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
    if at >= archived {
        return Ok(None);
    }
    let (unreplayed, skips_first) =
        (UnreplayedWal { at, archived }, matches!(end, ReplayEnd::After(_)));
    // The WAL of a nonstandard build cannot be decoded, so only a short last record is accepted.
    if control.unsupported.is_some() {
        let may_be_last =
            archived.0 - at.0 <= PAGE_BYTES && (skips_first || may_be_page_start(archived.0));
        return Ok((!may_be_last).then_some(unreplayed));
    }
    let spool = spool::path_for(job.data);
    let next = read_next_record(job, repository, &spool, at..archived, skips_first).await?;
    Ok((next != NextRecord::None).then_some(unreplayed))
}

/// Reads the first or second record of `rest`, which ends where the archive does.
pub(crate) async fn read_next_record(
    job: &RecoveryJob<'_>,
    repository: &OpenRepository,
    spool: &Path,
    rest: Range<Lsn>,
    skips_first: bool,
) -> Result<NextRecord, Error> {
    let bytes = job.segment_bytes;
    let _lock = spool::acquire(job.user, spool).await.map_err(file_error(spool))?;
    let (repositories, cipher) = (repository.repositories.clone(), repository.cipher.clone());
    let fetcher = WalFetcher::new(repositories, cipher, job.timeline, bytes, spool.into()).await?;
    let fetcher = fetcher.cut_at(Some(rest.end)).stop_at_damage(&DamageStop::default());
    let (fetcher, runtime) = (RefCell::new(fetcher), Handle::current());
    let next = spawn_blocking(move || {
        let open =
            |number| runtime.block_on(fetch_segment(&mut fetcher.borrow_mut(), number, bytes));
        let reader = WalReader::new(WalDecoder::at_record(rest.start, 0), bytes, open);
        classify(reader, rest, skips_first)
    });
    let next = next.await.map_err(io::Error::other).map_err(file_error(spool))?;
    // A canceled prefetch may still write there. The next recovery empties the directory.
    _ = work_dir::remove(job.user, spool);
    next.map_err(io::Error::other).map_err(file_error(spool))
}

fn classify(
    mut reader: WalReader<'_>,
    rest: Range<Lsn>,
    skips_first: bool,
) -> Result<NextRecord, reader::Error> {
    match reader.next_before(rest.end) {
        Ok(Some(first)) if skips_first => classify(reader, first.end..rest.end, false),
        Ok(Some(_)) => Ok(NextRecord::Valid),
        Ok(None) if skips_first || rest.is_empty() || may_be_page_start(rest.end.0) => {
            Ok(NextRecord::None)
        }
        Ok(None) | Err(reader::Error::Invalid(_)) => Ok(NextRecord::Invalid),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use quorate_postgres::wal::layout::set_record_type;

    use super::*;

    /// Classifies the second of two records of 32 bytes, after one of its bytes was changed.
    fn second_record(damaged: Option<usize>, archived: u64) -> NextRecord {
        let mut page = [0; PAGE_BYTES as usize];
        for (start, previous) in [(24, 0_u64), (56, 24)] {
            let record = &mut page[start..];
            record[..4].copy_from_slice(&32_u32.to_ne_bytes());
            record[8..16].copy_from_slice(&previous.to_ne_bytes());
            set_record_type(record, (0, 0x20)).unwrap();
        }
        damaged.into_iter().for_each(|offset| page[56 + offset] ^= 0x40);
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(&page).unwrap();
        let open = |_| file.try_clone().map(Some);
        let reader = WalReader::new(WalDecoder::at_record(Lsn(24), 0), 1 << 20, open);
        classify(reader, Lsn(24)..Lsn(archived), true).unwrap()
    }

    #[test]
    fn only_a_page_boundary_can_cut_the_last_record() {
        assert_eq!(second_record(None, 56), NextRecord::None);
        assert_eq!(second_record(None, 88), NextRecord::Valid);
        assert_eq!(second_record(Some(30), 88), NextRecord::Invalid, "checksum");
        assert_eq!(second_record(Some(2), 88), NextRecord::Invalid, "length");
        assert_eq!(second_record(Some(2), PAGE_BYTES), NextRecord::None);
    }
}
