//! Trace of a run: its lines and a hash over them.

use super::Nanos;

/// A fast hash that is identical in every process and on every machine. It is not cryptographic.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TraceHash(u64);

impl TraceHash {
    pub(crate) const fn new() -> Self {
        Self(0xCBF2_9CE4_8422_2325)
    }

    pub(crate) fn write_u64(&mut self, number: u64) {
        self.0 = (self.0 ^ number).wrapping_mul(0x0000_0100_0000_01B3).rotate_left(23);
    }

    pub(crate) fn write_text(&mut self, text: &str) {
        // Hash the length to distinguish texts that differ only in trailing zeros.
        self.write_u64(text.len() as u64);
        let (words, rest) = text.as_bytes().as_chunks::<8>();
        for word in words {
            self.write_u64(u64::from_le_bytes(*word));
        }
        let mut last = [0; 8];
        last[..rest.len()].copy_from_slice(rest);
        self.write_u64(u64::from_le_bytes(last));
    }

    pub(crate) const fn value(self) -> u64 {
        self.0
    }
}

/// The trace of a run.
#[derive(Debug)]
pub(crate) struct Trace {
    pub(crate) hash: TraceHash,
    pub(crate) keep: bool,
    /// Prints each line immediately, which also works for a run that never ends.
    pub(crate) print: bool,
    pub(crate) lines: Vec<String>,
}

impl Trace {
    pub(crate) const fn new() -> Self {
        Self { hash: TraceHash::new(), keep: false, print: false, lines: Vec::new() }
    }

    /// Adds a line. The origin is computed only if lines are kept or printed.
    pub(crate) fn line(
        &mut self,
        at: Nanos,
        scope: u32,
        origin: impl FnOnce() -> String,
        text: &str,
    ) {
        self.hash.write_u64(at);
        self.hash.write_u64(u64::from(scope));
        self.hash.write_text(text);
        if self.keep || self.print {
            let (s, us) = (at / 1_000_000_000, at / 1_000 % 1_000_000);
            let line = format!("{s:>5}.{us:06} {:<12} {text}", origin());
            if self.print {
                println!("{line}");
            }
            if self.keep {
                self.lines.push(line);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hash(at: Nanos, scope: u32, text: &str, keep: bool) -> u64 {
        let mut trace = Trace::new();
        trace.keep = keep;
        trace.line(at, scope, || "a/b".into(), text);
        assert_eq!(trace.lines.is_empty(), !keep);
        trace.hash.value()
    }

    #[test]
    fn hash_depends_only_on_time_scope_and_text() {
        let one = hash(1, 1, "text", false);
        assert_eq!(one, hash(1, 1, "text", true));
        for other in [
            hash(2, 1, "text", false),
            hash(1, 2, "text", false),
            hash(1, 1, "test", false),
            hash(1, 1, "text\0", false),
            hash(1, 1, "text and more", false),
        ] {
            assert_ne!(one, other);
        }
    }
}
