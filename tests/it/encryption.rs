//! Tests TLS between nodes: it is used when both sides support it, can be required, and every
//! refusal states its reason.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::pending;
use quorate_agent_rpc::{Transport as _, wire};
use quorate_host::boot_runtime::BootRuntime;
use quorate_host::clock::BootClock;
use quorate_net::{
    CaSeed, CustomCertificate, DialOptions, NodeCertificates, NodeIdentity, ServiceSlot,
};
use quorate_raft::AsyncRuntime;
use rcgen::{CertificateParams, KeyPair};
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsConnector;
use tonic::service::Routes;

use crate::raft_group::{Rt, run};

const TOKEN: &str = "a-token-that-nobody-may-read";
/// HTTP/2 connection preface, which starts an unencrypted connection between nodes.
const HTTP2_PREFACE: &str = "PRI * HTTP/2.0";
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
const PLAINTEXT_WINDOW: Duration = Duration::from_secs(600);

/// Returns the identity of an older version, which has no certificates.
fn legacy_identity() -> NodeIdentity {
    NodeIdentity::new("cp", TOKEN).unwrap()
}

fn identity_with_secret(control_plane: &str, seed: u8) -> NodeIdentity {
    identity_with_secrets(control_plane, &[seed])
}

/// Returns an identity with these secrets, the preferred one first.
fn identity_with_secrets(control_plane: &str, secrets: &[u8]) -> NodeIdentity {
    let seed = |secret: &u8| CaSeed { id: (*secret).into(), key: [*secret; 32] };
    let seeds: Vec<CaSeed> = secrets.iter().map(seed).collect();
    let keys = NodeCertificates::new(control_plane, "n1", &seeds, None).unwrap();
    NodeIdentity::new(control_plane, TOKEN).unwrap().with_certificates(keys)
}

fn tls_identity() -> NodeIdentity {
    identity_with_secret("cp", 7)
}

/// Starts a node that serves RPCs but is in no Raft group, and returns its address.
async fn start_node(identity: &NodeIdentity) -> String {
    let listener = quorate_net::bind("127.0.0.1:0").await.unwrap();
    let address = listener.address.to_string();
    let agents = ServiceSlot::<
        quorate_controller::ControllerService<quorate_raft::RaftHandle<BootRuntime>, BootClock>,
    >::default();
    let services = Routes::new(quorate_node::rpc::agent_server::server(
        None,
        agents,
        None,
        quorate_net::ServiceSlot::default(),
        Vec::new(),
    ));
    drop(Rt::spawn(quorate_net::serve(listener, services, identity.clone(), pending())));
    address
}

/// Calls the node at `address` as `caller`. Returns the reason if the caller is refused.
async fn call_as(caller: &NodeIdentity, address: &str) -> Result<(), String> {
    let options = DialOptions { connect_timeout: CALL_TIMEOUT, ..DialOptions::default() };
    let transport = quorate_node::rpc::agent_client::GrpcTransport::new(caller.clone(), options);
    match transport.call(address, wire::Method::Poll, Vec::new(), CALL_TIMEOUT).await {
        Err(wire::TransportError::Unreachable(reason))
            if reason.contains("controller is unavailable") =>
        {
            Ok(())
        }
        Err(wire::TransportError::Refused(reason)) => Err(reason),
        other => panic!("{other:?}"),
    }
}

/// Starts a relay to `address` that records what callers send.
async fn recording_relay(address: String) -> (String, Arc<Mutex<Vec<u8>>>) {
    let front = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let own = front.local_addr().unwrap().to_string();
    let recorded: Arc<Mutex<Vec<u8>>> = Arc::default();
    let recorder = recorded.clone();
    drop(Rt::spawn(async move {
        while let Ok((client, _)) = front.accept().await {
            let (mut from, mut back) = client.into_split();
            let server = TcpStream::connect(&address).await.unwrap();
            let (mut answers, mut to) = server.into_split();
            let recorder = recorder.clone();
            drop(Rt::spawn(async move {
                let mut bytes = [0; 4096];
                while let Ok(count @ 1..) = from.read(&mut bytes).await {
                    recorder.lock().unwrap().extend_from_slice(&bytes[..count]);
                    if to.write_all(&bytes[..count]).await.is_err() {
                        return;
                    }
                }
            }));
            drop(Rt::spawn(async move { tokio::io::copy(&mut answers, &mut back).await }));
        }
    }));
    (own, recorded)
}

fn recorded_contains(recorded: &Mutex<Vec<u8>>, text: &str) -> bool {
    recorded.lock().unwrap().windows(text.len()).any(|bytes| bytes == text.as_bytes())
}

#[test]
fn traffic_between_nodes_is_encrypted() {
    run(async {
        let node = start_node(&tls_identity()).await;
        let (address, recorded) = recording_relay(node.clone()).await;
        assert_eq!(call_as(&tls_identity(), &address).await, Ok(()));
        assert!(!recorded.lock().unwrap().is_empty());
        assert!(!recorded_contains(&recorded, HTTP2_PREFACE));
        // Control case: the preface is visible on an unencrypted connection.
        let (address, recorded) = recording_relay(node).await;
        assert_eq!(call_as(&legacy_identity(), &address).await, Ok(()));
        assert!(recorded_contains(&recorded, HTTP2_PREFACE));
    });
}

#[test]
fn mixed_versions_communicate_until_encryption_is_required() {
    run(async {
        let (ours, before) = (tls_identity(), legacy_identity());
        let (here, there) = (start_node(&ours).await, start_node(&before).await);
        for required in [false, true, false] {
            ours.tls_policy().set_required(required);
            let (in_, out) = (call_as(&before, &here).await, call_as(&ours, &there).await);
            match required {
                false => assert_eq!((in_, out), (Ok(()), Ok(()))),
                true => {
                    assert!(in_.unwrap_err().contains("requires encryption between nodes"));
                    assert!(out.unwrap_err().contains("does not support TLS"));
                }
            }
            assert_eq!(call_as(&ours, &here).await, Ok(()));
        }
        // Both the unencrypted caller and the unencrypted callee are listed.
        let plain = ours.tls_policy().plaintext_peers_within(PLAINTEXT_WINDOW);
        assert_eq!(plain, ["127.0.0.1".to_owned(), there]);
    });
}

#[test]
fn secret_is_rotated_node_by_node() {
    run(async {
        let (here, there) = (identity_with_secret("cp", 1), identity_with_secret("cp", 1));
        let address = start_node(&there).await;
        here.tls_policy().set_required(true);
        // One long-lived transport must keep working while the certificates change.
        let options = DialOptions { connect_timeout: CALL_TIMEOUT, ..DialOptions::default() };
        let transport = quorate_node::rpc::agent_client::GrpcTransport::new(here.clone(), options);
        let ask = || async {
            let asked =
                transport.call(&address, wire::Method::Poll, Vec::new(), CALL_TIMEOUT).await;
            matches!(asked, Err(wire::TransportError::Unreachable(reason)) if reason.contains("controller is unavailable"))
        };
        for (ours, theirs) in [
            (&[1][..], &[1][..]),
            (&[2, 1], &[1]),
            (&[2, 1], &[2, 1]),
            (&[2], &[2, 1]),
            (&[2], &[2]),
        ] {
            here.replace_credentials(&identity_with_secrets("cp", ours));
            there.replace_credentials(&identity_with_secrets("cp", theirs));
            assert!(ask().await, "{ours:?} {theirs:?}");
            assert_eq!(there.peer_secrets().has("n1", 2), ours[0] == 2 && theirs[0] == 2);
        }
        let reason = "the secret of the control plane does not match";
        assert_eq!(call_as(&identity_with_secret("cp", 1), &address).await.unwrap_err(), reason);
    });
}

#[test]
fn clients_are_shown_the_operators_certificate_and_nodes_their_own() {
    run(async {
        let identity = tls_identity();
        let address = start_node(&identity).await;
        let key = KeyPair::generate().unwrap();
        let certificate = CertificateParams::new(["db1.example.org".to_owned()]).unwrap();
        let certificate = certificate.self_signed(&key).unwrap();
        let own = CustomCertificate::from_pem(
            &certificate.pem(),
            &key.serialize_pem(),
            "db1.example.org",
            // A time in 2027.
            Duration::from_secs(1_800_000_000),
        );
        identity.set_custom_certificate(own.unwrap());
        let mut roots = RootCertStore::empty();
        roots.add(certificate.der().clone()).unwrap();
        #[allow(deprecated)]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let client = ClientConfig::builder_with_provider(provider);
        let client = client.with_safe_default_protocol_versions().unwrap();
        let client = client.with_root_certificates(roots).with_no_client_auth();
        let stream = TcpStream::connect(&address).await.unwrap();
        let name = "db1.example.org".try_into().unwrap();
        TlsConnector::from(Arc::new(client)).connect(name, stream).await.unwrap();
        assert_eq!(call_as(&tls_identity(), &address).await, Ok(()));
    });
}

#[test]
fn untrusted_callers_get_a_reason() {
    run(async {
        let address = start_node(&tls_identity()).await;
        let refusal_for = |identity| {
            let address = &address;
            async move { call_as(&identity, address).await.unwrap_err() }
        };
        assert_eq!(
            refusal_for(identity_with_secret("other", 7)).await,
            "this is another control plane"
        );
        let reason = "the secret of the control plane does not match";
        assert_eq!(refusal_for(identity_with_secret("cp", 8)).await, reason);
        // A caller without a certificate is treated like an unencrypted one.
        let plain = NodeIdentity::new("cp", "another-token").unwrap();
        assert_eq!(refusal_for(plain).await, "the token of the control plane does not match");
    });
}
