//! Fetches frames (compressed, encrypted backup data) from packs (repository objects that bundle
//! many frames) with few, concurrent range requests. An incremental backup has blocks in the packs
//! of many earlier days.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use crate::base::pack;
use crate::base::part::Frame;
use crate::{Error, Repositories};

/// Maximum gap between two frames (pieces of compressed backup data) in one object that are read
/// with one request. Reading the gap is cheaper than another request.
const GAP_BYTES_MAX: u64 = 64 << 10;
/// Size at which a batch of backup data to download is full. It equals the size of a pack, a
/// repository object that bundles backed-up blocks.
const BATCH_BYTES: u64 = 6 << 20;
/// Maximum number of concurrent range requests when fetching backup data.
const CONCURRENT_REQUESTS: usize = 16;

/// A batch of frames (compressed, encrypted backup data) to download from the repository objects
/// that bundle them.
#[derive(Default)]
pub struct FrameBatch {
    frames: BTreeSet<Frame>,
    /// Upper bound of the bytes downloaded for this batch of backup frames.
    bytes: u64,
}

/// Byte ranges downloaded from a backup's packs (objects that bundle its blocks), by pack and
/// offset.
pub struct FetchedFrames(BTreeMap<(u32, u64), Bytes>);

/// Returns the size of the gap between two frames (pieces of compressed backup data), if one range
/// request reads both.
fn mergeable_gap(frame: &Frame, next: &Frame) -> Option<u64> {
    let gap = next.range().start.saturating_sub(frame.range().end);
    (frame.pack == next.pack && gap <= GAP_BYTES_MAX).then_some(gap)
}

impl FrameBatch {
    pub fn add(&mut self, frame: Frame) {
        if !self.frames.contains(&frame) {
            let before =
                self.frames.range(..frame).next_back().and_then(|b| mergeable_gap(b, &frame));
            let after =
                self.frames.range(frame..).next().and_then(|next| mergeable_gap(&frame, next));
            self.bytes += u64::from(frame.bytes) + before.unwrap_or(0) + after.unwrap_or(0);
            self.frames.insert(frame);
        }
    }

    pub fn is_full(&self) -> bool {
        self.bytes >= BATCH_BYTES
    }

    /// Downloads this batch of compressed backup data. `packs` has the names of the repository
    /// objects that hold it.
    pub async fn fetch(
        self,
        repositories: &Repositories,
        packs: &[String],
    ) -> Result<FetchedFrames, Error> {
        let frames: Vec<_> = self.frames.into_iter().collect();
        let read = async |group: &[Frame]| {
            let (first, last) = (group[0], group[group.len() - 1]);
            let (id, begin) = (&packs[first.pack as usize], first.range().start);
            Ok((
                (first.pack, begin),
                pack::read(repositories, id, begin..last.range().end, Ok).await?,
            ))
        };
        let near = frames.chunk_by(|frame, next| mergeable_gap(frame, next).is_some());
        stream::iter(near)
            .map(read)
            .buffer_unordered(CONCURRENT_REQUESTS)
            .try_collect()
            .await
            .map(FetchedFrames)
    }
}

impl FetchedFrames {
    /// Returns the downloaded bytes of one backup frame, still encrypted.
    pub fn get(&self, frame: Frame) -> Option<&[u8]> {
        let (&(pack, begin), bytes) =
            self.0.range(..=(frame.pack, frame.offset.into())).next_back()?;
        let at = usize::try_from(u64::from(frame.offset).checked_sub(begin)?).ok()?;
        bytes.get(at..at + frame.bytes as usize).filter(|_| pack == frame.pack)
    }
}
