//! Logins at the proxy of a node whose member is down, or lags in replay.

use super::*;

const SETUP: &str = "ALTER ROLE postgres PASSWORD 'whatever'; CREATE ROLE anna LOGIN $PW; \
                     SET password_encryption = md5; CREATE ROLE old LOGIN $PW; \
                     RESET password_encryption";
const CLIENT_RULE: &str = "host all old all md5\nhost all all all scram-sha-256";

impl Fixture {
    /// A proxy that has never reached its member, as after a reboot.
    fn node_without_member(&self, change: impl FnOnce(&mut Settings)) -> Ports {
        self.proxy(Some(CLIENT_RULE), |settings| {
            let mut source = self.postgres.verifier_source();
            source.socket.set_file_name("no-socket");
            settings.clusters[0].verifiers = Some(source);
            settings.pool_size = 2;
            change(settings);
        })
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn new_sessions_are_pooled_and_migrate() {
    let fixture = Fixture::new(SETUP).await;
    fixture.set_rules(&format!("host replication postgres all trust\n{CLIENT_RULE}")).await;
    let next = fixture.postgres.standby();
    let node = fixture.node_without_member(|_| {});
    let mut sessions = Vec::new();
    for (user, tls) in [(USER, None), ("anna", Some(&fixture.certificate))] {
        let login = Login { user, tls, ..LOGIN };
        for port in [node.all[2], node.proxy.rw] {
            let session = login.attempt(port).await;
            assert_eq!(session.result, Ok(()));
            assert_eq!(u32::from(session.request[3]), authentication::SASL, "{user}");
            sessions.push((user, session));
        }
        assert_eq!(node.proxy.inner.stats().cluster_stats()[0].unmovable, 0, "{user}");
    }
    sessions.push(("old", Login { user: "old", ..LOGIN }.attempt(node.all[2]).await));
    fixture.admin.batch_execute("ALTER ROLE app PASSWORD 'new'").await.expect("alter the role");
    assert!(LOGIN.result(node.all[2]).await.is_err(), "the old password was accepted");
    sessions.push((USER, Login { password: b"new", ..LOGIN }.attempt(node.all[2]).await));
    let own = "SELECT count(*)::text FROM pg_stat_activity WHERE application_name = 'hanode proxy'";
    until("the proxy has closed its own connection", async || {
        query_value(&fixture.admin, own).await == "0"
    })
    .await;
    fixture.switch_over(&node.proxy, &next, sessions).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn passwords_that_the_member_has_not_replayed_work_and_migrate() {
    let fixture = Fixture::new(SETUP).await;
    fixture.set_rules(&format!("host all,replication postgres all trust\n{CLIENT_RULE}")).await;
    let standby = fixture.postgres.standby();
    let member = standby.superuser().await;
    fixture.set_rules(&format!("host replication postgres all trust\n{CLIENT_RULE}")).await;
    let node = fixture.proxy(None, |s| s.clusters[0].verifiers = Some(standby.verifier_source()));
    assert_eq!(LOGIN.result(node.all[2]).await, Ok(()));
    member.batch_execute("SELECT pg_wal_replay_pause()").await.expect("pause WAL replay");
    let changes = "CREATE ROLE late LOGIN PASSWORD 'new'; ALTER ROLE app PASSWORD 'new'; \
                   ALTER ROLE anna PASSWORD 'new'; ALTER ROLE old PASSWORD 'new'";
    fixture.admin.batch_execute(changes).await.expect("alter the roles");
    let lsn = query_value(&fixture.admin, "SELECT pg_current_wal_flush_lsn()::text").await;
    let is_received = format!("SELECT (pg_last_wal_receive_lsn() >= '{lsn}')::text");
    until("the standby has the WAL", async || query_value(&member, &is_received).await == "true")
        .await;

    let mut sessions = Vec::new();
    for user in [USER, "anna", "late", "old"] {
        for tls in [None, Some(&fixture.certificate)] {
            for port in [node.all[2], node.proxy.rw] {
                let outdated = Login { user, tls, ..LOGIN };
                let session = Login { password: b"new", ..outdated }.attempt(port).await;
                assert_eq!(session.result, Ok(()), "{user}");
                assert_eq!(u32::from(session.request[3]), authentication::SASL, "{user}");
                assert_eq!(outdated.result(port).await, outdated.result(fixture.direct).await);
                sessions.push((user, session));
            }
        }
    }
    fixture.switch_over(&node.proxy, &standby, sessions).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_login_does_not_reveal_whether_the_role_exists() {
    let fixture = Fixture::new(SETUP).await;
    let node = fixture.node_without_member(|_| {});
    for tls in [None, Some(&fixture.certificate)] {
        let wrong = Login { password: b"wrong", tls, ..LOGIN };
        let existing = wrong.attempt(node.all[2]).await;
        let login = Login { user: "nobody", ..wrong };
        let (unknown, direct) =
            (login.attempt(node.all[2]).await, login.attempt(fixture.direct).await);
        assert_eq!(unknown.request, existing.request);
        assert_eq!(unknown.error_fields, existing.error_fields);
        assert_eq!((unknown.salt, unknown.result), (direct.salt, direct.result));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn verifiers_are_read_only_with_channel_binding() {
    use quorate_config::ServerEncryption::{Disable, Prefer};
    let fixture = Fixture::new(SETUP).await;
    for (method, encryption) in
        [("reject", Prefer), ("trust", Prefer), ("password", Prefer), ("scram-sha-256", Disable)]
    {
        fixture.set_rules(&format!("host all postgres all {method}\n{CLIENT_RULE}")).await;
        let node = fixture.node_without_member(|settings| settings.server_encryption = encryption);
        let mut session = LOGIN.attempt(node.all[2]).await;
        assert_eq!(session.value("SELECT 1").await, "1", "{method}");
        assert_eq!(node.proxy.inner.stats().cluster_stats()[0].unmovable, 1, "{method}");
    }
}
