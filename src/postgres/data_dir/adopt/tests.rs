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
    for bad in ["= 3", "x = 'open", "x = '\\q'"] {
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
    let skipped = found.skipped.join("; ");
    for name in ["port", "fsync", "data_directory", "primary_conninfo", "too few"] {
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
    put(&ident, "# x\nm root postgres\nm root\n");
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
        let done = std::process::Command::new("sh").arg(script).output().unwrap();
        assert!(done.status.success(), "{done:?}");
        for (name, text) in theirs {
            assert_eq!(get(name), text, "{name}");
        }
        assert_eq!(get("more.conf"), "work_mem = 3MB\n", "the included file is unchanged");
    }
}

#[test]
fn repmgr_library_is_not_imported() {
    let dir = tempfile::tempdir().unwrap();
    let put = |name: &str, text: &str| std::fs::write(dir.path().join(name), text).unwrap();
    put("pg_hba.conf", "local all all trust\n");
    for (list, others) in [
        ("'repmgr'", None),
        ("'pg_stat_statements, repmgr'", Some("pg_stat_statements")),
        ("'$libdir/repmgr,auto_explain,pg_cron'", Some("auto_explain,pg_cron")),
        ("'pg_cron'", Some("pg_cron")),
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
