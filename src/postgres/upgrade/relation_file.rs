//! Names of relation files (PostgreSQL manual, "Database File Layout").

/// Suffix of the fork from which recovery resets an unlogged relation.
pub(crate) const INIT_FORK: &str = "_init";
/// Suffixes by fork number.
pub(crate) const FORKS: [&str; 4] = ["", "_fsm", "_vm", INIT_FORK];

/// Splits a file name such as `16384_vm.1` into the file node and the suffix of the fork and
/// segment. Returns `None` for other files.
pub(crate) fn split(name: &str) -> Option<(&str, &str)> {
    let (node, suffix) = name.split_at(name.bytes().take_while(u8::is_ascii_digit).count());
    let (fork, segment) = suffix.split_once('.').unwrap_or((suffix, "0"));
    let is_segment = !segment.is_empty() && segment.bytes().all(|b| b.is_ascii_digit());
    (!node.is_empty() && FORKS.contains(&fork) && is_segment).then_some((node, suffix))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forks_and_segments_are_recognized() {
        for suffix in ["", ".12", "_fsm", "_vm.1", "_init"] {
            assert_eq!(split(&format!("16384{suffix}")), Some(("16384", suffix)));
        }
        for name in ["", "PG_VERSION", "t3_16384", "16384.", "16384_x", "16384.1.tmp", "_vm"] {
            assert_eq!(split(name), None, "{name}");
        }
    }
}
