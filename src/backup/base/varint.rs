//! Variable-length integer encoding (LEB128) for packs, the repository objects that hold backup
//! data.

/// Appends a varint: seven bits per byte, least significant first.
pub fn put_varint(to: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        to.push(number as u8 | 0x80);
        number >>= 7;
    }
    to.push(number as u8);
}

/// Decodes varints and raw bytes from a slice, which holds the bytes not yet read.
pub struct VarintReader<'a>(pub &'a [u8]);

impl<'a> VarintReader<'a> {
    /// Consumes the next `count` bytes of the input. Returns `None` if fewer remain.
    pub fn take(&mut self, count: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(count)?;
        self.0 = rest;
        Some(taken)
    }

    /// Reads a varint, if it fits into `T`.
    pub fn varint<T: TryFrom<u64>>(&mut self) -> Option<T> {
        let mut number = 0;
        for shift in (0..64).step_by(7) {
            let byte = u64::from(*self.take(1)?.first()?);
            number |= (byte & 0x7F) << shift;
            if byte < 0x80 {
                return T::try_from(number).ok();
            }
        }
        None
    }

    /// Reads an element count. Each element takes at least one byte, so a count above the remaining
    /// length is invalid.
    pub fn length(&mut self) -> Option<usize> {
        self.varint().filter(|length| *length <= self.0.len())
    }
}
