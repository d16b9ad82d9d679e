//! Compact index of the previous backup's files, by name.
//!
//! It stays in memory for a whole backup, so it uses three flat arrays. A map with one allocation
//! per name and list takes three times as much memory.

use std::ops::Range;

use super::manifest::{FilePath, FileStamp, PackSlot};

pub(super) struct IndexedFile<'a> {
    pub parts: &'a [Option<PackSlot>],
    pub bytes: u64,
    pub stamp: Option<FileStamp>,
}

struct Row {
    name: Range<u32>,
    parts: Range<u32>,
    bytes: u64,
    stamp: Option<FileStamp>,
}

#[derive(Default)]
pub(super) struct FileIndex {
    rows: Vec<Row>,
    names: Vec<u8>,
    parts: Vec<Option<PackSlot>>,
}

fn append<T: Copy>(all: &mut Vec<T>, more: &[T]) -> Range<u32> {
    let offset = |length| u32::try_from(length).expect("a manifest has at most 1 GiB");
    let start = offset(all.len());
    all.extend_from_slice(more);
    start..offset(all.len())
}

fn slice<'a, T>(all: &'a [T], range: &Range<u32>) -> &'a [T] {
    &all[range.start as usize..range.end as usize]
}

impl FileIndex {
    pub fn with_capacity(files: usize) -> Self {
        Self { rows: Vec::with_capacity(files), ..Self::default() }
    }

    /// Adds a file of the previous backup to the index. Lookups find it only after
    /// [`FileIndex::sort`].
    pub fn add(
        &mut self,
        name: &FilePath,
        parts: &[Option<PackSlot>],
        bytes: u64,
        stamp: Option<FileStamp>,
    ) {
        let (name, parts) = (append(&mut self.names, &name.0), append(&mut self.parts, parts));
        self.rows.push(Row { name, parts, bytes, stamp });
    }

    pub fn sort(&mut self) {
        let names = &self.names;
        self.rows.sort_unstable_by_key(|row| slice(names, &row.name));
    }

    pub fn get(&self, name: &FilePath) -> Option<IndexedFile<'_>> {
        let found =
            self.rows.binary_search_by_key(&&name.0[..], |row| slice(&self.names, &row.name));
        let row = &self.rows[found.ok()?];
        Some(IndexedFile {
            parts: slice(&self.parts, &row.parts),
            bytes: row.bytes,
            stamp: row.stamp,
        })
    }
}
