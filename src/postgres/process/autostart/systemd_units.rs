//! Loads systemd units from fragments and drop-ins (`systemd.unit(5)`), and finds those that start
//! PostgreSQL on a data directory (`systemd.service(5)`).

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use quorate_host::fs;

use super::exec_start::{self, MatchContext};
use super::{DebianCluster, is_not_found, list_safe_names, path_exists};
use crate::files;

/// Returns the units whose files start a server on the canonical path `own`. Template instances are
/// not included. `dirs` are the unit directories in order of precedence; only root can write there.
pub(super) fn starting_server_on(
    dirs: &[&Path],
    own: &Path,
    debian: &[DebianCluster],
) -> Result<Vec<String>, files::Error> {
    let mut found = Vec::new();
    for (name, text) in fragments(dirs)? {
        let mut service = ServiceUnit::default();
        service.apply(&text);
        for text in drop_ins(dirs, &name)? {
            service.apply(&text);
        }
        let context = MatchContext { data_dir: own, pgdata: service.pgdata.as_deref(), debian };
        if service.exec_start.iter().any(|line| exec_start::starts_server(line, &context)) {
            found.push(name);
        }
    }
    Ok(found)
}

/// Reads the main file of each service. The first file of a name hides later ones. A mask does not
/// hide them, because it may last only until reboot.
fn fragments(dirs: &[&Path]) -> Result<BTreeMap<String, String>, files::Error> {
    let real: Vec<PathBuf> = dirs.iter().filter_map(|dir| fs::canonicalize(dir).ok()).collect();
    let mut texts = BTreeMap::new();
    for dir in dirs {
        for file in list_safe_names(dir)? {
            if !file.ends_with(".service") || file.contains('@') || texts.contains_key(&file) {
                continue;
            }
            let path = dir.join(&file);
            let to = match fs::canonicalize(&path) {
                Ok(to) => to,
                Err(e) if is_not_found(&e) => continue,
                Err(e) => return Err(files::Error::new("follow", &path, e)),
            };
            // An alias of another unit. Any other symlink is a unit stored elsewhere.
            let alias = path.is_symlink()
                && to.file_name() != path.file_name()
                && to.parent().is_some_and(|parent| real.iter().any(|dir| dir == parent));
            if alias || to == Path::new("/dev/null") {
                continue;
            }
            if let Some(text) = read(&to)? {
                texts.insert(file, text);
            }
        }
    }
    Ok(texts)
}

/// Reads a unit's drop-ins in the order in which they apply: by file name, across all directories.
/// Among files with the same name, the one in the most specific and then the first directory wins.
fn drop_ins(dirs: &[&Path], unit: &str) -> Result<Vec<String>, files::Error> {
    let stem = unit.trim_end_matches(".service");
    let mut for_units = vec![format!("{unit}.d")];
    for (at, _) in stem.match_indices('-').collect::<Vec<_>>().into_iter().rev() {
        for_units.push(format!("{}-.service.d", stem.get(..at).unwrap_or_default()));
    }
    for_units.push("service.d".to_owned());
    let mut paths = BTreeMap::new();
    for name in for_units {
        for dir in dirs {
            let dir = dir.join(&name);
            for file in list_safe_names(&dir)?.into_iter().filter(|file| file.ends_with(".conf")) {
                paths.entry(file.clone()).or_insert_with(|| dir.join(file));
            }
        }
    }
    let mut texts = Vec::new();
    for path in paths.values() {
        let is_masked = fs::canonicalize(path).is_ok_and(|to| to == Path::new("/dev/null"));
        if !is_masked && path_exists(path)? {
            texts.extend(read(path)?);
        }
    }
    Ok(texts)
}

fn read(path: &Path) -> Result<Option<String>, files::Error> {
    let content = files::read_if_exists(path)?;
    Ok(content.map(|content| String::from_utf8_lossy(&content).into_owned()))
}

/// The settings of a systemd service that determine whether it starts PostgreSQL on a data
/// directory.
#[derive(Debug, Default)]
struct ServiceUnit {
    /// The last value of `PGDATA` in the systemd service's `Environment` settings.
    pgdata: Option<String>,
    /// The `ExecStart` commands.
    exec_start: Vec<String>,
}

impl ServiceUnit {
    /// Applies a unit file or drop-in on top of earlier ones. An empty value resets a list.
    fn apply(&mut self, text: &str) {
        let mut section = String::new();
        for line in logical_lines(text) {
            let line = line.trim();
            if let Some(name) = line.strip_prefix('[') {
                name.trim_end_matches(']').clone_into(&mut section);
            }
            let Some((key, value)) = line.split_once('=') else { continue };
            if section != "Service" {
                continue;
            }
            let value = value.trim();
            match key.trim_end() {
                "Environment" if value.is_empty() => self.pgdata = None,
                "Environment" => {
                    let words = exec_start::split_words(value);
                    let last = words.iter().filter_map(|w| w.strip_prefix("PGDATA=")).next_back();
                    if let Some(last) = last {
                        self.pgdata = Some(last.to_owned());
                    }
                }
                "ExecStart" if value.is_empty() => self.exec_start.clear(),
                "ExecStart" => self.exec_start.push(value.to_owned()),
                _ => {}
            }
        }
    }
}

/// Removes comments and joins continuation lines.
fn logical_lines(text: &str) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    let mut open = false;
    for line in text.lines() {
        if line.trim_start().starts_with(['#', ';']) {
            continue;
        }
        let (part, more) = match line.strip_suffix('\\') {
            Some(part) => (part, true),
            None => (line, false),
        };
        match lines.last_mut().filter(|_| open) {
            Some(last) => {
                last.push(' ');
                last.push_str(part);
            }
            None => lines.push(part.to_owned()),
        }
        open = more;
    }
    lines
}
