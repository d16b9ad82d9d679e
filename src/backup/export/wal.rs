//! Export of a WAL range as the files that an `archive_command` would have stored.

use std::io;
use std::ops::Range;

use quorate_host::fs::{self, File};
use quorate_postgres::wal::Segment;
use quorate_types::{Lsn, Timeline};
use tempfile::TempDir;
use tokio::task::spawn_blocking;

use super::Error;
use crate::repositories::OpenRepository;
use crate::restore::RecoveryTarget;
use crate::wal::drops::reader::DropReader;
use crate::wal::drops::{DropSearch, DropStart};
use crate::wal::{WalFetcher, WalRange};

/// The WAL to export.
#[derive(Debug, Clone, Copy)]
pub struct ExportRange {
    /// The timeline to follow; its ancestors are included.
    pub timeline: Timeline,
    /// The LSN at which the WAL export starts.
    pub from: Lsn,
    /// The LSN up to which WAL is needed; `None` for all archived WAL.
    pub to: Option<Lsn>,
    /// The cluster's WAL segment size.
    pub segment_bytes: u64,
}

/// Yields timeline history files and then segments. The last segment is padded with zeros.
#[derive(Debug)]
pub struct WalExport {
    fetcher: WalFetcher,
    histories: Vec<String>,
    segments: Range<u64>,
    range: ExportRange,
    end: Lsn,
    /// The search for drops, and the major version of the WAL.
    drops: Option<(DropReader, u32)>,
    _spool: TempDir,
}

impl WalExport {
    /// Prepares the export of whole segments that cover the range. `archived` is the WAL of its
    /// timeline.
    ///
    /// # Errors
    /// The repositories lack some of it.
    pub async fn segments(
        repository: &OpenRepository,
        range: ExportRange,
        archived: &[WalRange],
    ) -> Result<Self, Error> {
        let end = range.to.and_then(|to| to.0.checked_next_multiple_of(range.segment_bytes));
        Self::open(repository, range, archived, end.map(Lsn)).await
    }

    /// Prepares a WAL export like `segments`, but omits all WAL after the LSN `cut`.
    pub(super) async fn open(
        repository: &OpenRepository,
        range: ExportRange,
        ranges: &[WalRange],
        cut: Option<Lsn>,
    ) -> Result<Self, Error> {
        let ExportRange { timeline, from, to, segment_bytes } = range;
        let first = from.0 / segment_bytes;
        let covers = |archived: &&WalRange| {
            let reaches_end = to.map_or(!archived.ends_at_gap, |to| to <= archived.to);
            archived.from.0 <= first * segment_bytes && from < archived.to && reaches_end
        };
        let Some(covering) = ranges.iter().find(covers) else {
            return Err(missing_wal_error(range, ranges));
        };
        let end = cut.map_or(covering.to, |cut| cut.min(covering.to));
        let spool = tempfile::Builder::new().prefix("quorate-export-").tempdir()?;
        let (repositories, cipher, dir) =
            (repository.repositories.clone(), repository.cipher.clone(), spool.path().to_owned());
        let fetcher = WalFetcher::new(repositories, cipher, timeline, segment_bytes, dir).await?;
        let timelines =
            fetcher.history().entries.iter().map(|entry| entry.timeline).chain([timeline]);
        let histories = timelines.map(|timeline| format!("{:08X}.history", timeline.0)).collect();
        let segments = first..end.0.div_ceil(segment_bytes);
        Ok(Self {
            fetcher: fetcher.cut_at(Some(end)),
            histories,
            segments,
            range,
            end,
            drops: None,
            _spool: spool,
        })
    }

    /// Searches the segments for drops, inside which PostgreSQL's own recovery can stop.
    pub fn finding_drops(self, major: u32) -> Self {
        let search = DropSearch::new(RecoveryTarget::Latest, true);
        Self { drops: Some((DropReader::new(self.range.from, search), major)), ..self }
    }

    /// Returns the drops in the segments so far. See [`Self::finding_drops`].
    pub fn drops(&self) -> &[DropStart] {
        self.drops.as_ref().map_or(&[], |(reader, _)| reader.search.found())
    }

    async fn find_drops(&mut self, segment: &File) -> io::Result<()> {
        let Some((reader, major)) = self.drops.take() else { return Ok(()) };
        let (file, bytes) = (segment.try_clone()?, self.range.segment_bytes);
        let reader = spawn_blocking(move || reader.read(&file, bytes, major)).await??;
        self.drops = Some((reader, major));
        Ok(())
    }

    /// The LSN at which the exported WAL ends.
    pub fn end(&self) -> Lsn {
        self.end
    }

    /// The next file's name and content.
    ///
    /// # Errors
    /// It cannot be read from any repository.
    pub async fn next(&mut self) -> Result<Option<(String, File)>, Error> {
        while let Some(name) = self.histories.pop() {
            // The first timeline has no history file.
            if let Some(file) = self.take(&name).await? {
                return Ok(Some((name, file)));
            }
        }
        let Some(number) = self.segments.next() else { return Ok(None) };
        let segment = Segment { timeline: self.fetcher.timeline_of(number), number };
        let name = segment.file_name(self.range.segment_bytes);
        match self.take(&name).await? {
            Some(file) => {
                self.find_drops(&file).await?;
                Ok(Some((name, file)))
            }
            None => {
                let reason = "the segment is no longer in any repository".to_owned();
                Err(crate::Error::Damaged { name, reason }.into())
            }
        }
    }

    async fn take(&mut self, name: &str) -> Result<Option<File>, Error> {
        let Some(path) = self.fetcher.get(name).await? else { return Ok(None) };
        let file = fs::open_own(&path)?;
        fs::remove_file(&path)?;
        Ok(Some(file))
    }
}

fn missing_wal_error(range: ExportRange, ranges: &[WalRange]) -> Error {
    let all = ranges.iter().rev().map(|archived| format!("{} to {}", archived.from, archived.to));
    Error::MissingWal {
        from: range.from,
        to: range.to.map_or_else(|| "the end".to_owned(), |to| to.to_string()),
        timeline: range.timeline,
        available: all.reduce(|a, b| format!("{a}, {b}")).unwrap_or_else(|| "none".to_owned()),
    }
}
