//! Sessions whose role, database or data is replaced under the same name.

use super::*;
use crate::{standby_route, until_replayed};

const RULES: &str = "host all,replication postgres all trust\nhost all all all scram-sha-256";

/// Returns the verifier of a new password with the salt of `verifier`, as provisioning tools make them.
fn with_same_salt(verifier: &str, password: &str) -> String {
    let script = "import base64, hashlib, hmac, sys
head = sys.argv[1].rsplit('$', 1)[0]
rounds, salt = head.split('$')[1].split(':')
salted = hashlib.pbkdf2_hmac('sha256', sys.argv[2].encode(), base64.b64decode(salt), int(rounds))
client, server = (hmac.digest(salted, key, 'sha256') for key in (b'Client Key', b'Server Key'))
keys = (base64.b64encode(key).decode() for key in (hashlib.sha256(client).digest(), server))
print(head + '$' + ':'.join(keys), end='')";
    let output =
        std::process::Command::new("python3").args(["-c", script, verifier, password]).output();
    String::from_utf8(output.expect("run Python").stdout).expect("a verifier is ASCII")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_known_salt_identifies_neither_the_password_nor_the_role() {
    let fixture = Fixture::new("CREATE ROLE anna LOGIN $PW; CREATE ROLE bert LOGIN $PW").await;
    fixture.set_rules(RULES).await;
    let (node, next) = (fixture.node(|_| {}), fixture.postgres.standby());
    let mut verifiers = Vec::new();
    for user in ["anna", "bert"] {
        assert_eq!(Login { user, ..LOGIN }.result(node.proxy.rw).await, Ok(()));
        let sql = format!("SELECT rolpassword FROM pg_authid WHERE rolname = '{user}'");
        verifiers.push(query_value(&fixture.admin, &sql).await);
    }
    let changes = format!(
        "ALTER ROLE anna PASSWORD '{}'; DROP ROLE bert; CREATE ROLE bert LOGIN PASSWORD '{}'",
        with_same_salt(&verifiers[0], "new"),
        verifiers[1]
    );
    fixture.admin.batch_execute(&changes).await.expect("alter the roles");
    let mut sessions = Vec::new();
    for login in
        [Login { user: "bert", ..LOGIN }, Login { user: "anna", password: b"new", ..LOGIN }]
    {
        let session = login.attempt(node.proxy.rw).await;
        assert_eq!(session.result, Ok(()));
        sessions.push((login.user, session));
    }
    fixture.switch_over(&node.proxy, &next, sessions).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reader_does_not_move_to_another_database_of_the_same_name() {
    let fixture = Fixture::new("CREATE DATABASE shop; CREATE DATABASE next").await;
    fixture.set_rules(RULES).await;
    let (node, standby) = (fixture.node(|_| {}), fixture.postgres.standby());
    let standbys = vec![standby_route(standby.endpoint())];
    node.proxy.set_routes(ClusterRoutes { standbys, ..fixture.cluster(None) });
    let (reader, connection) = config(node.proxy.ro, USER)
        .dbname("shop")
        .connect(tokio_postgres::NoTls)
        .await
        .expect("log in");
    tokio::spawn(connection);
    assert_eq!(query_value(&reader, PORT_QUERY).await, standby.port.to_string());
    let database = "SELECT oid::text FROM pg_database WHERE datname = current_database()";
    let before = query_value(&reader, database).await;
    for rename in ["shop RENAME TO old", "next RENAME TO shop"] {
        fixture.admin.batch_execute(&format!("ALTER DATABASE {rename}")).await.expect(rename);
    }
    until_replayed(&fixture.postgres, &standby).await;
    assert_eq!(query_value(&reader, database).await, before);

    node.proxy.set_routes(fixture.cluster(None));
    standby.stop();
    let after = reader.query_one(database, &[]).await.map(|row| row.get::<_, String>(0));
    assert!(after.is_err(), "the session has moved from database {before} to {after:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn sessions_end_with_an_in_place_restore_but_not_when_it_is_first_reported() {
    let fixture = Fixture::new("").await;
    let node = fixture.node(|_| {});
    let routes = |epoch, restored_after| ClusterRoutes {
        epoch,
        restored_after,
        system_id: "1".to_owned(),
        ..fixture.cluster(None)
    };
    let mut sessions = Vec::new();
    // A leader of an earlier release does not report the restore that preceded epoch 3.
    for (epoch, restored_after) in [(3, None), (4, Some(2))] {
        node.proxy.drain(routes(3, None)).await;
        node.proxy.set_routes(routes(epoch, restored_after));
        for port in node.all {
            sessions.push(LOGIN.attempt(port).await);
        }
        for session in &mut sessions {
            assert_eq!(session.value("SELECT 1").await, "1");
        }
    }
    node.proxy.drain(routes(4, Some(2))).await;
    node.proxy.set_routes(routes(5, Some(4)));
    for session in &mut sessions {
        let (tag, body) = session.receive().await;
        assert!(tag == backend::ERROR_RESPONSE && error(&body).1.contains("was restored"));
    }
    assert_eq!(LOGIN.attempt(node.all[2]).await.value("SELECT 1").await, "1");
}
