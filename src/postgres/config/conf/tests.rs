//! Tests for rendering PostgreSQL configuration files.

use super::*;
use proptest::prelude::*;

fn member(name: &str) -> MemberName {
    MemberName::new(name).unwrap()
}

fn settings(role: ReplicationRole) -> ManagedSettings {
    ManagedSettings {
        cluster: ClusterName::new("main").unwrap(),
        member: member("pg-1"),
        listen_addresses: "*".into(),
        port: 5432,
        pgdata: "/data".into(),
        socket_dir: "/run/x".into(),
        extra_socket_dirs: Vec::new(),
        log_dir: "/var/log/x".into(),
        passfile: "/run/x/pass file".into(),
        replication_user: "replicator".into(),
        connection: BTreeMap::from([("sslmode".into(), "prefer".into())]),
        tls_files: None,
        major: 15,
        max_wal_senders: 12,
        max_replication_slots: 12,
        operator: BTreeMap::from([("work_mem".into(), "8MB".into())]),
        synchronous: SyncStandbyNames::Any {
            count: 1,
            members: vec![member("pg-2").into(), member("pg-3").into()],
        },
        role,
        logical_pending_restart: false,
        startup_diagnostics: false,
        has_outdated_nodes: false,
        may_have_subscriptions: false,
        xid_bound: None,
    }
}

/// Unquotes a value like PostgreSQL's `DeescapeQuotedString`.
fn unquote(quoted: &str) -> String {
    let inner = quoted.strip_prefix('\'').unwrap().strip_suffix('\'').unwrap();
    let mut out = String::new();
    let mut chars = inner.chars();
    while let Some(c) = chars.next() {
        match c {
            '\\' => out.push(match chars.next().unwrap() {
                '\\' => '\\',
                other => panic!("escape of {other:?}"),
            }),
            '\'' => {
                assert_eq!(chars.next(), Some('\''), "an unescaped quote terminates the value");
                out.push('\'');
            }
            c => out.push(c),
        }
    }
    out
}

proptest! {
    #[test]
    fn quoting_round_trips(value: String) {
        match quote(&value) {
            Some(quoted) => prop_assert_eq!(unquote(&quoted), value),
            None => prop_assert!(value.contains(['\n', '\r', '\0'])),
        }
    }

    #[test]
    fn values_cannot_inject_lines(name in "\\PC{0,20}", value in "(?s).{0,20}") {
        let operator = BTreeMap::from([(name, value)]);
        if let Ok(text) = render_operator(&operator) {
            // The header, defaults and one setting.
            let defaults = render_operator(&BTreeMap::new()).unwrap().lines().count();
            prop_assert!(text.lines().count() <= defaults + 1, "{}", text);
        }
    }

    #[test]
    fn stripping_removes_all_managed_settings(text in "(?s).*") {
        let (kept, _) = strip_managed(&text);
        prop_assert_eq!(strip_managed(&kept).1, BTreeSet::new());
    }
}

fn value<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    let prefix = format!("{name} = ");
    text.lines().find_map(|l| l.strip_prefix(prefix.as_str()))
}

#[test]
fn sealed_standby_has_no_wal_source() {
    let text = render(&settings(ReplicationRole::Sealed { promised: Epoch(7) })).unwrap();
    for (name, expected) in [
        ("primary_conninfo", "''"),
        ("primary_slot_name", "''"),
        ("restore_command", "''"),
        ("quorate.epoch", "'7'"),
        ("wal_retrieve_retry_interval", "'20ms'"),
        ("recovery_min_apply_delay", "'0'"),
        ("recovery_target_xid", "''"),
        ("synchronous_standby_names", "'ANY 1 (\"pg-2\", \"pg-3\")'"),
        ("default_transaction_read_only", "'on'"),
        ("restart_after_crash", "'off'"),
    ] {
        assert_eq!(value(&text, name), Some(expected), "{name}");
    }
}

/// Builds the role of a standby of the primary at `host`, for tests. `fast_retry` also marks it as
/// having spare WAL space.
fn standby(host: &str, fast_retry: bool) -> ReplicationRole {
    ReplicationRole::Standby {
        epoch: Epoch(7),
        host: host.into(),
        port: 5433,
        addresses: vec![],
        name: "pg-1".into(),
        slot: member("pg-1").slot_name(),
        fast_retry,
        has_wal_space: fast_retry,
        delay_ms: 0,
    }
}

#[test]
fn standby_streams_with_own_application_name() {
    let role = standby("db'2", false);
    let mut late = role.clone();
    if let ReplicationRole::Standby { delay_ms, .. } = &mut late {
        *delay_ms = 3_600_000;
    }
    let delayed = render(&settings(late)).unwrap();
    assert_eq!(value(&delayed, "recovery_min_apply_delay"), Some("'3600000ms'"));
    let text = render(&settings(role.clone())).unwrap();
    assert_eq!(
        value(&text, "primary_conninfo"),
        Some("''"),
        "the connection string is not stored in the data directory"
    );
    assert!(text.ends_with("include_if_exists = 'quorate.replication.conf'\n"), "{text}");
    let replication = render_replication(&settings(role)).unwrap();
    let conninfo = unquote(value(&replication, "primary_conninfo").unwrap());
    for part in [
        "host='db\\'2'",
        "port='5433'",
        "application_name='pg-1'",
        "passfile='/run/x/pass file'",
        "sslmode='prefer'",
    ] {
        assert!(conninfo.contains(part), "{part} in {conninfo}");
    }
    assert_eq!(value(&replication, "primary_slot_name"), Some("'quorate_pg_1'"));
    assert_eq!(value(&text, "recovery_min_apply_delay"), None);
}

#[test]
fn standby_retries_fast_until_connected() {
    let fast_retry = standby("db2", true);
    let connected = fast_retry.clone().without_fast_retry();
    let mut full = fast_retry.clone();
    if let ReplicationRole::Standby { has_wal_space: roomy, .. } = &mut full {
        *roomy = false;
    }
    let all = [
        (fast_retry, "'20ms'", Some("'off'")),
        (full, "'20ms'", None),
        (connected, "'100ms'", None),
    ];
    for (role, retry, zeros) in all {
        let text = render(&settings(role)).unwrap();
        assert_eq!(value(&text, "wal_retrieve_retry_interval"), Some(retry));
        assert_eq!(value(&text, "wal_init_zero"), zeros);
    }
}

#[test]
fn known_addresses_are_passed_as_hostaddr() {
    let role = |addresses: &[&str]| ReplicationRole::Standby {
        epoch: Epoch(7),
        host: "db2".into(),
        addresses: addresses.iter().map(|a| a.parse().unwrap()).collect(),
        port: 5433,
        slot: member("pg-1").slot_name(),
        name: "pg-1.0123".into(),
        fast_retry: false,
        has_wal_space: true,
        delay_ms: 0,
    };
    let conninfo = |addresses: &[&str]| {
        let text = render_replication(&settings(role(addresses))).unwrap();
        unquote(value(&text, "primary_conninfo").unwrap())
    };
    let text = conninfo(&[]);
    assert!(text.contains("host='db2'") && !text.contains("hostaddr"), "{text}");
    assert!(text.contains("application_name='pg-1.0123'"), "{text}");
    let text = conninfo(&["10.0.0.2", "fe80::2"]);
    assert!(text.contains("host='db2,db2'"), "{text}");
    assert!(text.contains("hostaddr='10.0.0.2,fe80::2'"), "{text}");
}

#[test]
fn idle_sealed_standby_polls_rarely() {
    let retry = |role| {
        let text = render(&settings(role)).unwrap();
        value(&text, "wal_retrieve_retry_interval").unwrap().to_owned()
    };
    assert_eq!(retry(ReplicationRole::Sealed { promised: Epoch(7) }), "'20ms'");
    assert_eq!(retry(ReplicationRole::SealedIdle { promised: Epoch(7) }), "'60000ms'");
}

#[test]
fn the_primary_is_read_only_until_it_is_active() {
    for (read_only, expected) in [(true, "'on'"), (false, "'off'")] {
        let text =
            render(&settings(ReplicationRole::Primary { epoch: Epoch(7), read_only })).unwrap();
        assert_eq!(value(&text, "default_transaction_read_only"), Some(expected));
    }
}

#[test]
fn only_the_primary_archives_after_a_promotion() {
    let rendered = |role, operator: &[(&str, &str)], name| {
        let operator = operator.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect();
        let text = render(&ManagedSettings { operator, ..settings(role) }).unwrap();
        value(&text, name).map(str::to_owned)
    };
    let sealed = |operator: &[_], name| {
        rendered(ReplicationRole::Sealed { promised: Epoch(7) }, operator, name)
    };
    let (command, library) =
        (("Archive_Command", "cp %p /a"), ("archive_library", "basic_archive"));
    let guarded = "'test -e standby.signal -a $((0x$(printf %%.8s %f))) -le 6 || exit 1; cp %p /a'";
    assert_eq!(sealed(&[command], "archive_command").as_deref(), Some(guarded));
    // An empty command retains the WAL, and a guarded one would succeed.
    assert_eq!(sealed(&[("archive_command", "")], "archive_command"), None);
    assert_eq!(sealed(&[library], "archive_library").as_deref(), Some("''"));
    assert_eq!(sealed(&[library, ("archive_mode", "always")], "archive_library"), None);
    let primary = ReplicationRole::Primary { epoch: Epoch(7), read_only: true };
    assert_eq!(rendered(primary, &[command], "archive_command"), None);
}

#[test]
fn every_rendered_setting_is_managed() {
    let operators =
        ["recovery_min_apply_delay", "max_standby_streaming_delay", "max_standby_archive_delay"];
    let text = render(&settings(ReplicationRole::Sealed { promised: Epoch(7) })).unwrap();
    for line in text.lines().skip(1) {
        let name = line.split_once(" = ").unwrap().0;
        assert!(is_managed(name) || operators.contains(&name), "{name}");
    }
}

#[test]
fn managed_settings_are_rejected_and_stripped() {
    let one = |name: &str, value: &str| {
        validate_operator_settings(&BTreeMap::from([(name.to_owned(), value.to_owned())]))
    };
    assert_eq!(one("work_mem", "4MB"), Ok(()));
    assert_eq!(one("pg_stat_statements.max", "1"), Ok(()));
    assert_eq!(one("wal_level", "logical"), Ok(()));
    assert_eq!(one("fsync", "on"), Ok(()));
    assert!(matches!(one("fsync", "off"), Err(Error::Managed { .. })));
    assert_eq!(one("max_wal_senders", "40"), Ok(()));
    assert!(matches!(one("max_wal_senders", "much"), Err(Error::Managed { .. })));
    assert!(matches!(one("wal_level", "minimal"), Err(Error::Managed { .. })));
    assert!(matches!(one("Synchronous_Standby_Names", "*"), Err(Error::Managed { .. })));
    assert!(matches!(one("work_mem = 1\nport", "1"), Err(Error::Name { .. })));
    assert!(matches!(one("include", "x\ny"), Err(Error::Value { .. })));
    let auto = "# comment\nwork_mem = '4MB'\n  Synchronous_Standby_Names='*'\nport = 1\n";
    let (kept, removed) = strip_managed(auto);
    assert_eq!(kept, "# comment\nwork_mem = '4MB'\n");
    let removed: Vec<_> = removed.into_iter().collect();
    assert_eq!(removed, ["port", "synchronous_standby_names"]);
    // PostgreSQL treats non-ASCII characters as letters, so this is a different name.
    assert!(strip_managed("restart_after_crash\u{e9} = 'on'\n").1.is_empty());
}

#[test]
fn impossible_quorum_is_rejected() {
    let members = vec![member("a"), member("b")];
    let any = |count, members: &[MemberName]| {
        let members = members.iter().cloned().map(Standby::from).collect();
        SyncStandbyNames::Any { count, members }.check()
    };
    assert_eq!(any(2, &members), Ok(()));
    assert!(any(3, &members).is_err());
    assert!(any(0, &members).is_err());
    assert!(any(1, &[]).is_err());
    assert!(any(2, &[member("a"), member("a")]).is_err());
    assert_eq!(SyncStandbyNames::Empty.check(), Ok(()));
    let members = members.into_iter().map(Standby::from).collect();
    assert_eq!(SyncStandbyNames::First { count: 1, members }.render(), "FIRST 1 (\"a\", \"b\")");
}

#[test]
fn tunable_settings_are_not_forbidden() {
    assert!(TUNABLE_SETTINGS.iter().all(|name| managed_setting(name).is_none()));
}

#[test]
fn operator_can_raise_sender_and_slot_limits() {
    let mut given = settings(ReplicationRole::Sealed { promised: Epoch(7) });
    let rendered =
        |s: &ManagedSettings, name: &str| value(&render(s).unwrap(), name).map(str::to_owned);
    for (wanted, expected) in [("4", "'12'"), ("40", "'40'")] {
        for name in ["max_wal_senders", "max_replication_slots"] {
            given.operator.insert(name.into(), wanted.into());
            assert_eq!(rendered(&given, name).as_deref(), Some(expected), "{name}");
        }
        assert!(!render_operator(&given.operator).unwrap().contains("max_"));
    }
}

#[test]
fn logical_slots_are_synced_where_supported() {
    let standby = standby("db2", false);
    let sealed = ReplicationRole::Sealed { promised: Epoch(7) };
    let primary = ReplicationRole::Primary { epoch: Epoch(7), read_only: false };
    let rendered = |role: &ReplicationRole, major, level: &str| {
        let mut settings = ManagedSettings { major, ..settings(role.clone()) };
        settings.operator.insert("wal_level".into(), level.into());
        render(&settings).unwrap()
    };
    // These settings must not appear on older versions or without logical decoding.
    for (major, level) in [(15, "logical"), (16, "logical"), (17, "replica")] {
        for role in [&standby, &sealed, &primary] {
            let text = rendered(role, major, level);
            assert_eq!(value(&text, "sync_replication_slots"), None, "{major}");
            assert_eq!(value(&text, "synchronized_standby_slots"), None, "{major}");
            assert!(!text.contains("dbname"), "{major}");
        }
    }
    for (role, sync_slots, standby_slots) in [
        (&standby, "'on'", "''"),
        (&sealed, "'off'", "''"),
        (&primary, "'off'", "'quorate_pg_2, quorate_pg_3'"),
    ] {
        let text = rendered(role, 17, "logical");
        assert_eq!(value(&text, "sync_replication_slots"), Some(sync_slots), "{role:?}");
        assert_eq!(value(&text, "synchronized_standby_slots"), Some(standby_slots), "{role:?}");
        assert_eq!(value(&text, "hot_standby_feedback"), Some("'on'"));
    }
    let mut pending =
        ManagedSettings { major: 17, logical_pending_restart: true, ..settings(standby.clone()) };
    pending.operator.insert("wal_level".into(), "logical".into());
    let text = render(&pending).unwrap();
    assert_eq!(
        value(&text, "sync_replication_slots"),
        Some("'off'"),
        "slot synchronization stays off until the restart"
    );
    let text = render_replication(&pending).unwrap();
    let conninfo = unquote(value(&text, "primary_conninfo").unwrap());
    assert!(conninfo.contains("dbname='postgres'"), "{conninfo}");
    // Without synchronous standbys, logical consumers wait for no slot.
    let alone = ManagedSettings {
        major: 17,
        synchronous: SyncStandbyNames::Empty,
        operator: BTreeMap::from([("wal_level".into(), "logical".into())]),
        ..settings(primary)
    };
    assert_eq!(value(&render(&alone).unwrap(), "synchronized_standby_slots"), Some("''"));
}

#[test]
fn default_log_rotation_yields_to_operator() {
    let text = render_operator(&BTreeMap::new()).unwrap();
    assert_eq!(value(&text, "log_filename"), Some("'postgresql-%a.log'"));
    let own = BTreeMap::from([("log_rotation_age".to_owned(), "1h".to_owned())]);
    let text = render_operator(&own).unwrap();
    assert_eq!(value(&text, "log_rotation_age"), Some("'1h'"));
    assert_eq!(value(&text, "log_filename"), None);
}

/// Older cluster configurations may contain settings that Quorate has since begun to manage, and
/// must stay valid.
#[test]
fn newly_managed_settings_are_accepted_but_ignored() {
    let mut given =
        ManagedSettings { major: 18, ..settings(ReplicationRole::Sealed { promised: Epoch(7) }) };
    for (setting, ours) in FORMERLY_CONFIGURABLE {
        let name = setting.name;
        given.operator.insert(name.into(), "1d".into());
        let text = render_operator(&given.operator).unwrap();
        assert_eq!(value(&text, name), None, "{name}");
        let text = render(&given).unwrap();
        assert_eq!(value(&text, name), Some(format!("'{ours}'").as_str()), "{name}");
    }
    given.major = 17;
    assert_eq!(value(&render(&given).unwrap(), "idle_replication_slot_timeout"), None);
}

#[test]
fn startup_diagnostics_log_backend_type_and_sqlstate() {
    let role = ReplicationRole::Sealed { promised: Epoch(7) };
    let diagnostic = ManagedSettings { startup_diagnostics: true, ..settings(role.clone()) };
    let text = render(&diagnostic).unwrap();
    assert!(value(&text, "log_line_prefix").unwrap().contains("quorate:main:pg-1/%b/%e"));
    assert_eq!(value(&text, "log_destination"), Some("'stderr'"));
    assert_eq!(value(&render(&settings(role)).unwrap(), "log_line_prefix"), None);
}
