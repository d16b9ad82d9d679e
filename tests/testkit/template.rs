//! A cache of new data directories and clusters, because `initdb` takes longer than most tests.
//!
//! All copies of a template have the same system identifier. A test that needs unrelated clusters,
//! or that tests `initdb` itself, must not use the cache.

use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::SystemTime;

/// A cached data directory, shared by the tests of one program until that program is rebuilt.
pub struct Template {
    cache_dir: PathBuf,
    /// Start of the directory name, the same for all builds.
    prefix: String,
    name: String,
}

impl Template {
    /// Selects the template for the server program `postgres`. `variant` distinguishes the ways in
    /// which one test program creates data directories, such as by the arguments of `initdb`.
    pub fn new(postgres: &Path, variant: impl Hash) -> Self {
        let test = std::env::current_exe().expect("get the path of the test binary");
        let uid = std::fs::metadata("/proc/self").expect("/proc/self").uid();
        let locale = ["LC_ALL", "LC_COLLATE", "LC_CTYPE", "LANG", "TZ"].map(std::env::var_os);
        let prefix = format!("initdb-{:016x}-", hash((&test, postgres, uid, locale, variant)));
        let name = format!("{prefix}{:016x}", hash((modified(&test), modified(postgres))));
        Self { cache_dir: crate::build_dir().join("tmp"), prefix, name }
    }

    /// Makes the template expire when `program` is rebuilt, too.
    #[must_use]
    pub fn made_by(self, program: &Path) -> Self {
        Self { name: format!("{}-{:016x}", self.name, hash(modified(program))), ..self }
    }

    /// Copies the template to `data`. If there is none yet, calls `initdb` to create `data` and
    /// saves the result.
    pub fn copy_or_create(&self, data: &Path, initdb: impl FnOnce()) {
        if !self.copy_to(data) {
            initdb();
            self.save(data);
        }
    }

    /// Copies the template into `data`. Returns false if there is no template yet.
    #[must_use]
    pub fn copy_to(&self, data: &Path) -> bool {
        let template = self.cache_dir.join(&self.name);
        let exists = template.exists();
        if exists {
            copy_dir(&template, data);
        }
        exists
    }

    /// Saves `data`, on which no server may be running, and removes the templates of older builds.
    pub fn save(&self, data: &Path) {
        std::fs::create_dir_all(&self.cache_dir).expect("create a directory");
        let staging = tempfile::tempdir_in(&self.cache_dir).expect("create a temporary directory");
        let (staged, template) = (staging.path().join("data"), self.cache_dir.join(&self.name));
        copy_dir(data, &staged);
        // The rename fails if another test saved the template first.
        let renamed = std::fs::rename(staged, &template);
        assert!(template.exists(), "{renamed:?}");
        for entry in std::fs::read_dir(&self.cache_dir).expect("list the initdb cache").flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            if name.starts_with(&self.prefix) && name != self.name {
                // Another test may be removing it too.
                let _ = std::fs::remove_dir_all(entry.path());
            }
        }
    }
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

fn modified(file: &Path) -> SystemTime {
    let modified = file.metadata().and_then(|metadata| metadata.modified());
    modified.unwrap_or_else(|error| panic!("{}: {error}", file.display()))
}

/// Copies a directory with its owners and modes, which PostgreSQL checks.
fn copy_dir(from: &Path, to: &Path) {
    let status = Command::new("cp").arg("-aT").args([from, to]).status().expect("cp");
    assert!(status.success(), "cp {from:?} {to:?}: {status}");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn initdb_runs_once_per_build() {
        let root = tempfile::tempdir().unwrap();
        let cache_dir = root.path().join("cache");
        let copy = |build: &str, data: &str| {
            let (prefix, name) = ("initdb-".to_owned(), format!("initdb-{build}"));
            let dir = root.path().join(data);
            Template { cache_dir: cache_dir.clone(), prefix, name }.copy_or_create(&dir, || {
                std::fs::create_dir(&dir).unwrap();
                std::fs::write(dir.join("creator"), data).unwrap();
            });
            std::fs::read_to_string(dir.join("creator")).unwrap()
        };
        assert_eq!([copy("1", "a"), copy("1", "b"), copy("2", "c")], ["a", "a", "c"]);
        assert_eq!(std::fs::read_dir(&cache_dir).unwrap().count(), 1);
    }
}
