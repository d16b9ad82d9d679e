//! Errors from loading a configuration file, phrased so that the operator can act on them.

use std::path::PathBuf;

use crate::ConfigProblem;

/// Error from loading a configuration file.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("could not read configuration file {}: {source}. Hint: check the path, and that this \
         user may read the file.", file.display())]
    Read { file: PathBuf, source: std::io::Error },
    #[error("{}:{line}:{column}: invalid TOML: {problem}. Hint: check the syntax of this line.", file.display())]
    Syntax {
        file: PathBuf,
        /// Line of the syntax error in the configuration file, counted from 1.
        line: usize,
        /// Column of the syntax error in bytes, counted from 1.
        column: usize,
        /// The TOML parser's error message.
        problem: String,
    },
    /// The file is valid TOML but not a safe configuration. Contains every problem found, in
    /// section order.
    #[error("{}", format_problems(file, problems))]
    Invalid {
        file: PathBuf,
        /// The validation problems found in the configuration file; never empty.
        problems: Vec<ConfigProblem>,
    },
}

impl Error {
    /// Returns the validation problems; empty if the file could not be read or parsed.
    pub fn problems(&self) -> &[ConfigProblem] {
        match self {
            Error::Invalid { problems, .. } => problems,
            Error::Read { .. } | Error::Syntax { .. } => &[],
        }
    }
}

fn format_problems(file: &std::path::Path, problems: &[ConfigProblem]) -> String {
    let noun = if problems.len() == 1 { "error" } else { "errors" };
    let mut out = format!("{}: {} {noun}", file.display(), problems.len());
    for problem in problems {
        out.push_str("\n  ");
        out.push_str(&problem.to_string());
    }
    out
}
