//! The builds of PostgreSQL that Quorate's tests have run on.

/// Newest major version on which `make test-majors` has run.
pub const TESTED_MAJOR_MAX: u32 = 18;

/// How `postgres --version` continues in packages of the unmodified source.
const DISTRIBUTIONS: [&str; 3] = ["(Debian ", "(Ubuntu ", "(Raspbian "];

/// Why a build of PostgreSQL counts as untested.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum UntestedBuild {
    #[error("a prerelease")]
    Prerelease,
    #[error("a version newer than {TESTED_MAJOR_MAX}")]
    NewMajor,
    #[error("a fork or custom build")]
    Fork,
}

/// Returns the text after the version in `postgres --version`, unless it only names a distribution.
pub fn vendor(suffix: &str) -> &str {
    let suffix = suffix.trim();
    let is_distribution = DISTRIBUTIONS.iter().any(|name| suffix.starts_with(name));
    suffix.split_once(')').filter(|_| is_distribution).map_or(suffix, |(_, rest)| rest.trim())
}

/// Classifies a version such as "15.6" with its [`vendor`]. `None` if it is tested or unknown.
pub fn untested(version: &str, vendor: &str) -> Option<UntestedBuild> {
    let version = version.split_whitespace().next()?;
    let release =
        version.split_once('.').map(|(major, minor)| (major.parse::<u32>(), minor.parse::<u32>()));
    match release {
        Some((Ok(major), Ok(_))) if major > TESTED_MAJOR_MAX => Some(UntestedBuild::NewMajor),
        Some((Ok(_), Ok(_))) if vendor.is_empty() => None,
        Some(_) => Some(UntestedBuild::Fork),
        None => Some(UntestedBuild::Prerelease),
    }
}
