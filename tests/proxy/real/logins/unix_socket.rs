//! Logins through the Unix socket of a port.

use std::os::unix::fs::PermissionsExt as _;

use quorate_servers::proxied_postgres::psql;

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn socket_clients_are_pooled_checked_and_handed_over() {
    let fixture = Fixture::new("").await;
    let root = tempfile::tempdir().expect("create a temporary directory");
    let dir = root.path().join("sockets");
    let configure = |settings: &mut Settings| {
        (settings.login.socket_dir, settings.pool_size) = (Some(dir.clone()), 1);
        // Neither applies to the socket.
        settings.encryption_required = true;
        settings.proxy_protocol_from = vec![Network { address: [127, 0, 0, 1].into(), bits: 32 }];
    };
    let ask = |port: SocketAddr, more: &str| {
        psql(port.port(), &format!("host={} {more}", dir.display()), "SELECT pg_backend_pid()")
    };
    let old = fixture.proxy(None, configure);
    let (rw, pool) = (old.proxy.rw, old.all[2]);
    let socket = dir.join(format!(".s.PGSQL.{}", pool.port()));
    assert_eq!(socket.metadata().expect("the socket exists").permissions().mode() & 0o777, 0o777);
    let stream = tokio::net::UnixStream::connect(socket).await.expect("connect to the socket");
    let connected = config(pool, USER).connect_raw(stream, tokio_postgres::NoTls).await;
    let (client, connection) = connected.expect("log in");
    tokio::spawn(connection);
    let pid = query_value(&client, "SELECT pg_backend_pid()::text").await;
    // psql names no client encoding by itself, and would get a connection of another class.
    assert_eq!(ask(pool, "client_encoding=UTF8"), Ok(pid));
    assert!(ask(pool, "password=wrong").is_err_and(|e| e.contains("authentication failed")));

    let new = TestProxy::start_on((rw, old.proxy.ro), true, |settings| {
        configure(settings);
        settings.clusters[0].verifiers = Some(fixture.postgres.verifier_source());
    });
    new.set_routes(fixture.cluster(None));
    old.proxy.inner.shutdown().await;
    ask(rw, "").expect("the socket outlives the old proxy");
    // The server admits the proxy, so the refusal is the proxy's own.
    fixture.set_rules("hostssl all all all scram-sha-256").await;
    assert!(ask(rw, "").is_err_and(|e| e.contains("no pg_hba.conf entry for host \"127.0.0.1\"")));
}
