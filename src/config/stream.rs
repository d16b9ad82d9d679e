//! The section `[member.stream]`: where a member that follows another data centre gets the log at once.

use std::path::{Path, PathBuf};

use crate::reader::Section;
use crate::{Address, Problem};

/// The members of the other data centre, and how they let this one in.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stream {
    /// Where they are. It streams from whichever is the primary.
    pub from: Vec<Address>,
    /// A role that may replicate.
    pub user: String,
    /// The file with its password.
    pub password_file: PathBuf,
    /// Whether they have to encrypt, and to prove that they know the password.
    pub encryption_required: bool,
}

/// Reads the section. Relative paths are meant from `base`.
pub(super) fn read(mut s: Section, base: &Path, problems: &mut Vec<Problem>) -> Option<Stream> {
    let example = "[\"10.0.0.1:5432\", \"10.0.0.2:5432\"]";
    let from = s.texts("from", example);
    if from.is_empty() && s.is_clean() {
        let mend = format!("name the members of the other data centre: from = {example}");
        s.refuse("from", "", "names nobody", mend);
    }
    let from = from.into_iter().filter_map(|text| s.parse("from", text, example)).collect();
    let user = s.required_text("user", "\"centre\"");
    let password_file = s.required_path("password_file", "\"/etc/quorate/centre\"", base);
    let encryption_required = s.flag("encryption_required", true);
    s.finish(problems);
    Some(Stream { from, user: user?, password_file: password_file?, encryption_required })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_that_is_wrong_is_told_at_once() {
        let problems = |text: &str| {
            let mut problems = Vec::new();
            read(Section::new("stream", text.parse().unwrap()), Path::new("/"), &mut problems);
            problems.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n")
        };
        assert_eq!(problems("from = ['a:1', '[::1]:2']\nuser = 'u'\npassword_file = 'p'"), "");
        let said = problems("from = ['a:1', 'a b']\nusr = 'u'");
        for part in ["stream.from", "a b", "stream.user", "stream.usr", "stream.password_file"] {
            assert!(said.contains(part), "{part}: {said}");
        }
        assert!(problems("from = []").contains("names nobody"));
    }
}
