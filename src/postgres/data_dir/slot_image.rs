//! The files of a logical replication slot, and their installation in a stopped standby.
//!
//! PostgreSQL reads `pg_replslot` only at startup, and does not start if a file there is damaged.

use std::collections::BTreeMap;
use std::path::Path;

use quorate_host::fs;
use quorate_types::Lsn;

use crate::files;
use crate::process::os_user::OsUser;

/// Directory of the files that decoding needs after a catalog table was rewritten.
pub(crate) const MAPPINGS_DIR: &str = "pg_logical/mappings";
const SNAPSHOTS_DIR: &str = "pg_logical/snapshots";
const SLOTS_DIR: &str = "pg_replslot";

// The layout of `ReplicationSlotOnDisk`. These fields have not moved since version 13.
const SLOT_MAGIC: u32 = 0x0105_1CA1;
const CHECKSUM_AT: usize = 4;
const CHECKSUMMED_FROM: usize = 8;
const LENGTH_AT: usize = 12;
const NAME_AT: usize = 16;
const DATABASE_AT: usize = 80;
const PERSISTENCY_AT: usize = 84;
const RESTART_AT: usize = 96;
const CONFIRMED_AT: usize = 112;
/// From version 17.
const SYNCED_AT: usize = 193;

/// Returns the path, within the data directory, of the decoding snapshot at `lsn`.
pub(crate) fn snapshot_path(lsn: Lsn) -> String {
    format!("{SNAPSHOTS_DIR}/{:X}-{:X}.snap", lsn.0 >> 32, lsn.0 & u64::from(u32::MAX))
}

/// The state file of a logical slot, and the other files that decoding from it needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SlotImage {
    name: String,
    pub database_oid: u32,
    pub restart: Lsn,
    pub confirmed: Lsn,
    state: Vec<u8>,
    /// By path within the data directory.
    files: BTreeMap<String, Vec<u8>>,
}

impl SlotImage {
    /// Returns `None` unless `state` is the intact state of the persistent logical slot `name`, and
    /// all `files` are snapshots or mappings.
    pub fn new(name: &str, state: Vec<u8>, files: BTreeMap<String, Vec<u8>>) -> Option<Self> {
        let word = |at: usize| Some(u32::from_ne_bytes(*state.get(at..)?.first_chunk()?));
        let lsn = |at: usize| Some(Lsn(u64::from_ne_bytes(*state.get(at..)?.first_chunk()?)));
        let (restart, confirmed) = (lsn(RESTART_AT)?, lsn(CONFIRMED_AT)?);
        let database_oid = word(DATABASE_AT)?;
        let stored_name = state.get(NAME_AT..DATABASE_AT)?.split(|byte| *byte == 0).next()?;
        let is_logical_file = |path: &String| {
            path.rsplit_once('/').is_some_and(|(dir, file)| {
                [SNAPSHOTS_DIR, MAPPINGS_DIR].contains(&dir) && is_file_name(file)
            })
        };
        let is_valid = word(0)? == SLOT_MAGIC
            && word(CHECKSUM_AT)? == crc32c::crc32c(state.get(CHECKSUMMED_FROM..)?)
            && usize::try_from(word(LENGTH_AT)?).ok()? == state.len() - NAME_AT
            && word(PERSISTENCY_AT)? == 0
            && stored_name == name.as_bytes()
            && database_oid != 0
            && Lsn(0) < restart
            && restart <= confirmed
            && is_file_name(name)
            && files.keys().all(is_logical_file);
        let name = name.to_owned();
        is_valid.then_some(Self { name, database_oid, restart, confirmed, state, files })
    }

    /// Writes the slot into the data directory of a stopped server. Returns `false`, without a
    /// change, if a slot has its name or the server would have more than `slots_max`.
    pub fn install(
        &self,
        pgdata: &Path,
        user: &OsUser,
        slots_max: usize,
    ) -> Result<bool, files::Error> {
        let slots = pgdata.join(SLOTS_DIR);
        let listed = fs::read_dir(&slots).map_err(|e| files::Error::new("list", &slots, e))?;
        let target = slots.join(&self.name);
        if listed.count() >= slots_max || files::exists(&target)? {
            return Ok(false);
        }
        // PostgreSQL's own user writes, so that no link in the data directory leads elsewhere.
        files::as_user(user, pgdata, || {
            for (path, content) in &self.files {
                let path = pgdata.join(path);
                if !files::exists(&path)? {
                    files::write_atomic(&path, content, 0o600, user)?;
                }
            }
            // At startup, PostgreSQL removes a directory with this suffix.
            let partial = slots.join(format!("{}.tmp", self.name));
            files::ensure_dir(&partial, 0o700, user)?;
            files::write_atomic(&partial.join("state"), &self.state, 0o600, user)?;
            files::rename(&partial, &target)?;
            Ok(true)
        })
    }
}

/// Reads the state of the logical slots of a stopped server. A slot has no image if it is damaged or
/// invalidated.
pub fn read_logical_slots(pgdata: &Path) -> Result<Vec<(String, Option<SlotImage>)>, files::Error> {
    let with_image = |(name, state): (String, Vec<u8>)| {
        let image = SlotImage::new(&name, state, BTreeMap::new());
        (name, image)
    };
    Ok(read_states(pgdata, |state| !is_physical(state))?.into_iter().map(with_image).collect())
}

/// Lists the logical slots that a stopped server, of version 17 or later, has synchronized from a primary.
pub fn list_synced_slots(pgdata: &Path) -> Result<Vec<String>, files::Error> {
    let is_synced = |state: &[u8]| !is_physical(state) && state.get(SYNCED_AT) == Some(&1);
    Ok(read_states(pgdata, is_synced)?.into_keys().collect())
}

/// Lists the physical slots of a stopped server.
pub fn list_physical_slots(pgdata: &Path) -> Result<Vec<String>, files::Error> {
    Ok(read_states(pgdata, is_physical)?.into_keys().collect())
}

fn is_physical(state: &[u8]) -> bool {
    state.get(DATABASE_AT..PERSISTENCY_AT).is_some_and(|oid| oid == [0; 4])
}

/// Returns the wanted state files by the name of their slot.
fn read_states(
    pgdata: &Path,
    is_wanted: fn(&[u8]) -> bool,
) -> Result<BTreeMap<String, Vec<u8>>, files::Error> {
    let dir = pgdata.join(SLOTS_DIR);
    let failed = |error| files::Error::new("list", &dir, error);
    let mut slots = BTreeMap::new();
    for entry in fs::read_dir(&dir).map_err(failed)? {
        let path = entry.map_err(failed)?.path();
        // PostgreSQL ignores or removes other entries at startup.
        if !path.is_dir() || path.extension().is_some() {
            continue;
        }
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let state = files::read_if_exists(&path.join("state"))?.unwrap_or_default();
        if is_wanted(&state) {
            slots.insert(name, state);
        }
    }
    Ok(slots)
}

/// Removes a slot from the data directory of a stopped server, if it exists.
pub fn remove_slot(pgdata: &Path, user: &OsUser, name: &str) -> Result<(), files::Error> {
    let slot = pgdata.join(SLOTS_DIR).join(name);
    if !is_file_name(name) || !files::exists(&slot)? {
        return Ok(());
    }
    // PostgreSQL removes the rest at startup.
    files::as_user(user, pgdata, || files::rename(&slot, &slot.with_extension("tmp")))
}

fn is_file_name(name: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte);
    !name.is_empty() && !name.starts_with('.') && name.bytes().all(is_plain)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state(change: impl FnOnce(&mut [u8])) -> Vec<u8> {
        let mut state = vec![0; 200];
        let mut put = |at: usize, bytes: &[u8]| state[at..at + bytes.len()].copy_from_slice(bytes);
        put(0, &SLOT_MAGIC.to_ne_bytes());
        put(LENGTH_AT, &184u32.to_ne_bytes());
        put(NAME_AT, b"app");
        put(DATABASE_AT, &5u32.to_ne_bytes());
        put(RESTART_AT, &100u64.to_ne_bytes());
        put(CONFIRMED_AT, &200u64.to_ne_bytes());
        change(&mut state);
        let checksum = crc32c::crc32c(&state[CHECKSUMMED_FROM..]);
        state[CHECKSUM_AT..CHECKSUMMED_FROM].copy_from_slice(&checksum.to_ne_bytes());
        state
    }

    #[test]
    fn only_an_intact_persistent_slot_is_accepted() {
        let parse = |name, state| SlotImage::new(name, state, BTreeMap::new());
        let image = parse("app", state(|_| {})).unwrap();
        assert_eq!((image.database_oid, image.restart, image.confirmed), (5, Lsn(100), Lsn(200)));
        assert_eq!(parse("other", state(|_| {})), None);
        assert_eq!(parse("app", state(|state| state[PERSISTENCY_AT] = 1)), None);
        for at in 0..200 {
            let mut damaged = state(|_| {});
            assert_eq!(parse("app", damaged[..at].to_vec()), None, "{at}");
            damaged[at] ^= 1;
            assert_eq!(parse("app", damaged), None, "{at}");
        }
    }

    #[test]
    fn only_snapshots_and_mappings_come_with_a_slot() {
        let accepts = |path: &str| {
            SlotImage::new("app", state(|_| {}), [(path.to_owned(), Vec::new())].into()).is_some()
        };
        assert_eq!(snapshot_path(Lsn(0x1_0000_0A28)), "pg_logical/snapshots/1-A28.snap");
        assert!(accepts(&snapshot_path(Lsn(100))));
        assert!(accepts("pg_logical/mappings/map-5-4eb-0_1A-2d-2e"));
        assert!(!accepts("postgresql.conf") && !accepts("pg_logical/mappings/.."));
    }
}
