//! Copies the files of a skeleton. Only the listed directories are read, so the copy has no
//! configuration, signal file or replication slot that could connect it to another server.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};

use quorate_host::fs::{self, OpenOptions, symlink};
use quorate_types::Lsn;

use super::{Error, pg_class};
use crate::tools::controldata::ControlData;
use crate::upgrade::data_entries::DIRECTORIES;
use crate::upgrade::relation_file;
use crate::wal::layout::PAGE_BYTES;
use crate::wal::{Segment, timeline_history};
use crate::{files, scratch_space};

const COPIED_DIRECTORIES: [&str; 5] =
    ["global", "pg_multixact/members", "pg_multixact/offsets", "pg_twophase", "pg_xact"];
/// The control file comes last, because it holds the end of a backup from a standby.
const COPIED_FILES: [&str; 3] =
    ["PG_VERSION", "pg_logical/replorigin_checkpoint", "global/pg_control"];
/// OID of the tablespace `pg_default`, whose directory is `base`.
const DEFAULT_TABLESPACE: u32 = 1663;

/// The form of the relations that are not copied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Holes {
    /// One empty file with mode 000 for each relation. The source is stopped.
    Unreadable,
    /// A sparse file for each fork and segment, so that replay need not extend them. The source is
    /// running, and its files may disappear.
    Replayable,
}

/// The directory of one database in one tablespace.
#[derive(Debug)]
pub(in crate::upgrade) struct DatabaseDir {
    pub tablespace: u32,
    pub database: u32,
    /// Path relative to the data directory.
    pub path: PathBuf,
}

pub(super) fn pgdata_in(root: &Path) -> PathBuf {
    root.join("old")
}

pub(in crate::upgrade) fn create_dir(path: &Path) -> Result<(), files::Error> {
    let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(path);
    created.map_err(|e| files::Error::new("create", path, e))
}

pub(in crate::upgrade) fn list_names(dir: &Path) -> Result<Vec<OsString>, files::Error> {
    let names = fs::read_dir(dir).and_then(|all| all.map(|entry| Ok(entry?.file_name())).collect());
    names.map_err(|e| files::Error::new("list", dir, e))
}

/// Lists the names in a directory as text. There are none if it does not exist.
pub(in crate::upgrade) fn list(dir: &Path) -> Result<Vec<String>, files::Error> {
    match list_names(dir) {
        Err(e) if e.source.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        names => Ok(names?.iter().map(|name| name.to_string_lossy().into()).collect()),
    }
}

fn list_oids(dir: &Path) -> Result<Vec<u32>, files::Error> {
    Ok(list(dir)?.iter().filter_map(|name| name.parse().ok()).collect())
}

fn version_dir(tablespace: u32, major: u32, control: &ControlData) -> PathBuf {
    format!("pg_tblspc/{tablespace}/PG_{major}_{}", control.catalog_version).into()
}

/// Lists the directories of all databases in all tablespaces.
pub(in crate::upgrade) fn database_dirs(
    pgdata: &Path,
    major: u32,
    control: &ControlData,
) -> Result<Vec<DatabaseDir>, files::Error> {
    let mut parents = vec![(DEFAULT_TABLESPACE, PathBuf::from("base"))];
    let tablespaces = list_oids(&pgdata.join("pg_tblspc"))?;
    parents.extend(tablespaces.into_iter().map(|oid| (oid, version_dir(oid, major, control))));
    let mut found = Vec::new();
    for (tablespace, parent) in parents {
        for database in list_oids(&pgdata.join(&parent))? {
            let path = parent.join(database.to_string());
            found.push(DatabaseDir { tablespace, database, path });
        }
    }
    Ok(found)
}

/// Gives the skeleton in `root` its own directory for a tablespace, unless it has one.
pub(super) fn add_tablespace(root: &Path, oid: u32) -> Result<(), files::Error> {
    let dir = root.join(format!("tablespaces/{oid}"));
    let link = pgdata_in(root).join(format!("pg_tblspc/{oid}"));
    create_dir(&dir)?;
    match symlink(&dir, &link) {
        Err(e) if e.kind() != io::ErrorKind::AlreadyExists => {
            Err(files::Error::new("create", &link, e))
        }
        _ => Ok(()),
    }
}

/// Creates a skeleton without WAL in `root`, and returns the number of holes. `also_needed` has the
/// relative paths of relations to copy that the files of `pg_class` may not show.
pub(super) fn catalogs(
    from: &Path,
    root: &Path,
    major: u32,
    control: &ControlData,
    holes: Holes,
    also_needed: &BTreeSet<PathBuf>,
) -> Result<u64, Error> {
    let to = pgdata_in(root);
    DIRECTORIES.iter().try_for_each(|dir| create_dir(&to.join(dir)))?;
    for oid in list_oids(&from.join("pg_tblspc"))? {
        add_tablespace(root, oid)?;
        create_dir(&to.join(version_dir(oid, major, control)))?;
    }
    let dirs = database_dirs(from, major, control)?;
    let mut needed = BTreeSet::new();
    for dir in &dirs {
        let relations = pg_class::read(from, dir, major)?.into_iter();
        needed.extend(relations.filter(pg_class::Relation::is_dumped).map(|r| r.file));
    }
    let mut count = 0;
    for dir in &dirs {
        create_dir(&to.join(&dir.path))?;
        for name in list(&from.join(&dir.path))? {
            let (source, target) =
                (from.join(&dir.path).join(&name), to.join(&dir.path).join(&name));
            let Some((node, suffix)) = relation_file::split(&name) else {
                if name == "PG_VERSION" || name == pg_class::MAP_FILE {
                    copy_if_exists(&source, &target)?;
                }
                continue;
            };
            if node.parse().is_ok_and(|node| needed.contains(&pg_class::FileId::new(dir, node)))
                || also_needed.contains(&dir.path.join(node))
            {
                copy_if_exists(&source, &target)?;
            } else if suffix.is_empty() || holes == Holes::Replayable {
                create_hole(&source, &target, holes)?;
                count += u64::from(suffix.is_empty());
            }
        }
    }
    // Commit timestamps can be large, and only replay needs them.
    let replayed = (holes == Holes::Replayable).then_some("pg_commit_ts");
    for dir in COPIED_DIRECTORIES.into_iter().chain(replayed) {
        for name in list(&from.join(dir))? {
            if !name.starts_with("pg_internal.init") {
                copy_if_exists(&from.join(dir).join(&name), &to.join(dir).join(&name))?;
            }
        }
    }
    COPIED_FILES.iter().try_for_each(|name| copy_if_exists(&from.join(name), &to.join(name)))?;
    Ok(count)
}

/// Copies the init fork of each unlogged relation to its main fork. Recovery does that too, but
/// before it has written the init fork of a sequence whose creation it replayed.
pub(super) fn reset_unlogged(
    pgdata: &Path,
    major: u32,
    control: &ControlData,
) -> Result<(), files::Error> {
    for dir in database_dirs(pgdata, major, control)? {
        let dir = pgdata.join(dir.path);
        for name in list(&dir)? {
            if let Some((node, relation_file::INIT_FORK)) = relation_file::split(&name) {
                copy_if_exists(&dir.join(&name), &dir.join(node))?;
            }
        }
    }
    Ok(())
}

fn copy_if_exists(from: &Path, to: &Path) -> Result<(), files::Error> {
    scratch_space::require_for_file(to, fs::metadata(from).map_or(0, |meta| meta.len()))?;
    match fs::copy(from, to) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => Err(files::Error::new("copy", from, e)),
        _ => Ok(()),
    }
}

fn create_hole(source: &Path, target: &Path, holes: Holes) -> Result<(), files::Error> {
    let create = |mode| OpenOptions::new().write(true).create_new(true).mode(mode).open(target);
    let created = match holes {
        Holes::Unreadable => create(0o000).map(drop),
        Holes::Replayable => match fs::metadata(source) {
            Ok(meta) => create(0o600).and_then(|file| file.set_len(meta.len())),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(e) => return Err(files::Error::new("stat", source, e)),
        },
    };
    created.map_err(|e| files::Error::new("create", target, e))
}

/// Copies the WAL that holds the latest checkpoint record, which may span two segments.
pub(super) fn checkpoint_wal(
    wal_dir: &Path,
    root: &Path,
    control: &ControlData,
) -> Result<(), files::Error> {
    let ControlData { timeline, checkpoint, segment_bytes, .. } = *control;
    let name = |lsn| Segment::containing(timeline, lsn, segment_bytes).file_name(segment_bytes);
    let next_page = Lsn(checkpoint.0 + PAGE_BYTES);
    let names =
        BTreeSet::from([name(checkpoint), name(next_page), timeline_history::file_name(timeline)]);
    let to = pgdata_in(root).join("pg_wal");
    names.iter().try_for_each(|name| copy_if_exists(&wal_dir.join(name), &to.join(name)))
}
