//! Tests of accepted configurations, defaults and error reporting.

mod refusals;

use std::path::Path;

use crate::PrimaryReads;
use quorate_domain::state::SynchronousMode;

use super::*;

const VALID_CONFIG: &str = r#"
control_plane = "demo"
secret_file = "secret"
[node]
name = "n1"
roles = ["controller", "agent"]
listen = "10.0.0.1:7401"
data_dir = "n1"
[raft]
node_id = 1
[[controller]]
id = 1
name = "n1"
address = "10.0.0.1:7401"
[[controller]]
id = 2
name = "n2"
address = "10.0.0.2:7401"
[[controller]]
id = 3
name = "n3"
address = "10.0.0.3:7401"
[timing]
report_ms = 500
[[cluster]]
name = "main"
bootstrap_members = ["a", "b", "c"]
hba = ["host all all 10.0.0.0/8 scram-sha-256"]
[cluster.parameters]
shared_buffers = "128MB"
[[member]]
cluster = "main"
name = "a"
address = "10.0.0.1:5501"
data_dir = "/srv/a"
"#;

fn parse(text: &str) -> Result<Config, Error> {
    Config::parse(text, Path::new("/etc/quorate/hanode.toml"))
}

fn only_cluster(config: &Config) -> &ClusterSpec {
    config.clusters.values().next().unwrap()
}

/// Returns the valid test configuration with the first occurrence of `from` replaced by `to`.
fn edited(from: &str, to: &str) -> String {
    assert!(VALID_CONFIG.contains(from), "the text to replace is not in the configuration: {from}");
    VALID_CONFIG.replacen(from, to, 1)
}

#[test]
fn a_valid_file_gets_the_documented_defaults() {
    let c = parse(VALID_CONFIG).unwrap();
    assert_eq!(c.control_plane, "demo");
    assert_eq!(c.secret_file, Path::new("/etc/quorate/secret"));
    assert!(c.has_role(Role::Controller) && c.has_role(Role::Agent));
    assert_eq!(c.node.advertise.to_string(), "10.0.0.1:7401");
    assert_eq!(c.node.data_dir, Path::new("/etc/quorate/n1"));
    assert_eq!(c.node.run_dir, Path::new("/etc/quorate/n1/run"));
    assert_eq!(c.node.log_format, LogFormat::Text);
    assert_eq!(
        c.raft,
        RaftConfig {
            node_id: Some(1),
            join: false,
            heartbeat_ms: 100,
            is_heartbeat_set: false,
            election_min_ms: 500,
            election_max_ms: 1000,
            transfer_delay_ms: 5000
        }
    );
    assert_eq!(
        c.timing,
        LeaseTiming {
            renew_ms: 500,
            ttl_ms: 3000,
            fence_margin_ms: 300,
            kill_margin_ms: 200,
            suspect_ms: 2200,
            clock_error_ppm: 10_000,
        }
    );
    assert_eq!(c.report_ms, 500);
    let cluster = only_cluster(&c);
    assert_eq!(cluster.timing, c.timing);
    assert_eq!((cluster.synchronous, cluster.write_quorum), (SynchronousMode::Quorum, 1));
    assert_eq!((cluster.crash_failovers_max, cluster.crash_window_ms), (3, 600_000));
    assert!(cluster.failsafe && c.failsafe_unset.len() == 1, "on by default");
    assert_eq!(cluster.parameters["shared_buffers"], "128MB");
    let m = &c.members[0];
    assert_eq!(m.listen_addresses, "10.0.0.1");
    assert_eq!(m.log_dir, Path::new("/etc/quorate/n1/log/main.a"));
    assert_eq!(m.socket_dir, Path::new("/etc/quorate/n1/run/main.a/socket"));
    assert_eq!(m.postgres_socket(), Path::new("/etc/quorate/n1/run/main.a/socket/.s.PGSQL.5501"));
    assert_eq!(c.guard_dir(m), Path::new("/etc/quorate/n1/run/main.a.guard"));
    assert_eq!(c.member_run_dir(m), Path::new("/etc/quorate/n1/run/main.a"));
    assert_eq!(
        (m.fencing, m.tags.nofailover, m.failover_priority),
        (FencingPolicy::Required, false, 0)
    );
    assert_eq!((m.aside_count_max, m.aside_bytes_max), (2, 0));
    assert_eq!(c.warnings, []);
}

#[test]
fn accepts_valid_variants() {
    // The default synchronous mode depends on the number of members.
    let protection = |text: &str| {
        let config = parse(text).unwrap();
        let cluster = only_cluster(&config);
        (cluster.synchronous, cluster.write_quorum, cluster.write_quorum_min)
    };
    let members = |list: &str| edited("[\"a\", \"b\", \"c\"]", list);
    assert_eq!(protection(&members("[\"a\"]")), (SynchronousMode::Async, 0, 0));
    assert_eq!(protection(&members("[\"a\", \"b\"]")), (SynchronousMode::Quorum, 1, 0));
    assert_eq!(protection(&members("[\"a\", \"b\", \"c\"]")), (SynchronousMode::Quorum, 1, 1));
    let with = |lines: &str| edited("hba =", &format!("{lines}\nhba ="));
    let priority = "synchronous = \"priority\"\nwrite_quorum = 2";
    assert_eq!(protection(&with(priority)), (SynchronousMode::Priority, 2, 1));
    assert_eq!(
        protection(&with("write_quorum = 2\nstrict = true")),
        (SynchronousMode::Quorum, 2, 2)
    );
    let lossy = with("synchronous = \"async\"\nmax_lag_bytes = 1048576");
    assert_eq!(only_cluster(&parse(&lossy).unwrap()).max_lag_bytes, Some(1 << 20));

    let named = edited("10.0.0.1:5501", "db1.example.org:5501");
    assert_eq!(parse(&named).unwrap().members[0].listen_addresses, "*");

    let any = edited(
        "listen = \"10.0.0.1:7401\"",
        "listen = \"0.0.0.0:7401\"\nadvertise = \"10.0.0.1:7401\"",
    );
    assert!(parse(&any).is_ok());

    let agent = edited("\"controller\", \"agent\"", "\"agent\"")
        .replace("node_id = 1", "")
        .replace("name = \"n1\"\nroles", "name = \"db9\"\nroles")
        .replace("listen = \"10.0.0.1", "listen = \"10.0.0.9");
    let agent = parse(&agent).unwrap();
    assert_eq!(agent.raft.node_id, None);
    assert!(!agent.has_role(Role::Controller));

    let values = edited(
        "shared_buffers = \"128MB\"",
        "max_connections = 300\nrandom_page_cost = 1.5\njit = false\n\"pg_stat_statements.max\" = 100",
    );
    let c = parse(&values).unwrap();
    let texts: Vec<_> =
        only_cluster(&c).parameters.iter().map(|(k, v)| format!("{k}={v}")).collect();
    assert_eq!(
        texts,
        ["jit=off", "max_connections=300", "pg_stat_statements.max=100", "random_page_cost=1.5"]
    );
}

#[test]
fn owned_settings_are_refused_by_name_and_their_values_never_shown() {
    for owned in MANAGED_SETTINGS {
        let text = edited("shared_buffers = \"128MB\"", &format!("{} = \"hunter2\"", owned.name));
        let error = parse(&text).unwrap_err();
        assert!(error.to_string().contains(owned.reason), "{error}");
        assert!(!error.to_string().contains("hunter2"), "{error}");
    }
}

#[test]
fn a_misplaced_password_is_never_shown() {
    for (from, to) in [
        ("\"/srv/a\"", "\"/srv/a\"\npassword = \"hunter2\""),
        ("\"/srv/a\"", "\"/srv/a\"\npriority = \"hunter2\""),
        ("\"/srv/a\"", "\"/srv/a\"\npassword = \"hunter2\" x"),
        ("\"host all", "\"hots hunter2"),
    ] {
        let error = parse(&edited(from, to)).unwrap_err();
        assert!(!format!("{error} {error:?}").contains("hunter2"), "{error}");
    }
}

#[test]
fn all_problems_are_reported_with_typo_hints() {
    let text = edited("report_ms = 500", "tll_ms = 1\nreport_ms = 0")
        .replace("\"demo\"", "\"\"")
        .replace("10.0.0.2:7401", "nowhere");
    let error = parse(&text).unwrap_err();
    let keys: Vec<_> = error.problems().iter().map(|p| p.key.as_str()).collect();
    assert_eq!(
        keys,
        ["control_plane", "timing.report_ms", "timing.tll_ms", "controller[n2].address"]
    );
    assert!(error.problems()[2].hint.contains("did you mean ttl_ms?"), "{error}");
}

#[test]
fn warnings_do_not_fail_parsing() {
    let third = VALID_CONFIG.find("[[controller]]\nid = 3").unwrap();
    let end = VALID_CONFIG.find("[timing]").unwrap();
    let two = format!("{}{}", &VALID_CONFIG[..third], &VALID_CONFIG[end..]);
    let c = parse(&two).unwrap();
    assert!(c.warnings[0].problem.contains("2 controllers tolerate no more failures (0) than 1"));

    let later = parse(&edited("name = \"a\"", "name = \"d\"")).unwrap();
    assert_eq!(later.warnings[0].key, "member[main/d].name");

    let failsafe = edited("hba =", "failsafe = true\nhba =");
    assert!(parse(&failsafe).unwrap().failsafe_unset.is_empty());
    let off = edited("hba =", "failsafe = false\nhba =");
    assert!(!only_cluster(&parse(&off).unwrap()).failsafe);
    let alone = failsafe.replace("[\"a\", \"b\", \"c\"]", "[\"a\"]");
    assert_eq!(parse(&alone).unwrap().warnings[0].key, "cluster[main].failsafe");

    let soft = parse(&edited("\"/srv/a\"", "\"/srv/a\"\nfencing = \"best-effort\"")).unwrap();
    assert_eq!(soft.warnings[0].key, "member[main/a].fencing");
}

#[test]
fn default_http_port_yields_on_conflict() {
    let listen = |text: &str| parse(text).unwrap().http.listen.map(|l| l.to_string());
    assert_eq!(listen(VALID_CONFIG).as_deref(), Some("10.0.0.1:8008"));
    assert_eq!(listen(&edited("[timing]", "[http]\nlisten = \"off\"\n[timing]")), None);
    // A configuration that was valid before the HTTP port existed must stay valid.
    let taken = parse(&VALID_CONFIG.replace("10.0.0.1:7401", "10.0.0.1:8008")).unwrap();
    assert_eq!(taken.http.listen, None);
    assert_eq!(taken.warnings[0].key, "http.listen");
}

#[test]
fn syntax_errors_name_line_and_column() {
    match parse("control_plane = \"demo\"\n\n  x = \n") {
        Err(Error::Syntax { line: 3, column, .. }) => assert!((6..=8).contains(&column)),
        other => panic!("{other:?}"),
    }
    let missing = Config::load(Path::new("/nonexistent/hanode.toml")).unwrap_err();
    assert!(matches!(missing, Error::Read { .. }), "{missing}");
    assert!(missing.to_string().contains("/nonexistent/hanode.toml"), "{missing}");
}

const PROXY: &str = r#"
endpoints = ["10.0.0.1:7400", "10.0.0.2:7400"]
key = "quorate.app.00"
authority = """
-----BEGIN CERTIFICATE-----
-----END CERTIFICATE-----
"""
[proxy]
wait_ms = 5000
[[proxy.cluster]]
name = "main"
rw_port = 6432
ro_port = 6433
auto_port = 6435
lag_ms_max = 2000
"#;

#[test]
fn parses_proxy_only_host() {
    let parse = |text: &str| ProxyHostConfig::parse(text, Path::new("/etc/quorate/proxy.toml"));
    let host = parse(PROXY).unwrap().expect("the file is a proxy-only configuration");
    assert_eq!(host.proxy.address(6432).to_string(), "127.0.0.1:6432");
    assert_eq!((host.proxy.wait_ms, host.proxy.clusters[0].lag_ms_max), (5000, Some(2000)));
    assert!(host.key.is_some() && !format!("{host:?}").contains("quorate.app"));
    assert_eq!(parse(VALID_CONFIG).unwrap(), None);
    let more = "[proxy]\ncertificate_file = \"a.crt\"\nkey_file = \"/b.key\"\nencryption_required = true\n\
                proxy_protocol_from = [\"10.0.0.5\", \"fd00::/8\"]";
    let proxy = parse(&PROXY.replacen("[proxy]", more, 1))
        .unwrap()
        .expect("the file is a proxy-only configuration")
        .proxy;
    let tls = TlsFiles { cert: "/etc/quorate/a.crt".into(), key: "/b.key".into() };
    assert!(proxy.certificate == Some(tls) && proxy.encryption_required);
    let warnings = proxy.machine_warnings();
    assert!(warnings.iter().map(|w| &*w.key).eq(["proxy.key_file", "proxy.certificate_file"]));
    assert_eq!(proxy.proxy_protocol_from.iter().map(|n| n.bits).collect::<Vec<_>>(), [32, 8]);
    let without_ca = "endpoints = [\"a:1\"]\n[proxy]\nserver_encryption = \"verify\"\n[[proxy.cluster]]\n\
                 name = \"main\"\nrw_port = 1";
    let error = parse(without_ca).unwrap_err();
    assert!(
        error.problems().iter().any(|p| p.key == "proxy.server_encryption" && p.value == "verify"),
        "{error}"
    );
    for (from, to, key, part) in [
        ("authority", "authorities", "authorities", "unknown option"),
        ("key =", "keys =", "keys", "unknown option"),
        ("\"10.0.0.1:7400\", \"10.0.0.2:7400\"", "", "endpoints", "at least one controller"),
        ("10.0.0.1:7400", "10.0.0.1", "endpoints", "port"),
        ("6433", "6432", "proxy.cluster[main].ro_port", "is also the port of"),
        ("6435", "6433", "proxy.cluster[main].auto_port", "is also the port of"),
        (
            "rw_port",
            "encryption = \"pass\"\nrw_port",
            "proxy.cluster[main].encryption",
            "auto_port",
        ),
        (
            "rw_port",
            "consistency = \"user\"\nprimary_reads = \"never\"\nrw_port",
            "proxy.cluster[main].primary_reads",
            "cannot be combined",
        ),
        ("[proxy]", "[proxy]\nwait = 1", "proxy.wait", "unknown option"),
        ("\"main\"", "\"Main\"", "proxy.cluster[Main].name", "not a valid"),
        (
            "[proxy]",
            "[proxy]\nserver_encryption = \"on\"",
            "proxy.server_encryption",
            "invalid value",
        ),
        (
            "[proxy]",
            "[proxy]\nkey_file = \"a\"",
            "proxy.certificate_file",
            "is required with key_file",
        ),
        ("[proxy]", "[proxy]\ncertificate_file = \"a\"", "proxy.key_file", "is required with"),
        (
            "[proxy]",
            "[proxy]\nencryption_required = true",
            "proxy.encryption_required",
            "requires a TLS certificate",
        ),
        (
            "[proxy]",
            "[proxy]\nproxy_protocol_from = [\"lb\"]",
            "proxy.proxy_protocol_from",
            "not an IP address",
        ),
        (
            "[proxy]",
            "[proxy]\nproxy_protocol_from = [\"10.0.0.0/33\"]",
            "proxy.proxy_protocol_from",
            "prefix length",
        ),
    ] {
        let error = parse(&PROXY.replacen(from, to, 1)).unwrap_err();
        let hit = error.problems().iter().any(|p| p.key == key && p.problem.contains(part));
        assert!(hit, "{key}: {part}: {error}");
    }
}

#[test]
fn node_may_have_the_proxy_role() {
    let proxy = "\"agent\", \"proxy\"]";
    let section = "[proxy]\n[[proxy.cluster]]\nname = \"main\"\nrw_port = 6432\n[timing]";
    let text = edited("\"agent\"]", proxy).replacen("[timing]", section, 1);
    let config = parse(&text).unwrap_or_else(|e| panic!("{e}"));
    let found = config.proxy.expect("the node has a proxy configuration");
    assert_eq!(found.address(6432).to_string(), "10.0.0.1:6432");
    assert_eq!(found.clusters[0].primary_reads, PrimaryReads::Fallback);
}
