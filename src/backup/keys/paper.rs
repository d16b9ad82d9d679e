//! The printed form of encryption keys: Crockford's base 32 with a checksum in each row.

use ring::digest;

/// The alphabet of a printed key. It omits I, L, O and U, which are easily misread.
const SIGNS: &[u8; 32] = b"0123456789ABCDEFGHJKMNPQRSTVWXYZ";
/// A printed key has four rows of four groups of four symbols. Each row holds eight key bytes and a
/// two-byte checksum.
const ROWS: usize = 4;
const ROW_SIGNS: usize = 16;

/// The checksum of a row. That of the last row covers the whole key.
fn check(row: usize, key: &[u8]) -> [u8; 2] {
    let checked = if row == ROWS - 1 { key } else { &key[row * 8..row * 8 + 8] };
    let text = [b"quorate backup key", &[row as u8][..], checked].concat();
    let hash = digest::digest(&digest::SHA256, &text);
    hash.as_ref().first_chunk().copied().expect("SHA-256 has 32 bytes")
}

/// Formats a key for printing.
pub(super) fn written(key: &[u8; 32]) -> String {
    let mut rows = Vec::new();
    for row in 0..ROWS {
        let bytes = [&key[row * 8..row * 8 + 8], &check(row, key)[..]].concat();
        let all = bytes.iter().fold(0_u128, |all, byte| all << 8 | u128::from(*byte));
        let sign = |at: usize| char::from(SIGNS[(all >> (5 * (ROW_SIGNS - 1 - at)) & 31) as usize]);
        let group = |at: usize| (at * 4..at * 4 + 4).map(sign).collect::<String>();
        rows.push((0..4).map(group).collect::<Vec<_>>().join(" "));
    }
    rows.join("\n")
}

/// Parses a printed key, ignoring whitespace, dashes and case.
fn typed(text: &str) -> Result<[u8; 32], String> {
    let mut signs = Vec::new();
    for sign in text.chars().filter(|c| !c.is_whitespace() && *c != '-') {
        let upper = match sign.to_ascii_uppercase() {
            'O' => '0',
            'I' | 'L' => '1',
            other => other,
        };
        let value = SIGNS.iter().position(|known| char::from(*known) == upper);
        let row = signs.len() / ROW_SIGNS + 1;
        signs.push(value.ok_or_else(|| format!("row {row} has `{sign}`, which no key has"))? as u128);
    }
    if signs.len() != ROWS * ROW_SIGNS {
        return Err(format!("it has {} letters and digits instead of 64", signs.len()));
    }
    let (mut key, mut checks) = ([0; 32], Vec::new());
    for (row, signs) in signs.chunks(ROW_SIGNS).enumerate() {
        let all = signs.iter().fold(0_u128, |all, sign| all << 5 | sign).to_be_bytes();
        key[row * 8..row * 8 + 8].copy_from_slice(&all[6..14]);
        checks.push([all[14], all[15]]);
    }
    match (0..ROWS).find(|row| check(*row, &key) != checks[*row]) {
        None => Ok(key),
        Some(row) => Err(format!("row {} has a mistake", row + 1)),
    }
}

/// Parses all keys in the output of [`super::Keys::export`].
pub(super) fn all_typed(text: &str) -> Result<Vec<[u8; 32]>, String> {
    let signs: Vec<char> = text.chars().filter(|c| !c.is_whitespace() && *c != '-').collect();
    if signs.is_empty() || !signs.len().is_multiple_of(ROWS * ROW_SIGNS) {
        return typed(text).map(|key| vec![key]);
    }
    signs.chunks(ROWS * ROW_SIGNS).map(|key| typed(&String::from_iter(key))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_keys_that_were_printed_are_read_again() {
        let keys = [[7; 32], [8; 32]];
        let paper = keys.each_ref().map(written);
        assert_eq!(all_typed(&paper.join("\n\n")).unwrap(), keys);
        assert_eq!(all_typed(&paper[0]).unwrap(), keys[..1]);
        assert!(all_typed("").unwrap_err().contains("it has 0 letters"));
        assert!(all_typed(&(paper.concat() + "7")).unwrap_err().contains("129 letters"));
    }

    #[test]
    fn a_key_on_paper_is_read_again_and_mistakes_are_found() {
        let key: [u8; 32] = std::array::from_fn(|at| (at * 37 + 11) as u8);
        let paper = written(&key);
        assert_eq!(paper.lines().count(), 4);
        assert!(paper.lines().all(|row| row.len() == 19), "{paper}");
        assert_eq!(typed(&paper), Ok(key));
        let sloppy = paper.to_lowercase().replace(' ', "-").replace('0', "o").replace('1', "l");
        assert_eq!(typed(&sloppy), Ok(key));
        let signs: Vec<char> = paper.chars().collect();
        for (at, sign) in signs.iter().enumerate().filter(|(_, sign)| !sign.is_whitespace()) {
            let mut wrong = signs.clone();
            wrong[at] = if *sign == '7' { '8' } else { '7' };
            let why = typed(&wrong.iter().collect::<String>()).unwrap_err();
            assert_eq!(why, format!("row {} has a mistake", at / 20 + 1));
        }
        let rows: Vec<_> = paper.lines().collect();
        assert!(typed(&[rows[1], rows[0], rows[2], rows[3]].join("\n")).is_err());
        let mut other = key;
        other[0] ^= 1;
        let mixed = written(&other).lines().next().unwrap().to_owned() + &rows[1..].concat();
        assert_eq!(typed(&mixed).unwrap_err(), "row 4 has a mistake");
        assert!(typed("abc").unwrap_err().contains("3 letters"));
        assert!(typed("abu").unwrap_err().contains("`u`"));
    }
}
