//! Export of a base backup as a tar file, with the WAL that makes it consistent. Unpacked, it is a
//! data directory that PostgreSQL can start.

use std::collections::BTreeMap;
use std::io::{self, Cursor, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_postgres::auth::credentials::SUPERUSER;
use quorate_postgres::data_dir::standalone::{self, FileChanges};
use tar::{Builder, EntryType, Header};
use tokio::runtime::Handle;

use super::files::{self, PartReader};
use super::{DropStart, Error, ExportRange, WalExport};
use crate::base::manifest::{EntryKind, Manifest, ManifestEntry};
use crate::base::part::PART_BYTES;
use crate::base::scan::CONTROL_FILE;
use crate::base::{BackupSummary, Progress};
use crate::repositories::OpenRepository;

/// Directory in the exported tar file that holds the tablespaces, so that unpacking writes to no
/// absolute path.
const TABLESPACES: &str = "tablespaces";
/// Maximum size of a file that is treated as a configuration file.
const CONFIGURATION_BYTES_MAX: u64 = 16 << 20;

/// Writes a backup to `output` as a tar file. Returns the drops during the backup, and `output`.
///
/// # Errors
/// The backup or its WAL cannot be read. The control file comes last, so PostgreSQL does not start
/// from a partial archive.
pub async fn archive<W: Write + Send + 'static>(
    repository: &OpenRepository,
    backup: &str,
    output: W,
    progress: &Arc<Progress>,
) -> Result<(Vec<DropStart>, W), Error> {
    let manifest = files::manifest(&repository.repositories, &repository.cipher, backup).await?;
    let BackupSummary { start, stop, stop_timeline, data_bytes, .. } = manifest.summary;
    let segment_bytes =
        files::segment_bytes_of(&repository.repositories, &repository.cipher, &manifest).await?;
    let range = ExportRange { timeline: stop_timeline, from: start, to: Some(stop), segment_bytes };
    let archived = repository.wal_ranges(Some(stop_timeline)).await?;
    let wal = WalExport::open(repository, range, &archived, Some(stop)).await?;
    let mut wal = wal.finding_drops(manifest.summary.version / 10_000);
    let changes = standalone_configuration(repository, &manifest).await?;
    progress.total.store(data_bytes, Ordering::Relaxed);
    let (repository, progress, runtime) =
        (repository.clone(), Arc::clone(progress), Handle::current());
    let write = move || {
        let tar = Builder::new(output);
        let mut writer =
            TarWriter { tar, repository: &repository, manifest: &manifest, runtime, progress };
        writer.write(&mut wal, &changes)?;
        let output = writer.tar.into_inner()?;
        Ok((wal.drops().to_vec(), output))
    };
    tokio::task::spawn_blocking(write).await.map_err(io::Error::other)?
}

/// Removes the source member's addresses, paths and standbys from the configuration files, as
/// `hactl restore` does.
async fn standalone_configuration(
    repository: &OpenRepository,
    manifest: &Manifest,
) -> Result<FileChanges, Error> {
    let is_configuration = |entry: &&ManifestEntry| {
        let path = entry.path.path();
        let is_candidate =
            path.components().count() == 1 || path.extension().is_some_and(|end| end == "conf");
        is_candidate && entry.bytes() <= CONFIGURATION_BYTES_MAX
    };
    let entries = manifest.list.entries.iter().filter(is_configuration);
    let mut parts =
        PartReader::new((&repository.repositories, &repository.cipher), manifest, entries.clone());
    let mut files = BTreeMap::new();
    for entry in entries {
        let EntryKind::File { parts: slots, .. } = &entry.kind else { continue };
        let mut content = Vec::new();
        for _ in slots {
            content.extend(parts.next().await?);
        }
        files.insert(entry.path.path().to_owned(), content);
    }
    Ok(standalone::convert(&files, SUPERUSER)?)
}

struct TarWriter<'a, W: Write> {
    tar: Builder<W>,
    repository: &'a OpenRepository,
    manifest: &'a Manifest,
    runtime: Handle,
    progress: Arc<Progress>,
}

impl<'a, W: Write> TarWriter<'a, W> {
    fn write(&mut self, wal: &mut WalExport, changes: &FileChanges) -> Result<(), Error> {
        let list = &self.manifest.list;
        self.add(Path::new("./"), EntryType::Directory, list.mode, 0, io::empty())?;
        self.add_file(Path::new("backup_label"), list.label.as_bytes())?;
        if !list.tablespaces.is_empty() {
            self.add(Path::new(TABLESPACES), EntryType::Directory, 0o700, 0, io::empty())?;
        }
        let is_control = |entry: &&ManifestEntry| entry.path.0 == CONTROL_FILE.as_bytes();
        for (name, content) in changes {
            content.as_ref().map_or(Ok(()), |content| self.add_file(Path::new(name), content))?;
        }
        let is_changed =
            |entry: &ManifestEntry| changes.iter().any(|(name, _)| entry.path.0 == name.as_bytes());
        self.add_entries(
            list.entries.iter().filter(|entry| !is_control(entry) && !is_changed(entry)),
        )?;
        while let Some((name, file)) = self.runtime.block_on(wal.next())? {
            let (path, bytes) = (Path::new("pg_wal").join(name), file.metadata()?.len());
            self.add(&path, EntryType::Regular, 0o600, bytes, file)?;
        }
        self.add_entries(list.entries.iter().filter(is_control))
    }

    fn add_entries<'e>(
        &mut self,
        entries: impl Iterator<Item = &'e ManifestEntry> + Clone + Send + 'e,
    ) -> Result<(), Error>
    where
        'a: 'e,
    {
        let (runtime, progress) = (self.runtime.clone(), Arc::clone(&self.progress));
        let repository = (&self.repository.repositories, &self.repository.cipher);
        let mut parts = PartReader::new(repository, self.manifest, entries.clone());
        for entry in entries {
            let path = self.relocated(entry.path.path());
            match &entry.kind {
                EntryKind::Directory => {
                    self.add(&path, EntryType::Directory, entry.mode, 0, io::empty())?;
                    if path.parent() == Some(Path::new(TABLESPACES)) {
                        self.add_link(entry.path.path(), &Path::new("..").join(&path))?;
                    }
                }
                EntryKind::Link(target) => self.add_link(&path, target.path())?,
                EntryKind::File { bytes, parts: slots, .. } => {
                    let mut left = slots.len();
                    let next = || {
                        left = left.checked_sub(1)?;
                        Some(runtime.block_on(parts.next()))
                    };
                    let part = Cursor::default();
                    let content = FileReader { next, part, remaining: *bytes, progress: &progress };
                    self.add(&path, EntryType::Regular, entry.mode, *bytes, content)?;
                    for _ in 0..left {
                        runtime.block_on(parts.next())?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Maps a path to its path in the archive: `pg_tblspc/N` becomes a link to `tablespaces/N`.
    fn relocated(&self, path: &Path) -> PathBuf {
        let within = path.strip_prefix("pg_tblspc").ok().filter(|within| {
            let number = within.iter().next().and_then(|name| name.to_str()?.parse().ok());
            number.is_some_and(|number| self.manifest.list.tablespaces.contains_key(&number))
        });
        within.map_or_else(|| path.to_owned(), |within| Path::new(TABLESPACES).join(within))
    }

    fn header(&self, kind: EntryType, mode: u32, bytes: u64) -> io::Result<Header> {
        let mut header = Header::new_gnu();
        header.set_entry_type(kind);
        header.set_mode(mode & 0o777);
        header.set_size(bytes);
        header.set_mtime(self.manifest.summary.ended.0 / 1000);
        header.set_uid(0);
        header.set_gid(0);
        header.set_username("postgres")?;
        header.set_groupname("postgres")?;
        Ok(header)
    }

    fn add(
        &mut self,
        path: &Path,
        kind: EntryType,
        mode: u32,
        bytes: u64,
        content: impl Read,
    ) -> io::Result<()> {
        let mut header = self.header(kind, mode, bytes)?;
        self.tar.append_data(&mut header, path, content)
    }

    fn add_file(&mut self, path: &Path, content: &[u8]) -> io::Result<()> {
        self.add(path, EntryType::Regular, 0o600, content.len() as u64, content)
    }

    fn add_link(&mut self, path: &Path, target: &Path) -> io::Result<()> {
        let mut header = self.header(EntryType::Symlink, 0o777, 0)?;
        self.tar.append_link(&mut header, path, target)
    }
}

/// Reads exactly the recorded length of one file. If the file shrank during the backup, the rest is
/// zeros, as in a restore: WAL replay corrects that.
struct FileReader<'a, F> {
    next: F,
    part: Cursor<Vec<u8>>,
    remaining: u64,
    progress: &'a Progress,
}

impl<F: FnMut() -> Option<Result<Vec<u8>, crate::Error>>> Read for FileReader<'_, F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.part.position() == self.part.get_ref().len() as u64 && self.remaining > 0 {
            let mut part = (self.next)().transpose().map_err(io::Error::other)?.unwrap_or_default();
            let bytes = self.remaining.min(PART_BYTES as u64);
            part.resize(bytes as usize, 0);
            (self.part, self.remaining) = (Cursor::new(part), self.remaining - bytes);
            self.progress.add(bytes);
        }
        self.part.read(buffer)
    }
}
