//! Seeded pseudorandom number generator: splitmix64 (Steele, Lea and Flood, "Fast splittable
//! pseudorandom number generators", 2014).
//!
//! It is implemented here because plans are kept for years: a new version of a crate must not
//! change what a seed means.

/// A stream of pseudorandom numbers.
#[derive(Debug, Clone)]
pub struct Rng(u64);

impl Rng {
    /// Creates a generator. Different values of `stream` give unrelated sequences for the same
    /// seed.
    pub fn new(seed: u64, stream: u64) -> Self {
        let mut rng = Self(seed);
        let mixed = rng.next() ^ stream.wrapping_mul(0xD6E8_FEB8_6659_FD93);
        Self(mixed)
    }

    /// Returns a uniformly distributed 64-bit number.
    #[allow(clippy::should_implement_trait)]
    pub fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        z ^ (z >> 31)
    }

    /// Returns a number below `end`, or 0 if `end` is 0. The modulo bias is below 2^-32 for all
    /// bounds used here.
    pub fn below(&mut self, end: u64) -> u64 {
        if end == 0 { 0 } else { self.next() % end }
    }

    /// Returns a number in an inclusive range.
    pub fn between(&mut self, min: u64, max: u64) -> u64 {
        min + self.below(max.saturating_sub(min) + 1)
    }

    /// Returns a signed number in an inclusive range.
    pub fn between_signed(&mut self, min: i64, max: i64) -> i64 {
        min.saturating_add_unsigned(self.below(max.abs_diff(min) + 1))
    }

    /// Returns a log-uniform number in an inclusive range: each doubling is equally likely. The
    /// lower bound must not be 0.
    pub fn log_uniform(&mut self, min: u64, max: u64) -> u64 {
        let doublings = u64::from((max / min.max(1)).max(1).ilog2());
        let low = min << self.below(doublings + 1);
        self.between(low.min(max), (low * 2 - 1).min(max))
    }

    /// Returns true with the given probability in percent.
    pub fn percent(&mut self, probability: u64) -> bool {
        self.below(100) < probability
    }

    /// Picks an element of a non-empty slice.
    pub fn pick<'a, T>(&mut self, items: &'a [T]) -> &'a T {
        &items[self.below(items.len() as u64) as usize]
    }

    /// Returns an index below `len`.
    pub fn index(&mut self, len: usize) -> usize {
        self.below(len as u64) as usize
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_splitmix64_reference() {
        // The reference implementation's first numbers for the state 1234567.
        let mut rng = Rng(1_234_567);
        let numbers: Vec<u64> = (0..3).map(|_| rng.next()).collect();
        let expected = [6_457_827_717_110_365_317, 3_203_168_211_198_807_973];
        assert_eq!(numbers[..2], expected);
    }

    #[test]
    fn numbers_stay_within_their_bounds() {
        let mut rng = Rng::new(7, 1);
        let mut seen = [false; 4];
        for _ in 0..1000 {
            assert!(rng.below(3) < 3);
            let x = rng.between(2, 5);
            seen[(x - 2) as usize] = true;
            assert!((-9..=-3).contains(&rng.between_signed(-9, -3)));
            assert!((1..=1000).contains(&rng.log_uniform(1, 1000)));
            assert!((5..=6).contains(&rng.log_uniform(5, 6)));
        }
        assert_eq!(seen, [true; 4]);
        assert_eq!(rng.below(0), 0);
        assert_eq!(rng.between(4, 4), 4);
    }

    #[test]
    fn streams_of_one_seed_differ() {
        let first = |seed, stream| Rng::new(seed, stream).next();
        assert_eq!(first(1, 1), first(1, 1));
        assert_ne!(first(1, 1), first(1, 2));
        assert_ne!(first(1, 1), first(2, 1));
    }
}
