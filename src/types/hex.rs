//! Hexadecimal encoding. Neither direction runs in constant time.

/// Encodes bytes as lowercase hexadecimal digits.
pub fn encode(bytes: impl AsRef<[u8]>) -> String {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    let nibbles = bytes.as_ref().iter().flat_map(|byte| [byte >> 4, byte & 0xf]);
    nibbles.map(|nibble| char::from(DIGITS[usize::from(nibble)])).collect()
}

/// Decodes pairs of hexadecimal digits in either case. Returns `None` for an odd length or any
/// other character.
pub fn decode(text: &str) -> Option<Vec<u8>> {
    let digit = |byte: &u8| char::from(*byte).to_digit(16);
    text.as_bytes()
        .chunks(2)
        .map(|pair| u8::try_from(digit(pair.first()?)? * 16 + digit(pair.get(1)?)?).ok())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_byte_round_trips() {
        let bytes: Vec<u8> = (0..=u8::MAX).collect();
        assert_eq!(decode(&encode(&bytes)), Some(bytes));
        assert_eq!(encode([0x00, 0x0f, 0xa0]), "000fa0");
        assert_eq!(decode("aBFf"), Some(vec![0xab, 0xff]));
        assert_eq!(decode(""), Some(Vec::new()));
    }

    #[test]
    fn invalid_text_is_rejected() {
        for bad in ["a", "abc", "0g", "+1", " 1", "ä"] {
            assert_eq!(decode(bad), None, "{bad}");
        }
    }
}
