//! Section `[member.stream]`: streaming replication from another data center to a member of a
//! standby cluster.

use std::path::{Path, PathBuf};

use crate::parse::section::Section;
use crate::{Address, ConfigProblem};

/// The upstream members in the other data center, and the credentials for them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StreamConfig {
    /// Addresses of the upstream members. The member streams from whichever is the primary.
    pub from: Vec<Address>,
    /// The PostgreSQL role, with the replication privilege, used to stream from the other data
    /// center.
    pub user: String,
    /// File with the password for streaming replication from the other data center.
    pub password_file: PathBuf,
    /// Whether the upstream must use TLS and prove that it knows the password.
    pub encryption_required: bool,
}

/// Reads the `[member.stream]` section. Relative paths are resolved against `base`.
pub(crate) fn read(
    mut s: Section,
    base: &Path,
    problems: &mut Vec<ConfigProblem>,
) -> Option<StreamConfig> {
    let example = "[\"10.0.0.1:5432\", \"10.0.0.2:5432\"]";
    let from = s.texts("from", example);
    if from.is_empty() && s.is_clean() {
        let hint = format!("list the members of the primary cluster in the format {example}");
        s.refuse("from", "", "must list at least one address", hint);
    }
    let from = from.into_iter().filter_map(|text| s.parse("from", text, example)).collect();
    let user = s.required_text("user", "\"replicator\"");
    let password_file =
        s.required_path("password_file", "\"/etc/quorate/replicator.password\"", base);
    let encryption_required = s.flag("encryption_required", true);
    s.finish(problems);
    Some(StreamConfig { from, user: user?, password_file: password_file?, encryption_required })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_problems_are_reported_at_once() {
        let problems = |text: &str| {
            let mut problems = Vec::new();
            read(Section::new("stream", text.parse().unwrap()), Path::new("/"), &mut problems);
            problems.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n")
        };
        assert_eq!(problems("from = ['a:1', '[::1]:2']\nuser = 'u'\npassword_file = 'p'"), "");
        let message = problems("from = ['a:1', 'a b']\nusr = 'u'");
        for part in ["stream.from", "a b", "stream.user", "stream.usr", "stream.password_file"] {
            assert!(message.contains(part), "{part}: {message}");
        }
        assert!(problems("from = []").contains("at least one address"));
    }
}
