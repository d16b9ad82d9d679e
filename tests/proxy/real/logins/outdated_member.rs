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

    fn node_of(&self, member: &Postgres, change: impl FnOnce(&mut Settings)) -> Ports {
        self.proxy(None, |settings| {
            settings.clusters[0].verifiers = Some(member.verifier_source());
            change(settings);
        })
    }

    /// Returns a new standby and a superuser session on it.
    async fn standby_with_rules(&self, rules: &str) -> (Postgres, Client) {
        self.set_rules(&format!("host all,replication postgres all trust\n{rules}")).await;
        let standby = self.postgres.standby();
        let session = standby.superuser().await;
        self.set_rules(&format!("host replication postgres all trust\n{rules}")).await;
        (standby, session)
    }

    /// Pauses the replay of `member`, and waits until it has received the WAL of `sql`.
    async fn change_without_replay(&self, member: &Client, sql: &str) {
        member.batch_execute("SELECT pg_wal_replay_pause()").await.expect("pause WAL replay");
        self.admin.batch_execute(sql).await.expect(sql);
        let lsn = query_value(&self.admin, "SELECT pg_current_wal_flush_lsn()::text").await;
        let received = format!("SELECT (pg_last_wal_receive_lsn() >= '{lsn}')::text");
        until("the standby has the WAL", async || query_value(member, &received).await == "true")
            .await;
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
    let (standby, member) = fixture.standby_with_rules(CLIENT_RULE).await;
    let node = fixture.node_of(&standby, |_| {});
    assert_eq!(LOGIN.result(node.all[2]).await, Ok(()));
    let changes = "CREATE ROLE late LOGIN PASSWORD 'new'; ALTER ROLE app PASSWORD 'new'; \
                   ALTER ROLE anna PASSWORD 'new'; ALTER ROLE old PASSWORD 'new'";
    fixture.change_without_replay(&member, changes).await;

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
async fn a_lagging_member_does_not_outdate_a_newer_password() {
    let fixture = Fixture::new(SETUP).await;
    let (standby, member) = fixture.standby_with_rules(CLIENT_RULE).await;
    let node = fixture.node_of(&standby, |_| {});
    let expiry = "DO $$BEGIN EXECUTE format('ALTER ROLE app VALID UNTIL %L', now() + '6s'); END$$";
    // The member shows the expiry of this role without replay, and so that the proxy has checked.
    let _witness = connect_app(node.proxy.rw).await;
    fixture.admin.batch_execute(expiry).await.expect("alter the role");
    let expires = "SELECT count(rolvaliduntil)::text FROM pg_roles";
    until("the member has the expiry", async || query_value(&member, expires).await == "1").await;
    let checked = "SELECT count(*)::text FROM pg_stat_activity WHERE query LIKE '%oid = ANY%' \
                   AND application_name = 'hanode proxy'";
    until("the proxy checks the role", async || query_value(&member, checked).await == "1").await;
    let changes = "CREATE ROLE late LOGIN PASSWORD 'new'; SET password_encryption = md5; \
                   ALTER ROLE old PASSWORD 'new'";
    fixture.change_without_replay(&member, changes).await;
    let mut sessions = Vec::new();
    for user in ["late", "old"] {
        let login = Login { user, password: b"new", ..LOGIN };
        sessions.push((user, login.attempt(node.proxy.rw).await));
    }
    until("the proxy reports a session", async || !unmovable_users(&node.proxy).is_empty()).await;
    assert_eq!(unmovable_users(&node.proxy), [USER]);
    fixture.switch_over(&node.proxy, &standby, sessions).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_password_is_refused_if_the_server_trusts_the_proxy() {
    let fixture = Fixture::new("ALTER ROLE app REPLICATION").await;
    let rules = "host all,replication app 127.0.0.1/32 trust\n\
                 host all,replication app all scram-sha-256";
    let (standby, member) = fixture.standby_with_rules(rules).await;
    let node = fixture.node_of(&standby, |_| {});
    let login = Login { host: 2, ..LOGIN };
    let physical = Login { parameters: &[("replication", "true")], ..login };
    let attempts = async || {
        let (rw, pool) = (node.proxy.rw, node.all[2]);
        let results = tokio::join!(login.result(rw), login.result(pool), physical.result(rw));
        <[_; 3]>::from(results).map(|result| result.err().unwrap_or_default().0)
    };
    assert_eq!(attempts().await, [""; 3]);
    fixture.change_without_replay(&member, "ALTER ROLE app PASSWORD 'new'").await;
    assert_eq!(attempts().await, ["57P03"; 3]);
    member.batch_execute("SELECT pg_wal_replay_resume()").await.expect("resume WAL replay");
    assert_eq!(attempts().await, ["28P01"; 3]);

    // The LSN of a manually promoted member passes the primary's without its changes.
    for sql in [
        "SET quorate.role = 'standby'",
        "ALTER SYSTEM SET quorate.role = 'standby'",
        "SELECT pg_reload_conf()",
        "SELECT pg_promote()",
        "SELECT pg_switch_wal()",
        "CHECKPOINT",
    ] {
        member.batch_execute(sql).await.expect(sql);
    }
    fixture.admin.batch_execute("ALTER ROLE app PASSWORD 'newer'").await.expect("alter the role");
    let outdated = Login { password: b"new", ..login }.result(node.proxy.rw).await;
    assert_eq!(outdated.err().unwrap_or_default().0, "57P03");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_server_that_lacks_a_password_is_passed_over() {
    let fixture = Fixture::new(SETUP).await;
    let (lagging, admin) = fixture.standby_with_rules(CLIENT_RULE).await;
    let current = fixture.postgres.standby();
    let node = fixture.node(|_| {});
    let read_from = |standby: &Postgres| {
        let standbys = vec![crate::standby_route(standby.endpoint())];
        node.proxy.set_routes(ClusterRoutes { standbys, ..fixture.cluster(None) });
    };
    let changes = "CREATE ROLE late LOGIN PASSWORD 'new'; ALTER ROLE app PASSWORD 'new'";
    fixture.change_without_replay(&admin, changes).await;
    let (server, primary) = ("SELECT inet_server_port()", fixture.postgres.port.to_string());

    read_from(&lagging);
    for user in [USER, "late"] {
        let mut session = Login { user, password: b"new", ..LOGIN }.attempt(node.proxy.ro).await;
        assert_eq!(session.result, Ok(()), "{user}");
        assert_eq!(session.value(server).await, primary);
    }
    assert_eq!(LOGIN.result(node.proxy.ro).await, LOGIN.result(fixture.direct).await);

    read_from(&current);
    let login = Login { user: "late", password: b"new", ..LOGIN };
    let direct = ([127, 0, 0, 1], current.port).into();
    until("the other standby has the role", async || login.result(direct).await.is_ok()).await;
    let mut session = login.attempt(node.proxy.ro).await;
    assert_eq!(session.value(server).await, current.port.to_string());
    read_from(&lagging);
    current.stop();
    assert_eq!(session.value(server).await, primary);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pooled_port_demands_a_password_from_clients_that_no_rule_checks() {
    let fixture = Fixture::new("").await;
    let (standby, member) = fixture.standby_with_rules("host all all all trust").await;
    let node = fixture.node_of(&standby, |settings| settings.clusters[0].enforce_hba = false);
    fixture.change_without_replay(&member, "CREATE TABLE t ()").await;
    assert_eq!(LOGIN.result(node.all[2]).await, Ok(()));
    assert!(Login { password: b"wrong", ..LOGIN }.result(node.all[2]).await.is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_login_at_the_server_takes_the_place_of_a_free_connection() {
    let fixture = Fixture::new("").await;
    let (standby, member) = fixture.standby_with_rules(CLIENT_RULE).await;
    let node = fixture.node_of(&standby, |settings| settings.pool_size = 1);
    let _first = LOGIN.attempt(node.all[2]).await;
    // The superuser has no password, so the proxy cannot read the verifier from the primary.
    fixture.change_without_replay(&member, "ALTER ROLE app CONNECTION LIMIT 1").await;
    assert_eq!(fixture.backends(USER).await, 1);
    until("a second client logs in", async || LOGIN.result(node.all[2]).await.is_ok()).await;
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

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_s_rejection_of_a_cleartext_password_ends_with_its_promotion() {
    let fixture = Fixture::new("").await;
    let (standby, admin) = fixture.standby_with_rules("host all all all password").await;
    let node = fixture.node(|_| {});
    fixture.change_without_replay(&admin, "ALTER ROLE app PASSWORD 'new'").await;
    let standbys = vec![crate::standby_route(standby.endpoint())];
    node.proxy.set_routes(ClusterRoutes { standbys, ..fixture.cluster(None) });
    let mut session = Login { password: b"new", ..LOGIN }.attempt(node.all[3]).await;
    until("a read is tried on the standby", async || {
        assert_eq!(session.value("SELECT 1").await, "1");
        standby.log().contains("password authentication failed")
    })
    .await;
    admin.batch_execute("SELECT pg_wal_replay_resume()").await.expect("resume WAL replay");
    fixture.switch_over(&node.proxy, &standby, vec![(USER, session)]).await;
}
