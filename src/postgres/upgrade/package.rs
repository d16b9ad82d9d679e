//! The package: a converted data directory without its relation files, as one tar file compressed
//! with zstd.
//!
//! The first entry is the [`Manifest`]. The others are directories and regular files, relative to
//! the data directory. Tablespaces appear as directories below `pg_tblspc`.

use std::collections::BTreeSet;
use std::io::{self, BufReader, Read};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Component, Path, PathBuf};

use quorate_domain::state::upgrade::{Package, StopCheckpoint};
use quorate_host::fs::{self, File, OpenOptions, symlink};
use quorate_types::{Lsn, SystemId, hex};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use tar::{Archive, Builder, EntryType, Header};

use super::{relation_file, sync};
use crate::data_dir::restore_swap::ExternalDirs;
use crate::process::os_user::OsUser;
use crate::{files, scratch_space};

/// Version of the package format.
pub const FORMAT: u32 = 1;
const MANIFEST_ENTRY: &str = "quorate-upgrade.json";
/// Files that name a data directory's subdirectory in its tablespaces. They are unpacked first, so
/// that an interrupted attempt can be removed like any other data directory.
const VERSION_FILES: [&str; 2] = ["PG_VERSION", "global/pg_control"];
/// Leftovers of the conversion that no member needs.
const OMITTED: [&str; 3] = ["postmaster.pid", "postmaster.opts", "pg_upgrade_output.d"];
/// The fastest regular level, because writes are paused meanwhile.
const COMPRESSION_LEVEL: i32 = 1;

/// Errors from writing or reading a package.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    File(#[from] files::Error),
    #[error("invalid upgrade package {}: {why}", path.display())]
    Invalid { path: PathBuf, why: String },
    #[error(
        "upgrade package {} has format {format}, but this version of Quorate reads format \
         {FORMAT}; install the same version of Quorate on all nodes", path.display()
    )]
    Format { path: PathBuf, format: u32 },
    #[error("upgrade package {} has SHA-256 {found}, expected {expected}", path.display())]
    Digest { path: PathBuf, found: String, expected: String },
}

/// Describes a package, and how to complete it with a member's own files.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// Always [`FORMAT`].
    pub format: u32,
    /// Old major version.
    pub from: u32,
    /// New major version.
    pub to: u32,
    /// The checkpoint at which the old data must have stopped.
    pub checkpoint: StopCheckpoint,
    /// System identifier of the new data.
    pub system_id: SystemId,
    /// Start LSN of the new data's timeline.
    pub start: Lsn,
    pub files: Vec<FileMapping>,
    pub slots: Vec<LogicalSlot>,
    #[serde(default)]
    pub primary: PrimaryObjects,
}

/// Objects that only the old primary had.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrimaryObjects {
    pub unlogged: Vec<FileMapping>,
    /// The physical replication slots of other tools.
    pub physical_slots: Vec<String>,
}

/// The paths of a relation's main fork, relative to the old and to the new data directory. Paths in
/// tablespaces begin with `pg_tblspc/<OID>/PG_<version>_<catalog version>`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FileMapping {
    pub old: String,
    pub new: String,
}

/// A logical replication slot to create on the first primary of the new version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogicalSlot {
    pub name: String,
    pub plugin: String,
    pub database: String,
    pub two_phase: bool,
    pub failover: bool,
}

/// Durably stores the data directory `converted` as a package in `out_file`, which belongs to
/// `user`. Omits the mapped relations, except for their init forks, which `pg_upgrade` creates.
pub fn write(
    converted: &Path,
    manifest: &Manifest,
    out_file: &Path,
    user: &OsUser,
) -> Result<Package, Error> {
    let (partial, file) = create_partial(out_file, user)?;
    let failed = |e| files::Error::new("write", &partial, e);
    files::as_user(user, converted, || {
        let mut tar = Builder::new(zstd::Encoder::new(&file, COMPRESSION_LEVEL).map_err(failed)?);
        let json = serde_json::to_vec(manifest).map_err(|e| failed(e.into()))?;
        let mut first = header(EntryType::Regular, json.len() as u64);
        tar.append_data(&mut first, MANIFEST_ENTRY, json.as_slice()).map_err(failed)?;
        let mapped = manifest.files.iter().map(|file| Path::new(&file.new)).collect();
        let mut entries = vec![(PathBuf::from("global"), true)];
        entries.extend(VERSION_FILES.map(|name| (PathBuf::from(name), false)));
        list_entries(converted, Path::new(""), &mapped, &mut entries)?;
        // In the converted copy, both versions share the tablespace directories.
        let old_version = format!("PG_{}_", manifest.from);
        entries.retain(|(name, _)| {
            let version = name.strip_prefix("pg_tblspc").ok().and_then(|rest| rest.iter().nth(1));
            !version.is_some_and(|dir| dir.to_string_lossy().starts_with(&old_version))
        });
        for (name, is_dir) in entries {
            if is_dir {
                let mut header = header(EntryType::Directory, 0);
                tar.append_data(&mut header, &name, io::empty()).map_err(failed)?;
                continue;
            }
            let path = converted.join(&name);
            let source = fs::open(&path).map_err(|e| files::Error::new("open", &path, e))?;
            let bytes = source.metadata().map_err(|e| files::Error::new("stat", &path, e))?.len();
            let mut header = header(EntryType::Regular, bytes);
            tar.append_data(&mut header, &name, source.take(bytes)).map_err(failed)?;
        }
        tar.into_inner().and_then(zstd::Encoder::finish).map(drop).map_err(failed)
    })?;
    file.sync_all().map_err(failed)?;
    let (digest, bytes) = hash_file(&partial)?;
    files::rename(&partial, out_file)?;
    let Manifest { checkpoint, system_id, start, .. } = *manifest;
    Ok(Package { checkpoint, system_id, start, digest, bytes })
}

fn header(kind: EntryType, bytes: u64) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_size(bytes);
    header.set_mode(if kind.is_dir() { 0o700 } else { 0o600 });
    header
}

/// Appends the entries below `dir` to `found`, each with whether it is a directory. Follows the
/// symlinks to WAL and tablespaces.
fn list_entries(
    root: &Path,
    dir: &Path,
    mapped: &BTreeSet<&Path>,
    found: &mut Vec<(PathBuf, bool)>,
) -> Result<(), files::Error> {
    let path = root.join(dir);
    let names: io::Result<BTreeSet<_>> =
        fs::read_dir(&path).and_then(|all| all.map(|entry| Ok(entry?.file_name())).collect());
    for name in names.map_err(|e| files::Error::new("list", &path, e))? {
        let relative = dir.join(&name);
        let is_mapped = name.to_str().and_then(relation_file::split).is_some_and(|(node, fork)| {
            fork != relation_file::INIT_FORK && mapped.contains(dir.join(node).as_path())
        });
        if is_mapped || OMITTED.iter().chain(&VERSION_FILES).any(|n| relative == Path::new(n)) {
            continue;
        }
        let path = root.join(&relative);
        let meta = fs::metadata(&path).map_err(|e| files::Error::new("stat", &path, e))?;
        if meta.is_dir() {
            if relative != Path::new("global") {
                found.push((relative.clone(), true));
            }
            list_entries(root, &relative, mapped, found)?;
        } else if meta.is_file() {
            found.push((relative, false));
        }
    }
    Ok(())
}

/// Returns the path at which `package_file` is written until it is complete.
pub(super) fn partial_path(package_file: &Path) -> PathBuf {
    let mut name = package_file.as_os_str().to_owned();
    name.push("-partial");
    PathBuf::from(name)
}

/// Creates the empty file that becomes `package_file`. It will contain password hashes.
pub fn create_partial(package_file: &Path, user: &OsUser) -> Result<(PathBuf, File), files::Error> {
    let path = partial_path(package_file);
    files::remove_if_exists(&path)?;
    let file = files::create_new(&path, 0o600, user)?;
    Ok((path, file))
}

pub(super) fn create_file(path: &Path) -> Result<File, files::Error> {
    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
    file.map_err(|e| files::Error::new("create", path, e))
}

/// Opens a package file. The PostgreSQL OS user may control the path, so this neither follows a
/// symlink nor blocks on a FIFO.
pub fn open(path: &Path) -> Result<File, files::Error> {
    let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK;
    let file = OpenOptions::new().read(true).custom_flags(flags).open(path);
    file.map_err(|e| files::Error::new("open", path, e))
}

/// Returns a file's SHA-256 and size.
fn hash_file(path: &Path) -> Result<(String, u64), files::Error> {
    let (mut file, mut hasher, mut bytes) = (open(path)?, Sha256::new(), 0);
    let mut buffer = vec![0; 1 << 16];
    loop {
        match file.read(&mut buffer).map_err(|e| files::Error::new("read", path, e))? {
            0 => return Ok((hex::encode(hasher.finalize()), bytes)),
            count => {
                hasher.update(&buffer[..count]);
                bytes += count as u64;
            }
        }
    }
}

/// Returns the manifest and the description of a stored package.
pub fn describe(path: &Path) -> Result<(Manifest, Package), Error> {
    let manifest = read_manifest(path)?;
    let (digest, bytes) = hash_file(path)?;
    let Manifest { checkpoint, system_id, start, .. } = manifest;
    Ok((manifest, Package { checkpoint, system_id, start, digest, bytes }))
}

/// Checks that the file at `path` is `package`.
pub fn verify(path: &Path, package: &Package) -> Result<(), Error> {
    let (found, _) = hash_file(path)?;
    if found == package.digest {
        return Ok(());
    }
    Err(Error::Digest { path: path.to_owned(), found, expected: package.digest.clone() })
}

type PackageReader = zstd::Decoder<'static, BufReader<File>>;

fn open_archive(path: &Path) -> Result<Archive<PackageReader>, Error> {
    Ok(Archive::new(zstd::Decoder::new(open(path)?).map_err(|e| invalid(path, e))?))
}

fn invalid(path: &Path, why: impl ToString) -> Error {
    Error::Invalid { path: path.to_owned(), why: why.to_string() }
}

/// Reads only the manifest of a package file.
pub fn read_manifest(path: &Path) -> Result<Manifest, Error> {
    let mut archive = open_archive(path)?;
    take_manifest(path, &mut archive.entries().map_err(|e| invalid(path, e))?)
}

fn take_manifest(
    path: &Path,
    entries: &mut tar::Entries<'_, PackageReader>,
) -> Result<Manifest, Error> {
    #[derive(Deserialize)]
    struct Versioned {
        format: u32,
    }
    let first = entries.next().transpose().map_err(|e| invalid(path, e))?;
    let mut first = first
        .filter(|entry| *entry.path_bytes() == *MANIFEST_ENTRY.as_bytes())
        .ok_or_else(|| invalid(path, "the manifest is missing"))?;
    let mut json = Vec::new();
    first.read_to_end(&mut json).map_err(|e| invalid(path, e))?;
    let Versioned { format } = serde_json::from_slice(&json).map_err(|e| invalid(path, e))?;
    if format != FORMAT {
        return Err(Error::Format { path: path.to_owned(), format });
    }
    let manifest: Manifest = serde_json::from_slice(&json).map_err(|e| invalid(path, e))?;
    let mappings = manifest.files.iter().chain(&manifest.primary.unlogged);
    for name in mappings.flat_map(|file| [&file.old, &file.new]) {
        check_relative(path, Path::new(name))?;
    }
    Ok(manifest)
}

fn check_relative(package_file: &Path, name: &Path) -> Result<(), Error> {
    let is_plain = name.components().all(|part| matches!(part, Component::Normal(_)));
    if is_plain && name.file_name().is_some() {
        return Ok(());
    }
    Err(invalid(package_file, format!("path {name:?} is outside the data directory")))
}

/// Unpacks a package into the empty directory `into`, which belongs to `user`, and syncs it. WAL
/// and tablespaces go to the existing directories in `external`, and otherwise stay inside `into`.
/// Files inherit the group access of `into`. The caller must [`verify`] the file first.
pub fn unpack(
    package_file: &Path,
    into: &Path,
    external: &ExternalDirs,
    user: &OsUser,
) -> Result<Manifest, Error> {
    let mut archive = open_archive(package_file)?;
    let tablespaces = external.tablespaces.iter();
    let links: Vec<(PathBuf, &PathBuf)> = tablespaces
        .map(|(oid, dir)| (PathBuf::from(format!("pg_tblspc/{oid}")), dir))
        .chain(external.wal.iter().map(|dir| (PathBuf::from("pg_wal"), dir)))
        .collect();
    files::as_user(user, into, || {
        let mut entries = archive.entries().map_err(|e| invalid(package_file, e))?;
        let manifest = take_manifest(package_file, &mut entries)?;
        let mut written = vec![into.to_owned()];
        let meta = fs::metadata(into).map_err(|e| files::Error::new("stat", into, e))?;
        let group_bits = meta.mode() & 0o050;
        for entry in entries {
            let mut entry = entry.map_err(|e| invalid(package_file, e))?;
            let name = entry.path().map_err(|e| invalid(package_file, e))?.into_owned();
            check_relative(package_file, &name)?;
            let path = into.join(&name);
            let failed = |e| files::Error::new("create", &path, e);
            let link = links.iter().find(|(link, _)| *link == name);
            match (entry.header().entry_type(), link) {
                (EntryType::Directory, Some((_, target))) => {
                    symlink(target, &path).map_err(failed)?;
                    // After a crash, external files are found only through these.
                    let mut needed = VERSION_FILES.map(|name| into.join(name)).to_vec();
                    needed.extend([into.join("global"), into.to_owned()]);
                    needed.push(files::parent(&path).to_owned());
                    sync::sync_all(&needed)?;
                }
                (EntryType::Directory, None) => {
                    fs::DirBuilder::new().mode(0o700).create(&path).map_err(failed)?;
                }
                (EntryType::Regular, _) => {
                    scratch_space::require_for_file(&path, entry.size())?;
                    let mut file = create_file(&path)?;
                    let mut content = BufReader::with_capacity(1 << 17, &mut entry);
                    if io::copy(&mut content, &mut file).map_err(failed)? != entry.size() {
                        return Err(invalid(package_file, format!("{name:?} is truncated")));
                    }
                    sync::start_writeback(&file);
                }
                _ => return Err(invalid(package_file, format!("{name:?} is not a regular file"))),
            }
            if group_bits != 0 {
                let is_dir = entry.header().entry_type().is_dir();
                let mode = if is_dir { 0o700 | group_bits } else { 0o600 | (group_bits & 0o040) };
                fs::set_permissions(&path, fs::Permissions::from_mode(mode)).map_err(failed)?;
            }
            written.push(path);
        }
        sync::sync_all(&written)?;
        Ok(manifest)
    })
}
