//! The printed form of encryption keys: Crockford's base 32 with a checksum in each row.

use ring::digest;

/// The alphabet of a printed key. It omits I, L, O and U, which are easily misread.
const ALPHABET: &[u8; 32] = b"0123456789ABCDEFGHJKMNPQRSTVWXYZ";
/// A printed key has four rows of four groups of four symbols. Each row holds eight key bytes and a
/// two-byte checksum.
const ROWS: usize = 4;
const ROW_SYMBOLS: usize = 16;

/// Returns the checksum for one row of a printed encryption key. The last row's checksum covers the
/// whole key.
fn row_checksum(row: usize, key: &[u8]) -> [u8; 2] {
    let checked = if row == ROWS - 1 { key } else { &key[row * 8..row * 8 + 8] };
    let text = [b"quorate backup key", &[row as u8][..], checked].concat();
    let hash = digest::digest(&digest::SHA256, &text);
    hash.as_ref().first_chunk().copied().expect("SHA-256 has 32 bytes")
}

/// Formats a key for printing.
pub(super) fn format_key(key: &[u8; 32]) -> String {
    let mut rows = Vec::new();
    for row in 0..ROWS {
        let bytes = [&key[row * 8..row * 8 + 8], &row_checksum(row, key)[..]].concat();
        let all = bytes.iter().fold(0_u128, |all, byte| all << 8 | u128::from(*byte));
        let symbol =
            |at: usize| char::from(ALPHABET[(all >> (5 * (ROW_SYMBOLS - 1 - at)) & 31) as usize]);
        let group = |at: usize| (at * 4..at * 4 + 4).map(symbol).collect::<String>();
        rows.push((0..4).map(group).collect::<Vec<_>>().join(" "));
    }
    rows.join("\n")
}

/// Parses a printed key, ignoring whitespace, dashes and case.
fn parse_key(text: &str) -> Result<[u8; 32], String> {
    let mut symbols = Vec::new();
    for symbol in text.chars().filter(|c| !c.is_whitespace() && *c != '-') {
        let upper = match symbol.to_ascii_uppercase() {
            'O' => '0',
            'I' | 'L' => '1',
            other => other,
        };
        let value = ALPHABET.iter().position(|known| char::from(*known) == upper);
        let row = symbols.len() / ROW_SYMBOLS + 1;
        symbols.push(
            value.ok_or_else(|| format!("invalid character `{symbol}` in row {row}"))? as u128
        );
    }
    if symbols.len() != ROWS * ROW_SYMBOLS {
        return Err(format!("expected 64 letters and digits, found {}", symbols.len()));
    }
    let (mut key, mut checksums) = ([0; 32], Vec::new());
    for (row, symbols) in symbols.chunks(ROW_SYMBOLS).enumerate() {
        let all = symbols.iter().fold(0_u128, |all, symbol| all << 5 | symbol).to_be_bytes();
        key[row * 8..row * 8 + 8].copy_from_slice(&all[6..14]);
        checksums.push([all[14], all[15]]);
    }
    match (0..ROWS).find(|row| row_checksum(*row, &key) != checksums[*row]) {
        None => Ok(key),
        Some(row) => Err(format!("checksum mismatch in row {}: check it for typos", row + 1)),
    }
}

/// Parses all keys in the output of [`super::Keys::export`].
pub(super) fn parse_keys(text: &str) -> Result<Vec<[u8; 32]>, String> {
    let symbols: Vec<char> = text.chars().filter(|c| !c.is_whitespace() && *c != '-').collect();
    if symbols.is_empty() || !symbols.len().is_multiple_of(ROWS * ROW_SYMBOLS) {
        return parse_key(text).map(|key| vec![key]);
    }
    symbols.chunks(ROWS * ROW_SYMBOLS).map(|key| parse_key(&String::from_iter(key))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn multiple_printed_keys_round_trip() {
        let keys = [[7; 32], [8; 32]];
        let printed = keys.each_ref().map(format_key);
        assert_eq!(parse_keys(&printed.join("\n\n")).unwrap(), keys);
        assert_eq!(parse_keys(&printed[0]).unwrap(), keys[..1]);
        assert!(parse_keys("").unwrap_err().ends_with("found 0"));
        assert!(parse_keys(&(printed.concat() + "7")).unwrap_err().ends_with("found 129"));
    }

    #[test]
    fn printed_key_round_trips_and_typos_are_detected() {
        let key: [u8; 32] = std::array::from_fn(|at| (at * 37 + 11) as u8);
        let printed = format_key(&key);
        assert_eq!(printed.lines().count(), 4);
        assert!(printed.lines().all(|row| row.len() == 19), "{printed}");
        assert_eq!(parse_key(&printed), Ok(key));
        let sloppy = printed.to_lowercase().replace(' ', "-").replace('0', "o").replace('1', "l");
        assert_eq!(parse_key(&sloppy), Ok(key));
        let symbols: Vec<char> = printed.chars().collect();
        for (at, symbol) in symbols.iter().enumerate().filter(|(_, symbol)| !symbol.is_whitespace())
        {
            let mut wrong = symbols.clone();
            wrong[at] = if *symbol == '7' { '8' } else { '7' };
            let reason = parse_key(&wrong.iter().collect::<String>()).unwrap_err();
            assert_eq!(
                reason,
                format!("checksum mismatch in row {}: check it for typos", at / 20 + 1)
            );
        }
        let rows: Vec<_> = printed.lines().collect();
        assert!(parse_key(&[rows[1], rows[0], rows[2], rows[3]].join("\n")).is_err());
        let mut other = key;
        other[0] ^= 1;
        let mixed = format_key(&other).lines().next().unwrap().to_owned() + &rows[1..].concat();
        assert_eq!(
            parse_key(&mixed).unwrap_err(),
            "checksum mismatch in row 4: check it for typos"
        );
        assert!(parse_key("abc").unwrap_err().ends_with("found 3"));
        assert!(parse_key("abu").unwrap_err().contains("`u`"));
    }
}
