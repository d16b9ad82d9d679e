//! The complete list of one backup. It is written last: a backup without one is none.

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

/// Most bytes of a summary, and of a list, before compression.
const SUMMARY_BYTES_MAX: usize = 1 << 20;
const LIST_BYTES_MAX: usize = 1 << 30;
/// Enough for a summary in one reading.
const BEGIN: u64 = 16 << 10;
/// How many summaries are asked for at a time.
const ASKED: usize = 16;

/// What there is to know of a backup without its files.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary {
    /// Its name. Newer ones sort last.
    pub id: String,
    /// What it was called by whoever ordered it.
    pub label: String,
    /// The cluster's system identifier.
    pub system: SystemId,
    /// PostgreSQL's version, such as 150013.
    pub version: u32,
    /// Whether it was taken from a standby.
    pub standby: bool,
    /// The timeline that it began on.
    pub timeline: Timeline,
    /// The log is needed from here on.
    pub start: Lsn,
    /// The timeline that it ended on: another one where a standby followed a takeover.
    pub stop_timeline: Timeline,
    /// It is consistent from here on.
    pub stop: Lsn,
    /// When it began, by PostgreSQL's clock.
    pub began: WallMillis,
    /// When it ended. What was committed later can be reached from it.
    pub ended: WallMillis,
    /// Transactions from this one on began after it.
    pub next_xid: u64,
    /// Bytes of its files.
    pub data_bytes: u64,
    /// Bytes that it added to each site.
    pub new_bytes: u64,
    /// Pages whose checksum is wrong, the first few by name. It can be restored, and is no good backup.
    #[serde(default)]
    pub damaged: Vec<String>,
}

impl Summary {
    /// Whether all pages were as they should be.
    pub fn is_good(&self) -> bool {
        self.damaged.is_empty()
    }

    /// What is wrong with its pages and what to do about it, for people.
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

/// A name of a file. Most are text.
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
    /// Of this path.
    pub fn of(path: &Path) -> Self {
        Self(path.as_os_str().as_bytes().to_vec())
    }

    /// As a path.
    pub fn path(&self) -> &Path {
        Path::new(OsStr::from_bytes(&self.0))
    }

    /// Whether it leads to something below the directory that it is relative to.
    pub fn is_below(&self) -> bool {
        let mut parts = self.path().components();
        !self.0.is_empty() && parts.all(|part| matches!(part, Component::Normal(_)))
    }
}

/// A pack that a backup needs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pack {
    /// Its name.
    pub id: String,
    /// Its length.
    pub bytes: u64,
    /// Where its contents begin, where the backup needs those.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub contents: Option<u64>,
    /// The packs that its lists refer to, by their numbers in the manifest.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub needs: Vec<u32>,
}

/// Where the list of a part is: in which pack, and the how many-th there.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Place(pub u32, pub u32);

/// What a file was like before it was read: PostgreSQL has not written to one that is still like that.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seen {
    /// When its content and when anything of it changed last, in nanoseconds.
    pub changed: (i64, i64),
    /// Its number in its file system.
    pub inode: u64,
}

/// What an entry is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// A directory.
    Directory,
    /// A link that is no tablespace.
    Link(Name),
    /// A file.
    File {
        /// Its length.
        bytes: u64,
        /// Its parts in their order. One that the file had no more when it was read has none: zeroes.
        parts: Vec<Option<Place>>,
        /// What it was like, if it had not changed for long.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        seen: Option<Seen>,
    },
}

/// A file, a directory or a link.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Relative to the data directory; what is in a tablespace is below `pg_tblspc`.
    pub path: Name,
    /// Who may do what with it.
    pub mode: u32,
    /// What it is.
    pub kind: Kind,
}

impl Entry {
    /// How long it is, if it is a file.
    pub fn bytes(&self) -> u64 {
        match self.kind {
            Kind::File { bytes, .. } => bytes,
            Kind::Directory | Kind::Link(_) => 0,
        }
    }
}

/// The complete list of one backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Manifest {
    /// What there is to know without it.
    pub summary: Summary,
    /// The rest.
    pub list: List,
}

/// What a backup has.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct List {
    /// The content of `backup_label`.
    pub label: String,
    /// Who may do what with the data directory itself.
    pub mode: u32,
    /// Where tablespaces were, by their numbers.
    pub tablespaces: BTreeMap<u32, Name>,
    /// All packs that it needs.
    pub packs: Vec<Pack>,
    /// Everything in the data directory: directories before what is in them.
    pub entries: Vec<Entry>,
}

/// The name of a backup among objects.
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
    /// Writes it: from now on the backup is there.
    ///
    /// # Errors
    /// Too few sites have it.
    pub async fn create(&self, sites: &Sites, seal: &Seal) -> Result<(), Error> {
        let id = &self.summary.id;
        let json = |value: serde_json::Result<Vec<u8>>| value.expect("these types can be written");
        let summary = seal.close(&name(id), &json(serde_json::to_vec(&self.summary)));
        let list = seal.close(&list_name(id), &json(serde_json::to_vec(&self.list)));
        let length = u32::try_from(summary.len()).expect("a summary is short");
        let object = [&length.to_le_bytes()[..], &summary, &list].concat();
        sites.create(&name(id), Bytes::from(object)).await
    }

    /// Reads the one of this backup; `None` if no site has it.
    ///
    /// # Errors
    /// It is not known whether it is there, or it cannot be read.
    pub async fn read(sites: &Sites, seal: &Seal, id: &str) -> Result<Option<Self>, Error> {
        Ok(read(sites, seal, id).await?.map(|(summary, list)| Self { summary, list }))
    }
}

/// The summary of a backup, and as much of its list as `L` has.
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

/// A list without its files, which are nearly all of it.
#[derive(Deserialize)]
struct Packs {
    packs: Vec<Pack>,
}

/// A summary, and what comes after it.
fn split(object: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = object.split_first_chunk::<4>()?;
    rest.split_at_checked(u32::from_le_bytes(*length) as usize)
}

fn open_summary(seal: &Seal, id: &str, sealed: &[u8]) -> Result<Summary, Error> {
    let summary = seal.open(&name(id), sealed, SUMMARY_BYTES_MAX)?;
    serde_json::from_slice(&summary).map_err(|error| damaged(id, error))
}

/// The names of all objects that a backup needs, itself among them; `None` if no site has it.
///
/// # Errors
/// It is not known whether it is there, or it cannot be read.
pub async fn needs(sites: &Sites, seal: &Seal, id: &str) -> Result<Option<Vec<String>>, Error> {
    let names = |(_, Packs { packs })| {
        packs.iter().map(|pack| pack::name(&pack.id)).chain([name(id)]).collect()
    };
    Ok(read(sites, seal, id).await?.map(names))
}

/// An object that a backup needs, and that no site has as it was written; `None` if all are there.
///
/// # Errors
/// Not every site says what it has, or the backup cannot be read.
pub async fn lacks(sites: &Sites, seal: &Seal, id: &str) -> Result<Option<String>, Error> {
    let Some((_, Packs { packs })) = read(sites, seal, id).await? else {
        return Ok(Some(name(id)));
    };
    let there = sites.list("pack", "").await?.into_iter().map(|object| (object.name, object.bytes));
    let there: BTreeMap<_, _> = there.collect();
    let mut packs = packs.iter().map(|pack| (pack::name(&pack.id), pack.bytes));
    Ok(packs.find(|(name, bytes)| there.get(name) != Some(bytes)).map(|(name, _)| name))
}

/// The backups that are there.
#[derive(Debug, Default)]
pub struct Backups {
    /// Those that can be read, oldest first.
    pub readable: Vec<Summary>,
    /// Why others cannot. What they need is not known.
    pub unreadable: Vec<Error>,
}

impl Backups {
    /// The one that ended last.
    pub fn newest(&self) -> Option<&Summary> {
        self.readable.iter().max_by_key(|backup| backup.ended)
    }

    /// Reads the summaries of all. One that is removed meanwhile is none.
    ///
    /// # Errors
    /// It is not known what is there.
    pub async fn read(sites: &Sites, seal: &Seal) -> Result<Self, Error> {
        let mut found = Self::default();
        let objects = match sites.list("backup", "").await {
            Ok(objects) => objects,
            // Two sites have the same backups sooner or later.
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
    // It is longer than most.
    let whole = |all| open(all)?.ok_or_else(|| damaged(id, "it is too short"));
    sites.read_as(&object.name, None, whole).await
}
