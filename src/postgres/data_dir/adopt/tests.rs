//! Tests that taking over an existing PostgreSQL server parses and saves its configuration without
//! leaking secrets.

use super::saved_config::{CLEARED_BASE_CONF, SAVED_VERSIONS_MAX, save_original_config};
use super::*;
use crate::config::conf::{self, HEADER};

#[test]
fn parses_lines_like_postgresql() {
    let pair = |n: &str, v: &str| Ok(Some((n.to_owned(), v.to_owned())));
    let cases = [
        ("work_mem = 4MB", pair("work_mem", "4MB")),
        ("  Work_Mem 4MB # more", pair("work_mem", "4MB")),
        ("search_path='\"it''s\", x' # y", pair("search_path", "\"it's\", x")),
        ("a.b = 'x\\'y\\\\'", pair("a.b", "x'y\\")),
        ("port=5432#x", pair("port", "5432")),
        ("# comment", Ok(None)),
        ("", Ok(None)),
    ];
    for (line, want) in cases {
        assert_eq!(parse_setting(line), want, "{line}");
    }
    for bad in ["= 3", "x = 'open", "x = '\\1'"] {
        assert!(parse_setting(bad).is_err(), "{bad}");
    }
}

#[test]
fn follows_includes_and_skips_managed_settings() {
    let dir = tempfile::tempdir().unwrap();
    let put = |name: &str, text: &str| std::fs::write(dir.path().join(name), text).unwrap();
    std::fs::create_dir(dir.path().join("conf.d")).unwrap();
    let main = "work_mem = 4MB\nport = 5433\nfsync = off\ninclude_dir 'conf.d'\n\
                include_if_exists 'none.conf'\ndata_directory = '/x'\n";
    put("postgresql.conf", main);
    put("conf.d/10.conf", "work_mem = 8MB\nstatement_timeout = '5s'\n");
    put("conf.d/20.txt", "work_mem = 16MB\n");
    put("postgresql.auto.conf", "statement_timeout = '7s'\nprimary_conninfo = 'password=x'\n");
    put("pg_hba.conf", "# x\nhost all all 10.0.0.0/8 md5\nhost all all\n");
    let found = read(dir.path(), &locate_config(dir.path(), &HostServices::default())).unwrap();
    let want = [("statement_timeout", "7s"), ("work_mem", "8MB")];
    assert_eq!(found.parameters, want.map(|(n, v)| (n.to_owned(), v.to_owned())).into());
    assert_eq!(found.hba, ["host all all 10.0.0.0/8 md5"]);
    assert!(found.problems[0].contains("is /x, expected"), "{found:?}");
    assert!(found.problems[1].contains("pg_hba.conf: line 3 has too few"), "{found:?}");
    let skipped = found.skipped.join("; ");
    for name in ["port", "fsync", "data_directory", "primary_conninfo"] {
        assert!(skipped.contains(name), "{name}: {skipped}");
    }
    assert!(!skipped.contains("password"), "{skipped}");
}

#[test]
fn checkpoint_end_matches_standby_lsn() {
    let end = |at: u64| end_of_checkpoint(Lsn(at), 16 << 20, 15).0;
    // Observed with PostgreSQL 15.
    assert_eq!(end(0x0300_88A0), 0x0300_8918);
    assert_eq!(end(8192 - 120), 8192);
    assert_eq!(end(8192 - 112), 8192 + 24 + 8);
    assert_eq!(end((16 << 20) - 64), (16 << 20) + 40 + 56);
}

#[test]
fn reads_and_saves_external_hba_and_ident_files() {
    let dir = tempfile::tempdir().unwrap();
    let (data, other) = (dir.path().join("data"), dir.path().join("other"));
    for made in [&data, &other] {
        std::fs::create_dir(made).unwrap();
    }
    let put = |path: &Path, text: &str| std::fs::write(path, text).unwrap();
    let (hba, ident) = (other.join("rules"), other.join("map"));
    let main = format!("hba_file = '{}'\nident_file = '{}'\n", hba.display(), ident.display());
    put(&data.join("postgresql.conf"), &main);
    put(&data.join("pg_hba.conf"), "host all all 10.0.0.0/8 trust\n");
    put(&hba, "host all all 10.0.0.0/8 scram-sha-256\n");
    put(&ident, "# x\nm root postgres\n");
    let found = read(&data, &locate_config(&data, &HostServices::default())).unwrap();
    assert_eq!(found.hba, ["host all all 10.0.0.0/8 scram-sha-256"]);
    assert_eq!(found.ident, ["m root postgres"]);
    assert_eq!(found.problems, Vec::<String>::new());
    let user = OsUser::current().unwrap();
    let aside = dir.path().join("aside");
    save_original_config(&data, &aside, &user, &user, Path::new("/nonexistent")).unwrap();
    for (name, text) in [("pg_hba.conf", "scram"), ("pg_ident.conf", "m root")] {
        assert!(std::fs::read_to_string(aside.join(name)).unwrap().contains(text), "{name}");
    }

    // Adopt again, with a changed configuration and with our generated files present.
    put(&hba, "host all all 10.1.0.0/16 md5\n");
    put(&data.join("postgresql.auto.conf"), HEADER);
    put(&data.join("postgresql.base.conf"), std::str::from_utf8(CLEARED_BASE_CONF).unwrap());
    for _ in 0..2 {
        save_original_config(&data, &aside, &user, &user, Path::new("/nonexistent")).unwrap();
    }
    let mut saved: Vec<_> =
        aside.read_dir().unwrap().map(|e| e.unwrap().file_name().into_string().unwrap()).collect();
    saved.sort();
    let all = ["pg_hba.conf", "pg_hba.conf.2", "pg_ident.conf", "postgresql.conf", "undo.sh"];
    assert_eq!(saved, all);

    for (line, problem) in [
        ("hba_file = '/nonexistent/hba'", "could not be read"),
        ("hba_file = 'pg_hba.conf'", "absolute path"),
        ("ident_file = '/nonexistent/ident'", "could not be read"),
        ("data_directory = '/nonexistent'", "set data_dir in"),
    ] {
        put(&data.join("postgresql.conf"), line);
        let found = read(&data, &locate_config(&data, &HostServices::default())).unwrap();
        assert!(found.problems.join("; ").contains(problem), "{line}: {:?}", found.problems);
    }
    put(&data.join("postgresql.conf"), "");
    std::fs::remove_file(data.join("pg_hba.conf")).unwrap();
    assert_eq!(
        read(&data, &locate_config(&data, &HostServices::default())).unwrap().problems.len(),
        1
    );
}

#[test]
fn saves_edited_and_included_files_without_overwriting() {
    let dir = tempfile::tempdir().unwrap();
    let (data, aside) = (dir.path().join("data"), dir.path().join("aside"));
    std::fs::create_dir(&data).unwrap();
    let put = |name: &str, text: &str| std::fs::write(data.join(name), text).unwrap();
    let user = OsUser::current().unwrap();
    let keep = || save_original_config(&data, &aside, &user, &user, Path::new("/nonexistent"));
    put("postgresql.conf", &format!("{}work_mem = 1MB\n", conf::render_main()));
    put("quorate.spec.conf", HEADER);
    put("quorate.conf", &format!("{HEADER}port = 1\n"));
    put("pg_hba.conf", &format!("{HEADER}host all all all md5\n"));
    put("postgresql.base.conf", "include 'more.conf'\n");
    put("more.conf", "work_mem = 2MB\n");
    keep().unwrap();
    let saved = |name: &str| std::fs::read_to_string(aside.join(name)).unwrap_or_default();
    assert!(saved("postgresql.conf").ends_with("work_mem = 1MB\n"));
    assert!(saved("pg_hba.conf").ends_with("md5\n"));
    let more = data.join("more.conf").display().to_string();
    assert_eq!(saved(&more[1..].replace('/', "%")), "work_mem = 2MB\n");
    let count = || aside.read_dir().unwrap().count();
    assert_eq!(count(), 5, "four files and the undo script are saved, but no managed files");
    put("postgresql.conf", &conf::render_main());
    keep().unwrap();
    assert_eq!(count(), 5);

    for number in 2..=SAVED_VERSIONS_MAX {
        put("pg_hba.conf", &format!("# {number}\n"));
        keep().unwrap();
    }
    put("pg_hba.conf", "# one more\n");
    let error = keep().unwrap_err().to_string();
    assert!(error.contains("pg_hba.conf: 9 saved versions") && error.contains("move"), "{error}");
}

#[test]
fn undo_script_restores_configuration() {
    let dir = tempfile::tempdir().unwrap();
    let (data, aside) = (dir.path().join("it's data"), dir.path().join("aside"));
    std::fs::create_dir(&data).unwrap();
    let put = |name: &str, text: &str| std::fs::write(data.join(name), text).unwrap();
    let get = |name: &str| std::fs::read_to_string(data.join(name)).unwrap();
    let user = OsUser::current().unwrap();
    let theirs = [
        ("postgresql.conf", "include 'postgresql.base.conf'\nwork_mem = 1MB\n"),
        ("postgresql.base.conf", "include 'more.conf'\n"),
        ("postgresql.auto.conf", "statement_timeout = '7s'\n"),
        ("pg_hba.conf", "local all all trust\n"),
    ];
    put("more.conf", "work_mem = 2MB\n");
    for (name, text) in theirs {
        put(name, text);
    }
    save_original_config(&data, &aside, &user, &user, Path::new("/nonexistent")).unwrap();
    for (name, _) in theirs {
        put(name, HEADER);
    }
    put("more.conf", "work_mem = 3MB\n");
    // Adoption restarts, as after a reboot. Files that we generated since must not be restored.
    save_original_config(&data, &aside, &user, &user, Path::new("/nonexistent")).unwrap();
    for _ in 0..2 {
        let script = aside.join(crate::process::autostart::UNDO_SCRIPT);
        let done = std::process::Command::new("sh").arg(script).arg("--force").output().unwrap();
        assert!(done.status.success(), "{done:?}");
        for (name, text) in theirs {
            assert_eq!(get(name), text, "{name}");
        }
        assert_eq!(get("more.conf"), "work_mem = 3MB\n", "the included file is unchanged");
    }
}

#[test]
fn replaced_libraries_are_not_imported() {
    let dir = tempfile::tempdir().unwrap();
    let put = |name: &str, text: &str| std::fs::write(dir.path().join(name), text).unwrap();
    put("pg_hba.conf", "local all all trust\n");
    for (list, others) in [
        ("'repmgr'", None),
        ("'pg_stat_statements, repmgr'", Some("pg_stat_statements")),
        ("'$libdir/repmgr,auto_explain,pg_cron'", Some("auto_explain,pg_cron")),
        ("'pg_cron'", Some("pg_cron")),
        ("'pg_cron,repmgr.so,pg_failover_slots'", Some("pg_cron")),
    ] {
        put("postgresql.conf", &format!("shared_preload_libraries = {list}\n"));
        let found = read(dir.path(), &locate_config(dir.path(), &HostServices::default())).unwrap();
        let taken = found.parameters.get("shared_preload_libraries").map(String::as_str);
        assert_eq!(taken, others, "{list}");
        let reported = found.skipped.iter().any(|line| line.contains("Quorate replaces repmgr"));
        assert_eq!(reported, list.contains("repmgr"), "{list}");
    }
}

#[test]
fn archive_cleanup_command_is_not_imported() {
    let dir = tempfile::tempdir().unwrap();
    let put = |name: &str, text: &str| std::fs::write(dir.path().join(name), text).unwrap();
    put("pg_hba.conf", "local all all trust\n");
    put("postgresql.conf", "archive_cleanup_command = 'pg_archivecleanup /wal %r'\n");
    let found = read(dir.path(), &locate_config(dir.path(), &HostServices::default())).unwrap();
    assert!(found.parameters.is_empty() && found.source.conditional_parameters.is_empty());
    assert!(found.skipped[0].contains("delete archived WAL"), "{:?}", found.skipped);
}

#[test]
fn generated_rules_are_skipped_and_reported() {
    let rule = |line: &str| line.to_owned();
    let ours = "host replication \"r\" 10.9.9.9/32 scram-sha-256";
    let mut found = AdoptedConfig {
        hba: vec![rule(ours), rule("host all all all md5")],
        ..AdoptedConfig::default()
    };
    found.skip_generated_rules("s", "r", "w");
    assert_eq!(found.hba, ["host all all all md5"]);
    assert!(found.skipped.len() == 1 && found.skipped[0].contains("10.9.9.9"));
}

#[test]
fn unreadable_include_is_not_leaked() {
    let Ok(user) = OsUser::resolve(Some("nobody")) else {
        quorate_testkit::skip!("switching to the user nobody needs root")
    };
    let dir = tempfile::tempdir().unwrap();
    let mode = |path: &Path, mode| {
        let mode = std::os::unix::fs::PermissionsExt::from_mode(mode);
        std::fs::set_permissions(path, mode).unwrap();
    };
    let (data, secret) = (dir.path().join("data"), dir.path().join("secret"));
    std::fs::create_dir(&data).unwrap();
    for dir in [dir.path(), &data] {
        mode(dir, 0o755);
    }
    std::fs::write(&secret, "root:$6$secret\n").unwrap();
    mode(&secret, 0o640);
    std::os::unix::fs::symlink(&secret, data.join("pg_hba.conf")).unwrap();
    std::fs::write(data.join("postgresql.conf"), "include '../secret'\n").unwrap();
    let read_config = || read(&data, &locate_config(&data, &HostServices::default()));
    assert!(files::as_user(&user, &data, read_config).is_err());
    let aside = dir.path().join("aside");
    save_original_config(
        &data,
        &aside,
        &OsUser::current().unwrap(),
        &user,
        Path::new("/nonexistent"),
    )
    .unwrap_err();
    assert!(!aside.exists());
}

#[test]
fn ambiguous_debian_config_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let (data, etc) = (dir.path().join("data"), dir.path().join("etc"));
    std::fs::create_dir(&data).unwrap();
    let machine = HostServices { debian: etc.clone(), ..HostServices::default() };
    for name in ["main", "twin"] {
        std::fs::create_dir_all(etc.join("15").join(name)).unwrap();
        let text = format!("data_directory = '{}'\n", data.display());
        std::fs::write(etc.join("15").join(name).join("postgresql.conf"), text).unwrap();
        let paths = locate_config(&data, &machine);
        assert_eq!(paths.main, etc.join("15/main/postgresql.conf"));
        assert_eq!(paths.problems.len(), usize::from(name == "twin"), "{paths:?}");
    }
    std::fs::write(data.join("postgresql.conf"), "").unwrap();
    assert!(locate_config(&data, &machine).problems[1].contains("remove the unused file"));
    std::fs::write(etc.join("15/twin/postgresql.conf"), "= 3\n").unwrap();
    assert!(locate_config(&data, &machine).problems[0].contains("could not determine"));
}

#[test]
fn recursive_include_fails() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("postgresql.conf"), "include 'postgresql.conf'\n").unwrap();
    assert!(read(dir.path(), &locate_config(dir.path(), &HostServices::default())).is_err());
    let twice = "include 'postgresql.conf'\n".repeat(2);
    std::fs::write(dir.path().join("postgresql.conf"), twice).unwrap();
    assert!(read(dir.path(), &locate_config(dir.path(), &HostServices::default())).is_err());
}

/// Reads a data directory with these files, in which `DIR` stands for its path.
fn read_files(files: &[(&str, &str)]) -> AdoptedConfig {
    let dir = tempfile::tempdir().unwrap();
    let defaults = [("postgresql.conf", ""), ("pg_hba.conf", "local all all trust\n")];
    for (name, text) in defaults.iter().chain(files) {
        let path = dir.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text.replace("DIR", dir.path().to_str().unwrap())).unwrap();
    }
    let machine = HostServices { debian: dir.path().join("none"), ..HostServices::default() };
    read(dir.path(), &locate_config(dir.path(), &machine)).unwrap()
}

#[test]
fn command_line_selects_files_and_overrides_them() {
    for (own, arguments, work_mem, method) in [
        ("", r#""-D" "/moved""#, "1MB", "trust"),
        ("", r#""-D" "DIR/etc""#, "2MB", "peer"),
        // `pg_hba.conf` is in the directory of `-D`, not in that of `config_file`.
        ("", r#""-D" "/moved" "--config-file=/moved/etc/postgresql.conf""#, "2MB", "trust"),
        ("", r#""-iS3MB" "-c" "hba_file=DIR/etc/pg_hba.conf""#, "3MB", "peer"),
        (HEADER, r#""-D" "DIR/etc" "--Work-Mem=4MB""#, "4MB", "peer"),
        (HEADER, r#""-c" "config_file=/gone" "-c" "data_directory=DIR""#, "1MB", "trust"),
    ] {
        let found = read_files(&[
            ("postgresql.conf", &format!("{own}work_mem = 1MB")),
            ("etc/postgresql.conf", "work_mem = 2MB"),
            ("etc/pg_hba.conf", "local all all peer"),
            ("postmaster.opts", &format!("/bin/postgres {arguments}\n")),
        ]);
        assert!(found.problems.is_empty(), "{arguments}: {found:?}");
        assert_eq!(found.parameters["work_mem"], work_mem, "{arguments}");
        assert_eq!(found.hba, [format!("local all all {method}")], "{arguments}");
    }
}

#[test]
fn referenced_files_are_inlined_in_order() {
    let found = read_files(&[
        ("pg_hba.conf", "include_dir d\r\ninclude_if_exists none\nlocal all \\\r\n \"@a\" peer\n"),
        ("d/2.conf", "local all all md5"),
        ("d/1.conf", "host all x,@blocked all reject # why"),
        ("d/blocked", "a b, # c\n\"d, e\"\n@../more"),
        ("more", "+f"),
    ]);
    let reject = "host all x,a,b,\"d, e\",+f all reject";
    assert_eq!(found.hba, [reject, "local all all md5", "local all  \"@a\" peer"], "{found:?}");
}

#[test]
fn protections_that_cannot_be_kept_are_refused_by_name() {
    for (file, text, expected) in [
        ("pg_hba.conf", "\nhost all @gone all reject", "pg_hba.conf: line 2"),
        ("pg_hba.conf", "host all @postgresql.conf all reject", "contains no name"),
        ("pg_hba.conf", "# C:\\\nhost all all all reject", "line 1: a comment ends"),
        ("pg_hba.conf", "include pg_hba.conf", "too deeply"),
        ("pg_hba.conf", "host all all 0.0.0.0/0 trust", "listen_addresses"),
        ("pg_ident.conf", "m root", "pg_ident.conf: line 1"),
        ("postgresql.conf", "unix_socket_permissions = 0770", "unix_socket_permissions"),
        ("postgresql.conf", "unix_socket_directories = '.'", "unix_socket_directories"),
        ("postgresql.conf", "default_transaction_read_only = yes", "read_only"),
        ("postgresql.conf", "archive_command = 'a\\nb'", "archive_command"),
        ("postmaster.opts", "postgres \"-P\"\n", "-P"),
        ("postmaster.opts", "", "damaged"),
    ] {
        let mut found = read_files(&[(file, text)]);
        found.check_shared_socket();
        found.check_listen_addresses("*");
        assert!(matches!(&found.problems[..], [one] if one.contains(expected)), "{found:?}");
    }
}

#[test]
fn a_trust_rule_that_excludes_the_superuser_must_not_admit_the_internal_roles() {
    let network = "host all all 10.0.0.0/24 trust";
    for (first, second, is_refused) in [
        // Debian's first rule.
        ("local all postgres peer", "local all all trust", true),
        ("host all postgres all reject", network, true),
        ("host all admin,\"postgres\" 0.0.0.0/0 scram-sha-256", network, true),
        ("host all postgres 10.0.0.7/32 reject", network, true),
        ("host all postgres 10.9.0.0 255.0.0.0 reject", network, true),
        ("host shop postgres all reject", "host shop all 10.0.0.0/24 trust", true),
        ("host all postgres all reject", "host all app,+staff 10.0.0.0/24 trust", false),
        ("host all postgres all reject", "host all all 10.0.0.0/24 md5", false),
        ("host all postgres all reject", "host replication all 10.0.0.0/24 trust", false),
        // These clients can already log in as the superuser.
        ("local all postgres peer", network, false),
        ("host all postgres 10.1.0.0/16 reject", network, false),
        ("host shop postgres all reject", network, false),
        ("host all postgres all trust", network, false),
        (network, "host all postgres all reject", false),
    ] {
        let rules = format!("{first}\n{second}\n");
        let found = read_files(&[("pg_hba.conf", &rules)]);
        assert_eq!(found.problems.len(), usize::from(is_refused), "{found:?}");
        assert!(found.problems.iter().all(|problem| problem.contains(second)), "{found:?}");
    }
}

/// Asserts whether the second of two rules is refused, by its text up to the options.
fn assert_second_rule(first: &str, second: &str, ident: &str, is_refused: bool) {
    let rules = format!("{first}\n{second}\n");
    let found =
        read_files(&[("pg_hba.conf", &rules), ("pg_ident.conf", ident), ("admins", "+dba\n")]);
    assert_eq!(found.problems.len(), usize::from(is_refused), "{rules}{ident}: {found:?}");
    let shown = second.split(" map=").next().unwrap();
    for problem in &found.problems {
        assert!(problem.contains(shown) && !problem.contains("secret"), "{problem}");
    }
}

#[test]
fn any_earlier_rule_for_some_users_may_restrict_a_superuser() {
    let network = "host all all 10.0.0.0/24 trust";
    let replication = "host replication all 10.0.0.0/24 trust";
    let shop = "host shop all 10.0.0.0/24 trust";
    for (first, second, is_refused) in [
        ("host all +admins all reject", network, true),
        ("host all /^post all reject", network, true),
        ("host all @admins all reject", network, true),
        ("host all admin all ldap ldapbindpasswd=secret # secret", network, true),
        ("host samerole all all md5", network, true),
        ("host sameuser all all md5", network, true),
        ("host postgres,template1 postgres all reject", network, true),
        ("host /.* postgres all reject", shop, true),
        ("host crm,\"shop\" postgres all reject", shop, true),
        ("hostssl all postgres all trust clientcert=verify-full", network, true),
        ("local all +admins peer", "local all all trust", true),
        ("host replication postgres all reject", replication, true),
        ("host crm admin all reject", shop, false),
        ("host replication replicator all md5", network, false),
        ("host all app 10.1.0.0/16 md5", network, false),
        ("host all all 10.0.0.7/32 reject", network, false),
        ("local all +admins peer", network, false),
        ("host all admin all reject", "host all \"all\" 10.0.0.0/24 trust", false),
    ] {
        assert_second_rule(first, second, "", is_refused);
    }
}

#[test]
fn patterns_and_user_maps_must_not_admit_the_internal_roles() {
    let (strict, unrelated) = ("host all postgres all reject", "local all all peer");
    let (debian, peer) = ("local all postgres peer", "local all all peer map=m");
    let cert = "hostssl all all all cert map=m";
    for (first, second, ident, is_refused) in [
        (unrelated, "host all /_ all trust", "", true),
        (unrelated, "host all /^q all trust", "", true),
        (unrelated, "host all /^app_|_agent$ all trust", "", true),
        (unrelated, "host all /^x?quo all trust", "", true),
        (strict, "host all /^app_.*$ all trust", "", false),
        (debian, peer, "m www all", true),
        (debian, peer, "m www app\nother www all", false),
        (debian, "local all all peer", "m www all", false),
        (strict, cert, "m web all", true),
        (unrelated, cert, "m web all", false),
        (unrelated, cert, "m web /_", true),
        (strict, cert, "m web /^app_\nm web +staff\nm /^(.*)@shop$ \\1", false),
        // The client's host chooses the name.
        (strict, "host all all 10.0.0.0/24 ident", "", true),
        (strict, "host all all 10.0.0.0/24 ident map=m", "m /^(.*)$ \\1", true),
        (strict, "host all all 10.0.0.0/24 ident map=m", "m www app", false),
        (strict, "host all all 127.0.0.1/32 ident", "", false),
    ] {
        assert_second_rule(first, second, ident, is_refused);
    }
}

#[test]
fn durability_settings_are_reported() {
    let text = "wal_level = LOGICAL\nsynchronous_commit = local\n\
                synchronous_standby_names = 'ANY 2 (a, b)'\n";
    for (header, minimum) in [("", 2), ("# It will be overwritten by Patroni!\n", 0)] {
        let found = read_files(&[
            ("postgresql.conf", &format!("{header}{text}")),
            ("patroni.dynamic.json", r#"{"synchronous_mode": "quorum"}"#),
        ]);
        assert_eq!(found.parameters, [("wal_level".into(), "logical".into())].into());
        assert_eq!(found.source.conditional_parameters["synchronous_commit"], "local");
        assert_eq!((found.source.write_quorum, found.source.write_quorum_min), (2, minimum));
    }
}
