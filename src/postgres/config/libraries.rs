//! Locates the shared libraries named in PostgreSQL's preload settings.
//!
//! Mirrors PostgreSQL's search (manual, sections 20.11.4 and 38.10.1), so that a missing library is
//! detected before it makes a session or a startup fail.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use quorate_domain::spec::preload_libraries::{preload_settings, split_library_list};
use quorate_host::fs;

use crate::process::binaries::Binaries;

/// A library that every PostgreSQL version installs in `$libdir`, used to recognize that directory.
const LIBDIR_MARKER: &str = "libpqwalreceiver.so";
/// File name suffix of a library. PostgreSQL on Linux uses no other.
const SUFFIX: &str = ".so";
/// Maximum total size in bytes of the list of installed library names, because every member status
/// report includes it.
const LISTED_BYTES_MAX: usize = 8 * 1024;

/// A library that is named in a setting but not installed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MissingLibrary {
    /// The preload setting that names the missing library.
    pub setting: String,
    /// The library name as written in the setting.
    pub library: String,
    /// The directories that were searched for the missing library.
    pub searched_dirs: Vec<PathBuf>,
}

impl std::fmt::Display for MissingLibrary {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let candidates: Vec<_> =
            self.searched_dirs.iter().map(|p| p.display().to_string()).collect();
        write!(
            f,
            "{} lists library \"{}\", which is not installed on this node (searched {}); install \
             its package on every node of the cluster, or remove it from the parameter",
            self.setting,
            self.library,
            candidates.join(", ")
        )
    }
}

/// Returns the server's library directory, `$libdir`, or `None` if it cannot be found.
pub fn find_libdir(binaries: &Binaries) -> Option<PathBuf> {
    let dir = binaries.dir();
    let prefix = dir.parent()?;
    ["lib", "lib/postgresql", "lib64", "lib64/postgresql", "lib64/pgsql"]
        .map(|part| prefix.join(part))
        .into_iter()
        .find(|dir| dir.join(LIBDIR_MARKER).is_file())
}

/// Whether any preload setting in `parameters`, such as `shared_preload_libraries`, names a
/// library.
pub fn has_preloads(parameters: &BTreeMap<String, String>) -> bool {
    preload_settings(parameters).next().is_some()
}

/// Returns the first library in the settings that is not installed. `path` is
/// `dynamic_library_path`, and `libdir` is the value of `$libdir`. Blocks on disk I/O.
pub fn first_missing(
    parameters: &BTreeMap<String, String>,
    path: &str,
    libdir: &Path,
    pgdata: &Path,
) -> Option<MissingLibrary> {
    for (setting, value, plugins) in preload_settings(parameters) {
        for library in split_library_list(value) {
            let candidates = search_paths(&library, plugins, path, libdir, pgdata);
            if !candidates.iter().any(|candidate| file_at(candidate).is_some()) {
                let parent_dir = |candidate: &PathBuf| candidate.parent().map(Path::to_owned);
                let searched_dirs = candidates.iter().filter_map(parent_dir).collect();
                return Some(MissingLibrary { setting: setting.clone(), library, searched_dirs });
            }
        }
    }
    None
}

/// Returns the file that `LOAD` would use for `library`. Blocks on disk I/O.
pub fn find(library: &str, path: &str, libdir: &Path, pgdata: &Path) -> Option<PathBuf> {
    search_paths(library, false, path, libdir, pgdata)
        .iter()
        .find_map(|candidate| file_at(candidate))
}

fn file_at(candidate: &Path) -> Option<PathBuf> {
    let mut with_suffix = candidate.as_os_str().to_owned();
    with_suffix.push(SUFFIX);
    [candidate.to_owned(), PathBuf::from(with_suffix)].into_iter().find(|file| file.is_file())
}

/// Returns the paths at which PostgreSQL looks for a library, without the suffix.
fn search_paths(
    library: &str,
    plugins: bool,
    path: &str,
    libdir: &Path,
    pgdata: &Path,
) -> Vec<PathBuf> {
    let expand = |text: &str| match text.strip_prefix("$libdir") {
        Some(rest) => libdir.join(rest.trim_start_matches('/')),
        // The server's working directory is the data directory.
        None => pgdata.join(text),
    };
    if library.contains('/') {
        return vec![expand(library)];
    }
    if plugins {
        return vec![libdir.join("plugins").join(library)];
    }
    let dirs = path.split(':').map(str::trim).filter(|dir| !dir.is_empty());
    dirs.map(|dir| expand(dir).join(library)).collect()
}

/// Lists the libraries that can be named without a directory: those in `path`, which is
/// `dynamic_library_path`. Returns `None` if a directory is unreadable or the list is too large.
/// Blocks on disk I/O.
pub fn list_available(path: &str, libdir: &Path) -> Option<BTreeSet<String>> {
    let mut found = BTreeSet::new();
    for dir in path.split(':').map(str::trim).filter(|dir| !dir.is_empty()) {
        let dir = match dir.strip_prefix("$libdir") {
            Some(rest) => libdir.join(rest.trim_start_matches('/')),
            None => PathBuf::from(dir),
        };
        let entries = match fs::read_dir(dir) {
            Ok(entries) => entries,
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => continue,
            Err(_) => return None,
        };
        for entry in entries {
            let name = entry.ok()?.file_name();
            let Some(name) = name.to_str().and_then(|n| n.strip_suffix(SUFFIX)) else { continue };
            // Encoding conversions make up half of the libraries and are never preloaded.
            if !name.contains("_and_") {
                found.insert(name.to_owned());
            }
        }
    }
    let bytes: usize = found.iter().map(String::len).sum();
    (bytes <= LISTED_BYTES_MAX).then_some(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(name: &str, value: &str) -> BTreeMap<String, String> {
        BTreeMap::from([(name.to_owned(), value.to_owned())])
    }

    #[test]
    fn search_matches_postgresql() {
        let root = tempfile::tempdir().unwrap();
        let (lib, more) = (root.path().join("lib"), root.path().join("more"));
        let plugins = lib.join("plugins");
        for dir in [&lib, &more, &plugins] {
            std::fs::create_dir_all(dir).unwrap();
        }
        for file in [lib.join("one.so"), more.join("two.so"), plugins.join("three.so")] {
            std::fs::write(file, "").unwrap();
        }
        std::fs::write(lib.join("utf8_and_win.so"), "").unwrap();
        let search = format!("$libdir:{}", more.display());
        let check = |name: &str, value: &str| {
            first_missing(&set(name, value), &search, &lib, root.path()).map(|m| m.library)
        };
        for fine in ["one", "one.so", "two", "one, two", "$libdir/one", "lib/one", ""] {
            assert_eq!(check("session_preload_libraries", fine), None, "{fine}");
        }
        assert_eq!(check("Shared_Preload_Libraries", "one,nope"), Some("nope".into()));
        assert_eq!(check("shared_preload_libraries", "three"), Some("three".into()));
        assert_eq!(check("local_preload_libraries", "three"), None);
        assert_eq!(check("local_preload_libraries", "$libdir/plugins/three"), None);
        assert_eq!(check("local_preload_libraries", "one"), Some("one".into()));
        assert_eq!(check("work_mem", "nope"), None);
        let text =
            first_missing(&set("shared_preload_libraries", "x"), "$libdir", &lib, root.path());
        assert!(text.unwrap().to_string().contains("remove it from the parameter"));
        let both = BTreeSet::from(["one", "two"].map(str::to_owned));
        assert_eq!(list_available(&format!("{search}:/nonexistent"), &lib), Some(both));
    }

    #[tokio::test]
    async fn finds_installed_libdir() {
        let user = crate::process::os_user::OsUser::current().unwrap();
        let Ok(binaries) = Binaries::find(None, None, &user).await else { return };
        let dir = find_libdir(&binaries).unwrap();
        assert!(list_available("$libdir", &dir).unwrap().contains("pg_stat_statements"));
    }
}
