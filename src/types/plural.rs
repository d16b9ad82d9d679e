//! Counts with their nouns, for messages.

use std::fmt::Display;

/// Formats `count` followed by `noun`, which takes an "s" unless the count is one.
pub fn counted<N: Display + PartialEq + From<u8>>(count: N, noun: &str) -> String {
    let suffix = if count == N::from(1) { "" } else { "s" };
    format!("{count} {noun}{suffix}")
}

#[cfg(test)]
mod tests {
    use super::counted;

    #[test]
    fn only_one_is_singular() {
        assert_eq!([0_u32, 1, 2].map(|n| counted(n, "day")), ["0 days", "1 day", "2 days"]);
    }
}
