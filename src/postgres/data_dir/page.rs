//! Page checksums, page LSNs and relation file names (see PostgreSQL's `storage/bufpage.h` and
//! `storage/checksum_impl.h`).

use quorate_types::Lsn;

/// Size of a data page.
pub const PAGE_BYTES: usize = 8192;

/// Initial values of the 32 parallel partial sums in PostgreSQL's page checksum algorithm.
const LANES: [u32; 32] = [
    0x5B1F_36E9,
    0xB852_5960,
    0x02AB_50AA,
    0x1DE6_6D2A,
    0x79FF_467A,
    0x9BB9_F8A3,
    0x217E_7CD2,
    0x83E1_3D2C,
    0xF8D4_474F,
    0xE39E_B970,
    0x42C6_AE16,
    0x9932_16FA,
    0x7B09_3B5D,
    0x98DA_FF3C,
    0xF718_902A,
    0x0B1C_9CDB,
    0xE58F_764B,
    0x1876_36BC,
    0x5D7B_3BB1,
    0xE73D_E7DE,
    0x92BE_C979,
    0xCCA6_C0B2,
    0x304A_0979,
    0x85AA_43D4,
    0x7831_25BB,
    0x6CA8_EAA2,
    0xE407_EAC6,
    0x4B5C_FC3E,
    0x9FBF_8C76,
    0x15CA_20BE,
    0xF2CA_9FD3,
    0x959B_D756,
];
const PRIME: u32 = 16_777_619;
/// Byte range of `pd_checksum`.
const CHECKSUM: std::ops::Range<usize> = 8..10;

/// Returns the LSN of the page's last change (`pd_lsn`).
pub fn lsn(page: &[u8; PAGE_BYTES]) -> Lsn {
    let half = |at: usize| u32::from_ne_bytes([page[at], page[at + 1], page[at + 2], page[at + 3]]);
    Lsn(u64::from(half(0)) << 32 | u64::from(half(4)))
}

/// Checks the page's checksum as block `number` of its relation. A new page has none, and
/// PostgreSQL accepts it only if it is all zeros (`PageIsVerified`).
pub fn is_valid(page: &[u8; PAGE_BYTES], number: u32) -> bool {
    match u16::from_ne_bytes([page[14], page[15]]) {
        0 => *page == [0; PAGE_BYTES],
        _ => checksum(page, number) == u16::from_ne_bytes([page[8], page[9]]),
    }
}

fn checksum(page: &[u8; PAGE_BYTES], number: u32) -> u16 {
    let mut lanes = LANES;
    let mut mix = |row: &[u8; 128]| {
        for (lane, word) in lanes.iter_mut().zip(row.as_chunks::<4>().0) {
            let mixed = *lane ^ u32::from_ne_bytes(*word);
            *lane = mixed.wrapping_mul(PRIME) ^ (mixed >> 17);
        }
    };
    let (rows, _) = page.as_chunks::<128>();
    let mut first = rows[0];
    first[CHECKSUM].fill(0);
    mix(&first);
    rows[1..].iter().for_each(&mut mix);
    // Two rounds of zeroes, so that the last words count as much as the others.
    mix(&[0; 128]);
    mix(&[0; 128]);
    let all = lanes.iter().fold(0, |all, lane| all ^ lane) ^ number;
    (all % 65_535) as u16 + 1
}

/// A parsed relation file name, such as `16384`, `16384_fsm.1` or `16384_init`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RelationFile<'a> {
    /// The relation's file node number.
    pub node: &'a str,
    /// `fsm`, `vm` or `init`; empty for the main fork.
    pub fork: &'a str,
    /// Segment number of the relation file, such as 1 for `16384.1`.
    pub segment: u32,
}

impl<'a> RelationFile<'a> {
    /// Parses a file name. Returns `None` if it is not a relation file.
    pub fn parse(name: &'a str) -> Option<Self> {
        let digits = |text: &str| !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
        let (name, segment) = match name.split_once('.') {
            Some((name, segment)) if digits(segment) => (name, segment.parse().ok()?),
            Some(_) => return None,
            None => (name, 0),
        };
        let (node, fork) = match name.split_once('_') {
            Some((node, fork @ ("fsm" | "vm" | "init"))) => (node, fork),
            Some(_) => return None,
            None => (name, ""),
        };
        digits(node).then_some(Self { node, fork, segment })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_is_new_only_if_all_of_it_is_zero() {
        let mut page = [0; PAGE_BYTES];
        assert!(is_valid(&page, 7));
        // A disk has zeroed the first sector of a page that was in use.
        page[PAGE_BYTES - 1] = 1;
        assert!(!is_valid(&page, 7));
    }

    #[test]
    fn parses_relation_file_names() {
        let of = |name| RelationFile::parse(name).map(|r| (r.node, r.fork, r.segment));
        assert_eq!(of("16384"), Some(("16384", "", 0)));
        assert_eq!(of("16384_vm.12"), Some(("16384", "vm", 12)));
        for other in
            ["", "PG_VERSION", "t3_16384", "16384_x", "16384.", "16384.x", "pg_control", "_vm"]
        {
            assert_eq!(of(other), None, "{other}");
        }
    }
}
