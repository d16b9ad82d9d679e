//! Tests `hactl proxy` with proxies on nodes and on an application host.

use serde_json::Value;

use super::*;

/// Runs a `hactl proxy` command that every proxy must complete, and returns the results.
async fn run(cluster: &Cluster, arguments: &[&str]) -> Vec<Value> {
    let answer = cluster.hactl(&[&["proxy", "-o", "json"], arguments].concat()).await;
    assert_eq!(answer.code, 0, "{answer:?}");
    answer.json().expect("JSON")["results"].as_array().expect("results").clone()
}

fn rows<'a>(results: &'a [Value], field: &str) -> Vec<&'a Value> {
    results.iter().flat_map(|result| result[field].as_array().expect(field)).collect()
}

/// Waits until this many proxies answer.
async fn await_proxies(cluster: &Cluster, count: usize) {
    let answer = || async {
        let answer = cluster.hactl(&["proxy", "pools", "-o", "json"]).await;
        (answer.code == 0 && answer.json()?["results"].as_array()?.len() == count).then_some(())
    };
    until("all proxies respond", HEAL_TIMEOUT, answer).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_operator_administers_proxies_on_nodes_and_hosts() {
    let cluster = start("an_operator_administers").await;
    let node = cluster.primary().await;

    // The proxy of an application host has a viewer's token, which cannot send commands.
    let add_token = || async {
        let added = cluster.hactl(&["access", "add", "shop", "--role", "viewer"]).await;
        (added.code == 0).then_some(added.stdout)
    };
    let access = until("a token is added", HEAL_TIMEOUT, add_token).await;
    let host = port(node, RW + 10);
    let text = format!(
        "{}\n[proxy]\nlisten = \"{}\"\n[[proxy.cluster]]\nname = \"{}\"\nrw_port = {}\n",
        access,
        host.host,
        quorate_harness::CLUSTER,
        host.port
    );
    let file = cluster.dir().join("proxy.toml");
    write_file(&file, &text, 0o600);
    let mut command = node.hanode(&["proxy", "--config", file.to_str().expect("UTF-8")]);
    let _on_host = ChildGuard::start(&mut command);
    await_proxies(&cluster, 4).await;
    fs::create_dir(cluster.dir().join("quorate")).expect("create a directory");
    write_file(&cluster.dir().join("quorate/hactl.toml"), &access, 0o600);
    let as_viewer = [("XDG_CONFIG_HOME", cluster.dir().to_str().expect("UTF-8"))];
    let denied = cluster.hactl_with(&["proxy", "clients"], &as_viewer).await;
    assert!(denied.code == 1 && denied.stderr.contains("access.role"), "{denied:?}");

    eprintln!("-- a client is found by its backend PID and terminated");
    let (dedicated, pooled) = (connect_client(host).await, connect_client(port(node, POOL)).await);
    pooled.must("BEGIN").await;
    let mut ids = Vec::new();
    for (client, by) in [(&dedicated, "rw"), (&pooled, "pool")] {
        let pid = client.must("SELECT pg_backend_pid()").await;
        let results = run(&cluster, &["clients", "--pid", &pid]).await;
        let [found] = rows(&results, "clients")[..] else { panic!("{results:?}") };
        assert!(found["port"] == by && found["member"] == *node.member, "{found}");
        assert!(found["user"] == APP_USER && found["database"] == "postgres", "{found}");
        ids.push(found["id"].as_str().expect("the client ID").to_owned());
    }
    until("the summary has the pooled client", STEP_TIMEOUT, || async {
        let summary = cluster.hactl(&["clients", "-o", "json"]).await;
        summary.stdout.contains("\"port\": \"pool\"").then_some(())
    })
    .await;
    run(&cluster, &["kill", &ids[0], "--yes"]).await;
    poll_until("the client is disconnected", STEP_TIMEOUT, || dedicated.is_closed().then_some(()))
        .await;
    until("the proxy no longer knows the client", STEP_TIMEOUT, || async {
        let again = cluster.hactl(&["proxy", "kill", &ids[0], "--yes"]).await;
        (again.code == 1 && again.stderr.contains("there is no client")).then_some(())
    })
    .await;

    eprintln!("-- a pause names the transaction that it waits for");
    let late = cluster.hactl(&["proxy", "pause", "postgres", "--yes", "--timeout", "2s"]).await;
    assert!(late.code == 4 && late.stdout.contains(&ids[1]), "{late:?}");
    pooled.must("COMMIT").await;
    run(&cluster, &["pause", "postgres", "--yes"]).await;
    assert_eq!(rows(&run(&cluster, &["servers"]).await, "servers").len(), 0);

    eprintln!("-- the pause survives a Raft leader change and a new proxy process");
    let leader = cluster.stable_leader().await;
    let old = proxy(leader).await;
    leader.terminate_daemon().await;
    leader.start();
    until("the node's proxy is replaced", HEAL_TIMEOUT, || async {
        (proxy(leader).await != old).then_some(())
    })
    .await;
    cluster.stable_leader().await;
    let paused = || async {
        let answer = cluster.hactl(&["proxy", "pools", "-o", "json"]).await;
        let results = answer.json().filter(|_| answer.code == 0)?["results"].as_array()?.clone();
        let new = proxy(leader).await.pid();
        let are_paused = results.iter().all(|r| r["paused_databases"][0] == "postgres");
        (are_paused && results.len() >= 4 && results.iter().any(|r| r["process"] == new))
            .then_some(())
    };
    until("all proxies are still paused", HEAL_TIMEOUT, paused).await;
    run(&cluster, &["resume", "postgres"]).await;
    let before = pooled.must("SELECT pg_backend_pid()").await;

    eprintln!("-- reconnect replaces the backend");
    run(&cluster, &["reconnect", "--user", APP_USER]).await;
    assert_ne!(pooled.must("SELECT pg_backend_pid()").await, before);
    let results = run(&cluster, &["pools", "--database", "postgres"]).await;
    let pools = rows(&results, "pools");
    assert!(pools.iter().any(|pool| pool["usage"]["clients"] == 1), "{pools:?}");

    eprintln!("-- a session whose password has changed cannot migrate");
    let _held = connect_client(port(node, RW)).await;
    let superuser = cluster.superuser(cluster.primary().await.index).await;
    superuser.must(&format!("ALTER ROLE {APP_USER} PASSWORD 'another-password'")).await;
    for command in [&["switchover", "--dry-run"][..], &["clients"], &["proxy", "clients"]] {
        let reported = || async {
            cluster.hactl(command).await.stdout.contains("password has changed").then_some(())
        };
        until(&command.join(" "), HEAL_TIMEOUT, reported).await;
    }

    eprintln!("-- the leader exports metrics per user and database");
    let series = format!(
        "quorate_proxy_pool_transactions_total{{cluster=\"{}\",proxy=\"{}\",user=\"{APP_USER}\",database=\"postgres\"}} ",
        quorate_harness::CLUSTER,
        node.name
    );
    let counted = || async {
        use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
        let address = (cluster.raft_leader().await.host.as_str(), 8008);
        let mut stream = tokio::net::TcpStream::connect(address).await.ok()?;
        stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").await.ok()?;
        let mut text = String::new();
        stream.read_to_string(&mut text).await.ok()?;
        let value = text.lines().find_map(|line| line.strip_prefix(&series))?;
        (value != "0").then_some(())
    };
    until("transactions are counted", HEAL_TIMEOUT, counted).await;
}
