//! Locates the PostgreSQL binaries on this host and checks their version. Each member uses one
//! installation at a time, and a second one during a major version upgrade.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, RwLock};
use std::time::Duration;

use quorate_domain::spec::tested_builds::{self, TESTED_MAJOR_MAX};
use quorate_types::lock::RwLockExt as _;
use tracing::{info, warn};

use crate::process::distribution::{BIN_DIRS, server_package};
use crate::process::os_user::{self, Command, OsUser};

pub use quorate_domain::spec::{MAJOR_MAX, MAJOR_MIN};

/// PostgreSQL programs that must be installed on every member.
const REQUIRED_PROGRAMS: [&str; 5] =
    ["postgres", "initdb", "pg_basebackup", "pg_rewind", "pg_controldata"];

/// Placeholder for the major version in a configured directory of binaries.
const MAJOR_PLACEHOLDER: &str = "{major}";

const VERSION_TIMEOUT: Duration = Duration::from_secs(10);

/// Errors from locating a usable PostgreSQL installation.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(
        "could not find {program} in {}; install {package}, or set bin_dir", dir.display()
    )]
    Missing {
        dir: PathBuf,
        program: &'static str,
        /// The package to install.
        package: String,
    },
    /// No directory of PostgreSQL binaries is configured, and the search found none.
    #[error(
        "could not find the PostgreSQL binaries in {} or PATH; install {package}, or set bin_dir",
        BIN_DIRS.join(", ").replace(MAJOR_PLACEHOLDER, "*")
    )]
    NotFound {
        /// The package to install.
        package: String,
    },
    /// The output of `postgres --version` cannot be parsed.
    #[error("could not parse the version of {}/postgres: {text:?}", dir.display())]
    UnparsableVersion { dir: PathBuf, text: String },
    #[error(
        "PostgreSQL {version} in {} is not supported; supported versions are {MAJOR_MIN} to \
         {MAJOR_MAX}",
        dir.display()
    )]
    Unsupported { dir: PathBuf, version: Version },
    /// The binaries do not match the major version of the data directory.
    #[error(
        "the data directory was initialized by PostgreSQL {wanted}, but the binaries in {} are \
         version {version}; install {}, or set bin_dir",
        dir.display(), server_package(wanted)
    )]
    MajorMismatch {
        dir: PathBuf,
        version: Version,
        /// The PostgreSQL major version of the data directory.
        wanted: u32,
    },
    /// A second major version is needed, but the configured directory holds only one.
    #[error(
        "bin_dir is {}, which holds PostgreSQL {found}, but PostgreSQL {wanted} is needed; put \
         {{major}} in place of the version, as in bin_dir = \"/usr/lib/postgresql/{{major}}/bin\", \
         and restart hanode",
        dir.display()
    )]
    FixedDir { dir: PathBuf, found: u32, wanted: u32 },
    #[error(
        "could not find PostgreSQL {wanted} in bin_dir {}; install it there, or change bin_dir",
        dir.display()
    )]
    NotInTemplate { dir: PathBuf, wanted: String },
    #[error(transparent)]
    Run(#[from] os_user::Error),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Version {
    /// Major version, such as 15.
    pub major: u32,
    /// Full version as printed, such as "15.8" or "18beta1".
    pub full: String,
    /// How a fork names itself after the version; empty for standard builds.
    pub vendor: String,
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.full)
    }
}

impl Version {
    /// Parses what `postgres --version` prints, such as `postgres (PostgreSQL) 15.8 (Debian
    /// 15.8-1)`. `None` for anything else.
    pub fn parse(text: &str) -> Option<Self> {
        let line = text.split_once("(PostgreSQL) ")?.1.trim().lines().next()?;
        let (full, suffix) = line.split_once(char::is_whitespace).unwrap_or((line, ""));
        let end = full.bytes().position(|b| !b.is_ascii_digit()).unwrap_or(full.len());
        let major = full.get(..end)?.parse().ok()?;
        Some(Self {
            major,
            full: full.to_owned(),
            vendor: tested_builds::vendor(suffix).to_owned(),
        })
    }

    fn is_tested(&self) -> bool {
        tested_builds::untested(&self.full, &self.vendor).is_none()
    }
}

/// A validated PostgreSQL installation. Unless one fixed directory is configured, it switches to
/// the data directory's major version once the data exists ([`Binaries::match_data_version`]). All
/// clones of this value switch together.
#[derive(Debug, Clone)]
pub struct Binaries {
    selected: Arc<RwLock<SelectedBinaries>>,
    search: SearchPath,
}

/// The directories in which other major versions are looked for.
#[derive(Debug, Clone)]
enum SearchPath {
    /// Only the selected directory.
    Fixed,
    /// A configured directory with [`MAJOR_PLACEHOLDER`].
    Template(String),
    /// The distributions' directories with [`MAJOR_PLACEHOLDER`], and then `PATH`.
    Standard(Vec<String>),
}

#[derive(Debug, Clone)]
struct SelectedBinaries {
    dir: PathBuf,
    version: Version,
}

impl Binaries {
    /// Finds PostgreSQL's programs: in `configured`, or else the newest supported version (or the
    /// one of `major`) in a distribution's directory, or else in `PATH`. `{major}` in `configured`
    /// stands for the version.
    pub async fn find(
        configured: Option<&Path>,
        major: Option<u32>,
        user: &OsUser,
    ) -> Result<Self, Error> {
        match configured {
            Some(dir) => match dir.to_str().filter(|dir| dir.contains(MAJOR_PLACEHOLDER)) {
                Some(template) => Self::find_by_template(template, major, user).await,
                None => Self::check(dir, major, user).await,
            },
            None => Self::find_in(&BIN_DIRS.map(str::to_owned), major, user).await,
        }
    }

    async fn find_by_template(
        template: &str,
        major: Option<u32>,
        user: &OsUser,
    ) -> Result<Self, Error> {
        let dir_of = |m: u32| with_major(template, m);
        let mut first_error = None;
        for candidate in major.map_or(MAJOR_MIN..=MAJOR_MAX, |major| major..=major).rev() {
            let dir = dir_of(candidate);
            if !dir.join("postgres").is_file() {
                continue;
            }
            match Self::check(&dir, Some(candidate), user).await {
                Ok(found) => {
                    return Ok(Self { search: SearchPath::Template(template.to_owned()), ..found });
                }
                Err(e) => first_error = first_error.or(Some(e)),
            }
        }
        Err(first_error.unwrap_or_else(|| match major {
            Some(major) => Error::NotInTemplate { dir: dir_of(major), wanted: major.to_string() },
            None => Error::NotInTemplate {
                dir: template.into(),
                wanted: format!("{MAJOR_MIN} to {MAJOR_MAX}"),
            },
        }))
    }

    async fn find_in(
        templates: &[String],
        major: Option<u32>,
        user: &OsUser,
    ) -> Result<Self, Error> {
        let mut last = None;
        for dir in candidates(templates, major) {
            match Self::check(&dir, major, user).await {
                Ok(found) => {
                    let search = SearchPath::Standard(templates.to_vec());
                    return Ok(Self { search, ..found });
                }
                Err(e) => last = last.or(Some(e)),
            }
        }
        Err(last.unwrap_or(Error::NotFound { package: package(major) }))
    }

    /// Checks that `dir` holds all required PostgreSQL programs, in a supported version.
    pub async fn check(dir: &Path, major: Option<u32>, user: &OsUser) -> Result<Self, Error> {
        for program in REQUIRED_PROGRAMS {
            if !dir.join(program).is_file() {
                let named = dir.parent().and_then(Path::file_name).and_then(|n| n.to_str());
                let digits = named.map(|n| n.trim_start_matches(|c: char| !c.is_ascii_digit()));
                let named = digits.and_then(|digits| digits.parse().ok());
                let package =
                    package(named.filter(|n| (MAJOR_MIN..=MAJOR_MAX).contains(n)).or(major));
                return Err(Error::Missing { dir: dir.to_owned(), program, package });
            }
        }
        let output = Command::new(&dir.join("postgres"), user, VERSION_TIMEOUT)
            .arg("--version")
            .run_ok()
            .await?;
        let Some(version) = Version::parse(&output.stdout) else {
            return Err(Error::UnparsableVersion { dir: dir.to_owned(), text: output.stdout });
        };
        if !(MAJOR_MIN..=MAJOR_MAX).contains(&version.major) {
            return Err(Error::Unsupported { dir: dir.to_owned(), version });
        }
        if let Some(wanted) = major.filter(|m| *m != version.major) {
            return Err(Error::MajorMismatch { dir: dir.to_owned(), version, wanted });
        }
        let selected = SelectedBinaries { dir: dir.to_owned(), version };
        Ok(Self { selected: Arc::new(RwLock::new(selected)), search: SearchPath::Fixed })
    }

    /// Finds the installation of `major` where this one was found. The result is independent of
    /// this value, and never switches to another version.
    pub async fn for_major(&self, major: u32, user: &OsUser) -> Result<Self, Error> {
        let found = match &self.search {
            SearchPath::Template(dir) => Self::find_by_template(dir, Some(major), user).await?,
            SearchPath::Standard(dirs) => Self::find_in(dirs, Some(major), user).await?,
            SearchPath::Fixed => {
                let dir = self.dir();
                let found = Self::check(&dir, None, user).await?;
                if found.major() != major {
                    return Err(Error::FixedDir { dir, found: found.major(), wanted: major });
                }
                found
            }
        };
        Ok(Self { search: SearchPath::Fixed, ..found })
    }

    /// Switches this value and its clones to the installation of `major`.
    async fn switch_to(&self, major: u32, user: &OsUser) -> Result<(), Error> {
        if major != self.major() {
            let found = self.for_major(major, user).await?.selected();
            info!(dir = %found.dir.display(), "switched to the binaries of PostgreSQL {major}");
            *self.selected.write_unpoisoned() = found;
        }
        Ok(())
    }

    /// Switches from an untested build to the newest tested one, if there is any, for a new cluster.
    /// A member that will be cloned keeps the newest: `pg_basebackup` refuses a newer server.
    pub async fn prefer_tested(&self, user: &OsUser) {
        if self.version().is_tested() || matches!(self.search, SearchPath::Fixed) {
            return;
        }
        for major in (MAJOR_MIN..=TESTED_MAJOR_MAX).rev() {
            if let Ok(found) = self.for_major(major, user).await
                && found.version().is_tested()
            {
                warn!(untested = %self.version(), "using PostgreSQL {major} for the new cluster");
                *self.selected.write_unpoisoned() = found.selected();
                return;
            }
        }
    }

    /// Switches to the installation for the major version of `pgdata`, if there is one. A volume
    /// can be mounted late, and a copy can come from a primary of an older version.
    pub async fn match_data_version(&self, pgdata: &Path, user: &OsUser) {
        let major =
            data_major_version(pgdata).filter(|_| !matches!(self.search, SearchPath::Fixed));
        let Some(major) = major else { return };
        if let Err(error) = self.switch_to(major, user).await {
            warn!(%error, "could not find PostgreSQL binaries that match the data directory");
        }
    }

    /// Records the version that a server started from these programs has reported. A minor update
    /// changes it without any change of the directory.
    pub fn record_version(&self, full: &str) {
        let mut selected = self.selected.write_unpoisoned();
        full.clone_into(&mut selected.version.full);
    }

    fn selected(&self) -> SelectedBinaries {
        self.selected.read_unpoisoned().clone()
    }

    pub fn dir(&self) -> PathBuf {
        self.selected().dir
    }

    pub fn version(&self) -> Version {
        self.selected().version
    }

    pub fn major(&self) -> u32 {
        self.selected.read_unpoisoned().version.major
    }

    pub fn program(&self, name: &str) -> PathBuf {
        self.dir().join(name)
    }
}

fn package(major: Option<u32>) -> String {
    let any = || format!("{} (NN is {MAJOR_MIN} to {MAJOR_MAX})", server_package("NN"));
    major.map_or_else(any, server_package)
}

fn with_major(template: &str, major: u32) -> PathBuf {
    template.replace(MAJOR_PLACEHOLDER, &major.to_string()).into()
}

/// Returns the major version of a data directory, or `None` if there is no data or the version is
/// unreadable. Distributions install versions side by side, and only this one can start the data.
pub fn data_major_version(pgdata: &Path) -> Option<u32> {
    // PostgreSQL's user controls the path, and could make it a FIFO or a device.
    let content = crate::files::read_if_exists(&pgdata.join("PG_VERSION")).ok()??;
    str::from_utf8(&content).ok()?.trim().parse().ok()
}

/// Returns the directories to search for PostgreSQL binaries, in order of preference.
fn candidates(templates: &[String], major: Option<u32>) -> Vec<PathBuf> {
    let majors = (MAJOR_MIN..=MAJOR_MAX).rev().filter(|m| major.is_none_or(|wanted| wanted == *m));
    let mut dirs: Vec<_> = majors
        .flat_map(|major| templates.iter().map(move |template| with_major(template, major)))
        .filter(|dir| dir.is_dir())
        .collect();
    let path = std::env::var_os("PATH").unwrap_or_default();
    dirs.extend(std::env::split_paths(&path).filter(|d| d.join("postgres").is_file()));
    dirs
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn versions_are_parsed() {
        for (text, major, full) in [
            ("postgres (PostgreSQL) 15.8 (Debian 15.8-0+deb12u1)\n", 15, "15.8"),
            ("postgres (PostgreSQL) 13.0", 13, "13.0"),
            ("postgres (PostgreSQL) 18beta1", 18, "18beta1"),
            ("postgres (PostgreSQL) 17devel", 17, "17devel"),
        ] {
            assert_eq!(
                Version::parse(text),
                Some(Version { major, full: full.to_owned(), vendor: String::new() })
            );
        }
        for text in ["", "postgres 15", "postgres (PostgreSQL) ", "postgres (PostgreSQL) x"] {
            assert_eq!(Version::parse(text), None, "{text}");
        }
    }

    #[tokio::test]
    async fn a_missing_program_names_the_package() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("pgsql-14/bin");
        std::fs::create_dir_all(&dir).unwrap();
        std::fs::write(dir.join("postgres"), "").unwrap();
        let user = OsUser::current().unwrap();
        let error = Binaries::find(Some(&dir), None, &user).await.unwrap_err();
        assert!(matches!(error, Error::Missing { program: "initdb", .. }), "{error}");
        assert!(error.to_string().contains(&server_package(14)), "{error}");
    }

    fn install(root: &tempfile::TempDir, version: &str) {
        let dir = root.path().join(&version[..2]).join("bin");
        std::fs::create_dir_all(&dir).unwrap();
        for program in REQUIRED_PROGRAMS {
            let path = dir.join(program);
            let script = format!("#!/bin/sh\necho 'postgres (PostgreSQL) {version}'\n");
            std::fs::write(&path, script).unwrap();
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).unwrap();
        }
    }

    #[tokio::test]
    async fn new_cluster_prefers_a_tested_build() {
        let (root, user) = (tempfile::tempdir().unwrap(), OsUser::current().unwrap());
        let template = root.path().join("{major}/bin");
        for (added, preferred) in [
            ("19.1", 19),
            ("18beta1", 19),
            ("17.5 - Acme Server", 19),
            ("15.8 (Debian 15.8-1)", 15),
            ("16.2", 16),
        ] {
            install(&root, added);
            let found = Binaries::find(Some(&template), None, &user).await.unwrap();
            assert_eq!(found.major(), 19);
            found.prefer_tested(&user).await;
            assert_eq!(found.major(), preferred, "{added}");
        }
    }

    /// Tests that the binaries of the data directory's major version are used after a distribution
    /// upgrade has installed a newer version next to them.
    #[tokio::test]
    async fn binaries_match_data_version() {
        let root = tempfile::tempdir().unwrap();
        std::fs::set_permissions(root.path(), std::fs::Permissions::from_mode(0o755)).unwrap();
        install(&root, "14.3");
        install(&root, "17.3");
        let (user, pgdata) = (OsUser::current().unwrap(), root.path().join("data"));
        let dirs =
            ["pgsql-{major}/bin", "{major}/bin"].map(|d| root.path().join(d).display().to_string());
        let found = async || {
            let found = Binaries::find_in(&dirs, data_major_version(&pgdata), &user).await;
            found.map(|b| b.major()).map_err(|e| e.to_string())
        };
        assert_eq!(found().await, Ok(17), "the newest version is used without a data directory");
        // Selected before any data exists; a copy or a mounted volume provides it later.
        let early = Binaries::find_in(&dirs, None, &user).await.unwrap();
        std::fs::create_dir(&pgdata).unwrap();
        std::fs::write(pgdata.join("PG_VERSION"), "14\n").unwrap();
        assert_eq!(found().await, Ok(14));
        early.clone().match_data_version(&pgdata, &user).await;
        assert_eq!(early.major(), 14);
        std::fs::write(pgdata.join("PG_VERSION"), "16\n").unwrap();
        early.match_data_version(&pgdata, &user).await;
        assert_eq!(early.major(), 14, "the version stays if no matching binaries are installed");
        let error = found().await.unwrap_err();
        assert!(error.contains(&server_package(16)), "{error}");

        let template = root.path().join("{major}/bin");
        let own = Binaries::find(Some(&template), None, &user).await.unwrap();
        let other = own.for_major(14, &user).await.unwrap();
        assert_eq!((own.major(), other.dir()), (17, root.path().join("14/bin")));
        let error = own.for_major(16, &user).await.unwrap_err().to_string();
        assert!(error.contains("PostgreSQL 16 in bin_dir") && error.contains("16/bin"), "{error}");
        std::fs::write(pgdata.join("PG_VERSION"), "14\n").unwrap();
        let pinned = own.for_major(17, &user).await.unwrap();
        own.match_data_version(&pgdata, &user).await;
        pinned.match_data_version(&pgdata, &user).await;
        assert_eq!((own.major(), pinned.major()), (14, 17));

        let fixed = Binaries::find(Some(&other.dir()), None, &user).await.unwrap();
        let error = fixed.for_major(17, &user).await.unwrap_err().to_string();
        assert!(error.contains("put {major} in place of the version"), "{error}");
    }
}
