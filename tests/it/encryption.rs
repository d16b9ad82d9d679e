//! Tests TLS between nodes: it is used when both sides support it, can be required, and every
//! refusal states its reason.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::pending;
use quorate_agent_rpc::{Transport as _, wire};
use quorate_host::boot_runtime::BootRuntime;
use quorate_host::clock::BootClock;
use quorate_net::{DialOptions, Identity, Keys, OwnCertificate, Place, Seed};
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
const HTTP: &str = "PRI * HTTP/2.0";
const PATIENCE: Duration = Duration::from_secs(10);
const WITHIN: Duration = Duration::from_secs(600);

/// Returns the identity of an older version, which has no certificates.
fn old() -> Identity {
    Identity::new("cp", TOKEN).unwrap()
}

fn of(control_plane: &str, seed: u8) -> Identity {
    with(control_plane, &[seed])
}

/// Returns an identity with these secrets, the preferred one first.
fn with(control_plane: &str, secrets: &[u8]) -> Identity {
    let seed = |secret: &u8| Seed { id: (*secret).into(), key: [*secret; 32] };
    let seeds: Vec<Seed> = secrets.iter().map(seed).collect();
    let keys = Keys::new(control_plane, "n1", &seeds, None).unwrap();
    Identity::new(control_plane, TOKEN).unwrap().with_keys(keys)
}

fn new() -> Identity {
    of("cp", 7)
}

/// Starts a node that serves RPCs but is in no Raft group, and returns its address.
async fn node(identity: &Identity) -> String {
    let listener = quorate_net::bind("127.0.0.1:0").await.unwrap();
    let address = listener.address.to_string();
    let agents =
        Place::<quorate_controller::Service<quorate_raft::Handle<BootRuntime>, BootClock>>::default(
        );
    let services = Routes::new(quorate_node::rpc::agent_server::server(agents, None));
    drop(Rt::spawn(quorate_net::serve(listener, services, identity.clone(), pending())));
    address
}

/// Calls the node at `address` as `caller`. Returns the reason if the caller is refused.
async fn asks(caller: &Identity, address: &str) -> Result<(), String> {
    let options = DialOptions { connect_timeout: PATIENCE, ..DialOptions::default() };
    let transport = quorate_node::rpc::agent_client::GrpcTransport::new(caller.clone(), options);
    match transport.call(address, wire::Method::Poll, Vec::new(), PATIENCE).await {
        Err(wire::TransportError::Unreachable(why)) if why.contains("takes no part") => Ok(()),
        Err(wire::TransportError::Refused(why)) => Err(why),
        other => panic!("{other:?}"),
    }
}

/// Starts a relay to `address` that records what callers send.
async fn listener_on_the_way(address: String) -> (String, Arc<Mutex<Vec<u8>>>) {
    let front = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let own = front.local_addr().unwrap().to_string();
    let heard: Arc<Mutex<Vec<u8>>> = Arc::default();
    let hears = heard.clone();
    drop(Rt::spawn(async move {
        while let Ok((client, _)) = front.accept().await {
            let (mut from, mut back) = client.into_split();
            let server = TcpStream::connect(&address).await.unwrap();
            let (mut answers, mut to) = server.into_split();
            let hears = hears.clone();
            drop(Rt::spawn(async move {
                let mut bytes = [0; 4096];
                while let Ok(count @ 1..) = from.read(&mut bytes).await {
                    hears.lock().unwrap().extend_from_slice(&bytes[..count]);
                    if to.write_all(&bytes[..count]).await.is_err() {
                        return;
                    }
                }
            }));
            drop(Rt::spawn(async move { tokio::io::copy(&mut answers, &mut back).await }));
        }
    }));
    (own, heard)
}

fn has(heard: &Mutex<Vec<u8>>, text: &str) -> bool {
    heard.lock().unwrap().windows(text.len()).any(|bytes| bytes == text.as_bytes())
}

#[test]
fn nobody_on_the_way_reads_what_nodes_say() {
    run(async {
        let node = node(&new()).await;
        let (address, heard) = listener_on_the_way(node.clone()).await;
        assert_eq!(asks(&new(), &address).await, Ok(()));
        assert!(!heard.lock().unwrap().is_empty());
        assert!(!has(&heard, HTTP));
        // Control case: the preface is visible on an unencrypted connection.
        let (address, heard) = listener_on_the_way(node).await;
        assert_eq!(asks(&old(), &address).await, Ok(()));
        assert!(has(&heard, HTTP));
    });
}

#[test]
fn nodes_of_two_versions_talk_until_encryption_is_required() {
    run(async {
        let (ours, before) = (new(), old());
        let (here, there) = (node(&ours).await, node(&before).await);
        for required in [false, true, false] {
            ours.protection().require(required);
            let (in_, out) = (asks(&before, &here).await, asks(&ours, &there).await);
            match required {
                false => assert_eq!((in_, out), (Ok(()), Ok(()))),
                true => {
                    assert!(in_.unwrap_err().contains("have to be encrypted"));
                    assert!(out.unwrap_err().contains("does not encrypt"));
                }
            }
            assert_eq!(asks(&ours, &here).await, Ok(()));
        }
        // Both the unencrypted caller and the unencrypted callee are listed.
        let plain = ours.protection().plain_within(WITHIN);
        assert_eq!(plain, ["127.0.0.1".to_owned(), there]);
    });
}

#[test]
fn a_new_secret_comes_in_node_by_node() {
    run(async {
        let (here, there) = (of("cp", 1), of("cp", 1));
        let address = node(&there).await;
        here.protection().require(true);
        // One long-lived transport must keep working while the certificates change.
        let options = DialOptions { connect_timeout: PATIENCE, ..DialOptions::default() };
        let standing = quorate_node::rpc::agent_client::GrpcTransport::new(here.clone(), options);
        let ask = || async {
            let asked = standing.call(&address, wire::Method::Poll, Vec::new(), PATIENCE).await;
            matches!(asked, Err(wire::TransportError::Unreachable(why)) if why.contains("no part"))
        };
        for (ours, theirs) in [
            (&[1][..], &[1][..]),
            (&[2, 1], &[1]),
            (&[2, 1], &[2, 1]),
            (&[2], &[2, 1]),
            (&[2], &[2]),
        ] {
            here.change(&with("cp", ours));
            there.change(&with("cp", theirs));
            assert!(ask().await, "{ours:?} {theirs:?}");
            assert_eq!(there.met().has("n1", 2), ours[0] == 2 && theirs[0] == 2);
        }
        let why = "the secret of the control plane does not match";
        assert_eq!(asks(&of("cp", 1), &address).await.unwrap_err(), why);
    });
}

#[test]
fn clients_are_shown_the_operators_certificate_and_nodes_their_own() {
    run(async {
        let identity = new();
        let address = node(&identity).await;
        let key = KeyPair::generate().unwrap();
        let certificate = CertificateParams::new(["db1.example.org".to_owned()]).unwrap();
        let certificate = certificate.self_signed(&key).unwrap();
        let own = OwnCertificate::read(
            &certificate.pem(),
            &key.serialize_pem(),
            "db1.example.org",
            // A time in 2027.
            Duration::from_secs(1_800_000_000),
        );
        identity.show_to_clients(own.unwrap());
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
        assert_eq!(asks(&new(), &address).await, Ok(()));
    });
}

#[test]
fn strangers_are_told_what_is_wrong() {
    run(async {
        let address = node(&new()).await;
        let stranger = |identity| {
            let address = &address;
            async move { asks(&identity, address).await.unwrap_err() }
        };
        assert_eq!(stranger(of("other", 7)).await, "this is another control plane");
        let why = "the secret of the control plane does not match";
        assert_eq!(stranger(of("cp", 8)).await, why);
        // A caller without a certificate is treated like an unencrypted one.
        let plain = Identity::new("cp", "another-token").unwrap();
        assert_eq!(stranger(plain).await, "the token of the control plane does not match");
    });
}
