//! Tests of the node files that are written for a Patroni cluster.

use clap::Parser as _;
use quorate_config::Config;
use quorate_domain::state::SynchronousMode;
use quorate_postgres::auth::credentials::Password;
use serde_json::{Value, json};

use super::super::tests::TestCommand;
use super::super::{InitArgs, run};
use super::translate::translate;
use crate::failure::Failure;

fn init(config: &Value, data_dir: &str) -> Result<(String, [Config; 2]), Failure> {
    init_with(config, data_dir, &[])
}

fn init_with(
    config: &Value,
    data_dir: &str,
    flags: &[String],
) -> Result<(String, [Config; 2]), Failure> {
    let cluster = json!({"scope": "15/shop", "members": [
        {"name": "DB1.example", "role": "leader", "host": "10.0.0.1", "port": 5433, "site": "east"},
        {"name": "db2", "role": "replica", "host": "db2", "api_url": "http://db2:8009/patroni",
         "tags": {"failover_priority": 0, "nostream": true, "rack": 7,
                  "nosync": false, "sync_priority": 0}},
        {"name": "db3", "role": "replica", "host": "10.0.0.3"},
    ]});
    let file = json!({"name": "DB1.example", "plugins": {"group": 0}, "postgresql": {
        "data_dir": data_dir, "listen": "10.0.0.1,127.0.0.1:5433", "callbacks": {"on_stop": "x"},
        "authentication": {"superuser": {"password": "hunter2"}, "rewind": {"password": "hunter2"}},
    }});
    let source = translate(&cluster, config, &[file], None)?;
    let (dir, report) = (tempfile::tempdir().unwrap(), source.report());
    let line =
        ["init", "--from-patroni=unused"].into_iter().chain(flags.iter().map(String::as_str));
    let args = TestCommand::parse_from(line).args;
    let out = dir.path().join("out");
    run(&InitArgs { out: out.clone(), ..args }.with_source(source)?)?;
    assert_eq!(std::fs::read_to_string(out.join("db2/superuser.password")).unwrap(), "hunter2\n");
    let load = |name: &str| Config::load(&out.join(name).join("hanode.toml")).unwrap();
    Ok((report, ["db1-example", "db2"].map(load)))
}

#[test]
fn every_key_is_translated_or_listed() {
    let config = json!({
        "ttl": 30, "synchronous_mode": "on", "synchronous_mode_strict": true, "new_key": 1,
        "slots": {"cdc": {"type": "logical", "database": "shop", "plugin": "pgoutput"}},
        "postgresql": {"recovery_conf": {"restore_command": "fetch hunter2"}},
    });
    let (report, [first, second]) = init(&config, "/data").unwrap();
    for key in ["ttl", "new_key", "plugins", "nostream", "callbacks", "rewind", "restore_command"] {
        assert!(report.contains(key), "{key}: {report}");
    }
    assert!(report.contains("site of db1-example"), "{report}");
    assert!(!report.contains("hunter2"), "{report}");
    let (name, spec) = first.clusters.first_key_value().unwrap();
    assert_eq!(name.as_str(), "pg-15-shop");
    assert_eq!((spec.synchronous, spec.write_quorum_min), (SynchronousMode::Priority, 1));
    assert!(spec.failover_slots && spec.hba.is_empty() && first.starts_closed);
    assert_eq!(first.members[0].address.to_string(), "10.0.0.1:5433");
    let member = &second.members[0];
    assert!(member.adopt && member.tags.nofailover && !member.tags.nosync);
    assert_eq!(member.listen_addresses, "db2,127.0.0.1");
}

#[test]
fn absent_keys_have_patronis_defaults() {
    for (config, expected) in [
        (json!({}), (SynchronousMode::Async, 0, Some(1 << 20))),
        (json!({"maximum_lag_on_failover": -1}), (SynchronousMode::Async, 0, None)),
        (json!({"synchronous_mode": "quorum"}), (SynchronousMode::Quorum, 0, None)),
    ] {
        let (_, [first, _]) = init(&config, "/data").unwrap();
        let spec = first.clusters.values().next().unwrap();
        assert_eq!((spec.synchronous, spec.write_quorum_min, spec.max_lag_bytes), expected);
    }
}

#[test]
fn the_quorum_does_not_depend_on_the_number_of_new_nodes() {
    let config = json!({"synchronous_mode": true, "synchronous_mode_strict": true});
    // Two members have another default than Patroni's three.
    let flags = ["--node=db1-example=10.0.1.1", "--node=db2=10.0.1.2"].map(str::to_owned);
    let (_, [first, _]) = init_with(&config, "/data", &flags).unwrap();
    let spec = first.clusters.values().next().unwrap();
    assert_eq!((spec.bootstrap_members.len(), spec.write_quorum_min), (2, 1));
}

#[test]
fn guesses_and_weaker_durability_are_refused() {
    for (config, data_dir, expected) in [
        (json!({"synchronous_mode": true, "synchronous_node_count": 3}), "/data", "node_count"),
        (json!({}), "/data/DB1.example", "data directory of db2"),
        (json!({}), "relative", "--data-dir"),
        (
            json!({"synchronous_mode": true, "synchronous_cross_site": "remote_only"}),
            "/data",
            "--zone",
        ),
    ] {
        let error = format!("{:?}", init(&config, data_dir).map(drop).unwrap_err());
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn commits_across_sites_need_zones_that_can_acknowledge_them() {
    let config = json!({"synchronous_mode": true, "synchronous_cross_site": "remote_only"});
    // db2 is never promoted, and so acknowledges nothing.
    for (db2, db3, is_refused) in [("a", "b", false), ("a", "a", true), ("b", "a", true)] {
        let zones = [("db1-example", "a"), ("db2", db2), ("db3", db3)];
        let flags = zones.map(|(node, zone)| format!("--zone={node}={zone}"));
        let result = init_with(&config, "/data", &flags).map(drop);
        assert_eq!(result.is_err(), is_refused, "{flags:?}: {result:?}");
    }
}

#[test]
fn tags_mean_what_they_mean_to_patroni() {
    for (tags, nofailover, priority) in [
        (json!({"nofailover": "false"}), true, 1),
        (json!({"failover_priority": "0"}), true, 1),
        (json!({"nofailover": false, "failover_priority": 0}), false, 0),
    ] {
        let cluster =
            json!({"members": [{"name": "a", "role": "leader", "host": "a", "tags": tags}]});
        let found = translate(&cluster, &json!({}), &[], Some("/data".as_ref())).unwrap();
        let options = &found.members[0].options;
        assert_eq!(options["nofailover"].as_bool(), Some(nofailover), "{tags}");
        assert_eq!(options["failover_priority"].as_integer(), Some(priority), "{tags}");
    }
}

#[test]
fn a_citus_group_is_refused() {
    let cluster = json!({"members": [{"name": "a", "role": "leader", "host": "a"}]});
    let file = json!({"citus": {"group": 1}, "postgresql": {"data_dir": "/data"}});
    let error = translate(&cluster, &json!({}), &[file], None).unwrap_err();
    assert!(error.summary().contains("pg_dist_node"), "{error:?}");
}

#[test]
fn a_socket_directory_is_kept_or_listed() {
    let cluster = json!({"members": [{"name": "a", "role": "leader", "host": "a"}]});
    for (dirs, kept, is_listed) in [
        (".", 0, true),
        ("..", 0, true),
        ("/tmp, run", 1, true),
        ("/tmp", 1, false),
        ("", 0, false),
    ] {
        let config = json!({"postgresql": {"parameters": {"unix_socket_directories": dirs}}});
        let found = translate(&cluster, &config, &[], Some("/data".as_ref())).unwrap();
        assert_eq!(found.members[0].socket_dirs.len(), kept, "{dirs}");
        assert_eq!(found.report().contains("unix_socket_directories"), is_listed, "{dirs}");
    }
}

#[test]
fn a_missing_superuser_password_is_reported_before_follow() {
    let cluster = json!({"members": [{"name": "a", "role": "leader", "host": "a"}]});
    let dir = tempfile::tempdir().unwrap();
    let args = |flags: &[&str], password: Option<&str>| {
        let source = translate(&cluster, &json!({}), &[], Some("/data".as_ref())).unwrap();
        let line = ["init", "--from-patroni=unused"].into_iter().chain(flags.iter().copied());
        let mut args = TestCommand::parse_from(line).args;
        args.out = dir.path().join("out");
        args.superuser_password = password.and_then(|text| Password::new(text.to_owned()));
        args.with_source(source)
    };
    let error = args(&["--node=n1=10.0.1.1"], None).unwrap_err();
    assert!(format!("{error:?}").contains("--superuser-password-file"), "{error:?}");
    run(&args(&["--node=n1=10.0.1.1"], Some("hunter2")).unwrap()).unwrap();
    let report = |password| args(&[], password).unwrap().source.unwrap().report();
    assert!(report(None).contains("cluster follow"));
    assert!(!report(Some("hunter2")).contains("password"));
}
