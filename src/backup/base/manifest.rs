//! The backup manifest: the complete list of a backup's files and packs. It is written last, and a
//! backup does not exist without it.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Component, Path};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use quorate_types::{Lsn, SystemId, Timeline, WallMillis};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::pack;
use crate::{Error, Object, Seal, Sites};

/// Maximum uncompressed sizes of a summary and of a file list.
const SUMMARY_BYTES_MAX: usize = 1 << 20;
const LIST_BYTES_MAX: usize = 1 << 30;
/// Size of the first read of a manifest, which usually covers the summary.
const BEGIN: u64 = 16 << 10;
/// Number of summaries that are read concurrently.
const ASKED: usize = 16;

/// Metadata of a backup, without its file list.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary {
    /// Backup ID. Newer IDs sort last.
    pub id: String,
    /// Label given by the requester.
    pub label: String,
    /// The cluster's system identifier.
    pub system: SystemId,
    /// PostgreSQL's version, such as 150013.
    pub version: u32,
    /// Whether the backup was taken from a standby.
    pub standby: bool,
    /// Timeline at the start of the backup.
    pub timeline: Timeline,
    /// First LSN that a restore needs.
    pub start: Lsn,
    /// Timeline at the end of the backup. It differs if a standby followed a failover.
    pub stop_timeline: Timeline,
    /// LSN from which the backup is consistent.
    pub stop: Lsn,
    /// Start time, by PostgreSQL's clock.
    pub began: WallMillis,
    /// End time. Later commits can be recovered from this backup.
    pub ended: WallMillis,
    /// First transaction ID assigned after the backup.
    pub next_xid: u64,
    /// Total size of the files.
    pub data_bytes: u64,
    /// Bytes that the backup added to each repository.
    pub new_bytes: u64,
    /// The first few pages with a wrong checksum. Such a backup can be restored, but does not count
    /// as good.
    #[serde(default)]
    pub damaged: Vec<String>,
}

impl Summary {
    /// Checks that no page had a wrong checksum.
    pub fn is_good(&self) -> bool {
        self.damaged.is_empty()
    }

    /// Describes the checksum failures and the remedy, for display.
    pub fn damage(&self) -> Option<String> {
        const NAMED: usize = 3;
        let pages = self.damaged.iter().take(NAMED).cloned().reduce(|a, b| format!("{a}, {b}"))?;
        let more = if self.damaged.len() > NAMED { " and more" } else { "" };
        let member = self.label.strip_prefix("quorate ").unwrap_or(&self.label);
        Some(format!(
            "backup {} of member {member} has wrong checksums in {pages}{more}: look at the disk of that member, give \
             it new data with `hactl reinit`, and take another backup",
            self.id
        ))
    }
}

/// A file path as raw bytes. Serialized as text if it is valid UTF-8.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(from = "Written", into = "Written")]
pub struct Name(pub Vec<u8>);

#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum Written {
    Text(String),
    Bytes(Vec<u8>),
}

impl From<Written> for Name {
    fn from(written: Written) -> Self {
        match written {
            Written::Text(text) => Self(text.into_bytes()),
            Written::Bytes(bytes) => Self(bytes),
        }
    }
}

impl From<Name> for Written {
    fn from(name: Name) -> Self {
        String::from_utf8(name.0).map_or_else(|e| Self::Bytes(e.into_bytes()), Self::Text)
    }
}

impl Name {
    pub fn of(path: &Path) -> Self {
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

/// A pack that a backup needs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pack {
    pub id: String,
    /// Size of the pack object.
    pub bytes: u64,
    /// Offset of the table of contents, if the backup needs it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub contents: Option<u64>,
    /// The packs that its block lists refer to, by index in the manifest.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub needs: Vec<u32>,
}

/// Location of a part's block list: the pack index and the part index within that pack.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Place(pub u32, pub u32);

/// File metadata taken before the file was read. A file with the same values has not been written
/// since.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seen {
    /// `mtime` and `ctime` in nanoseconds.
    pub changed: (i64, i64),
    pub inode: u64,
}

/// Type of a manifest entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    Directory,
    /// A symbolic link that is not a tablespace.
    Link(Name),
    File {
        bytes: u64,
        /// The file's parts in order. A part that was truncated away before it was read is `None`
        /// and stands for zeros.
        parts: Vec<Option<Place>>,
        /// Metadata for change detection, if the file had been unmodified for long enough.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        seen: Option<Seen>,
    },
}

/// A file, directory or symbolic link in a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Path relative to the data directory. Tablespace contents are below `pg_tblspc`.
    pub path: Name,
    /// Permission bits.
    pub mode: u32,
    pub kind: Kind,
}

impl Entry {
    /// Returns the file size, or 0 for other entries.
    pub fn bytes(&self) -> u64 {
        match self.kind {
            Kind::File { bytes, .. } => bytes,
            Kind::Directory | Kind::Link(_) => 0,
        }
    }
}

/// The summary and the file list of one backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Manifest {
    pub summary: Summary,
    pub list: List,
}

/// The files and packs of a backup.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct List {
    /// The content of `backup_label`.
    pub label: String,
    /// Permission bits of the data directory itself.
    pub mode: u32,
    /// Original tablespace locations, by OID.
    pub tablespaces: BTreeMap<u32, Name>,
    /// All packs that the backup needs.
    pub packs: Vec<Pack>,
    /// All entries of the data directory, each directory before its contents.
    pub entries: Vec<Entry>,
}

/// Returns the object name of a backup's manifest.
fn name(id: &str) -> String {
    format!("backup/{id}")
}

fn list_name(id: &str) -> String {
    format!("backup/{id}@list")
}

fn damaged(id: &str, why: impl ToString) -> Error {
    Error::Damaged { name: name(id), why: why.to_string() }
}

impl Manifest {
    /// Writes the manifest, which completes the backup.
    ///
    /// # Errors
    /// Too few repositories stored it.
    pub async fn create(&self, sites: &Sites, seal: &Seal) -> Result<(), Error> {
        let id = &self.summary.id;
        let json = |value: serde_json::Result<Vec<u8>>| value.expect("these types can be written");
        let summary = seal.close(&name(id), &json(serde_json::to_vec(&self.summary)));
        let list = seal.close(&list_name(id), &json(serde_json::to_vec(&self.list)));
        let length = u32::try_from(summary.len()).expect("a summary is short");
        let object = [&length.to_le_bytes()[..], &summary, &list].concat();
        sites.create(&name(id), Bytes::from(object)).await
    }

    /// Reads a backup's manifest. Returns `None` if no repository has it.
    ///
    /// # Errors
    /// Its existence cannot be determined, or it cannot be read.
    pub async fn read(sites: &Sites, seal: &Seal, id: &str) -> Result<Option<Self>, Error> {
        Ok(read(sites, seal, id).await?.map(|(summary, list)| Self { summary, list }))
    }
}

/// Reads a backup's summary and the fields of its file list that `L` declares.
async fn read<L: DeserializeOwned>(
    sites: &Sites,
    seal: &Seal,
    id: &str,
) -> Result<Option<(Summary, L)>, Error> {
    sites.read_as(&name(id), None, |object| open(seal, id, &object)).await
}

fn open<L: DeserializeOwned>(seal: &Seal, id: &str, object: &[u8]) -> Result<(Summary, L), Error> {
    let (summary, rest) = split(object).ok_or_else(|| damaged(id, "it is too short"))?;
    let summary = open_summary(seal, id, summary)?;
    let list = seal.open(&list_name(id), rest, LIST_BYTES_MAX)?;
    Ok((summary, serde_json::from_slice(&list).map_err(|error| damaged(id, error))?))
}

/// Authenticates a whole manifest, and returns the packs that it needs.
pub(crate) fn open_packs(seal: &Seal, id: &str, object: &[u8]) -> Result<Vec<Pack>, Error> {
    open(seal, id, object).map(|(_, Packs { packs })| packs)
}

/// The file list without its entries, which make up nearly all of it.
#[derive(Deserialize)]
struct Packs {
    packs: Vec<Pack>,
}

/// Splits a manifest object into the encrypted summary and the rest.
fn split(object: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = object.split_first_chunk::<4>()?;
    rest.split_at_checked(u32::from_le_bytes(*length) as usize)
}

fn open_summary(seal: &Seal, id: &str, sealed: &[u8]) -> Result<Summary, Error> {
    let summary = seal.open(&name(id), sealed, SUMMARY_BYTES_MAX)?;
    serde_json::from_slice(&summary).map_err(|error| damaged(id, error))
}

/// Returns the names of all objects that a backup needs, including its manifest, or `None` if no
/// repository has the backup.
///
/// # Errors
/// Its existence cannot be determined, or it cannot be read.
pub async fn needs(sites: &Sites, seal: &Seal, id: &str) -> Result<Option<Vec<String>>, Error> {
    let names = |(_, Packs { packs })| {
        packs.iter().map(|pack| pack::name(&pack.id)).chain([name(id)]).collect()
    };
    Ok(read(sites, seal, id).await?.map(names))
}

/// Returns an object that a backup needs and that no repository has with the right size, or `None`
/// if all exist.
///
/// # Errors
/// A repository cannot be listed, or the backup cannot be read.
pub async fn lacks(sites: &Sites, seal: &Seal, id: &str) -> Result<Option<String>, Error> {
    let Some((_, Packs { packs })) = read(sites, seal, id).await? else {
        return Ok(Some(name(id)));
    };
    let there = sites.list("pack", "").await?.into_iter().map(|object| (object.name, object.bytes));
    let there: BTreeMap<_, _> = there.collect();
    let mut packs = packs.iter().map(|pack| (pack::name(&pack.id), pack.bytes));
    Ok(packs.find(|(name, bytes)| there.get(name) != Some(bytes)).map(|(name, _)| name))
}

/// The backups in the repositories.
#[derive(Debug, Default)]
pub struct Backups {
    /// Readable backups, oldest first.
    pub readable: Vec<Summary>,
    /// Errors of the unreadable backups. The objects that they need are unknown.
    pub unreadable: Vec<Error>,
}

impl Backups {
    /// Returns the backup that finished last.
    pub fn newest(&self) -> Option<&Summary> {
        self.readable.iter().max_by_key(|backup| backup.ended)
    }

    /// Reads the summaries of all backups, skipping any that are deleted meanwhile.
    ///
    /// # Errors
    /// The repositories cannot be listed or read.
    pub async fn read(sites: &Sites, seal: &Seal) -> Result<Self, Error> {
        let mut found = Self::default();
        let objects = match sites.list("backup", "").await {
            Ok(objects) => objects,
            // Repositories eventually have the same backups, so the reachable ones suffice.
            Err(error) => match sites.answering().await {
                Ok((answering, _)) => answering.list("backup", "").await?,
                Err(_) => return Err(error),
            },
        };
        let read = |object| async move { read_summary(sites, seal, &object).await };
        let mut summaries = stream::iter(objects).map(read).buffered(ASKED);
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
    sites: &Sites,
    seal: &Seal,
    object: &Object,
) -> Result<Option<Summary>, Error> {
    let id = object.name.trim_start_matches("backup/");
    let open = |begin: Bytes| match split(&begin) {
        Some((summary, _)) => open_summary(seal, id, summary).map(Some),
        None => Ok(None),
    };
    let begin = sites.read_as(&object.name, Some(0..object.bytes.min(BEGIN)), open).await?;
    if let Some(Some(summary)) = begin {
        return Ok(Some(summary));
    }
    // The summary is longer than the first read.
    let whole = |all| open(all)?.ok_or_else(|| damaged(id, "it is too short"));
    sites.read_as(&object.name, None, whole).await
}
