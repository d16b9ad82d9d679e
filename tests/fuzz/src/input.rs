//! Interprets the bytes of a fuzzer input as a sequence of decisions.
//!
//! Each decision consumes few bytes and is defined for any value, so a changed byte changes one
//! decision. Once the input is exhausted, every decision returns its first alternative.

/// Unconsumed bytes of a fuzzer input.
pub struct FuzzInput<'a>(&'a [u8]);

impl<'a> FuzzInput<'a> {
    pub fn new(bytes: &'a [u8]) -> Self {
        Self(bytes)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the next byte, or 0 if the input is exhausted.
    pub fn byte(&mut self) -> u8 {
        let Some((first, rest)) = self.0.split_first() else { return 0 };
        self.0 = rest;
        *first
    }

    /// Returns a number below `n`, which must be between 1 and 256.
    pub fn below(&mut self, n: usize) -> usize {
        usize::from(self.byte()) % n.max(1)
    }

    /// Returns a boolean; false if the input is exhausted.
    pub fn flag(&mut self) -> bool {
        self.byte() & 1 == 1
    }

    /// Returns true about one time in eleven, to select an unusual value.
    pub fn rarely(&mut self) -> bool {
        self.byte() > 232
    }

    /// Picks one of `items`, which must not be empty.
    pub fn pick<T: Clone>(&mut self, items: &[T]) -> T {
        let at = self.below(items.len());
        items[at].clone()
    }

    /// Reads eight bytes as a number.
    pub fn word(&mut self) -> u64 {
        let mut bytes = [0; 8];
        bytes.fill_with(|| self.byte());
        u64::from_le_bytes(bytes)
    }

    /// Returns `near` or a nearby number most of the time, and otherwise a boundary or arbitrary
    /// value.
    pub fn number(&mut self, near: u64) -> u64 {
        match self.byte() {
            0..=159 => near,
            b @ 160..=191 => near.saturating_add(u64::from(b - 159)),
            b @ 192..=223 => near.saturating_sub(u64::from(b - 191)),
            224..=227 => 0,
            228..=230 => 1,
            231..=233 => u64::MAX,
            234 => u64::MAX - 1,
            235 => u64::from(u32::MAX),
            236 => u64::from(u32::MAX) - 1,
            237 => u64::from(u32::MAX) + 1,
            238 => i64::MAX as u64,
            239 => 1 << 63,
            240..=247 => u64::from(self.byte()),
            _ => self.word(),
        }
    }

    /// Returns the next `n` bytes, or as many as remain.
    pub fn bytes(&mut self, n: usize) -> &'a [u8] {
        let (head, rest) = self.0.split_at(n.min(self.0.len()));
        self.0 = rest;
        head
    }

    /// Returns all remaining bytes.
    pub fn rest(&mut self) -> &'a [u8] {
        std::mem::take(&mut self.0)
    }

    /// Returns an ordinary string, one that is hard to truncate, quote or print, or one made of
    /// input bytes.
    pub fn text(&mut self) -> String {
        match self.byte() {
            0..=99 => "why".to_owned(),
            100..=129 => String::new(),
            130..=159 => "x".repeat(600),
            160..=179 => format!("y{}", "ä€𐍈".repeat(80)),
            180..=199 => "line\nbreak\tand \"quotes\" 'here' \\ \0 \u{1b}[31m".to_owned(),
            _ => {
                let n = self.below(64);
                String::from_utf8_lossy(self.bytes(n)).into_owned()
            }
        }
    }

    /// Returns a list of at most `max` items.
    pub fn list<T>(&mut self, max: usize, mut item: impl FnMut(&mut Self) -> T) -> Vec<T> {
        let n = self.below(max + 1);
        (0..n).map(|_| item(self)).collect()
    }

    pub fn option<T>(&mut self, item: impl FnOnce(&mut Self) -> T) -> Option<T> {
        if self.flag() { Some(item(self)) } else { None }
    }
}
