//! Compares a server before and after an upgrade: its dump, and the state that no dump has.

use std::collections::BTreeSet;
use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;

use super::*;

const OBJECTS: &str = "SET search_path = public;
    CREATE ROLE clerk CONNECTION LIMIT 3 VALID UNTIL '2100-01-01' PASSWORD 'x';
    ALTER ROLE clerk IN DATABASE shop SET work_mem = '5MB';
    ALTER ROLE ALL SET geqo = off;
    CREATE TABLE padded AS SELECT 1 AS n; ALTER TABLE padded ADD pad text[] DEFAULT ARRAY['a', NULL];
    ALTER DATABASE shop SET array_nulls = off;
    ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO clerk;
    GRANT EXECUTE ON FUNCTION pg_switch_wal() TO clerk;
    CREATE UNLOGGED TABLE cache (id serial PRIMARY KEY, body text, tags int[], place point);
    ALTER TABLE cache ALTER body SET STORAGE EXTERNAL;
    CREATE INDEX ON cache USING gin (tags);
    INSERT INTO cache (body, tags) SELECT repeat('x', n * 99), ARRAY[n] FROM generate_series(1, 40) n;
    CREATE INDEX near ON cache USING gist (place);
    CREATE TABLE information_schema.stray (n int);
    ALTER TEXT SEARCH DICTIONARY dutch_stem (stopwords);
    ALTER TABLESPACE pg_default SET (seq_page_cost = 2); GRANT pg_signal_backend TO pg_monitor;
    CREATE TABLE news (n int PRIMARY KEY);
    ALTER TABLE t REPLICA IDENTITY FULL, ENABLE ROW LEVEL SECURITY, ALTER m SET STATISTICS 7;
    CREATE POLICY own ON t TO clerk USING (m = 1);
    CREATE PUBLICATION outgoing FOR TABLE t WITH (publish = 'insert');
    SELECT lo_from_bytea(4711, 'x'); COMMENT ON LARGE OBJECT 4711 IS 'kept';
    SELECT pg_replication_origin_create('unused'), pg_replication_origin_create('pgl_ö''s');
    SELECT pg_replication_origin_advance('pgl_ö''s', '7/77')";

const PROGRESS: &str = "
    INSERT INTO pg_subscription_rel SELECT oid, 'public.t'::regclass, 'r', '1/10'
     FROM pg_subscription WHERE subname <> 'live';
    SELECT pg_replication_origin_advance('pg_' || oid, ('2/' || oid)::pg_lsn)
     FROM pg_subscription WHERE subname <> 'live';
    ALTER SUBSCRIPTION s1 ENABLE";

const STATE: [&str; 8] = [
    "SELECT subname, subenabled, subconninfo, subslotname, subsynccommit, subpublications,
      remote_lsn
     FROM pg_subscription LEFT JOIN pg_replication_origin_status
      ON external_id = 'pg_' || oid AND subname <> 'live'",
    "SELECT subname, srrelid::regclass, srsubstate, srsublsn
     FROM pg_subscription_rel JOIN pg_subscription ON oid = srsubid",
    "SELECT roname, pg_replication_origin_progress(roname, false)
     FROM pg_replication_origin WHERE roname !~ '^pg_'",
    "SELECT slot_name, plugin, database FROM pg_replication_slots WHERE slot_name !~ '^quorate_'",
    "SELECT * FROM pg_authid WHERE rolname = 'clerk'",
    "SELECT datname, setrole, unnest(setconfig) FROM pg_db_role_setting
     LEFT JOIN pg_database ON oid = setdatabase WHERE setrole IN (0, 'clerk'::regrole)",
    "SELECT datname, datdba, encoding, datcollate, datistemplate, datallowconn, datconnlimit
     FROM pg_database",
    "SELECT id FROM public.cache WHERE tags @> '{7}' OR id = 9",
];

/// Returns the lines of a dump by version `to`, and the rows of [`STATE`].
async fn describe(a: &DriverMember, to: u32) -> BTreeSet<String> {
    let dump = tokio::process::Command::new(majors::bin_dir(to).unwrap().join("pg_dump"))
        .args(["--no-subscriptions", &conninfo(a, "shop")])
        .output();
    let dump = dump.await.unwrap();
    assert!(dump.status.success(), "{dump:?}");
    let mut lines: BTreeSet<_> =
        String::from_utf8_lossy(&dump.stdout).lines().map(str::to_owned).collect();
    lines.retain(|line| !line.starts_with(['-', '\\']));
    let mut session = session(a, "shop");
    for sql in STATE {
        let query = format!("SET enable_seqscan = off; SELECT r::text FROM ({sql}) r");
        let rows = session.query(&query).await.unwrap();
        assert!(!rows.is_empty(), "{sql}");
        lines.extend(rows.iter().map(|row| row.text("r").unwrap().to_owned()));
    }
    lines
}

fn conninfo(a: &DriverMember, database: &str) -> String {
    let login = a.settings.keyring.logins.active().superuser.clone();
    let (port, user, password) = (a.settings.port, login.user(), login.password().reveal());
    let password = quorate_postgres::config::conf::quote_conninfo(password);
    format!("host=127.0.0.1 port={port} dbname={database} user={user} password={password}")
}

/// Subscribes `shop` to the server's own database `postgres`, and eleven times to `publisher`.
async fn subscribe(a: &DriverMember, publisher: &TcpListener) {
    let published = [
        "CREATE TABLE public.news (n int); CREATE PUBLICATION p FOR TABLE public.news",
        "SELECT pg_create_logical_replication_slot('live', 'pgoutput')",
        // Like a third-party plugin, this name is not in the default `output_plugin_libraries`.
        "SELECT set_config(name, 'test_decoding.so', false) FROM pg_settings \
         WHERE name = 'output_plugin_libraries'",
        "SELECT pg_create_logical_replication_slot('cdc', 'test_decoding.so')",
        "SELECT pg_create_physical_replication_slot('barman', true)",
    ];
    run(a, "postgres", &published).await;
    let mut sql = format!(
        "CREATE SUBSCRIPTION live CONNECTION $c${}$c$ PUBLICATION p \
         WITH (create_slot = false, copy_data = false);",
        conninfo(a, "postgres")
    );
    let port = publisher.local_addr().unwrap().port();
    sql.extend((1..=11).map(|n| {
        format!(
            "CREATE SUBSCRIPTION s{n} CONNECTION 'host=127.0.0.1 port={port}' PUBLICATION p \
             WITH (connect = false);"
        )
    }));
    run(a, "shop", &[&sql, PROGRESS]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_new_server_has_what_the_old_one_had() {
    let Some((from, to)) = majors::available_upgrade_pair() else {
        skip!("needs PostgreSQL {:?}", majors::upgrade_pair());
    };
    // The old server starts no subscription, so only a scratch server could reach the publisher.
    let (mut old_spec, mut spec) = (logical_spec(), logical_spec());
    old_spec.parameters.insert("max_logical_replication_workers".into(), "0".into());
    old_spec.parameters.insert("track_commit_timestamp".into(), "on".into());
    let publisher = TcpListener::bind("127.0.0.1:0").unwrap();
    publisher.set_nonblocking(true).unwrap();
    let env = DriverEnv::new();
    let a = old_primary(&env, from, to, &old_spec).await;
    run(&a, "shop", &[OBJECTS]).await;
    subscribe(&a, &publisher).await;

    let mut expected = vec!["--accept-commit-timestamp-loss", "public.near", "schema.stray"];
    let postgres = majors::bin_dir(to).unwrap().join("postgres");
    let known = tokio::process::Command::new(postgres).arg("--describe-config").output().await;
    let found = check(&a, CheckScope { rehearses: true, ..scope(1, to) }, &spec).await;
    if String::from_utf8_lossy(&known.unwrap().stdout).contains("output_plugin_libraries") {
        expected.push("--set output_plugin_libraries=pgoutput,test_decoding,test_decoding.so");
        let plugins = "pgoutput,test_decoding.so";
        spec.parameters.insert("output_plugin_libraries".into(), plugins.into());
    }
    assert_names(&found.obstacles, &expected);
    assert_eq!(found.obstacles.len(), expected.len(), "{found:#?}");

    assert!(!found.warnings.concat().contains("failed in the rehearsal"), "{found:#?}");
    assert_names(&found.obstacles, &["dutch_stem", "pg_default", "pg_monitor"]);
    assert_eq!(found.plan.origins_limit, (from < 18 && to >= 18).then_some(32));

    let accepting = CheckScope { accept_catalog_loss: true, ..scope(2, to) };
    let refusal = MajorUpgrade::recheck_losses(&a.db, accepting).await.unwrap_err().to_string();
    assert!(refusal.contains("--accept-unlogged-loss"), "{refusal}");
    run(&a, "shop", &["DROP INDEX public.near"]).await;
    unsavable_unlogged_files_need_consent(&a, accepting).await;
    let real = CheckScope { check_only: false, accept_commit_timestamp_loss: true, ..accepting };
    assert_eq!(check(&a, real, &spec).await.obstacles, [""; 0]);
    let before = describe(&a, to).await;
    a.stop_for_switchover(&a.name).await;
    a.prove_stopped().await;
    let (db, (options, plan)) = (&a.db, Default::default());
    let package = MajorUpgrade::convert_catalogs(db, 2, to, false, &spec, &options, &plan);
    let package = package.await.unwrap();
    assert!(publisher.accept().is_err(), "a scratch server has contacted the publisher");
    MajorUpgrade::fetch_package(db, 2, to, &package, &[]).await.unwrap();
    // A standby can lack the checksums that the package has from the primary.
    let undo = a.disable_checksums().await;
    let refusal = MajorUpgrade::link_data(db, 2, to, &package).await.unwrap_err().to_string();
    assert!(refusal.contains("data checksums"), "{refusal}");
    undo();
    let shares_files = MajorUpgrade::link_data(db, 2, to, &package).await.unwrap();
    let (system_id, direction) = (package.system_id, SwapDirection::Forward { shares_files });
    let swap = DataSwap { operation: 2, system_id, epoch: package.epoch(), direction };
    assert!(MajorUpgrade::swap_data(db, swap).await.unwrap());
    db.save_record(&a.record(system_id)).await.unwrap();
    promote(&a, 4, &spec).await;
    MajorUpgrade::restore_upgraded_slots(db, 2).await.unwrap();
    open_writes(&a, 4, &spec).await;

    let after = describe(&a, to).await;
    assert_eq!(Vec::from_iter(before.difference(&after)), [""; 0], "the upgrade has lost these");
    let kept = MajorUpgrade::primary_contents(db).await.unwrap();
    assert_eq!(Vec::from_iter(&kept.slots & &found.at_risk.slots), ["barman", "cdc", "live"]);
    assert_eq!(kept.unlogged_from, Some(package.epoch()));
    run(&a, "postgres", &["INSERT INTO public.news VALUES (1)"]).await;
    eventually("the subscriptions continue", || async {
        let has_row = value(&a, "SELECT count(*) FROM public.news").await == "1";
        (has_row && publisher.accept().is_ok()).then_some(())
    })
    .await;
}

async fn unsavable_unlogged_files_need_consent(a: &DriverMember, scope: CheckScope) {
    let assert_refused = async |cause: &str| {
        let refusal = MajorUpgrade::recheck_losses(&a.db, scope).await.unwrap_err().to_string();
        assert!(refusal.contains(cause) && refusal.contains("--accept-unlogged-loss"), "{refusal}");
        let accepting = CheckScope { accept_unlogged_loss: true, ..scope };
        assert!(MajorUpgrade::recheck_losses(&a.db, accepting).await.unwrap().unlogged);
    };
    let base = a.settings.layout.pgdata.join("base");
    fs::set_permissions(&base, fs::Permissions::from_mode(0o500)).unwrap();
    assert_refused("link").await;
    fs::set_permissions(&base, fs::Permissions::from_mode(0o700)).unwrap();

    let row = session(a, "shop").row("SELECT pg_relation_filepath('public.cache') AS path").await;
    let table = a.settings.layout.pgdata.join(row.unwrap().text("path").unwrap());
    let segments = || (1..=20_000).map(|number| table.with_extension(number.to_string()));
    segments().for_each(|segment| fs::write(segment, "").unwrap());
    assert_refused("the limit is").await;
    segments().for_each(|segment| fs::remove_file(segment).unwrap());
}
