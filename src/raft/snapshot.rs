//! The snapshot: the state of the control plane on disk, and on its way to a peer.
//!
//! Owns its format and the rule that a newer one is never replaced by an older one: a snapshot
//! that is being built while a newer one arrives from the leader comes too late, and the log
//! before the newer one may already be gone.

use std::sync::{Arc, Mutex, PoisonError};

use openraft::AsyncRuntime;
use quorate_domain::ControlState;
use quorate_domain::level::Level;
use serde::Deserialize;

use crate::kv::{Batch, Error, KvEngine, Space};
use crate::log_store::submit_synced;
use crate::log_tail::next;
use crate::record;
use crate::types::{Snapshot, SnapshotMeta};

const KEY: &[u8] = b"snapshot";

/// Stands before a state whose level is not the first. Versions from before there were levels read a
/// state without what they do not know, and would go on with half of it. They take this line for the
/// state, refuse it, and say what it says. Later versions may say something else: it is a JSON string
/// in a line of its own.
const HEAD: &str = "\"the control plane uses features that this version of hanode does not know: \
                    install the version that runs on the other nodes\"\n";

/// What is read of a state before the rest, which may be of a later version.
#[derive(Deserialize)]
struct Leveled {
    #[serde(default)]
    level: Level,
}

/// Serialises a state.
pub(super) fn encode_state(state: &ControlState) -> Result<Vec<u8>, Error> {
    let text = record::encode(state)?;
    Ok(if state.level.is_first() { text } else { [HEAD.as_bytes(), &text].concat() })
}

/// The JSON of a serialised state.
fn text(data: &[u8]) -> &[u8] {
    let head = data.iter().position(|b| *b == b'\n').filter(|_| data.starts_with(b"\""));
    head.map_or(data, |end| &data[end + 1..])
}

/// The level of a serialised state. It can be read where the state cannot.
pub(super) fn level_of(data: &[u8]) -> Result<Level, serde_json::Error> {
    Ok(serde_json::from_slice::<Leveled>(text(data))?.level)
}

/// Reads a serialised state.
pub(super) fn decode_state(data: &[u8]) -> Result<ControlState, serde_json::Error> {
    serde_json::from_slice(text(data))
}

/// The place of the one snapshot. Clones share it.
#[derive(Clone)]
pub struct SnapshotStore {
    engine: Arc<dyn KvEngine>,
    /// One more than the index that the newest submitted snapshot covers.
    newest: Arc<Mutex<u64>>,
}

impl SnapshotStore {
    /// The place on `engine`.
    pub fn open(engine: Arc<dyn KvEngine>) -> Result<Self, Error> {
        let store = Self { engine, newest: Arc::default() };
        let covered = store.load()?.map_or(0, |s| next(s.meta.last_log_id));
        *store.newest.lock().unwrap_or_else(PoisonError::into_inner) = covered;
        Ok(store)
    }

    /// One more than the index up to which the newest snapshot covers the log.
    pub fn covered(&self) -> u64 {
        *self.newest.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The stored snapshot.
    pub fn load(&self) -> Result<Option<Snapshot>, Error> {
        let Some(raw) = self.engine.get(Space::State, KEY)? else { return Ok(None) };
        let bytes = record::unseal(Space::State, KEY, &raw)?;
        let corrupt = |reason: String| Error::Corrupt { what: "snapshot".to_owned(), reason };
        let (meta, data) = split(bytes).ok_or_else(|| corrupt("it is too short".to_owned()))?;
        let meta: SnapshotMeta =
            serde_json::from_slice(meta).map_err(|e| corrupt(e.to_string()))?;
        Ok(Some(Snapshot { meta, snapshot: data.to_vec() }))
    }

    /// Stores a snapshot and waits until it is on disk. Does nothing where a newer one is stored.
    pub async fn save<RT: AsyncRuntime>(
        &self,
        meta: &SnapshotMeta,
        data: &[u8],
    ) -> Result<(), Error> {
        let mut batch = Batch::new();
        put(&mut batch, meta, data)?;
        let done = {
            let mut newest = self.newest.lock().unwrap_or_else(PoisonError::into_inner);
            if next(meta.last_log_id) < *newest {
                return Ok(());
            }
            *newest = next(meta.last_log_id);
            // Submitted under the lock: the order of submission is the order on disk.
            submit_synced::<RT>(&*self.engine, batch)
        };
        done.await.unwrap_or(Err(Error::Closed))
    }
}

/// Adds a snapshot to `batch`, in place of whatever is stored.
pub(super) fn put(batch: &mut Batch, meta: &SnapshotMeta, data: &[u8]) -> Result<(), Error> {
    batch.put(Space::State, KEY, record::seal(Space::State, KEY, &join(meta, data)?));
    Ok(())
}

/// Length of the description, description, state.
fn join(meta: &SnapshotMeta, data: &[u8]) -> Result<Vec<u8>, Error> {
    let meta = record::encode(meta)?;
    let length = u32::try_from(meta.len()).map_err(|e| Error::Io(e.to_string()))?;
    let mut bytes = Vec::with_capacity(4 + meta.len() + data.len());
    bytes.extend_from_slice(&length.to_le_bytes());
    bytes.extend_from_slice(&meta);
    bytes.extend_from_slice(data);
    Ok(bytes)
}

fn split(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_first_chunk::<4>()?;
    rest.split_at_checked(usize::try_from(u32::from_le_bytes(*length)).ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn older_versions_refuse_a_state_that_they_would_read_half() {
        let mut state = ControlState::default();
        let first = encode_state(&state).unwrap();
        assert_eq!(serde_json::from_slice::<ControlState>(&first).unwrap(), state);
        state.level = Level::SECOND;
        let second = encode_state(&state).unwrap();
        // As versions from before there were levels read it.
        let refused = serde_json::from_slice::<ControlState>(&second).unwrap_err().to_string();
        assert!(refused.contains("install the version that runs on the other nodes"), "{refused}");
        for data in [first, second] {
            let read = decode_state(&data).unwrap();
            assert_eq!(
                (level_of(&data).unwrap(), encode_state(&read).unwrap()),
                (read.level, data)
            );
        }
    }

    #[test]
    fn the_level_of_a_state_that_is_not_understood_is_known() {
        let later = b"\"another sentence\"\n{\"level\":7,\"clusters\":[\"in another form\"]}";
        assert_eq!(level_of(later).unwrap(), Level(7));
        assert!(decode_state(later).is_err());
        for broken in [&b""[..], b"\"", b"\"\n", b"\"x\"", b"[]x"] {
            assert!(decode_state(broken).is_err());
        }
    }
}
