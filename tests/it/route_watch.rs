//! Tests of a proxy's watch of routes when the Raft leader stalls.

#![allow(clippy::disallowed_methods)] // tests run on tokio, over real sockets

use std::net::SocketAddr;
use std::time::Duration;

use quorate_client::{Client, RouteUpdate, RouteWatch};
use quorate_pb::v1;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::fake_node::{FakeNode, FakeServer};

const TIMEOUT: Duration = Duration::from_secs(60);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// A TCP relay that can stall without closing its connections.
struct Relay {
    address: String,
    stalled: watch::Sender<bool>,
    connections: watch::Receiver<usize>,
}

impl Relay {
    async fn to(backend: SocketAddr) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let ((stalled, is_stalled), (count, connections)) =
            (watch::channel(false), watch::channel(0));
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                count.send_modify(|count| *count += 1);
                tokio::spawn(forward(client, backend, is_stalled.clone()));
            }
        });
        Self { address, stalled, connections }
    }
}

async fn forward(mut client: TcpStream, backend: SocketAddr, mut stalled: watch::Receiver<bool>) {
    let mut server = TcpStream::connect(backend).await.unwrap();
    let mut copy = std::pin::pin!(copy_bidirectional(&mut client, &mut server));
    loop {
        let is_stalled = *stalled.borrow_and_update();
        tokio::select! {
            _ = &mut copy, if !is_stalled => return,
            changed = stalled.changed() => if changed.is_err() { return },
        }
    }
}

async fn start_watch(endpoints: &[String]) -> RouteWatch {
    let request = v1::WatchRoutesRequest { clusters: vec!["main".to_owned()], replay_lag: false };
    let mut watch = RouteWatch::new(Client::new(endpoints, REQUEST_TIMEOUT).unwrap(), request);
    let first = next(&mut watch).await;
    assert!(first.new_leader.is_some() && first.changes.clusters[0].primary == "a", "{first:?}");
    watch
}

async fn next(watch: &mut RouteWatch) -> RouteUpdate {
    timeout(TIMEOUT, watch.next(|_| {})).await.unwrap()
}

#[tokio::test]
async fn slow_leader_gets_no_new_connection() {
    let leader = FakeServer::new(FakeNode::leader()).await;
    let relay = Relay::to(leader.address).await;
    let mut watch = start_watch(std::slice::from_ref(&relay.address)).await;
    let (connections, mut failures) = (*relay.connections.borrow(), 0);
    relay.stalled.send_replace(true);
    while failures < 2 {
        let resume_after_two_searches = |_: &str| {
            failures += 1;
            relay.stalled.send_replace(failures < 2);
        };
        let update = timeout(TIMEOUT, watch.next(resume_after_two_searches)).await.unwrap();
        assert!(update.new_leader.is_none(), "the stream was replaced");
    }
    assert_eq!(*relay.connections.borrow(), connections);
}

#[tokio::test]
async fn watch_moves_from_a_stalled_leader_to_its_successor() {
    let (old, new) = (FakeNode::leader(), FakeNode::leader());
    new.update_view(|view| view.node = "successor".to_owned());
    let (old, new) = (FakeServer::new(old).await, FakeServer::new(new).await);
    let (old, new) = (Relay::to(old.address).await, Relay::to(new.address).await);
    new.stalled.send_replace(true);
    let mut watch = start_watch(&[old.address.clone(), new.address.clone()]).await;
    old.stalled.send_replace(true);
    new.stalled.send_replace(false);
    let first = loop {
        let update = next(&mut watch).await;
        if update.new_leader.is_some() {
            break update.changes;
        }
    };
    assert_eq!((&*first.node, &*first.clusters[0].primary), ("successor", "a"));
}
