//! Client certificates, and logins with the proxy's own certificate.

use quorate_proxy::Certificate;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DnType, IsCa, Issuer,
    KeyIdMethod, KeyPair, RevokedCertParams, date_time_ymd,
};

use super::*;

const REVOKED_SERIAL: u64 = 13;

struct Authority {
    pem: String,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    fn new() -> Self {
        let key = KeyPair::generate().expect("generate a key pair");
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, "clients");
        let pem = params.self_signed(&key).expect("sign the certificate").pem();
        Self { pem, issuer: Issuer::new(params, key) }
    }

    fn issue(&self, name: &str, change: impl FnOnce(&mut CertificateParams)) -> String {
        let key = KeyPair::generate().expect("generate a key pair");
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        change(&mut params);
        let certificate = params.signed_by(&key, &self.issuer).expect("sign the certificate");
        certificate.pem() + &key.serialize_pem()
    }

    fn revocations(&self) -> String {
        let revoked = RevokedCertParams {
            serial_number: REVOKED_SERIAL.into(),
            revocation_time: date_time_ymd(2001, 1, 1),
            reason_code: None,
            invalidity_date: None,
        };
        let list = CertificateRevocationListParams {
            this_update: date_time_ymd(2001, 1, 1),
            next_update: date_time_ymd(2999, 1, 1),
            crl_number: 1.into(),
            issuing_distribution_point: None,
            revoked_certs: vec![revoked],
            key_identifier_method: KeyIdMethod::Sha256,
        };
        list.signed_by(&self.issuer).and_then(|list| list.pem()).expect("sign the list")
    }

    fn equip(&self, ports: Ports) -> Ports {
        let pem = self.issue("proxy", |_| {});
        let certificate = Certificate::from_pem(&pem, &pem).expect("parse the certificate");
        ports.proxy.login_certificate.send_replace(Some(certificate));
        ports
    }
}

/// A primary that lets the proxy's certificate log in as `app` and `anna`, but not as `boss`.
async fn start() -> (Fixture, Authority) {
    let fixture = Fixture::new("CREATE ROLE anna LOGIN; CREATE ROLE boss LOGIN $PW").await;
    let authority = Authority::new();
    let dir = std::path::PathBuf::from(query_value(&fixture.admin, "SHOW data_directory").await);
    let maps = "proxy proxy app\nproxy proxy anna\nstaff /^(.*)@a\\.org$ \\1\nstaff anna app\n";
    for (name, text) in [
        ("ca.pem", &*authority.pem),
        ("crl.pem", &authority.revocations()),
        ("pg_ident.conf", maps),
    ] {
        std::fs::write(dir.join(name), text).expect("write the file");
    }
    for setting in ["ssl_ca_file = 'ca.pem'", "ssl_crl_file = 'crl.pem'"] {
        fixture.admin.batch_execute(&format!("ALTER SYSTEM SET {setting}")).await.expect(setting);
    }
    let rules = "host all,replication postgres all trust\n\
                 hostssl all all 127.0.0.1/32 cert map=proxy\n\
                 hostssl all all 127.0.0.2/32 cert\n\
                 hostssl all all 127.0.0.3/32 cert map=staff\n\
                 hostssl all all 127.0.0.4/32 scram-sha-256 clientcert=verify-full\n\
                 hostssl all all 127.0.0.5/32 scram-sha-256 clientcert=verify-ca\n\
                 host all all 127.0.0.6/32 scram-sha-256\n\
                 host all all 127.0.0.7/32 trust";
    fixture.set_rules(rules).await;
    (fixture, authority)
}

#[tokio::test(flavor = "multi_thread")]
async fn certificates_admit_only_whom_postgresql_admits() {
    let (fixture, authority) = start().await;
    let node = authority.equip(fixture.node(|_| {}));
    let holding = |pem| fixture.certificate.with_client_certificate(pem);
    let [app, anna, mail, boss] =
        ["app", "anna", "anna@a.org", "boss"].map(|name| holding(authority.issue(name, |_| {})));
    let mut admitted = 0;
    for (number, tls) in [&app, &anna, &mail, &fixture.certificate].into_iter().enumerate() {
        for host in 1..=5 {
            for user in ["app", "anna"] {
                let login = Login { host, user, tls: Some(tls), ..LOGIN };
                let expected = login.result(fixture.direct).await;
                let found = login.result(node.all[admitted % 4]).await;
                assert_eq!(found.is_ok(), expected.is_ok(), "{number} {host} {user}: {found:?}");
                admitted += usize::from(found.is_ok());
            }
        }
    }
    assert_eq!(admitted, 8);

    let pool = node.all[2];
    for (pem, reason) in [
        (Authority::new().issue("app", |_| {}), "BadSignature"),
        (authority.issue("app", |c| c.serial_number = Some(REVOKED_SERIAL.into())), "Revoked"),
        (authority.issue("app", |c| c.not_after = date_time_ymd(2001, 1, 1)), "expired"),
    ] {
        Login { host: 2, tls: Some(&holding(pem)), ..LOGIN }.assert_refused(pool, reason).await;
    }
    let unmapped = Login { host: 2, user: "boss", tls: Some(&boss), ..LOGIN };
    unmapped.assert_refused(pool, "certificate authentication failed").await;
    for host in 4..=7 {
        let wrong = Login { host, password: b"wrong", tls: Some(&app), ..LOGIN };
        assert_eq!(wrong.result(pool).await.expect_err("the password is checked").0, "28P01");
    }
    // A proxy that does not apply the client's rule does not use its certificate.
    let lax = authority.equip(fixture.node(|settings| settings.clusters[0].enforce_hba = false));
    for port in lax.all {
        LOGIN.assert_refused(port, "requires a valid client certificate").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn certificates_and_changed_passwords_are_pooled_and_migrate() {
    let (fixture, authority) = start().await;
    let next = fixture.postgres.standby();
    let node = authority.equip(fixture.proxy(None, |settings| {
        (settings.pool_size, settings.clusters[0].verifiers) = (1, Some(next.verifier_source()));
    }));
    let tls = fixture.certificate.with_client_certificate(authority.issue("anna", |_| {}));
    let (by_password, pool) = (Login { host: 6, ..LOGIN }, node.all[2]);
    let mut sessions = Vec::new();
    for login in [&by_password, &Login { host: 2, user: "anna", tls: Some(&tls), ..LOGIN }] {
        for port in [pool, pool, node.proxy.rw] {
            let mut session = login.attempt(port).await;
            assert_eq!(session.value("SELECT session_user").await, login.user);
            sessions.push((login.user, session));
        }
        until("two sessions share a backend", async || fixture.backends(login.user).await == 2)
            .await;
    }

    // The old password admits nobody, although the local member still has it.
    let replay = next.superuser().await;
    replay.batch_execute("SELECT pg_wal_replay_pause()").await.expect("pause WAL replay");
    fixture.admin.batch_execute("ALTER ROLE app PASSWORD 'new'").await.expect("alter the role");
    assert!(by_password.result(pool).await.is_err());
    replay.batch_execute("SELECT pg_wal_replay_resume()").await.expect("resume WAL replay");
    assert_eq!(node.proxy.inner.stats().cluster_stats()[0].unmovable, 0);
    fixture.switch_over(&node.proxy, &next, sessions).await;
}
