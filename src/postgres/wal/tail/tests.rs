//! Tests of the end-of-WAL check on generated segment files.

use quorate_domain::protocol::lineage::{Lineage, LineageEntry};
use quorate_types::Epoch;

use super::*;
use crate::process::os_user::OsUser;
use crate::wal::abandoned_record::AbandonedRecord;
use crate::wal::layout::{PAGE_BYTES, page_offset, page_start};

const SEGMENT_BYTES: u64 = 1 << 20;

/// A generated WAL stream that starts at LSN 0.
#[derive(Clone)]
struct WalBuilder {
    bytes: Vec<u8>,
    previous: u64,
    page_bytes: u64,
}

impl Default for WalBuilder {
    fn default() -> Self {
        Self { bytes: Vec::new(), previous: 0, page_bytes: PAGE_BYTES }
    }
}

impl WalBuilder {
    /// Returns WAL that ends early in its second segment, and its end LSN.
    fn replayed() -> (Self, u64) {
        let mut wal = Self::default();
        wal.append(SEGMENT_BYTES as usize);
        let to_next_page = (PAGE_BYTES - wal.append(40) % PAGE_BYTES) as usize;
        wal.append(to_next_page + 40);
        let end = wal.append(40);
        (wal, end)
    }

    fn begin_page(&mut self, remaining: usize) {
        let address = self.bytes.len() as u64;
        if !address.is_multiple_of(self.page_bytes) {
            return;
        }
        self.bytes.extend([0; 2]);
        let is_first = address.is_multiple_of(SEGMENT_BYTES);
        self.bytes.extend((u16::from(remaining > 0) + 2 * u16::from(is_first)).to_ne_bytes());
        self.bytes.extend(1_u32.to_ne_bytes());
        self.bytes.extend(address.to_ne_bytes());
        self.bytes.extend((remaining as u32).to_ne_bytes());
        self.bytes.extend([0; 4]);
        if is_first {
            self.bytes.extend([0; 12]);
            self.bytes.extend((self.page_bytes as u32).to_ne_bytes());
        }
    }

    /// Appends a record of `length` bytes and returns its end.
    fn append(&mut self, length: usize) -> u64 {
        self.begin_page(0);
        let start = self.bytes.len() as u64;
        let mut record = vec![7; length];
        record[..4].copy_from_slice(&(length as u32).to_ne_bytes());
        record[8..16].copy_from_slice(&self.previous.to_ne_bytes());
        let crc = crc32c::crc32c_append(crc32c::crc32c(&record[24..]), &record[..20]);
        record[20..24].copy_from_slice(&crc.to_ne_bytes());
        let mut rest = &record[..];
        while !rest.is_empty() {
            self.begin_page(rest.len());
            let page = self.page_bytes as usize;
            let fits = rest.len().min(page - self.bytes.len() % page);
            self.bytes.extend(&rest[..fits]);
            rest = &rest[fits..];
        }
        self.bytes.resize(self.bytes.len().next_multiple_of(8), 0);
        self.previous = start;
        self.bytes.len() as u64
    }

    fn write(&self) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        for (number, bytes) in self.bytes.chunks(SEGMENT_BYTES as usize).enumerate() {
            std::fs::write(segment(&dir, number as u64), bytes).unwrap();
            resize(&segment(&dir, number as u64), SEGMENT_BYTES);
        }
        dir
    }
}

fn segment(dir: &tempfile::TempDir, number: u64) -> PathBuf {
    dir.path().join(wal::Segment { timeline: Timeline(1), number }.file_name(SEGMENT_BYTES))
}

fn resize(path: &Path, bytes: u64) {
    std::fs::File::options().write(true).open(path).unwrap().set_len(bytes).unwrap();
}

fn tail(replayed: u64, received: Option<u64>) -> WalTail {
    WalTail {
        timeline: Timeline(1),
        replayed: Lsn(replayed),
        received: received.map(Lsn),
        written_here: false,
        booted: SystemTime::UNIX_EPOCH,
    }
}

fn check(dir: &tempfile::TempDir, tail: WalTail) -> Option<WalDamage> {
    find_damage(dir.path(), SEGMENT_BYTES, &tail).unwrap()
}

#[test]
fn received_wal_ends_with_its_last_complete_record() {
    let (mut wal, replayed) = WalBuilder::replayed();
    let find = |wal: &WalBuilder| {
        let dir = wal.write();
        // A recycled segment.
        std::fs::copy(segment(&dir, 0), segment(&dir, 20)).unwrap();
        let found = received_end(dir.path(), SEGMENT_BYTES, Timeline(1), Lsn(replayed)).unwrap();
        found.map(|(_, end)| end.0)
    };
    assert_eq!(find(&wal), None);
    for length in [40, 9_000, 40, 2 * SEGMENT_BYTES as usize] {
        let end = wal.append(length);
        assert_eq!(find(&wal), Some(end), "{length}");

        let mut incomplete = wal.clone();
        let cut = page_start(incomplete.append(30_000));
        incomplete.bytes.truncate(cut as usize);
        assert_eq!(find(&incomplete), Some(end), "{length}");

        let mut leftover = WalBuilder { previous: 40, ..wal.clone() };
        leftover.append(40);
        assert_eq!(find(&leftover), Some(end), "{length}");
    }
}

#[test]
fn an_incomplete_last_record_is_not_damage() {
    let (whole, replayed) = WalBuilder::replayed();
    for received in [None, Some(SEGMENT_BYTES), Some(replayed)] {
        assert_eq!(check(&whole.write(), tail(replayed, received)), None);
    }
    for length in [9_000, 3 * SEGMENT_BYTES as usize] {
        let mut whole = whole.clone();
        let end = whole.append(length);
        for cut in [page_start(replayed) + PAGE_BYTES, 2 * SEGMENT_BYTES, page_start(end)] {
            let mut wal = whole.clone();
            let cut = cut.min(page_start(end));
            wal.bytes.truncate(cut as usize);
            for received in [None, Some(cut)] {
                assert_eq!(check(&wal.write(), tail(replayed, received)), None, "{length} {cut}");
            }
        }
    }
}

#[test]
fn one_record_after_the_fork_is_found() {
    let has_record = |wal: &WalBuilder, timeline, fork| {
        has_record_after(wal.write().path(), SEGMENT_BYTES, Timeline(timeline), Lsn(fork)).unwrap()
    };
    let (start, end) = WalBuilder::replayed();
    let to_next_page = PAGE_BYTES as usize - page_offset(end);
    for last in [40, to_next_page - 8, to_next_page, 2 * SEGMENT_BYTES as usize] {
        let mut wal = start.clone();
        let fork = wal.append(last);
        assert!(!has_record(&wal, 1, fork), "{last}");
        wal.append(40);
        assert!(has_record(&wal, 1, fork), "{last}");
        assert!(!has_record(&wal, 0, fork), "a later timeline counts");
    }
    let mut recycled = WalBuilder::default();
    while recycled.append(64) < SEGMENT_BYTES + 1_000 {}
    let fork = recycled.bytes.len();
    recycled.bytes.extend_from_within(fork - SEGMENT_BYTES as usize..SEGMENT_BYTES as usize);
    assert!(!has_record(&recycled, 1, fork as u64));

    // The last record begins in the previous page, and leftovers follow it.
    let mut recycled = WalBuilder::default();
    while recycled.append(64) < SEGMENT_BYTES + 1_000 {}
    let fork = recycled.append(PAGE_BYTES as usize);
    recycled.bytes.extend([64, 0, 64, 0].into_iter().flat_map(u32::to_ne_bytes));
    recycled.bytes.extend([0; 48]);
    assert!(!has_record(&recycled, 1, fork));

    let mut cut = start.clone();
    cut.append(3 * PAGE_BYTES as usize);
    cut.bytes.truncate((end + PAGE_BYTES).next_multiple_of(PAGE_BYTES) as usize);
    assert!(!has_record(&cut, 1, end));
}

#[test]
fn a_terminated_record_is_neither_damage_nor_divergence() {
    let (start, fork) = WalBuilder::replayed();
    let entry = |epoch, start| LineageEntry { epoch: Epoch(epoch), start: Lsn(start) };
    let lineage = Lineage(vec![entry(1, 0), entry(2, fork)]);
    let find = |dir: &Path| AbandonedRecord::find(dir, &lineage, SEGMENT_BYTES).unwrap();
    let boundary = 2 * SEGMENT_BYTES;
    // The first case ends in the first page of the next segment.
    let long = 3 * SEGMENT_BYTES;
    let cases = [
        (boundary - fork, boundary, true),
        (long, boundary, true),
        (long, boundary + 5 * PAGE_BYTES, true),
        (long, boundary + SEGMENT_BYTES, true),
        (long, boundary - PAGE_BYTES, false),
        (long, u64::MAX, false),
    ];
    for (length, cut, is_awaited) in cases {
        let mut wal = start.clone();
        wal.append(length as usize);
        wal.bytes.truncate(cut as usize);
        let dir = wal.write();
        let record = find(dir.path());
        assert_eq!(record.is_some(), is_awaited, "{length} {cut}");
        let Some(record) = record else { continue };
        record.terminate(&OsUser::resolve(None).unwrap()).unwrap();

        let files = (0..=cut / SEGMENT_BYTES).map(|n| std::fs::read(segment(&dir, n)).unwrap());
        let bytes = Vec::from_iter(files.flatten());
        assert!(bytes.starts_with(&wal.bytes), "received WAL has changed");
        let page = PageHeader(&bytes[cut as usize..]);
        assert_eq!((page.address(), page.continued_bytes()), (Some(cut), 0));
        assert_eq!(page.page_bytes().is_some(), cut % SEGMENT_BYTES == 0);
        assert!(find(dir.path()).is_none());
        for received in [None, Some(cut)] {
            assert_eq!(check(&dir, tail(fork, received)), None, "{length} {cut}");
        }
        assert!(!has_record_after(dir.path(), SEGMENT_BYTES, Timeline(1), Lsn(fork)).unwrap());
    }
}

#[test]
fn leftovers_in_a_recycled_segment_are_not_damage() {
    let mut wal = WalBuilder::default();
    while wal.append(64) < SEGMENT_BYTES + 1_000 {}
    let replayed = wal.bytes.len();
    wal.bytes.extend_from_within(replayed - SEGMENT_BYTES as usize..SEGMENT_BYTES as usize);
    wal.bytes.extend_from_within(..SEGMENT_BYTES as usize);
    assert_eq!(check(&wal.write(), tail(replayed as u64, None)), None);
}

#[test]
fn a_damaged_byte_is_found_with_and_without_the_receivers_lsn() {
    let (mut whole, replayed) = WalBuilder::replayed();
    let next = whole.append(64);
    let end = whole.append(40);
    for at in [0, 2, 8, 20, 40] {
        let mut wal = whole.clone();
        wal.bytes[replayed as usize + at] ^= 0x55;
        let dir = wal.write();
        assert_eq!(check(&dir, tail(replayed, Some(end))), Some(WalDamage::Flushed(Lsn(end))));
        assert_eq!(check(&dir, tail(replayed, None)), Some(WalDamage::LaterRecord(Lsn(next))));
        let primary = WalTail { written_here: true, ..tail(replayed, None) };
        assert_eq!(check(&dir, primary), None, "the record may have been half inserted");
    }
    whole.bytes[next as usize + 30] ^= 1;
    assert_eq!(check(&whole.write(), tail(next, None)), Some(WalDamage::Checksum(Lsn(next))));
}

#[test]
fn a_complete_record_before_an_incomplete_one_is_found() {
    let (mut wal, replayed) = WalBuilder::replayed();
    wal.append(20_000);
    let cut = page_start(wal.append(20_000));
    wal.bytes.truncate(cut as usize);
    assert_eq!(check(&wal.write(), tail(replayed, Some(cut))), Some(WalDamage::Flushed(Lsn(cut))));
}

#[test]
fn missing_and_truncated_segments_are_found() {
    let (mut wal, replayed) = WalBuilder::replayed();
    let next = wal.append(3 * SEGMENT_BYTES as usize);
    let end = wal.append(40);
    let dir = wal.write();
    resize(&segment(&dir, 2), 100);
    assert_eq!(check(&dir, tail(replayed, None)), Some(WalDamage::Truncated(segment(&dir, 2))));
    std::fs::remove_file(segment(&dir, 2)).unwrap();
    assert_eq!(check(&dir, tail(replayed, None)), Some(WalDamage::LaterRecord(Lsn(next))));
    std::fs::remove_file(segment(&dir, 4)).unwrap();
    assert_eq!(check(&dir, tail(replayed, Some(end))), Some(WalDamage::Flushed(Lsn(end))));
}

#[test]
fn a_write_torn_by_a_power_loss_is_not_damage() {
    let (mut wal, replayed) = WalBuilder::replayed();
    let next = wal.append(2_000);
    wal.append(40);
    let lost = replayed.next_multiple_of(SECTOR_BYTES) as usize;
    wal.bytes[lost..lost + SECTOR_BYTES as usize].fill(0);
    let rebooted =
        WalTail { booted: SystemTime::now() + Duration::from_secs(60), ..tail(replayed, None) };
    assert_eq!(check(&wal.write(), rebooted), None);
    assert_eq!(check(&wal.write(), tail(replayed, None)), Some(WalDamage::LaterRecord(Lsn(next))));
    // WAL in the next segment proves that this one was flushed.
    let later = wal.append(SEGMENT_BYTES as usize);
    wal.append(40);
    assert_eq!(check(&wal.write(), rebooted), Some(WalDamage::LaterRecord(Lsn(later))));
}

#[test]
fn a_new_timeline_without_its_first_segment_is_found() {
    // A standby that waits for the rest of a record at a segment boundary streams the new timeline
    // from there.
    let (mut promoted, replayed) = WalBuilder::replayed();
    let mut old = promoted.clone();
    old.append(2 * SEGMENT_BYTES as usize);
    old.bytes.truncate(2 * SEGMENT_BYTES as usize);
    while promoted.append(64) < 2 * SEGMENT_BYTES + 1_000 {}
    let (dir, source) = (old.write(), promoted.write());
    let name = wal::Segment { timeline: Timeline(2), number: 2 }.file_name(SEGMENT_BYTES);
    std::fs::copy(segment(&source, 2), dir.path().join(name)).unwrap();
    assert!(matches!(check(&dir, tail(replayed, None)), Some(WalDamage::LaterRecord(_))));
}

#[test]
fn a_read_error_does_not_prove_damage() {
    let (wal, replayed) = WalBuilder::replayed();
    let dir = wal.write();
    std::fs::remove_file(segment(&dir, 1)).unwrap();
    std::fs::create_dir(segment(&dir, 1)).unwrap();
    assert!(
        find_damage(dir.path(), SEGMENT_BYTES, &tail(replayed, Some(2 * SEGMENT_BYTES))).is_err()
    );
}

fn end_before(dir: &tempfile::TempDir, replayed: u64, received: u64) -> u64 {
    last_record_end(dir.path(), SEGMENT_BYTES, Timeline(1), Lsn(replayed), Lsn(received)).unwrap().0
}

#[test]
fn last_record_end_is_exact_at_every_page() {
    let (mut whole, replayed) = WalBuilder::replayed();
    let mut ends = vec![replayed];
    for length in [40, 3_001, 9_000, 64, 30_000, 8_168, 50].repeat(3) {
        ends.push(whole.append(length));
    }
    // One record ends with its page, and the next leaves room for only a part of a header.
    for spare in [0, 8] {
        let used = page_offset(whole.append(40));
        ends.push(whole.bytes.len() as u64);
        ends.push(whole.append(PAGE_BYTES as usize - used - spare));
        ends.push(whole.append(9_000));
    }
    for cut in (page_start(replayed)..whole.bytes.len() as u64).step_by(PAGE_BYTES as usize).skip(1)
    {
        let mut wal = whole.clone();
        wal.bytes.truncate(cut as usize);
        let expected = ends.iter().rfind(|end| **end <= cut).unwrap();
        assert_eq!(end_before(&wal.write(), replayed, cut), *expected, "{cut}");
    }
}

#[test]
fn damage_does_not_lower_the_last_record_end() {
    let (mut whole, replayed) = WalBuilder::replayed();
    whole.append(64);
    whole.append(40);
    let cut = page_start(whole.append(9_000));
    whole.bytes.truncate(cut as usize);
    for byte in 0..64 {
        let mut wal = whole.clone();
        wal.bytes[replayed as usize + byte] ^= 0x40;
        assert_eq!(end_before(&wal.write(), replayed, cut), cut, "{byte}");
    }
}

#[test]
fn encryption_within_a_page_does_not_lower_the_last_record_end() {
    let (mut wal, replayed) = WalBuilder::replayed();
    wal.append(40);
    let cut = page_start(wal.append(9_000));
    wal.bytes[replayed as usize..].iter_mut().for_each(|byte| *byte ^= 0xA7);
    assert_eq!(end_before(&wal.write(), replayed, cut), cut);
}

#[test]
fn other_page_sizes_are_read() {
    for page_bytes in [1 << 10, 4 << 10, 16 << 10, 64 << 10] {
        let mut wal = WalBuilder { page_bytes, ..WalBuilder::default() };
        let replayed = wal.append(2 * page_bytes as usize - 400);
        wal.append(64);
        let end = wal.append(40);
        wal.append(3 * page_bytes as usize);
        let cut = 3 * page_bytes;
        wal.bytes.truncate(cut as usize);
        let dir = wal.write();
        let timeline = wal::newest_timeline_at(dir.path(), Lsn(end), SEGMENT_BYTES).unwrap();
        assert_eq!((timeline, end_before(&dir, replayed, cut)), (Timeline(1), end), "{page_bytes}");
        assert_eq!(check(&dir, tail(end, Some(cut))), None, "{page_bytes}");
        let later = WalDamage::LaterRecord(Lsn(replayed + 64));
        assert_eq!(check(&dir, tail(replayed, None)), Some(later), "{page_bytes}");
    }
}
