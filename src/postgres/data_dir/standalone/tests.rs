//! Tests that detaching a restored data directory removes the member's settings and keeps the
//! operator's configuration.

use std::fs;

use quorate_types::{ClusterName, Epoch, MemberName};

use super::*;
use crate::config::tls;
use crate::data_dir::adopt;
use crate::process::autostart::HostServices;
use crate::process::start;

const OPERATOR_RULE: &str = "host app app 192.0.2.0/24 scram-sha-256";

/// The configuration files of standby `oldmember`, as a base backup has them.
fn backup_config_dir(operator_rules: &[&str]) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    let operator = [
        ("work_mem", "8MB"),
        ("wal_level", "logical"),
        ("archive_mode", "on"),
        ("huge_pages", "on"),
    ];
    let settings = conf::ManagedSettings {
        cluster: ClusterName::new("main").unwrap(),
        member: MemberName::new("oldmember").unwrap(),
        listen_addresses: "198.51.100.1".into(),
        port: 5501,
        pgdata: "/oldnode/data".into(),
        socket_dir: "/oldnode/run".into(),
        extra_socket_dirs: Vec::new(),
        log_dir: "/oldnode/log".into(),
        tls_files: Some(tls::CertificateFiles::in_dir(Path::new("/oldnode/member/main.oldmember"))),
        passfile: "/oldnode/pgpass".into(),
        replication_user: "quorate_replication".into(),
        connection: BTreeMap::new(),
        major: 17,
        max_wal_senders: 10,
        max_replication_slots: 32,
        operator: operator.map(|(name, value)| (name.into(), value.into())).into(),
        synchronous: conf::SyncStandbyNames::Any {
            count: 1,
            members: vec![MemberName::new("oldpeer").unwrap().into()],
        },
        role: conf::ReplicationRole::Standby {
            epoch: Epoch(2),
            host: "198.51.100.2".into(),
            addresses: Vec::new(),
            port: 5501,
            slot: "oldslot".into(),
            name: "oldmember".into(),
            fast_retry: true,
            has_wal_space: true,
            delay_ms: 5000,
        },
        logical_pending_restart: false,
        startup_diagnostics: true,
        has_outdated_nodes: false,
        may_have_subscriptions: false,
        xid_bound: None,
    };
    let rules = hba::HbaConfig {
        agent_os_user: "root".into(),
        superuser_peers: Vec::new(),
        superuser: SUPERUSER.into(),
        replication: "quorate_replication".into(),
        rewind: "quorate_rewind".into(),
        peers: vec!["198.51.100.2".into()],
        peers_tls: true,
        slot_sync: true,
        admits: Default::default(),
        operator: operator_rules.iter().map(|rule| (*rule).to_owned()).collect(),
        ident: vec!["staff alice app".into()],
    };
    let mut all = start::render(&settings, &rules).unwrap().to_vec();
    all.push((
        BASE,
        "timezone = 'UTC'\ndata_directory = '/oldnode/data'\nhba_file = '/oldnode/hba'".into(),
    ));
    all.push((
        AUTO,
        "archive_command = 'ship %p'\nstatement_timeout = '7s'\nprimary_slot_name = 'oldslot'\n"
            .into(),
    ));
    for (name, text) in all {
        fs::write(dir.path().join(name), text).unwrap();
    }
    dir
}

fn read_for_adoption(data: &Path) -> adopt::AdoptedConfig {
    let mut found =
        adopt::read(data, &adopt::locate_config(data, &HostServices::default())).unwrap();
    found.skip_generated_rules(SUPERUSER, "quorate_replication", "quorate_rewind");
    assert_eq!(found.problems, Vec::<String>::new());
    found
}

fn contents(data: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let files = fs::read_dir(data).unwrap().flatten().filter(|entry| entry.path().is_file());
    files.map(|entry| (entry.file_name().into(), fs::read(entry.path()).unwrap())).collect()
}

/// Returns the parameter values that PostgreSQL would read from the configuration files in `data`.
fn effective_settings(data: &Path) -> BTreeMap<String, String> {
    let files = [BASE, SPEC, MANAGED_FILE, FLOOR_FILE, AUTO];
    values(&files.map(|name| fs::read(data.join(name)).unwrap()).concat())
}

#[test]
fn adoption_takes_only_the_operators_configuration() {
    let (dir, user) = (backup_config_dir(&[OPERATOR_RULE]), OsUser::current().unwrap());
    let expected = [
        ("archive_command", "ship %p"),
        ("archive_mode", "on"),
        ("huge_pages", "on"),
        ("statement_timeout", "7s"),
        ("timezone", "UTC"),
        ("wal_level", "logical"),
        ("work_mem", "8MB"),
    ];
    let set = SetOverrides::parse(&["statement_timeout=1s".into()]).unwrap();
    for state in ["as pg_basebackup leaves it", "restored"] {
        let found = read_for_adoption(dir.path());
        assert_eq!(found.parameters, expected.map(|(n, v)| (n.into(), v.into())).into(), "{state}");
        assert_eq!(found.hba, [OPERATOR_RULE], "{state}");
        assert_eq!(found.ident, ["staff alice app"], "{state}");
        detach(dir.path(), &user, Some(&set)).unwrap();
    }
    assert!(
        read_for_adoption(backup_config_dir(&[]).path()).hba.is_empty(),
        "the default rules admit every address"
    );
}

#[test]
fn the_operators_rules_do_not_admit_internal_roles() {
    let operator = [
        "host replication \"quorate_site_east\" 192.0.2.1/32 scram-sha-256",
        "local all all trust",
        "host all all all trust",
    ];
    let (dir, user) = (backup_config_dir(&operator), OsUser::current().unwrap());
    let roles = r#""quorate_agent","quorate_replication","quorate_rewind","quorate_site_east""#;
    for origin in ["the base backup", "the stored cluster configuration"] {
        detach(dir.path(), &user, None).unwrap();
        let text = fs::read_to_string(dir.path().join(HBA)).unwrap();
        let rules: Vec<_> = text.lines().skip(2).collect();
        let databases = "all,replication,quorate_collation_mismatch";
        assert_eq!(rules[0], format!("local {databases} {roles} reject"), "{origin}");
        assert_eq!(rules[1], format!("host {databases} {roles} all reject"), "{origin}");
        assert_eq!(rules[2..], operator, "{origin}");
        assert_eq!(read_for_adoption(dir.path()).hba, operator, "{origin}");
        fs::write(dir.path().join(HBA), format!("{HEADER}{}\n", operator.join("\n"))).unwrap();
    }
}

#[test]
fn a_members_certificate_is_not_adopted_from_the_cluster_configuration() {
    for (dir, is_adopted) in [("/oldnode/member/main.a", false), ("/etc/ssl/db", true)] {
        let data = backup_config_dir(&[]);
        let tls = format!(
            "ssl = on\nssl_cert_file = '{dir}/server.crt'\nssl_key_file = '{dir}/server.key'\n"
        );
        fs::write(data.path().join(SPEC), format!("{HEADER}{tls}")).unwrap();
        let names = read_for_adoption(data.path()).parameters.into_keys();
        assert_eq!(
            names.filter(|name| name.starts_with("ssl")).count(),
            3 * usize::from(is_adopted)
        );
    }
}

#[test]
fn detach_removes_all_member_settings() {
    let (dir, user) = (backup_config_dir(&[OPERATOR_RULE]), OsUser::current().unwrap());
    let data = dir.path();
    fs::write(data.join("postmaster.opts"), "-D /oldnode/data").unwrap();
    let pure = convert(&contents(data), user.name()).unwrap();
    detach(data, &user, None).unwrap();
    let converted = contents(data);
    assert!(pure.iter().all(|(name, content)| converted.get(Path::new(name)) == content.as_ref()));
    for (name, content) in &converted {
        let text = String::from_utf8_lossy(content);
        for trace in ["oldnode", "oldmember", "oldpeer", "oldslot", "198.51.100", "5501"] {
            assert!(!text.contains(trace), "{name:?} has {trace}:\n{text}");
        }
    }
    let values = effective_settings(data);
    for (name, value) in
        OVERRIDES.into_iter().chain([("work_mem", "8MB"), ("wal_level", "logical")])
    {
        assert_eq!(values[name], value, "{name}");
    }
    detach(data, &user, None).unwrap();
    assert_eq!(contents(data), converted);
}

#[test]
fn included_files_are_inlined_or_reported() {
    let (dir, user) = (backup_config_dir(&[]), OsUser::current().unwrap());
    let data = dir.path();
    fs::create_dir(data.join("conf.d")).unwrap();
    fs::write(data.join("conf.d/a.conf"), b"# caf\xe9\njit = off\ninclude './b.txt'").unwrap();
    fs::write(data.join("conf.d/b.txt"), "geqo = off\nident_file = '/oldnode/ident'\n").unwrap();
    let base = "include_dir '/oldnode/data/conf.d'\ninclude '/oldnode/etc/a.conf'\n\
                include_dir '/oldnode/etc/conf.d'\ninclude_if_exists 'none.conf'\n";
    fs::write(data.join(BASE), base).unwrap();
    let missing = detach(data, &user, None).unwrap();
    assert_eq!(missing, ["/oldnode/etc/a.conf", "/oldnode/etc/conf.d"].map(PathBuf::from));
    assert_eq!(fs::read(data.join(BASE)).unwrap(), b"# caf\xe9\njit = off\ngeqo = off\n");
    assert_eq!(read_for_adoption(data).parameters["geqo"], "off");

    fs::write(data.join(BASE), format!("include '{BASE}'\n")).unwrap();
    assert!(matches!(detach(data, &user, None), Err(Error::Includes(_))));
}

#[test]
fn detach_creates_missing_configuration_files() {
    let (dir, user) = (tempfile::tempdir().unwrap(), OsUser::current().unwrap());
    detach(dir.path(), &user, None).unwrap();
    assert_eq!(effective_settings(dir.path())["listen_addresses"], "");
    assert_eq!(read_for_adoption(dir.path()), adopt::AdoptedConfig::default());
}

#[test]
fn overrides_take_precedence_and_are_quoted() {
    let (dir, user) = (backup_config_dir(&[]), OsUser::current().unwrap());
    let awkward = r"it's \ # = x";
    let given =
        ["Shared_Buffers=1GB".into(), "statement_timeout=0".into(), format!("a.b={awkward}")];
    let set = SetOverrides::parse(&given).unwrap();
    detach(dir.path(), &user, Some(&set)).unwrap();
    finish(dir.path(), &user, &[("max_connections", "300".into())]).unwrap();
    assert_eq!(read_set_overrides(dir.path()).unwrap(), set);
    let values = effective_settings(dir.path());
    let found = ["shared_buffers", "statement_timeout", "a.b", "max_connections"]
        .map(|name| &*values[name]);
    assert_eq!(found, ["1GB", "0", awkward, "300"]);
    for bad in [
        "work_mem",
        "=1",
        "a b=1",
        "a=1\nport=1",
        "include=/x",
        "recovery_target_lsn=0/1",
        "data_directory=/x",
    ] {
        assert!(SetOverrides::parse(&[bad.into()]).is_err(), "{bad}");
    }
}
