//! Tests that an unresponsive connection is dropped and reopened. TCP would wait for its next
//! retransmission long after the network has recovered.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::{join_all, pending};
use quorate_agent_rpc::{Transport as _, wire};
use quorate_host::boot_runtime::BootRuntime;
use quorate_host::clock::{BootClock, boot_now};
use quorate_net::{
    CaSeed, CallerCredentials, DialOptions, Listener, NodeCertificates, NodeIdentity, ServiceSlot,
};
use quorate_pb::internal::v1 as pb;
use quorate_raft::{AsyncRuntime, Method, Peer, Transport as _, TransportError};
use tokio::net::{TcpListener, TcpStream};
use tonic::service::Routes;

use crate::raft_group::{Rt, WAIT_TIMEOUT, run};

/// Returns dial options whose keepalives are too slow to close an unresponsive connection.
fn without_keepalive() -> DialOptions {
    let long = Duration::from_secs(3600);
    DialOptions { keepalive_interval: long, keepalive_timeout: long, ..DialOptions::default() }
}

/// Serves the RPCs of a controller that is in no Raft group.
fn serve(listener: Listener, identity: &NodeIdentity) {
    let agents = ServiceSlot::<
        quorate_controller::ControllerService<quorate_raft::RaftHandle<BootRuntime>, BootClock>,
    >::default();
    let services = Routes::new(quorate_node::rpc::raft::server(
        None,
        ServiceSlot::<quorate_raft::RaftService<Rt>>::default(),
    ))
    .add_service(quorate_node::rpc::agent_server::server(
        None,
        agents,
        None,
        quorate_net::ServiceSlot::default(),
        Vec::new(),
    ));
    drop(Rt::spawn(quorate_net::serve(listener, services, identity.clone(), pending())));
}

/// Starts a server that accepts its first `hanging` connections and never responds on them. Returns
/// its address and a counter of accepted connections.
async fn server(identity: &NodeIdentity, hanging: u64) -> (String, Arc<AtomicU64>) {
    let behind = quorate_net::bind("127.0.0.1:0").await.unwrap();
    let address = behind.address;
    serve(behind, identity);
    let front = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let own = front.local_addr().unwrap().to_string();
    let accepted: Arc<AtomicU64> = Arc::default();
    let counted = accepted.clone();
    drop(Rt::spawn(async move {
        let mut held = Vec::new();
        while let Ok((mut client, _)) = front.accept().await {
            if counted.fetch_add(1, Ordering::SeqCst) < hanging {
                held.push(client);
                continue;
            }
            drop(Rt::spawn(async move {
                let mut server = TcpStream::connect(address).await.unwrap();
                let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
            }));
        }
    }));
    (own, accepted)
}

/// Repeats `call` until it gets a response, and returns the number of unanswered calls.
async fn until_answered<F: Future<Output = bool> + Send>(
    call: impl Fn() -> F + Send + Sync,
) -> u64 {
    let calls = async {
        let mut unanswered = 0;
        while !call().await {
            unanswered += 1;
        }
        unanswered
    };
    Rt::timeout(WAIT_TIMEOUT, calls).await.expect("the call gets a response")
}

#[test]
fn agent_reconnects_after_one_unanswered_call() {
    run(async {
        let identity = NodeIdentity::new("cp", "secret").unwrap();
        let (address, accepted) = server(&identity, 1).await;
        let transport =
            &quorate_node::rpc::agent_client::GrpcTransport::new(identity, without_keepalive());
        let address = &address;
        let unanswered = until_answered(|| async move {
            let deadline = Duration::from_millis(200);
            let reply = transport.call(address, wire::Method::Renew, Vec::new(), deadline).await;
            reply != Err(wire::TransportError::TimedOut)
        })
        .await;
        assert!(unanswered >= 1);
        assert_eq!(accepted.load(Ordering::SeqCst), 2);
    });
}

/// Every handshake adds load, so with hundreds of reconnecting agents a busy node would never
/// recover.
#[test]
fn busy_node_is_not_reconnected_for_every_call() {
    run(async {
        let identity = NodeIdentity::new("cp", "secret").unwrap();
        let (address, accepted) = server(&identity, u64::MAX).await;
        let transport =
            quorate_node::rpc::agent_client::GrpcTransport::new(identity, without_keepalive());
        for _ in 0..30 {
            let call = transport.call(
                &address,
                wire::Method::Renew,
                Vec::new(),
                Duration::from_millis(30),
            );
            assert_eq!(call.await, Err(wire::TransportError::TimedOut));
        }
        assert!(accepted.load(Ordering::SeqCst) < 10, "{accepted:?}");
    });
}

/// A handshake that is started again costs the busy node its work so far.
#[test]
fn slow_tls_handshake_outlives_the_calls_that_wait_for_it() {
    run(async {
        let keys = NodeCertificates::new("cp", "n1", &[CaSeed { id: 7, key: [7; 32] }], None);
        let identity = NodeIdentity::new("cp", "secret").unwrap().with_certificates(keys.unwrap());
        let (address, accepted) = server(&identity, u64::MAX).await;
        let transport =
            quorate_node::rpc::agent_client::GrpcTransport::new(identity, without_keepalive());
        let (deadline, started) = (Duration::from_millis(30), boot_now());
        for _ in 0..20 {
            let reply = transport.call(&address, wire::Method::Poll, Vec::new(), deadline).await;
            assert!(reply.is_err());
        }
        let allowed = 1 + boot_now().since(started).as_secs() / 4;
        assert!(accepted.load(Ordering::SeqCst) <= allowed, "{accepted:?}");
    });
}

#[test]
fn controller_reconnects_after_several_unanswered_heartbeats() {
    run(async {
        let identity = NodeIdentity::new("cp", "secret").unwrap();
        let (address, accepted) = server(&identity, 1).await;
        let peer = &Peer { name: "n2".to_owned(), address };
        let transport = &quorate_node::rpc::raft::GrpcTransport::new(identity, without_keepalive());
        let (deadline, started) = (Duration::from_millis(75), boot_now());
        until_answered(|| async move {
            // The caller has its own timeout, which may fire first.
            let call = transport.call(peer, Method::Append, Vec::new(), deadline);
            !matches!(Rt::timeout(deadline, call).await, Err(_) | Ok(Err(TransportError::Timeout)))
        })
        .await;
        // On a busy machine, fewer than three calls may fit into that time.
        let waited = boot_now().since(started);
        assert!(waited >= 3 * deadline, "a busy peer must not be redialed repeatedly");
        assert_eq!(accepted.load(Ordering::SeqCst), 2);
    });
}

#[test]
fn calls_canceled_during_a_stall_do_not_break_the_connection() {
    run(async {
        let identity = NodeIdentity::new("cp", "secret").unwrap();
        let listener = quorate_net::bind("127.0.0.1:0").await.unwrap();
        let address = listener.address.to_string();
        let channel = quorate_net::dial(
            &address,
            CallerCredentials::Node(identity.clone()),
            &without_keepalive(),
        )
        .unwrap();
        let hello = || {
            let mut client = pb::raft_client::RaftClient::new(channel.clone());
            async move { client.hello(pb::Payload::default()).await }
        };
        // These calls time out before the server reads them.
        let canceled = (0..60).map(|_| Rt::timeout(Duration::from_millis(300), hello()));
        assert!(join_all(canceled).await.iter().all(Result::is_err));
        let waits = Rt::spawn(hello());
        serve(listener, &identity);
        let answer = Rt::timeout(WAIT_TIMEOUT, waits).await.unwrap().unwrap().unwrap_err();
        assert_eq!(answer.message(), "this controller is unavailable");
    });
}
