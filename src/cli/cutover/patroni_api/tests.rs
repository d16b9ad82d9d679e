//! Tests of the client's TLS settings and of its reading of `patroni.yml`.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::sync::Arc;

use rcgen::{BasicConstraints, Certificate, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use rustls::pki_types::PrivateKeyDer;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use serde_json::{Value, json};

use super::{ApiCredentials, PatroniApi, parse_url, read_yaml};

/// Makes a certificate as `openssl req -x509` does.
fn self_signed(name: &str) -> (Certificate, Issuer<'static, KeyPair>) {
    let (mut params, key) = (CertificateParams::default(), KeyPair::generate().unwrap());
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(DnType::CommonName, name);
    (params.self_signed(&key).unwrap(), Issuer::new(params, key))
}

/// Checks whether a client with the section `ctl` can read from a server with `certificate` and `key`.
async fn accepts(ctl: Value, certificate: &Certificate, key: &KeyPair) -> bool {
    #[allow(deprecated, reason = "the other provider needs CMake and minutes of build")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let key = PrivateKeyDer::Pkcs8(key.serialize_der().into());
    let key = provider.key_provider.load_private_key(key).unwrap();
    let identity = SingleCertAndKey::from(CertifiedKey::new(vec![certificate.der().clone()], key));
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(identity));
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = parse_url(&format!("https://{}", listener.local_addr().unwrap())).unwrap();
    std::thread::spawn(move || {
        let connection = ServerConnection::new(Arc::new(config)).unwrap();
        let mut stream = StreamOwned::new(connection, listener.accept().unwrap().0);
        if BufReader::new(&mut stream).lines().map_while(Result::ok).any(|line| line.is_empty()) {
            _ = stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}");
            _ = stream.flush();
        }
    });
    let credentials = ApiCredentials::from_config(&json!({"ctl": ctl}), &url).unwrap();
    // Later commands read what `hactl init` has saved.
    let saved = serde_json::from_value(json!(credentials)).unwrap();
    PatroniApi::new(&url, &saved).unwrap().get(&url, "cluster").await.is_ok()
}

#[tokio::test]
async fn certificates_that_patronictl_accepts_are_accepted() {
    let ((own, issuer), (foreign, stranger)) = (self_signed("own"), self_signed("foreign"));
    let key = KeyPair::generate().unwrap();
    let [named, misnamed] = ["127.0.0.1", "elsewhere"].map(|name| {
        CertificateParams::new([name.to_owned()]).unwrap().signed_by(&key, &issuer).unwrap()
    });
    let dir = tempfile::tempdir().unwrap();
    let [cacert, certfile] = ["ca", "client"].map(|name| dir.path().join(name));
    std::fs::write(&cacert, own.pem()).unwrap();
    std::fs::write(&certfile, named.pem() + &key.serialize_pem()).unwrap();
    let strict = json!({"cacert": cacert, "insecure": "no"});
    let insecure = json!({"insecure": true});
    let mutual = json!({"cacert": cacert, "certfile": certfile, "insecure": "yes"});
    for (case, ctl, certificate, key, expected) in [
        ("the CA's own", &strict, &own, issuer.key(), true),
        ("the CA's own without its key", &strict, &own, &key, false),
        ("issued", &strict, &named, &key, true),
        ("issued for another host", &strict, &misnamed, &key, false),
        ("foreign", &strict, &foreign, stranger.key(), false),
        ("foreign", &insecure, &foreign, stranger.key(), true),
        ("issued for another host", &mutual, &misnamed, &key, true),
        ("foreign", &mutual, &foreign, stranger.key(), false),
    ] {
        assert_eq!(accepts(ctl.clone(), certificate, key).await, expected, "{case}: {ctl}");
    }
}

#[test]
fn the_last_of_duplicate_keys_counts() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let yaml =
        "base: &base {a: 0, b: 0, 7: x}\npostgresql: {c: 0}\npostgresql: {<<: *base, a: 1, a: 2}";
    std::fs::write(file.path(), yaml).unwrap();
    assert_eq!(read_yaml(file.path()).unwrap()["postgresql"], json!({"a": 2, "b": 0, "7": "x"}));
}
