//! Symbolic links to a member's server log in a directory such as `/var/log/postgresql`.
//!
//! The log itself stays in the member's own directory. The agent diagnoses failures from every
//! file there, so it cannot be shared with other servers. logrotate skips symbolic links, which
//! leaves rotation to PostgreSQL alone. All calls block.

use std::io;
use std::path::{Path, PathBuf};

use quorate_host::fs;
use quorate_types::{ClusterName, MemberName};

use crate::process::server_log;

/// The links to one member's server log.
#[derive(Debug, Clone)]
pub struct LogLinks {
    pub cluster: ClusterName,
    pub member: MemberName,
    pub log_dir: PathBuf,
}

impl LogLinks {
    /// Points `CLUSTER.MEMBER` in `dir` to the log directory, and `postgresql-MAJOR-CLUSTER.log`,
    /// Debian's name, to the file that was written last. If another server has that name, uses
    /// `postgresql-MAJOR-CLUSTER.MEMBER.log`. Replaces nothing but symbolic links.
    ///
    /// # Errors
    /// A link cannot be created, or its name is taken.
    pub fn update(&self, dir: &Path, major: u32) -> io::Result<()> {
        let Some(current) = server_log::current_file_name(&self.log_dir)? else { return Ok(()) };
        let own = format!("{}.{}", self.cluster, self.member);
        if !dir.exists() {
            fs::create_dir_all(dir)?;
        }
        set_link(&dir.join(&own), &self.log_dir)?;
        let is_own = |link: &Path| fs::read_link(link).is_ok_and(|target| target.starts_with(&own));
        let usual = dir.join(format!("postgresql-{major}-{}.log", self.cluster));
        let link = match is_own(&usual) || !usual.exists() {
            true => usual,
            false => dir.join(format!("postgresql-{major}-{own}.log")),
        };
        if set_link(&link, &Path::new(&own).join(current))? {
            // A link under an earlier name would keep showing an old file.
            for entry in fs::read_dir(dir)? {
                let path = entry?.path();
                if path != link && is_own(&path) {
                    fs::remove_file(path)?;
                }
            }
        }
        Ok(())
    }
}

/// Atomically creates or redirects a symbolic link. Returns whether it changed.
fn set_link(link: &Path, target: &Path) -> io::Result<bool> {
    match fs::read_link(link) {
        Ok(found) if found == target => return Ok(false),
        Ok(_) => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
            let problem = format!("{} exists and is not a symbolic link", link.display());
            return Err(io::Error::other(problem));
        }
        Err(error) => return Err(error),
    }
    let mut temporary = link.as_os_str().to_owned();
    temporary.push(".quorate-tmp");
    _ = fs::remove_file(&temporary);
    fs::symlink(target, &temporary)?;
    fs::rename(&temporary, link).map(|()| true)
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use super::*;

    #[test]
    fn links_follow_the_current_file_and_replace_no_other_log() {
        let temp = tempfile::tempdir().unwrap();
        let shared = temp.path().join("postgresql");
        let member = |name: &str| {
            let log_dir = temp.path().join(name);
            fs::create_dir(&log_dir).unwrap();
            let cluster = ClusterName::new("main").unwrap();
            LogLinks { cluster, member: MemberName::new(name).unwrap(), log_dir }
        };
        let log = |links: &LogLinks, name: &str, second: u64| {
            let path = links.log_dir.join(name);
            fs::write(&path, format!("{} {name}", links.member)).unwrap();
            let at = UNIX_EPOCH + Duration::from_secs(second);
            fs::File::open(path).unwrap().set_modified(at).unwrap();
        };
        let read = |name: &str| fs::read_to_string(shared.join(name)).unwrap_or_default();
        let (a, b) = (member("a"), member("b"));
        for (name, second, shown) in [
            ("postgres-start.log", 1, "a postgres-start.log"),
            ("postgresql-Mon.log", 1, "a postgresql-Mon.log"),
            ("postgresql-Tue.log", 2, "a postgresql-Tue.log"),
            ("postgres-start.log", 3, "a postgres-start.log"),
        ] {
            log(&a, name, second);
            a.update(&shared, 15).unwrap();
            assert_eq!(read("postgresql-15-main.log"), shown);
        }
        assert_eq!(read("main.a/postgresql-Mon.log"), "a postgresql-Mon.log");

        log(&b, "postgresql-Mon.log", 1);
        b.update(&shared, 15).unwrap();
        assert_eq!(read("postgresql-15-main.log"), "a postgres-start.log");
        assert_eq!(read("postgresql-15-main.b.log"), "b postgresql-Mon.log");

        fs::write(shared.join("postgresql-16-main.log"), "Debian's").unwrap();
        a.update(&shared, 16).unwrap();
        assert_eq!(read("postgresql-16-main.log"), "Debian's");
        assert_eq!(read("postgresql-16-main.a.log"), "a postgres-start.log");
        assert!(!shared.join("postgresql-15-main.log").exists());
    }
}
