//! Tests that cluster configuration changes from older clients or incomplete files lose no
//! settings.

use std::time::Duration;

use quorate_client::{Client, Connection};
use quorate_harness::{CLUSTER, Cluster, HactlOutput, Options};
use quorate_pb::v1;

/// Runs `hactl config ... --yes`.
async fn change(cluster: &Cluster, arguments: &[&str]) -> HactlOutput {
    let arguments = [&["config"], arguments, &["--yes"]].concat();
    cluster.must(&arguments).await
}

async fn show(cluster: &Cluster) -> String {
    cluster.hactl(&["config", "show"]).await.stdout
}

/// Reads the configuration, edits it and sends it back, as a released client does.
async fn update(cluster: &Cluster, endpoint: &str, edit: impl Fn(&mut v1::ClusterSpec)) {
    let mut client = Client::new(&[endpoint.to_owned()], Duration::from_secs(30)).unwrap();
    let request = v1::GetSpecRequest { cluster: CLUSTER.to_owned(), revision: 0 };
    let get = |mut c: Connection, request| async move { c.get_spec(request).await };
    let current = client.ask(true, &request, get).await.unwrap();
    let mut spec = current.spec.unwrap();
    edit(&mut spec);
    let request = v1::UpdateSpecRequest {
        cluster: CLUSTER.to_owned(),
        expect_revision: current.revision,
        spec: Some(spec),
        requested_by: "root@host".to_owned(),
        ..Default::default()
    };
    let revision = client.update_spec(request).await.unwrap().revision;
    assert!(show(cluster).await.contains(&format!("revision {revision}\n")));
}

#[tokio::test(flavor = "multi_thread")]
async fn old_clients_and_incomplete_files_lose_no_settings() {
    let options = Options { nodes: 1, prepared: false, ..Options::default() };
    let cluster = &Cluster::start("old_clients_and_incomplete", &options).await;
    let node = &cluster.nodes[0];
    let socket = format!("unix:{}", node.state_dir().join("run/api.sock").display());
    let flags = || async {
        let shown = show(cluster).await;
        ["early_takeover", "encryption_required"]
            .map(|key| shown.contains(&format!("{key} = true")))
    };
    let omit_both = |spec: &mut v1::ClusterSpec| {
        (spec.early_takeover, spec.encryption_required) = Default::default();
    };
    change(cluster, &["set", "early_takeover=true", "encryption_required=true"]).await;

    eprintln!("-- a client of the first release keeps the options that it does not know");
    update(cluster, &node.api(), |spec| {
        omit_both(spec);
        spec.crash_failovers_max = 7;
    })
    .await;
    assert_eq!(flags().await, [true, true]);
    assert!(show(cluster).await.contains("crash_failovers_max = 7"));

    eprintln!("-- a client of the second release omits false, and still turns options off");
    update(cluster, &node.api(), |spec| spec.encryption_required = Default::default()).await;
    assert_eq!(flags().await, [true, false]);
    update(cluster, &socket, omit_both).await;
    assert_eq!(flags().await, [false, false]);
    for on in [true, false] {
        change(cluster, &["set", &format!("early_takeover={on}")]).await;
        assert_eq!(flags().await, [on, false]);
    }

    eprintln!("-- empty and truncated files are refused");
    let before = show(cluster).await;
    let path = cluster.dir().join("spec.toml");
    let file = path.to_str().unwrap();
    let truncated = before.split_once("[parameters]").unwrap().0;
    for (text, expected) in
        [("", "is empty"), ("# nothing\n", "is empty"), (truncated, "truncated")]
    {
        std::fs::write(&path, text).unwrap();
        let refused = cluster.hactl(&["config", "apply", "-f", file, "--yes"]).await;
        assert!(refused.code == 2 && refused.stderr.contains(expected), "{text}: {refused:?}");
    }
    let editor = [("VISUAL", "truncate -s 0")];
    let refused = cluster.hactl_with(&["config", "edit", "--yes"], &editor).await;
    assert!(refused.code == 2 && refused.stderr.contains("is empty"), "{refused:?}");

    eprintln!("-- removing the last pg_hba.conf rule requires --allow-empty-hba");
    std::fs::write(&path, "synchronous = \"async\"\n").unwrap();
    for arguments in [&["apply", "-f", file][..], &["set", "hba=[]"], &["set", "--unset", "hba"]] {
        let refused = cluster.hactl(&[&["config"], arguments, &["--yes"]].concat()).await;
        assert!(refused.code == 2 && refused.stderr.contains("--allow-empty-hba"), "{refused:?}");
    }
    assert_eq!(
        show(cluster).await.lines().next(),
        before.lines().next(),
        "the revision must not change"
    );
    change(cluster, &["set", "hba=[]", "--allow-empty-hba"]).await;
    assert!(!show(cluster).await.contains("hba"));

    eprintln!("-- units are converted, and the history hides secrets");
    let secrets = ["ai.api_key=hunter2", "s3.access_key=hunter2"];
    change(cluster, &[&["set", "slot_ttl_ms=5h"][..], &secrets].concat()).await;
    assert!(show(cluster).await.contains("slot_ttl_ms = 18000000"));
    for command in [&["history"][..], &["history", "-o", "json"], &["config", "history"]] {
        let shown = cluster.hactl(command).await.stdout;
        assert!(shown.contains("ai.api_key") && !shown.contains("hunter2"), "{shown}");
    }

    eprintln!("-- closing the API succeeds for a caller that it locks out");
    let closed = cluster.hactl(&["access", "close"]).await;
    assert!(closed.code == 0 && closed.stderr.contains("nodes: n1"), "{closed:?}");
}
