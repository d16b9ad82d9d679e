//! Format and storage of the Raft snapshot of the control plane state.
//!
//! An older snapshot never replaces a newer one. That could happen if a newer snapshot arrives from
//! the leader while a local one is being built, and the log before the newer one may already be
//! purged.

use std::io::{self, BufWriter};
use std::sync::{Arc, Mutex};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use openraft::AsyncRuntime;
use quorate_domain::ControlState;
use quorate_domain::state::feature_level::FeatureLevel;
use quorate_types::lock::MutexExt;
use serde::{Deserialize, Serialize};

use crate::fork::StoredChain;
use crate::storage::kv::{Batch, Error, Keyspace, KvEngine};
use crate::storage::log_store::submit_synced;
use crate::storage::log_tail::next_index;
use crate::storage::record;
use crate::types::{Snapshot, SnapshotMeta};

const KEY: &[u8] = b"snapshot";

/// First line of a Raft snapshot whose state uses features above the first feature level. Versions
/// that predate feature levels would ignore unknown fields and continue with a partial state.
/// Instead, they parse this line as the state, fail, and show its text in the error. Later versions
/// may change the text: any JSON string on its own line is accepted.
const LEVEL_HEADER: &str = "\"the control plane uses features that this version of hanode does not know: \
                    install the version that runs on the other nodes\"\n";

/// The fields of a snapshot that are parsed first, because the state may be from a later release.
#[derive(Deserialize)]
pub(crate) struct Preamble {
    #[serde(default)]
    pub(crate) level: FeatureLevel,
    #[serde(default)]
    pub(crate) chain: StoredChain,
}

#[derive(Serialize)]
struct ChainedState<'a, S> {
    #[serde(flatten)]
    state: S,
    #[serde(skip_serializing_if = "StoredChain::is_empty")]
    chain: &'a StoredChain,
}

/// Number of clusters from which the state is compressed. The Raft log waits while a snapshot is
/// written, and each cluster adds several kilobytes of repetitive JSON.
const COMPRESSED_CLUSTERS_MIN: usize = 64;
const COMPRESSION_LEVEL: i32 = 1;
/// The first bytes of a serialized [`CompressedState`].
const COMPRESSED_PREFIX: &[u8] = br#"{"zstd":"#;

/// A large state. It is still JSON, so that older versions can read its feature level.
#[derive(Serialize, Deserialize)]
struct CompressedState {
    /// The state's JSON, compressed and in Base64.
    zstd: String,
    level: FeatureLevel,
    /// Keeps this object from being parsed as a state without clusters.
    clusters: (),
}

impl CompressedState {
    fn new(state: &ControlState) -> io::Result<Self> {
        let mut writer = BufWriter::new(zstd::Encoder::new(Vec::new(), COMPRESSION_LEVEL)?);
        serde_json::to_writer(&mut writer, state)?;
        let compressed = writer.into_inner()?.finish()?;
        Ok(Self { zstd: BASE64_STANDARD.encode(compressed), level: state.level, clusters: () })
    }

    fn json(&self) -> io::Result<Vec<u8>> {
        zstd::decode_all(&BASE64_STANDARD.decode(&self.zstd).map_err(io::Error::other)?[..])
    }
}

pub(crate) fn encode_state(state: &ControlState, chain: &StoredChain) -> Result<Vec<u8>, Error> {
    let is_large = state.clusters.len() >= COMPRESSED_CLUSTERS_MIN;
    let text = if is_large && state.level >= FeatureLevel::THIRD {
        let failed = |e| Error::Io(format!("could not compress the snapshot: {e}"));
        record::encode(&ChainedState {
            state: CompressedState::new(state).map_err(failed)?,
            chain,
        })?
    } else {
        record::encode(&ChainedState { state, chain })?
    };
    Ok(if state.level.is_first() { text } else { [LEVEL_HEADER.as_bytes(), &text].concat() })
}

/// Returns the JSON of a serialized state, without the header line.
fn strip_header(data: &[u8]) -> &[u8] {
    let head = data.iter().position(|b| *b == b'\n').filter(|_| data.starts_with(b"\""));
    head.map_or(data, |end| &data[end + 1..])
}

pub(crate) fn decode_preamble(data: &[u8]) -> Result<Preamble, serde_json::Error> {
    serde_json::from_slice(strip_header(data))
}

pub(crate) fn decode_state(data: &[u8]) -> Result<ControlState, serde_json::Error> {
    if !is_compressed(data) {
        return serde_json::from_slice(strip_header(data));
    }
    let compressed: CompressedState = serde_json::from_slice(strip_header(data))?;
    serde_json::from_slice(&compressed.json().map_err(serde_json::Error::io)?)
}

pub(crate) fn is_compressed(data: &[u8]) -> bool {
    strip_header(data).starts_with(COMPRESSED_PREFIX)
}

/// Stores the single current snapshot. Clones share it.
#[derive(Clone)]
pub struct SnapshotStore {
    engine: Arc<dyn KvEngine>,
    /// Index of the first entry that the newest submitted snapshot does not cover.
    newest: Arc<Mutex<u64>>,
}

impl SnapshotStore {
    pub fn open(engine: Arc<dyn KvEngine>) -> Result<Self, Error> {
        let store = Self { engine, newest: Arc::default() };
        let covered = store.load()?.map_or(0, |s| next_index(s.meta.last_log_id));
        *store.newest.lock_unpoisoned() = covered;
        Ok(store)
    }

    /// Returns the index of the first entry that the newest snapshot does not cover.
    pub fn covered(&self) -> u64 {
        *self.newest.lock_unpoisoned()
    }

    pub fn load(&self) -> Result<Option<Snapshot>, Error> {
        let Some(raw) = self.engine.get(Keyspace::State, KEY)? else { return Ok(None) };
        let bytes = record::verify_checksum(Keyspace::State, KEY, &raw)?;
        let corrupt = |reason: String| Error::Corrupt { what: "snapshot".to_owned(), reason };
        let (meta, data) =
            split(bytes).ok_or_else(|| corrupt("the record is truncated".to_owned()))?;
        let meta: SnapshotMeta =
            serde_json::from_slice(meta).map_err(|e| corrupt(e.to_string()))?;
        Ok(Some(Snapshot { meta, snapshot: data.to_vec() }))
    }

    /// Stores the snapshot that `to_batch` encoded, and waits until it is durable. Does nothing if
    /// a newer one is stored.
    pub async fn save<RT: AsyncRuntime>(
        &self,
        meta: &SnapshotMeta,
        batch: Batch,
    ) -> Result<(), Error> {
        let done = {
            let mut newest = self.newest.lock_unpoisoned();
            if next_index(meta.last_log_id) < *newest {
                return Ok(());
            }
            *newest = next_index(meta.last_log_id);
            // Submit under the lock, because submission order is the order on disk.
            submit_synced::<RT>(&*self.engine, batch)
        };
        done.await.unwrap_or(Err(Error::Closed))
    }
}

/// Returns the write that replaces the stored snapshot. Copies and checksums all of `data`.
pub(crate) fn to_batch(meta: &SnapshotMeta, data: &[u8]) -> Result<Batch, Error> {
    let mut batch = Batch::new();
    put(&mut batch, meta, data)?;
    Ok(batch)
}

/// Adds a snapshot to `batch`, replacing the stored one.
pub(crate) fn put(batch: &mut Batch, meta: &SnapshotMeta, data: &[u8]) -> Result<(), Error> {
    batch.put(Keyspace::State, KEY, record::add_checksum(Keyspace::State, KEY, &join(meta, data)?));
    Ok(())
}

/// Encodes the metadata length, the metadata and the state, in this order.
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
    use quorate_domain::state::{ClusterSpec, ClusterState};
    use quorate_types::ClusterName;

    use super::*;

    #[test]
    fn older_versions_reject_a_state_with_newer_features() {
        let mut state = ControlState::default();
        let first = encode_state(&state, &StoredChain::default()).unwrap();
        assert_eq!(serde_json::from_slice::<ControlState>(&first).unwrap(), state);
        state.level = FeatureLevel::SECOND;
        let second = encode_state(&state, &StoredChain::default()).unwrap();
        // Parse it like a version that predates feature levels.
        let refused = serde_json::from_slice::<ControlState>(&second).unwrap_err().to_string();
        assert!(refused.contains("install the version that runs on the other nodes"), "{refused}");
        for data in [first, second] {
            let read = decode_state(&data).unwrap();
            assert_eq!(
                (
                    decode_preamble(&data).unwrap().level,
                    encode_state(&read, &StoredChain::default()).unwrap()
                ),
                (read.level, data)
            );
        }
    }

    #[test]
    fn large_state_is_compressed_once_all_nodes_can_read_that() {
        let mut state = ControlState { level: FeatureLevel::SECOND, ..ControlState::default() };
        let cluster = ClusterState::new(ClusterSpec::new(Vec::new()));
        let names = (0..500).map(|n| ClusterName::new(format!("c{n}")).unwrap());
        state.clusters.extend(names.map(|name| (name, cluster.clone().into())));
        let parse_as_released = |data| serde_json::from_slice::<ControlState>(strip_header(data));
        let plain = encode_state(&state, &StoredChain::default()).unwrap();
        assert!(parse_as_released(&plain).unwrap() == state);

        state.level = FeatureLevel::THIRD;
        let compressed = encode_state(&state, &StoredChain::default()).unwrap();
        assert!(compressed.len() < plain.len() / 10, "{} bytes", compressed.len());
        assert!(decode_state(&compressed).unwrap() == state);
        assert_eq!(decode_preamble(&compressed).unwrap().level, FeatureLevel::THIRD);
        assert!(parse_as_released(&compressed).is_err());

        let mut truncated = CompressedState::new(&state).unwrap();
        truncated.zstd.truncate(truncated.zstd.len() - 8);
        assert!(decode_state(&record::encode(&truncated).unwrap()).is_err());
    }

    #[test]
    fn level_is_readable_from_an_unparsable_state() {
        let later = b"\"another sentence\"\n{\"level\":7,\"clusters\":[\"in another form\"]}";
        assert_eq!(decode_preamble(later).unwrap().level, FeatureLevel(7));
        assert!(decode_state(later).is_err());
        for broken in [&b""[..], b"\"", b"\"\n", b"\"x\"", b"[]x"] {
            assert!(decode_state(broken).is_err());
        }
    }
}
