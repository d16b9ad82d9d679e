//! Pooling and migration of logins other than SCRAM, and limits for those that cannot be pooled.

use quorate_servers::proxied_postgres::psql;
use tokio::net::TcpListener;

use super::*;

/// Starts an LDAP server that answers simple binds. Returns the authentication method that uses it.
async fn start_directory() -> String {
    const INVALID_CREDENTIALS: u8 = 49;
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("create a socket");
    let port = listener.local_addr().expect("get the local address").port();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let Ok([_, length]) = stream.read_u16().await.map(u16::to_be_bytes) else { continue };
            let mut bind = vec![0; length.into()];
            stream.read_exact(&mut bind).await.expect("read the BindRequest");
            let code = if bind.ends_with(PASSWORD.as_bytes()) { 0 } else { INVALID_CREDENTIALS };
            let response = [0x30, 12, 2, 1, bind[2], 0x61, 7, 10, 1, code, 4, 0, 4, 0];
            let _ = stream.write_all(&response).await;
            let _ = stream.read_to_end(&mut bind).await;
        }
    });
    format!("ldap ldapserver=127.0.0.1 ldapport={port} ldapprefix=\"uid=\"")
}

#[tokio::test(flavor = "multi_thread")]
async fn md5_and_cleartext_logins_are_pooled_and_migrate() {
    let fixture = Fixture::new(
        "CREATE ROLE plain LOGIN $PW; CREATE ROLE listed LOGIN; CREATE ROLE trusted LOGIN; \
         SET password_encryption = md5; CREATE ROLE old LOGIN $PW",
    )
    .await;
    let build = query_value(&fixture.admin, "SELECT string_agg(setting, ' ') FROM pg_config").await;
    // LDAP is a build option of PostgreSQL.
    let has_ldap = build.contains("--with-ldap");
    let ldap = if has_ldap { start_directory().await } else { "reject".to_owned() };
    let rules = format!(
        "host all,replication postgres,trusted all trust\nhost all plain all password\n\
         host all listed all {ldap}\nhost all all all md5"
    );
    fixture.set_rules(&rules).await;
    let next = fixture.postgres.standby();
    let node = fixture.node(|settings| settings.pool_size = 1);
    let host = fixture.proxy(Some(&rules), |settings| settings.pool_size = 1);
    let mut sessions = Vec::new();
    for user in ["old", "plain", "trusted"].into_iter().chain(has_ldap.then_some("listed")) {
        let mut on_host = Vec::new();
        for (ports, tls, open) in
            [(&node, None, &mut sessions), (&host, Some(&fixture.certificate), &mut on_host)]
        {
            let (login, mut pids) = (Login { user, tls, ..LOGIN }, Vec::new());
            for _ in 0..2 {
                let mut session = login.attempt(ports.all[2]).await;
                pids.push(session.value("SELECT pg_backend_pid()").await);
                open.push((user, session));
            }
            assert!(pids[0] == pids[1] && pids[0].parse::<u32>().is_ok(), "{user}: {pids:?}");
            // The secrets of the open sessions admit nobody else.
            let wrong = Login { password: b"wrong", ..login };
            for port in [ports.proxy.rw, ports.all[2]] {
                assert_eq!(wrong.result(port).await, wrong.result(fixture.direct).await);
            }
        }
        sessions.push((user, Login { user, ..LOGIN }.attempt(node.proxy.rw).await));
    }
    // The proxy follows an MD5 password without a new login. The other role shows when it has.
    let _witness = connect_app(node.proxy.rw).await;
    let change = "ALTER ROLE old PASSWORD 'new'; ALTER ROLE app NOLOGIN";
    fixture.admin.batch_execute(change).await.expect("alter the roles");
    until("the proxy sees the change", async || {
        node.proxy.inner.stats().cluster_stats()[0].unmovable == 1
    })
    .await;
    assert!(Login { user: "old", ..LOGIN }.result(node.all[2]).await.is_err());
    fixture.switch_over(&node.proxy, &next, sessions).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rejected_cleartext_password_is_not_sent_again() {
    let fixture = Fixture::new("").await;
    fixture.set_rules("host all all all password").await;
    let node = fixture.node(|_| {});
    let connect = async || LOGIN.attempt(node.all[2]).await;
    let (early, mut late) = ([connect().await, connect().await], connect().await);
    node.proxy.inner.stats().reconnect("main", &Default::default());
    fixture.admin.batch_execute("ALTER ROLE app PASSWORD 'changed'").await.expect("alter the role");
    for mut session in early {
        assert_ne!(session.value("SELECT 1").await, "1");
    }
    assert_eq!(fixture.postgres.log().matches("password authentication failed").count(), 1);
    assert_eq!(Login { password: b"changed", ..LOGIN }.result(node.all[2]).await, Ok(()));
    assert_eq!(late.value("SELECT 1").await, "1");
}

#[tokio::test(flavor = "multi_thread")]
async fn client_that_cannot_be_pooled_without_the_local_member_tries_the_next_host() {
    let fixture = Fixture::new("").await;
    let down = fixture.proxy(Some("host all all all scram-sha-256"), |settings| {
        let mut source = fixture.postgres.verifier_source();
        source.socket.set_file_name("no-socket");
        (settings.clusters[0].verifiers, settings.pool.servers_max) = (Some(source), Some(2));
    });
    let up = fixture.node(|_| {});
    let (first, second) = (down.all[2], up.all[2].port());
    let dedicated = LOGIN.attempt(first).await;
    assert_eq!(dedicated.result, Ok(()));
    assert_eq!(LOGIN.result(first).await.expect_err("the limit applies").0, "57P03");
    let hosts = format!("host=127.0.0.1,127.0.0.1 port={},{second} sslmode=disable", first.port());
    // libpq continues after this error since version 14.
    if fixture.postgres.major() >= 14 {
        assert_eq!(psql(second, &hosts, r"\echo :PORT"), Ok(second.to_string()));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn dedicated_sessions_and_logins_count_against_the_limits() {
    let fixture = Fixture::new("CREATE ROLE plain LOGIN $PW").await;
    fixture.set_rules("host all plain all password\nhost all all all scram-sha-256").await;
    let node = fixture.node(|settings| {
        settings.pool.servers_max = Some(2);
        settings.login_timeout = Duration::from_secs(600);
        settings.login.reuse_passwords.clear();
    });
    let (port, plain) = (node.all[2], Login { user: "plain", ..LOGIN });
    let (first, second) = (connect_app(port).await, connect_app(port).await);
    for client in [&first, &second] {
        client.batch_execute("BEGIN").await.expect("begin a transaction");
    }
    let (dedicated, ()) = tokio::join!(plain.attempt(port), async {
        until("the login waits", async || node.proxy.inner.stats().cluster_stats()[0].waiting == 1)
            .await;
        for client in [&first, &second] {
            client.batch_execute("COMMIT").await.expect("commit the transaction");
        }
    });
    assert_eq!(dedicated.result, Ok(()));
    assert!(fixture.backends(USER).await <= 1);
    // The other half of the limit remains for pooled clients.
    assert_eq!(plain.result(port).await.expect_err("the limit applies").0, "53300");
    for client in [first, second, connect_app(port).await] {
        assert_eq!(query_value(&client, "SELECT 'served'").await, "served");
        assert_eq!(fixture.backends(USER).await, 1);
    }
    drop(dedicated);
    // A client that never sends its password does not keep other logins out.
    let mut stalled = connect_from(1, port).await;
    stalled
        .write_all(&crate::startup_packet(b"user\0nobody\0\0"))
        .await
        .expect("write to the socket");
    assert_eq!(stalled.read_u8().await.expect("read the response"), backend::AUTHENTICATION);
    until("the connection is free again", async || plain.result(port).await.is_ok()).await;
}
