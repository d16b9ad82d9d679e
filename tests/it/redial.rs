//! Tests that an unresponsive connection is dropped and reopened. TCP would wait for its next
//! retransmission long after the network has recovered.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::{join_all, pending};
use quorate_agent_rpc::{Transport as _, wire};
use quorate_host::boot_runtime::BootRuntime;
use quorate_host::clock::BootClock;
use quorate_net::{Caller, DialOptions, Identity, Listener, Place};
use quorate_pb::internal::v1 as pb;
use quorate_raft::{AsyncRuntime, Method, Peer, Transport as _, TransportError};
use tokio::net::{TcpListener, TcpStream};
use tonic::service::Routes;

use crate::raft_group::{Rt, WAIT_MAX, run};

/// Returns dial options whose keepalives are too slow to close an unresponsive connection.
fn patient() -> DialOptions {
    let long = Duration::from_secs(3600);
    DialOptions { keepalive_interval: long, keepalive_timeout: long, ..DialOptions::default() }
}

/// Serves the RPCs of a controller that is in no Raft group.
fn serve(listener: Listener, identity: &Identity) {
    let agents =
        Place::<quorate_controller::Service<quorate_raft::Handle<BootRuntime>, BootClock>>::default(
        );
    let services =
        Routes::new(quorate_node::rpc::raft::server(Place::<quorate_raft::Service<Rt>>::default()))
            .add_service(quorate_node::rpc::agent_server::server(agents, None));
    drop(Rt::spawn(quorate_net::serve(listener, services, identity.clone(), pending())));
}

/// Starts a server that accepts its first `hanging` connections and never responds on them. Returns
/// its address and a counter of accepted connections.
async fn server(identity: &Identity, silent: u64) -> (String, Arc<AtomicU64>) {
    let behind = quorate_net::bind("127.0.0.1:0").await.unwrap();
    let address = behind.address;
    serve(behind, identity);
    let front = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let own = front.local_addr().unwrap().to_string();
    let taken: Arc<AtomicU64> = Arc::default();
    let counted = taken.clone();
    drop(Rt::spawn(async move {
        let mut held = Vec::new();
        while let Ok((mut client, _)) = front.accept().await {
            if counted.fetch_add(1, Ordering::SeqCst) < silent {
                held.push(client);
                continue;
            }
            drop(Rt::spawn(async move {
                let mut server = TcpStream::connect(address).await.unwrap();
                let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
            }));
        }
    }));
    (own, taken)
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
    Rt::timeout(WAIT_MAX, calls).await.expect("an answer")
}

#[test]
fn an_agent_dials_anew_after_one_call_without_an_answer() {
    run(async {
        let identity = Identity::new("cp", "secret").unwrap();
        let (address, taken) = server(&identity, 1).await;
        let transport = &quorate_node::rpc::agent_client::GrpcTransport::new(identity, patient());
        let address = &address;
        let unanswered = until_answered(|| async move {
            let deadline = Duration::from_millis(200);
            let reply = transport.call(address, wire::Method::Renew, Vec::new(), deadline).await;
            reply != Err(wire::TransportError::TimedOut)
        })
        .await;
        assert!(unanswered >= 1);
        assert_eq!(taken.load(Ordering::SeqCst), 2);
    });
}

/// Every handshake adds load, so with hundreds of reconnecting agents a busy node would never
/// recover.
#[test]
fn a_node_that_is_too_busy_to_answer_is_not_dialled_for_every_call() {
    run(async {
        let identity = Identity::new("cp", "secret").unwrap();
        let (address, taken) = server(&identity, u64::MAX).await;
        let transport = quorate_node::rpc::agent_client::GrpcTransport::new(identity, patient());
        for _ in 0..30 {
            let call = transport.call(
                &address,
                wire::Method::Renew,
                Vec::new(),
                Duration::from_millis(30),
            );
            assert_eq!(call.await, Err(wire::TransportError::TimedOut));
        }
        assert!(taken.load(Ordering::SeqCst) < 10, "{taken:?}");
    });
}

#[test]
fn a_controller_dials_anew_after_several_heartbeats_without_an_answer() {
    run(async {
        let identity = Identity::new("cp", "secret").unwrap();
        let (address, taken) = server(&identity, 1).await;
        let peer = &Peer { name: "n2".to_owned(), address };
        let transport = &quorate_node::rpc::raft::GrpcTransport::new(identity, patient());
        let unanswered = until_answered(|| async move {
            let deadline = Duration::from_millis(75);
            // The caller has its own timeout, which may fire first.
            let call = transport.call(peer, Method::Append, Vec::new(), deadline);
            !matches!(Rt::timeout(deadline, call).await, Err(_) | Ok(Err(TransportError::Timeout)))
        })
        .await;
        assert!(unanswered >= 3, "a busy peer is not dialled again and again");
        assert_eq!(taken.load(Ordering::SeqCst), 2);
    });
}

#[test]
fn what_was_given_up_while_a_node_stood_still_does_not_cost_the_connection() {
    run(async {
        let identity = Identity::new("cp", "secret").unwrap();
        let listener = quorate_net::bind("127.0.0.1:0").await.unwrap();
        let address = listener.address.to_string();
        let channel =
            quorate_net::dial(&address, Caller::Node(identity.clone()), &patient()).unwrap();
        let hello = || {
            let mut client = pb::raft_client::RaftClient::new(channel.clone());
            async move { client.hello(pb::Payload::default()).await }
        };
        // These calls time out before the server reads them.
        let given_up = (0..60).map(|_| Rt::timeout(Duration::from_millis(300), hello()));
        assert!(join_all(given_up).await.iter().all(Result::is_err));
        let waits = Rt::spawn(hello());
        serve(listener, &identity);
        let answer = Rt::timeout(WAIT_MAX, waits).await.unwrap().unwrap().unwrap_err();
        assert_eq!(answer.message(), "this controller takes no part now");
    });
}
