//! Fetches frames from packs with few, concurrent range requests. An incremental backup has blocks
//! in the packs of many earlier days.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use crate::base::pack;
use crate::base::part::Frame;
use crate::{Error, Sites};

/// Maximum gap between two frames that are read with one request. Reading the gap is cheaper than
/// another request.
const GAP: u64 = 64 << 10;
/// Size at which a batch of frames is full. It equals the size of a pack.
const BYTES: u64 = 6 << 20;
/// Maximum number of concurrent requests.
const ASKED: usize = 16;

/// A batch of frames to fetch.
#[derive(Default)]
pub struct Frames {
    frames: BTreeSet<Frame>,
    /// Upper bound of the bytes that are read for the frames.
    bytes: u64,
}

/// The fetched byte ranges, by pack and offset.
pub struct Fetched(BTreeMap<(u32, u64), Bytes>);

/// Returns the size of the gap between two frames, if one request reads both.
fn between(frame: &Frame, next: &Frame) -> Option<u64> {
    let gap = next.range().start.saturating_sub(frame.range().end);
    (frame.pack == next.pack && gap <= GAP).then_some(gap)
}

impl Frames {
    pub fn add(&mut self, frame: Frame) {
        if !self.frames.contains(&frame) {
            let before = self.frames.range(..frame).next_back().and_then(|b| between(b, &frame));
            let behind = self.frames.range(frame..).next().and_then(|next| between(&frame, next));
            self.bytes += u64::from(frame.bytes) + before.unwrap_or(0) + behind.unwrap_or(0);
            self.frames.insert(frame);
        }
    }

    pub fn is_full(&self) -> bool {
        self.bytes >= BYTES
    }

    /// Fetches the frames. `packs` has the names of their packs.
    pub async fn fetch(self, sites: &Sites, packs: &[String]) -> Result<Fetched, Error> {
        let frames: Vec<_> = self.frames.into_iter().collect();
        let read = async |some: &[Frame]| {
            let (first, last) = (some[0], some[some.len() - 1]);
            let (id, begin) = (&packs[first.pack as usize], first.range().start);
            Ok(((first.pack, begin), pack::read(sites, id, begin..last.range().end, Ok).await?))
        };
        let near = frames.chunk_by(|frame, next| between(frame, next).is_some());
        stream::iter(near).map(read).buffer_unordered(ASKED).try_collect().await.map(Fetched)
    }
}

impl Fetched {
    /// Returns a frame, still encrypted.
    pub fn get(&self, frame: Frame) -> Option<&[u8]> {
        let (&(pack, begin), bytes) = self.0.range(..=(frame.pack, frame.at.into())).next_back()?;
        let at = usize::try_from(u64::from(frame.at).checked_sub(begin)?).ok()?;
        bytes.get(at..at + frame.bytes as usize).filter(|_| pack == frame.pack)
    }
}
