//! Fuzz target for PostgreSQL's configuration files. The operator's values must arrive unchanged
//! and must never inject another setting.

use std::collections::BTreeMap;
use std::path::PathBuf;

use quorate_postgres::config::conf::{
    self, ManagedSettings, ReplicationRole, Standby, SyncStandbyNames, is_managed, render,
    render_operator, render_replication, strip_managed, validate_operator_settings,
};
use quorate_postgres::config::hba::{self, HbaConfig};
use quorate_types::{ClusterName, Epoch};

use crate::input::FuzzInput;
use crate::{generate, pg_parsers};

/// The first byte selects how the rest is interpreted.
pub fn run(bytes: &[u8]) {
    let mut input = FuzzInput::new(bytes);
    match input.byte() % 4 {
        0 => check_operator_settings(&mut input),
        1 => check_managed_settings(&mut input),
        2 => check_alter_system(&String::from_utf8_lossy(input.rest())),
        _ => check_hba(&mut input),
    }
}

fn short_string(input: &mut FuzzInput<'_>) -> String {
    let n = input.below(48);
    String::from_utf8_lossy(input.bytes(n)).into_owned()
}

fn parameters(input: &mut FuzzInput<'_>) -> BTreeMap<String, String> {
    let names = ["work_mem", "wal_level", "fsync", "max_wal_senders", "port", "x.y", "Search_Path"];
    input
        .list(4, |i| {
            let name = if i.rarely() { short_string(i) } else { i.pick(&names).to_owned() };
            let value = if i.flag() {
                short_string(i)
            } else {
                i.pick(&["4MB", "logical", "on"]).to_owned()
            };
            (name, value)
        })
        .into_iter()
        .collect()
}

/// Checks that PostgreSQL reads back exactly the operator's parameters, minus those that Quorate
/// owns.
fn check_operator_settings(input: &mut FuzzInput<'_>) {
    let given = parameters(input);
    let Ok(text) = render_operator(&given) else {
        assert!(validate_operator_settings(&given).is_err());
        return;
    };
    let read = pg_parsers::parse_settings(&text)
        .unwrap_or_else(|line| panic!("PostgreSQL would reject line {line} of {text:?}"));
    let read: BTreeMap<String, String> = read.into_iter().collect();
    for (name, value) in &given {
        if !is_managed(name) {
            // Names are case-insensitive in PostgreSQL, and the last occurrence wins.
            let last = given.iter().rfind(|(n, _)| n.eq_ignore_ascii_case(name));
            let expected = last.map_or(value, |(_, value)| value);
            assert_eq!(read.get(&name.to_ascii_lowercase()), Some(expected), "{text:?}");
        }
    }
    for name in read.keys() {
        assert!(!is_managed(name), "{name} is a managed setting: {text:?}");
    }
}

fn members(input: &mut FuzzInput<'_>) -> Vec<Standby> {
    input.list(3, |i| generate::member(i).into())
}

fn check_managed_settings(input: &mut FuzzInput<'_>) {
    let count = input.below(4) as u32;
    let synchronous = match input.below(3) {
        0 => SyncStandbyNames::Empty,
        1 => SyncStandbyNames::Any { count, members: members(input) },
        _ => SyncStandbyNames::First { count, members: members(input) },
    };
    let epoch = Epoch(input.number(3));
    let role = match input.below(3) {
        0 => ReplicationRole::Sealed { promised: epoch },
        1 => ReplicationRole::Standby {
            epoch,
            host: short_string(input),
            port: input.word() as u16,
            addresses: vec![],
            slot: "quorate_a".to_owned(),
            name: short_string(input),
            fast_retry: input.flag(),
            has_wal_space: true,
            delay_ms: input.number(0),
        },
        _ => ReplicationRole::Primary { epoch, read_only: input.flag() },
    };
    let settings = ManagedSettings {
        cluster: ClusterName::new("main").expect("a valid name"),
        member: generate::member(input),
        listen_addresses: short_string(input),
        port: input.word() as u16,
        pgdata: PathBuf::from(short_string(input)),
        socket_dir: PathBuf::from(short_string(input)),
        extra_socket_dirs: Vec::new(),
        log_dir: PathBuf::from(short_string(input)),
        tls_files: None,
        passfile: PathBuf::from(short_string(input)),
        replication_user: short_string(input),
        connection: input
            .list(2, |i| (i.pick(&["sslmode", "sslrootcert"]).to_owned(), short_string(i)))
            .into_iter()
            .collect(),
        major: 14 + input.below(5) as u32,
        max_wal_senders: input.number(10) as u32,
        max_replication_slots: input.number(10) as u32,
        operator: parameters(input),
        synchronous,
        role,
        startup_diagnostics: input.flag(),
        has_outdated_nodes: false,
        may_have_subscriptions: false,
        xid_bound: None,
        logical_pending_restart: input.flag(),
    };
    let Ok(text) = render(&settings) else { return };
    let read = pg_parsers::parse_settings(&text)
        .unwrap_or_else(|line| panic!("PostgreSQL would reject line {line} of {text:?}"));
    let get = |name: &str| {
        let found: Vec<&String> = read.iter().filter(|(n, _)| n == name).map(|(_, v)| v).collect();
        assert_eq!(found.len(), 1, "{name} in {text:?}");
        found[0].clone()
    };
    assert_eq!(get("restart_after_crash"), "off");
    assert_eq!(get("wal_log_hints"), "on");
    assert_eq!(get("fsync"), "on");
    assert_eq!(get("synchronous_standby_names"), settings.synchronous.render());
    assert_eq!(get("listen_addresses"), settings.listen_addresses);
    assert_eq!(get("restore_command"), "");
    assert_eq!(get("primary_conninfo"), "", "the data directory has no replication identity");
    let Ok(text) = render_replication(&settings) else { return };
    let read = pg_parsers::parse_settings(&text)
        .unwrap_or_else(|line| panic!("PostgreSQL would reject line {line} of {text:?}"));
    let (_, line) =
        read.into_iter().find(|(n, _)| n == "primary_conninfo").expect("primary_conninfo is set");
    match &settings.role {
        ReplicationRole::Standby { host, name, .. } => {
            let read =
                pg_parsers::parse_conninfo(&line).unwrap_or_else(|| panic!("libpq: {line:?}"));
            let last = |name: &str| read.iter().rfind(|(n, _)| n == name).map(|(_, v)| v.as_str());
            assert_eq!(last("host"), Some(host.as_str()), "{line:?}");
            assert_eq!(last("user"), Some(settings.replication_user.as_str()), "{line:?}");
            assert_eq!(last("application_name"), Some(name.as_str()), "{line:?}");
        }
        _ => assert_eq!(line, "", "only a streaming standby may have a WAL source"),
    }
}

/// Checks that stripping removes every Quorate-owned setting from whatever `ALTER SYSTEM` wrote.
fn check_alter_system(text: &str) {
    let (stripped, removed) = strip_managed(text);
    assert!(removed.iter().all(|name| conf::is_managed(name)));
    assert_eq!(strip_managed(&stripped), (stripped.clone(), Default::default()), "{text:?}");
    if let Ok(read) = pg_parsers::parse_settings(&stripped) {
        for (name, _) in read {
            assert!(!is_managed(&name), "managed setting {name} was not stripped from {text:?}");
        }
    }
    if let Ok(read) = pg_parsers::parse_settings(text) {
        let others = read.iter().filter(|(name, _)| !is_managed(name)).count();
        let left = pg_parsers::parse_settings(&stripped).map(|read| read.len());
        assert_eq!(left, Ok(others), "{text:?} becomes {stripped:?}");
    }
}

/// Checks that Quorate's HBA rules come first and that the number of operator rules is unchanged.
fn check_hba(input: &mut FuzzInput<'_>) {
    let rules = HbaConfig {
        agent_os_user: "root".to_owned(),
        superuser_peers: Vec::new(),
        superuser: "admin".to_owned(),
        replication: "replicator".to_owned(),
        rewind: "rewinder".to_owned(),
        peers: input.list(2, |i| {
            if i.flag() {
                short_string(i)
            } else {
                i.pick(&["10.0.0.1", "fd00::1", "db"]).to_owned()
            }
        }),
        peers_tls: input.flag(),
        slot_sync: input.flag(),
        admits: Default::default(),
        operator: input.list(3, |i| {
            let line = i.pick(&["host all all 10.0.0.0/8 md5", "local all all peer", ""]);
            if i.flag() { short_string(i) } else { format!("{line}{}", short_string(i)) }
        }),
        ident: Vec::new(),
    };
    let Ok(text) = hba::render(&rules) else { return };
    let lines: Vec<_> =
        text.split('\n').map(pg_parsers::hba_fields).filter(|f| !f.is_empty()).collect();
    let peers = rules.peers.len().max(1) * if rules.slot_sync { 3 } else { 2 };
    let operator = if rules.operator.is_empty() { 2 } else { rules.operator.len() };
    let expected = 6 + peers + operator;
    // A rule that requires a password can precede each of the operator's.
    assert!((expected..=expected + operator).contains(&lines.len()), "{text:?}");
    for line in text.split('\n').filter(|line| !pg_parsers::hba_fields(line).is_empty()) {
        assert_eq!(pg_parsers::check_hba_line(line), Ok(()), "{line:?}");
    }
    let first: Vec<&str> = lines[0].iter().filter_map(|f| f.first()).map(String::as_str).collect();
    assert_eq!(first, ["local", "all", "quorate_agent", "peer", "map=quorate"]);
    // A trailing backslash would join a line with the next one.
    assert!(!text.lines().any(|line| line.ends_with('\\')), "{text:?}");
}
