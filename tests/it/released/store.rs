//! Tests that the Raft store of a released version opens completely and that a controller can start
//! from it.

use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use quorate_config::read_peer_cache;
use quorate_domain::CommandReply;
use quorate_domain::state::generation::Generation;
use quorate_host::clock::BootClock;
use quorate_raft::storage::kv::KvEngine;
use quorate_raft::storage::offline;
use quorate_raft::{Method, Options, Peer, Transport, TransportError};
use quorate_store::kv_rocks::KvRocks;
use quorate_store::rescue::receipt::Receipt;
use quorate_store::rescue::snapshot_file::SavedSnapshot;
use tempfile::TempDir;

use super::{dir, first_difference, json};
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
    start_controller_from("controller.tar.gz");
}

#[test]
fn a_controller_starts_from_the_store_of_b3ad1af() {
    start_controller_from("b3ad1af/controller.tar.gz");
}

fn start_controller_from(archive: &str) {
    let temp_dir = TempDir::new().unwrap();
    let unpack = ["-xzf".into(), dir().join(archive), "-C".into(), temp_dir.path().into()];
    assert!(Command::new("tar").args(unpack).status().expect("tar").success());
    let peers = read_peer_cache(temp_dir.path()).unwrap();
    assert_eq!((peers.len(), peers[0].id, peers[0].name.as_str()), (1, 1, "n1"));

    // The released `hactl` saved this snapshot of the store.
    let saved = SavedSnapshot::load(&temp_dir.path().join("main.snapshot"))
        .unwrap_or_else(|e| panic!("{e}"));
    let engine = KvRocks::open(&temp_dir.path().join("raft")).unwrap_or_else(|e| panic!("{e}"));
    let engine: Arc<dyn KvEngine> = Arc::new(engine);
    let found = offline::read(&engine).unwrap_or_else(|e| panic!("{e}"));
    assert_eq!(found.state, saved.state, "the Raft log and snapshot produce a different state");
    // Comparing parsed states would miss a field that is dropped, or added without a feature level.
    let text = std::fs::read_to_string(temp_dir.path().join("main.snapshot")).unwrap();
    let then = &json(text.split_once('\n').unwrap().1)["state"];
    let now = serde_json::to_value(&found.state).unwrap();
    assert_eq!(first_difference(then, &now, "").or_else(|| first_difference(&now, then, "")), None);
    assert_eq!((found.last, found.generation), ((saved.term, saved.index), Generation::FIRST));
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
        let reply = node.propose(add(), SHORT_TIMEOUT).await.unwrap();
        assert!(matches!(reply, CommandReply::Applied { .. }), "{reply:?}");
        node.shutdown().await;
    });
}

#[test]
fn released_retirement_receipt_round_trips() {
    let text = std::fs::read(dir().join("retired.receipt")).unwrap();
    let receipt = Receipt::decode(&text).unwrap_or_else(|e| panic!("{e}"));
    assert_eq!((receipt.id, receipt.node.as_str()), (2, "n2"));
    assert_eq!(receipt.beneficiary.as_ref().map(|b| b.id), Some(1));
    assert_eq!(receipt.encode().unwrap(), text, "the receipt's encoding is unchanged");
}
