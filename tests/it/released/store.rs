//! Tests that the Raft store of a released version opens completely and that a controller can start
//! from it.

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use quorate_config::read_peer_cache;
use quorate_domain::state::generation::Generation;
use quorate_domain::{CommandReply, ControlState};
use quorate_host::clock::BootClock;
use quorate_raft::storage::kv::{Keyspace, KvEngine};
use quorate_raft::storage::{offline, record};
use quorate_raft::types::Entry;
use quorate_raft::{Method, Options, Peer, Transport, TransportError};
use quorate_store::kv_rocks::KvRocks;
use quorate_store::rescue::receipt::Receipt;
use quorate_store::rescue::snapshot_file::SavedSnapshot;
use tempfile::TempDir;

use super::{FIRST, dir, first_difference, json, since, unpack};
use crate::raft_group::{Rt, SHORT_TIMEOUT, add, run, until};

/// Transport of a single-node group. Every call fails.
struct NoPeers;

impl Transport for NoPeers {
    async fn call(
        &self,
        _: &Peer,
        _: Method,
        _: Vec<u8>,
        _: Duration,
    ) -> Result<Vec<u8>, TransportError> {
        Err(TransportError::Unreachable("there is nobody".to_owned()))
    }
}

#[test]
fn a_controller_starts_from_a_released_store() {
    for archive in since(FIRST, "controller.tar.gz") {
        assert_eq!(start_controller_from(&archive), Generation::FIRST);
    }
}

#[test]
fn a_controller_starts_from_the_raft_snapshot_of_a_recovery() {
    for name in ["controller-snapshot.tar.gz", "controller-compressed.tar.gz"] {
        for archive in since("c8ca20c1", name) {
            assert!(start_controller_from(&archive) > Generation::FIRST);
        }
    }
}

/// Covers state that exists only during an operation.
#[test]
fn saved_snapshots_round_trip() {
    for archive in since("c8ca20c1", "states.tar.gz") {
        let temp_dir = TempDir::new().unwrap();
        unpack(&archive, temp_dir.path());
        let files: Vec<_> = std::fs::read_dir(temp_dir.path()).unwrap().collect();
        assert!(files.len() > 5, "{archive}");
        for file in files.into_iter().map(|entry| entry.unwrap().path()) {
            let saved = SavedSnapshot::load(&file).unwrap_or_else(|e| panic!("{e}"));
            assert_serializes_as_saved(&saved.state, &file);
        }
    }
}

/// Comparing parsed states would miss a field that is dropped, or added without a feature level.
fn assert_serializes_as_saved(state: &ControlState, snapshot: &Path) {
    let text = std::fs::read_to_string(snapshot).unwrap();
    let then = &json(text.split_once('\n').unwrap().1)["state"];
    let now = serde_json::to_value(state).unwrap();
    let differs = first_difference(then, &now, "").or_else(|| first_difference(&now, then, ""));
    assert_eq!(differs, None, "{}", snapshot.display());
}

/// A leader of this version sends the entries to followers of the released one.
fn assert_entries_round_trip(engine: &dyn KvEngine) {
    let visited = engine.range(Keyspace::Log, &[], None, &mut |key, raw| {
        let then: serde_json::Value = record::decode(Keyspace::Log, key, raw).unwrap();
        let entry: Entry = record::decode(Keyspace::Log, key, raw).unwrap();
        assert_eq!(serde_json::to_value(entry).unwrap(), then);
        ControlFlow::Continue(())
    });
    visited.unwrap();
}

/// Returns the generation of the store.
fn start_controller_from(archive: &str) -> Generation {
    eprintln!("-- {archive}");
    let temp_dir = TempDir::new().unwrap();
    unpack(archive, temp_dir.path());
    let peers = read_peer_cache(temp_dir.path()).unwrap();
    assert_eq!((peers.len(), peers[0].id, peers[0].name.as_str()), (1, 1, "n1"));

    // The released `hactl` saved this snapshot of the store.
    let saved = SavedSnapshot::load(&temp_dir.path().join("main.snapshot"))
        .unwrap_or_else(|e| panic!("{e}"));
    let engine = KvRocks::open(&temp_dir.path().join("raft")).unwrap_or_else(|e| panic!("{e}"));
    let engine: Arc<dyn KvEngine> = Arc::new(engine);
    let found = offline::read(&engine).unwrap_or_else(|e| panic!("{e}"));
    assert_eq!(found.state, saved.state, "the Raft log and snapshot produce a different state");
    assert_serializes_as_saved(&found.state, &temp_dir.path().join("main.snapshot"));
    assert_entries_round_trip(&*engine);
    assert_eq!((found.last, found.generation), ((saved.term, saved.index), saved.generation));
    assert_eq!((found.node_id, found.control_plane.as_str()), (1, saved.control_plane.as_str()));
    assert!(found.vote_term >= found.last.0);

    run(async {
        let options = Options::new(1, found.nodes.clone(), &found.control_plane);
        let clock = Arc::new(BootClock);
        let opened = quorate_raft::open::<Rt, _>(options, engine, NoPeers, clock).await;
        let node = opened.unwrap_or_else(|e| panic!("{e}")).start().await.unwrap();
        until("the node is the Raft leader", || node.role().get().established).await;
        assert!(node.metrics().term > found.vote_term, "the node must not reuse a term");
        assert_eq!(*node.applied().get().state, saved.state);
        let mut create = add();
        create.cluster = quorate_types::ClusterName::new("unreleased").unwrap();
        let reply = node.propose(create, SHORT_TIMEOUT).await.unwrap();
        assert!(matches!(reply, CommandReply::Applied { .. }), "{reply:?}");
        node.shutdown().await;
    });
    found.generation
}

#[test]
fn released_retirement_receipt_round_trips() {
    let text = std::fs::read(dir().join("retired.receipt")).unwrap();
    let receipt = Receipt::decode(&text).unwrap_or_else(|e| panic!("{e}"));
    assert_eq!((receipt.id, receipt.node.as_str()), (2, "n2"));
    assert_eq!(receipt.beneficiary.as_ref().map(|b| b.id), Some(1));
    assert_eq!(receipt.encode().unwrap(), text, "the receipt's encoding is unchanged");
}
