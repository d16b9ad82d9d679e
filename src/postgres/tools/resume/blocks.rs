//! Copies the blocks in which a resumed clone differs from its source.

use std::collections::VecDeque;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::Duration;

use quorate_host::fs::File;
use sha2::{Digest as _, Sha256};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::source::{Difference, HASH_BYTES, Source, Start, Tree};
use super::{Error, Resume, tree};
use crate::data_dir::backup_files::has_pages;
use crate::data_dir::page::{self, PAGE_BYTES, RelationFile};
use crate::tools::basebackup::CopyProgress;

const RANGE_BYTES: u64 = 1 << 20;
/// Number of requests that are sent ahead, so that both sides work at the same time.
const REQUESTS_AHEAD: usize = 8;
/// A page that the source is writing can look damaged, so it is read again.
const REREADS: u32 = 3;
const REREAD_DELAY: Duration = Duration::from_millis(100);

/// A range of a file that the source has been asked to compare.
struct Request<'a> {
    name: &'a str,
    offset: u64,
    file: File,
    local: Vec<u8>,
    response: JoinHandle<Result<Difference, Error>>,
}

fn relation_file(name: &str) -> Option<RelationFile<'_>> {
    RelationFile::parse(name.rsplit_once('/')?.1).filter(|_| has_pages(Path::new(name)))
}

/// Returns the first block that has a wrong checksum and that the WAL does not replace.
fn damaged_block(start: &Start, name: &str, offset: u64, content: &[u8]) -> Option<u64> {
    let relation = relation_file(name).filter(|_| start.has_checksums)?;
    let first = u64::from(relation.segment) * start.segment_pages;
    let mut pages = (offset / PAGE_BYTES as u64..).zip(content.as_chunks::<PAGE_BYTES>().0);
    let found = pages.find(|(block, page)| {
        page::lsn(page) < start.redo && !page::is_valid(page, (first + block) as u32)
    });
    found.map(|(block, _)| block)
}

impl Resume {
    /// Makes the content of every file equal to the source's. The WAL has whatever is added to a
    /// file after the listing.
    pub(super) async fn copy_files(
        &self,
        source: &Source,
        tree: &Tree,
        progress: &watch::Sender<CopyProgress>,
    ) -> Result<(), Error> {
        progress.send_modify(|progress| progress.bytes_total = tree.files.values().sum());
        // Empty files are not read: the listing cannot tell them from sockets and FIFOs.
        for (name, _) in tree.files.iter().filter(|(_, size)| **size == 0) {
            self.with_path(name, |path| tree::create(path)?.set_len(0))?;
        }
        // Segment 2 must be read before segment 10. Replay of a concurrent truncation stops at the
        // first short segment, and would leave a later one behind.
        let mut files: Vec<_> = tree.files.iter().collect();
        files.sort_by_key(|(name, _)| name.len());
        let mut ranges = files.into_iter().flat_map(|(name, size)| {
            (0..size.div_ceil(RANGE_BYTES)).map(move |nth| (name.as_str(), nth * RANGE_BYTES))
        });
        let (mut requests, mut finished) = (VecDeque::new(), "");
        loop {
            while requests.len() < REQUESTS_AHEAD
                && let Some((name, offset)) = ranges.find(|(name, _)| *name != finished)
            {
                requests.push_back(self.request(source, name, offset)?);
                tokio::task::yield_now().await;
            }
            let Some(request) = requests.pop_front() else { return Ok(()) };
            let (name, offset) = (request.name, request.offset);
            if name == finished {
                continue;
            }
            let Some(bytes) = self.complete(source, request).await? else {
                self.with_path(name, tree::remove)?;
                finished = name;
                continue;
            };
            progress.send_modify(|progress| progress.bytes_done += bytes);
            if bytes < RANGE_BYTES || tree.files.get(name) <= Some(&(offset + bytes)) {
                // The source may be in the middle of adding a page.
                let torn = relation_file(name).map_or(0, |_| bytes % PAGE_BYTES as u64);
                self.with_path(name, |path| tree::create(path)?.set_len(offset + bytes - torn))?;
                finished = name;
            }
        }
    }

    fn request<'a>(
        &self,
        source: &Source,
        name: &'a str,
        offset: u64,
    ) -> Result<Request<'a>, Error> {
        let (file, local) = self.with_path(name, |path| {
            let file = tree::create(path)?;
            if offset == 0 {
                crate::files::drop_cache(&file);
            }
            let bytes = file.metadata()?.len().saturating_sub(offset).min(RANGE_BYTES);
            let mut local = vec![0; bytes as usize];
            file.read_exact_at(&mut local, offset)?;
            Ok((file, local))
        })?;
        let mut hashes = Vec::new();
        for block in local.chunks(PAGE_BYTES) {
            hashes.extend(Sha256::digest(block).iter().take(HASH_BYTES));
        }
        let response = tokio::spawn(source.compare(name, (offset, RANGE_BYTES), hashes));
        Ok(Request { name, offset, file, local, response })
    }

    /// Writes the differing blocks of a range, and verifies the page checksums of all of it. Returns
    /// the length of the range, or `None` if the source has removed the file.
    async fn complete(
        &self,
        source: &Source,
        mut request: Request<'_>,
    ) -> Result<Option<u64>, Error> {
        let mut rereads = 0;
        loop {
            let Request { name, offset, file, mut local, response } = request;
            let difference =
                response.await.map_err(|_| Error::Interrupted("a query was canceled"))??;
            let Some(bytes) = difference.bytes else { return Ok(None) };
            local.resize(bytes, 0);
            self.with_path(name, |_| {
                for (block, content) in
                    difference.blocks.iter().zip(difference.content.chunks(PAGE_BYTES))
                {
                    let at = block.unsigned_abs() as usize * PAGE_BYTES;
                    let old = local.get_mut(at..at + content.len());
                    old.ok_or(io::ErrorKind::InvalidData)?.copy_from_slice(content);
                    file.write_all_at(content, offset + at as u64)?;
                }
                Ok(())
            })?;
            match damaged_block(&source.start, name, offset, &local) {
                None => return Ok(Some(bytes as u64)),
                Some(block) if rereads == REREADS => {
                    return Err(Error::Checksum { file: name.to_owned(), block });
                }
                Some(_) => rereads += 1,
            }
            tokio::time::sleep(REREAD_DELAY).await;
            request = self.request(source, name, offset)?;
        }
    }
}
