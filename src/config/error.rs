//! Why a configuration file was refused, in a form that the operator can act on.

use std::path::PathBuf;

use crate::Problem;

/// Why a configuration file was refused.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The file cannot be read.
    #[error("{}: cannot be read: {source}. To mend it: give the path of a file that this user can read", file.display())]
    Read {
        /// The configuration file.
        file: PathBuf,
        /// What the system said.
        source: std::io::Error,
    },
    /// The file is not TOML.
    #[error("{}:{line}:{column}: not valid TOML: {problem}. To mend it: correct this line", file.display())]
    Syntax {
        /// The configuration file.
        file: PathBuf,
        /// Line, counted from 1.
        line: usize,
        /// Column in bytes, counted from 1.
        column: usize,
        /// What the parser said.
        problem: String,
    },
    /// The file is TOML, but not a configuration that is safe to run. Carries every problem that
    /// was found, in the order of the file's sections.
    #[error("{}", list(file, problems))]
    Invalid {
        /// The configuration file.
        file: PathBuf,
        /// At least one problem.
        problems: Vec<Problem>,
    },
}

impl Error {
    /// The problems of the file's content; empty where it could not be read or parsed.
    pub fn problems(&self) -> &[Problem] {
        match self {
            Error::Invalid { problems, .. } => problems,
            Error::Read { .. } | Error::Syntax { .. } => &[],
        }
    }
}

fn list(file: &std::path::Path, problems: &[Problem]) -> String {
    let mut out = format!("{}: {} problem(s)", file.display(), problems.len());
    for problem in problems {
        out.push_str("\n  ");
        out.push_str(&problem.to_string());
    }
    out
}
