//! The backup manifest: the complete list of a backup's files and packs. It is written last, and a
//! backup does not exist without it.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Component, Path};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use quorate_types::{Lsn, SystemId, Timeline, WallMillis};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::pack;
use crate::{Cipher, Error, ObjectInfo, Repositories};

/// Maximum uncompressed sizes of a backup manifest's summary and of its file list.
const SUMMARY_BYTES_MAX: usize = 1 << 20;
const LIST_BYTES_MAX: usize = 1 << 30;
/// Size of the first read of a manifest, which usually covers the summary.
const SUMMARY_PREFETCH_BYTES: u64 = 16 << 10;
/// Number of backup summaries that are read from the repositories concurrently.
const READ_CONCURRENCY: usize = 16;
/// Precedes the summary of a backup that shares packs across an upgrade. Versions that would miss
/// those packs fail to parse the summary, and quote this text.
const SHARED_PACKS_NOTICE: &[u8] =
    b"\"This backup is intact, but needs a newer version of Quorate. Do not expire it.\"\n";
/// Marks a prefix whose packs the backups of a later system share. Versions that would remove those
/// packs take it for an unreadable manifest, and suspend retention.
pub(crate) const RETENTION_LOCK: &str = "backup/RETENTION-NEEDS-A-NEWER-QUORATE-DO-NOT-EXPIRE";

/// Metadata of a backup, without its file list.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupSummary {
    /// Backup ID. Newer IDs sort last.
    pub id: String,
    /// Label given to the backup by whoever requested it.
    pub label: String,
    /// The cluster's system identifier.
    pub system: SystemId,
    /// PostgreSQL's version, such as 150013.
    pub version: u32,
    /// Whether the backup was taken from a standby.
    pub standby: bool,
    /// Timeline at the start of the backup.
    pub timeline: Timeline,
    /// Start LSN of the backup: a restore needs the WAL from here on.
    pub start: Lsn,
    /// Timeline at the end of the backup. It differs if a standby followed a failover.
    pub stop_timeline: Timeline,
    /// LSN from which the backup is consistent.
    pub stop: Lsn,
    /// Start time of the backup, by PostgreSQL's clock.
    pub began: WallMillis,
    /// End time of the backup. Later commits can be recovered from this backup.
    pub ended: WallMillis,
    /// First transaction ID assigned after the backup.
    pub next_xid: u64,
    /// Total size of the backed-up files, in bytes.
    pub data_bytes: u64,
    /// Bytes that the backup added to each repository.
    pub new_bytes: u64,
    /// The first few pages with a wrong checksum. Such a backup can be restored, but does not count
    /// as good.
    #[serde(default)]
    pub damaged: Vec<String>,
}

impl BackupSummary {
    /// Checks that no page in the backup had a wrong checksum.
    pub fn is_good(&self) -> bool {
        self.damaged.is_empty()
    }

    /// Returns the name of the member that took the backup.
    pub fn member(&self) -> &str {
        self.label.strip_prefix("quorate ").unwrap_or(&self.label)
    }

    /// Describes the checksum failures and the remedy, for display.
    pub fn damage_message(&self) -> Option<String> {
        const PAGES_LISTED_MAX: usize = 3;
        let pages = self
            .damaged
            .iter()
            .take(PAGES_LISTED_MAX)
            .cloned()
            .reduce(|a, b| format!("{a}, {b}"))?;
        let more = if self.damaged.len() > PAGES_LISTED_MAX { " and more" } else { "" };
        let member = self.member();
        Some(format!(
            "backup {} of member {member} has checksum failures in {pages}{more}. Hint: check \
             the disk of {member}, re-clone it with `hactl reinit {member}`, then run `hactl \
             backup now`",
            self.id
        ))
    }
}

/// A file path as raw bytes. Serialized as text if it is valid UTF-8.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(from = "Written", into = "Written")]
pub struct FilePath(pub Vec<u8>);

#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum Written {
    Text(String),
    Bytes(Vec<u8>),
}

impl From<Written> for FilePath {
    fn from(written: Written) -> Self {
        match written {
            Written::Text(text) => Self(text.into_bytes()),
            Written::Bytes(bytes) => Self(bytes),
        }
    }
}

impl From<FilePath> for Written {
    fn from(name: FilePath) -> Self {
        String::from_utf8(name.0).map_or_else(|e| Self::Bytes(e.into_bytes()), Self::Text)
    }
}

impl FilePath {
    pub fn from_path(path: &Path) -> Self {
        Self(path.as_os_str().as_bytes().to_vec())
    }

    pub fn path(&self) -> &Path {
        Path::new(OsStr::from_bytes(&self.0))
    }

    /// Checks that the path stays below the directory that it is relative to.
    pub fn is_below(&self) -> bool {
        let mut parts = self.path().components();
        !self.0.is_empty() && parts.all(|part| matches!(part, Component::Normal(_)))
    }
}

/// A pack (a repository object with data blocks) that a backup needs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pack {
    pub id: String,
    /// Size of the pack in the repository, in bytes.
    pub bytes: u64,
    /// Byte offset of the table of contents in this pack (a repository object with data blocks), if
    /// the backup needs that table.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub contents: Option<u64>,
    /// The other packs (repository objects with data blocks) that hold blocks of the file parts
    /// listed in this pack, by index in the manifest.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub needs: Vec<u32>,
}

/// Where a backed-up file part's block list is stored: the index of its pack (a repository object
/// with data blocks), and the part's index within that pack.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PackSlot(pub u32, pub u32);

/// Metadata of a data file, taken before a backup read it. If the next backup finds the same
/// values, the file has not been written since.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileStamp {
    /// `mtime` and `ctime` in nanoseconds.
    pub changed: (i64, i64),
    pub inode: u64,
}

/// Type of a manifest entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EntryKind {
    Directory,
    /// A symbolic link that is not a tablespace.
    Link(FilePath),
    File {
        bytes: u64,
        /// The file's parts in order. A part that was truncated away before it was read is `None`
        /// and stands for zeros.
        parts: Vec<Option<PackSlot>>,
        /// Metadata by which the next backup detects whether this file has changed. Recorded only
        /// if the file had been unmodified long enough to rule out a write in progress.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        seen: Option<FileStamp>,
    },
}

/// A file, directory or symbolic link in a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManifestEntry {
    /// Path relative to the data directory. Tablespace contents are below `pg_tblspc`.
    pub path: FilePath,
    /// Unix permission bits of the backed-up file or directory.
    pub mode: u32,
    pub kind: EntryKind,
}

impl ManifestEntry {
    /// Returns the size of a backed-up file, or 0 for a directory or symbolic link.
    pub fn bytes(&self) -> u64 {
        match self.kind {
            EntryKind::File { bytes, .. } => bytes,
            EntryKind::Directory | EntryKind::Link(_) => 0,
        }
    }
}

/// The summary and the file list of one backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Manifest {
    pub summary: BackupSummary,
    pub list: FileList,
}

/// The files of a backup, and the packs (repository objects) that hold their data.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileList {
    /// The content of `backup_label`.
    pub label: String,
    /// Permission bits of the data directory itself.
    pub mode: u32,
    /// Original tablespace locations, by OID.
    pub tablespaces: BTreeMap<u32, FilePath>,
    /// All packs (repository objects with data blocks) that the backup needs.
    pub packs: Vec<Pack>,
    /// All entries of the data directory, each directory before its contents.
    pub entries: Vec<ManifestEntry>,
}

/// Returns the object name of a backup's manifest.
fn name(id: &str) -> String {
    format!("backup/{id}")
}

fn list_name(id: &str) -> String {
    format!("backup/{id}@list")
}

fn damaged(id: &str, reason: impl ToString) -> Error {
    Error::Damaged { name: name(id), reason: reason.to_string() }
}

impl Manifest {
    /// Writes the manifest, which completes the backup.
    ///
    /// # Errors
    /// Too few repositories stored it.
    pub async fn create(&self, repositories: &Repositories, cipher: &Cipher) -> Result<(), Error> {
        let id = &self.summary.id;
        let json =
            |value: serde_json::Result<Vec<u8>>| value.expect("the manifest is serializable");
        let earlier = pack::systems(&self.list.packs);
        for system in &earlier {
            let shared = repositories.for_system(system).skip_unreachable();
            if shared.read(RETENTION_LOCK).await?.is_none() {
                shared.create(RETENTION_LOCK, Bytes::from_static(b"\n")).await?;
            }
        }
        let mut summary = if earlier.is_empty() { Vec::new() } else { SHARED_PACKS_NOTICE.into() };
        summary.extend(json(serde_json::to_vec(&self.summary)));
        let summary = cipher.encrypt(&name(id), &summary);
        let list = cipher.encrypt(&list_name(id), &json(serde_json::to_vec(&self.list)));
        let length = u32::try_from(summary.len()).expect("a summary is short");
        let object = [&length.to_le_bytes()[..], &summary, &list].concat();
        repositories.create(&name(id), Bytes::from(object)).await
    }

    /// Fails if all packs that the backup needs from an earlier system are gone, as when only its
    /// own prefix was copied. An unreachable repository may have them, so it is no error here.
    pub(crate) async fn require_shared_packs(
        &self,
        repositories: &Repositories,
    ) -> Result<(), Error> {
        for system in pack::systems(&self.list.packs) {
            let earlier = repositories.for_system(&system).retry_timeout(Duration::ZERO);
            let is_shared = |pack: &&Pack| pack::split_system(&pack.id).1 == Some(system.as_str());
            if earlier.list("pack", "").await.is_ok_and(|found| found.is_empty())
                && let Some(first) = self.list.packs.iter().find(is_shared)
            {
                let reason = format!(
                    "the backup uses blocks from before a major version upgrade, and the \
                     repositories have no directory {}/pack",
                    earlier.prefix()
                );
                return Err(Error::Damaged { name: pack::name(&first.id), reason });
            }
        }
        Ok(())
    }

    /// Reads a backup's manifest. Returns `None` if no repository has it.
    ///
    /// # Errors
    /// Its existence cannot be determined, or it cannot be read.
    pub async fn read(
        repositories: &Repositories,
        cipher: &Cipher,
        id: &str,
    ) -> Result<Option<Self>, Error> {
        Ok(read(repositories, cipher, id).await?.map(|(summary, list)| Self { summary, list }))
    }
}

/// Reads a backup's summary and file list from its manifest. Only the fields that the type `L`
/// declares are deserialized from the file list.
async fn read<L: DeserializeOwned>(
    repositories: &Repositories,
    cipher: &Cipher,
    id: &str,
) -> Result<Option<(BackupSummary, L)>, Error> {
    repositories.read_as(&name(id), None, |object| decrypt_manifest(cipher, id, &object)).await
}

fn decrypt_manifest<L: DeserializeOwned>(
    cipher: &Cipher,
    id: &str,
    object: &[u8],
) -> Result<(BackupSummary, L), Error> {
    let (summary, rest) = split(object).ok_or_else(|| damaged(id, "the object is truncated"))?;
    let summary = decrypt_summary(cipher, id, summary)?;
    let list = cipher.decrypt(&list_name(id), rest, LIST_BYTES_MAX)?;
    Ok((summary, serde_json::from_slice(&list).map_err(|error| damaged(id, error))?))
}

/// Decrypts and authenticates a whole backup manifest, and returns the packs (repository objects
/// with data blocks) that the backup needs.
pub(crate) fn decrypt_pack_list(
    cipher: &Cipher,
    id: &str,
    object: &[u8],
) -> Result<Vec<Pack>, Error> {
    decrypt_manifest(cipher, id, object).map(|(_, PackList { packs })| packs)
}

/// A backup manifest's list of packs (repository objects with data blocks), parsed without the file
/// entries, which make up nearly all of the manifest.
#[derive(Deserialize)]
struct PackList {
    packs: Vec<Pack>,
}

/// Splits a manifest object into the encrypted summary and the rest.
fn split(object: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = object.split_first_chunk::<4>()?;
    rest.split_at_checked(u32::from_le_bytes(*length) as usize)
}

fn decrypt_summary(cipher: &Cipher, id: &str, encrypted: &[u8]) -> Result<BackupSummary, Error> {
    let summary = cipher.decrypt(&name(id), encrypted, SUMMARY_BYTES_MAX)?;
    let summary = summary.strip_prefix(SHARED_PACKS_NOTICE).unwrap_or(&summary);
    serde_json::from_slice(summary).map_err(|error| damaged(id, error))
}

/// Returns the names of all objects that a backup needs, including its manifest, or `None` if no
/// repository has the backup.
///
/// # Errors
/// Its existence cannot be determined, or it cannot be read.
pub async fn required_objects(
    repositories: &Repositories,
    cipher: &Cipher,
    id: &str,
) -> Result<Option<Vec<String>>, Error> {
    let names = |(_, PackList { packs })| {
        packs.iter().map(|pack| pack::name(&pack.id)).chain([name(id)]).collect()
    };
    Ok(read(repositories, cipher, id).await?.map(names))
}

/// Returns an object that a backup needs and that no repository has with the right size, or `None`
/// if all exist.
///
/// # Errors
/// A repository cannot be listed, or the backup cannot be read.
pub async fn find_missing_object(
    repositories: &Repositories,
    cipher: &Cipher,
    id: &str,
) -> Result<Option<String>, Error> {
    let Some((_, PackList { packs })) = read(repositories, cipher, id).await? else {
        return Ok(Some(name(id)));
    };
    let stored =
        repositories.list("pack", "").await?.into_iter().map(|object| (object.name, object.bytes));
    let mut stored: BTreeMap<_, _> = stored.collect();
    for system in pack::systems(&packs) {
        let found = repositories.for_system(&system).list("pack", "").await?.into_iter();
        stored.extend(found.map(|object| (pack::qualify(&object.name, &system), object.bytes)));
    }
    let mut packs = packs.iter().map(|pack| (pack::name(&pack.id), pack.bytes));
    Ok(packs.find(|(name, bytes)| stored.get(name) != Some(bytes)).map(|(name, _)| name))
}

/// Lists the manifests of all backups, readable or not.
pub(crate) async fn list_manifests(repositories: &Repositories) -> Result<Vec<ObjectInfo>, Error> {
    let mut objects = repositories.list("backup", "").await?;
    objects.retain(|object| object.name != RETENTION_LOCK);
    Ok(objects)
}

/// The backups in the repositories.
#[derive(Debug, Default)]
pub struct BackupList {
    /// Readable backups, oldest first.
    pub readable: Vec<BackupSummary>,
    /// Errors of the backups whose manifests cannot be read. Which repository objects those backups
    /// need is unknown.
    pub unreadable: Vec<Error>,
}

impl BackupList {
    /// Returns the backup that finished last.
    pub fn newest(&self) -> Option<&BackupSummary> {
        self.readable.iter().max_by_key(|backup| backup.ended)
    }

    /// Reads the summaries of all backups, skipping any that are deleted meanwhile.
    ///
    /// # Errors
    /// The repositories cannot be listed or read.
    pub async fn read(repositories: &Repositories, cipher: &Cipher) -> Result<Self, Error> {
        let mut found = Self::default();
        let objects = match list_manifests(repositories).await {
            Ok(objects) => objects,
            // Repositories eventually have the same backups, so the reachable ones suffice.
            Err(error) => match repositories.reachable().await {
                Ok((reachable, _)) => list_manifests(&reachable).await?,
                Err(_) => return Err(error),
            },
        };
        let read = |object| async move { read_summary(repositories, cipher, &object).await };
        let mut summaries = stream::iter(objects).map(read).buffered(READ_CONCURRENCY);
        while let Some(summary) = summaries.next().await {
            match summary {
                Ok(Some(summary)) => found.readable.push(summary),
                Ok(None) => {}
                Err(error @ Error::Damaged { .. }) => found.unreadable.push(error),
                Err(error) => return Err(error),
            }
        }
        Ok(found)
    }
}

async fn read_summary(
    repositories: &Repositories,
    cipher: &Cipher,
    object: &ObjectInfo,
) -> Result<Option<BackupSummary>, Error> {
    let id = object.name.trim_start_matches("backup/");
    let open = |prefix: Bytes| match split(&prefix) {
        Some((summary, _)) => decrypt_summary(cipher, id, summary).map(Some),
        None => Ok(None),
    };
    let prefix = repositories
        .read_as(&object.name, Some(0..object.bytes.min(SUMMARY_PREFETCH_BYTES)), open)
        .await?;
    if let Some(Some(summary)) = prefix {
        return Ok(Some(summary));
    }
    // The summary is longer than the first read.
    let whole = |all| open(all)?.ok_or_else(|| damaged(id, "the object is truncated"));
    repositories.read_as(&object.name, None, whole).await
}
