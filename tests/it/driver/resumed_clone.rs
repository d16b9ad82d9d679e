//! A clone whose connection breaks is resumed, and is exact whatever happened meanwhile.

use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use quorate_agent::driver::{DataStorage, Error, ProcessControl, StandbyRole, StartMode};
use quorate_domain::member::desired::{StandbyDuty, Upstream};
use quorate_postgres::files;
use quorate_postgres::process::os_user::{Command, OsUser};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use super::harness::*;

/// Relays connections to `source`, and breaks them once it has sent `limit` bytes. Returns the
/// relay's address and the count of those bytes.
async fn relay(source: &DriverMember, limit: u64) -> (String, Arc<AtomicU64>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (to, sent) = (source.address(), Arc::new(AtomicU64::new(0)));
    let result = (listener.local_addr().unwrap().to_string(), sent.clone());
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let (mut server, sent) = (TcpStream::connect(&to).await.unwrap(), sent.clone());
            client.set_nodelay(true).and(server.set_nodelay(true)).unwrap();
            tokio::spawn(async move {
                let ((mut requests, mut to_client), (mut responses, mut to_server)) =
                    (client.split(), server.split());
                let respond = async {
                    let mut buffer = vec![0; 1 << 16];
                    while let Ok(bytes @ 1..) = responses.read(&mut buffer).await
                        && sent.fetch_add(bytes as u64, Relaxed) < limit
                        && to_client.write_all(&buffer[..bytes]).await.is_ok()
                    {}
                };
                tokio::select! {
                    () = respond => {}
                    _ = tokio::io::copy(&mut requests, &mut to_server) => {}
                }
            });
        }
    });
    result
}

async fn run(member: &DriverMember, statements: &str) {
    let mut session = member.session();
    for sql in ["SET search_path = public"].into_iter().chain(statements.split(';')) {
        session.query(sql).await.unwrap_or_else(|e| panic!("{sql}: {e}"));
    }
}

async fn value(member: &DriverMember, sql: &str) -> Option<String> {
    member.session().row(&format!("SELECT ({sql})::text AS v")).await.ok()?.parse("v").ok()
}

async fn file_of(member: &DriverMember, table: &str) -> PathBuf {
    value(member, &format!("pg_relation_filepath('public.{table}')")).await.unwrap().into()
}

/// Creates tables in a tablespace, which `pg_basebackup` sends first. Returns the cluster's size.
async fn load(primary: &DriverMember) -> u64 {
    let space = primary.settings.layout.pgdata.with_file_name("disk").join("space");
    for dir in [space.parent().unwrap(), &space] {
        files::ensure_dir(dir, 0o700, &OsUser::resolve(None).unwrap()).unwrap();
    }
    run(primary, &format!("CREATE TABLESPACE s LOCATION '{}'", space.display())).await;
    let tables = "SET default_tablespace = s;
        CREATE TABLE big (n int PRIMARY KEY, pad text) WITH (fillfactor = 10, autovacuum_enabled = off);
        INSERT INTO big SELECT n, repeat(md5(n::text), 16) FROM generate_series(1, 4000) n;
        CREATE TABLE replaced AS SELECT * FROM big WHERE n <= 100;
        CREATE TABLE shrunk AS SELECT * FROM big WHERE n <= 100;
        CREATE TABLE unlogged AS SELECT 1 AS n;
        CREATE UNLOGGED TABLE logged (n int);
        VACUUM FREEZE big";
    run(primary, tables).await;
    let bytes = value(primary, "SELECT sum(pg_tablespace_size(oid)) FROM pg_tablespace").await;
    bytes.unwrap().parse().unwrap()
}

async fn interrupt(member: &DriverMember, source: &DriverMember, duty: &StandbyDuty, at: u64) {
    let duty = StandbyDuty { address: relay(source, at).await.0, ..duty.clone() };
    let failed = member.db.clone_from(&duty, &spec(), Arc::new(|_, _| {})).await;
    assert!(matches!(failed, Err(Error::CopyFailed(_))), "{failed:?}");
    let active = "SELECT count(*) FROM pg_stat_replication WHERE application_name = 'quorate copy'";
    eventually("the slot is free", || async { value(source, active).await.filter(|n| n == "0") })
        .await;
}

/// Clones while the primary writes and checkpoints.
async fn clone_under_load(member: &DriverMember, primary: &DriverMember, duty: &StandbyDuty) {
    let is_done = AtomicBool::new(false);
    let clone = async {
        member.db.space_for_copy(duty).await.unwrap();
        let id = member.db.clone_from(duty, &spec(), Arc::new(|_, _| {})).await.unwrap();
        member.db.save_record(&member.record(id)).await.unwrap();
        is_done.store(true, Relaxed);
    };
    let write = async {
        for n in (1..12).take_while(|_| !is_done.load(Relaxed)) {
            let sql = format!(
                "UPDATE big SET pad = 'new' WHERE n = {n} * 300; TRUNCATE t; INSERT INTO t VALUES ({n});
                 CHECKPOINT; SELECT pg_sleep(0.2)"
            );
            run(primary, &sql).await;
        }
    };
    tokio::join!(clone, write);
}

/// Starts the clone, and compares it with the primary.
async fn assert_exact(member: &DriverMember, primary: &DriverMember, duty: &StandbyDuty) {
    member.start(StartMode::Following(duty.clone())).await;
    member.wait_for_streaming(duty.epoch.0).await;
    run(
        primary,
        "CREATE EXTENSION amcheck; CREATE EXTENSION pg_visibility; ALTER TABLE logged SET LOGGED;
        INSERT INTO t VALUES (0)",
    )
    .await;
    for table in ["t", "big", "replaced", "shrunk", "logged"] {
        let sql =
            format!("SELECT md5(concat(string_agg(r::text, '' ORDER BY n))) FROM public.{table} r");
        let expected = value(primary, &sql).await.unwrap();
        eventually(&sql, || async { value(member, &sql).await.filter(|sum| *sum == expected) })
            .await;
    }
    run(member, "SELECT bt_index_check('big_pkey', true)").await;
    let wrong_bits = "SELECT count(*) FROM public.pg_visibility('public.big')
        WHERE all_visible AND NOT pd_all_visible";
    assert_eq!(value(member, wrong_bits).await.unwrap(), "0");
    let user = OsUser::resolve(None).unwrap();
    member.db.stop().await.unwrap();
    member.prove_stopped().await;
    let check = Command::new(
        Path::new(&quorate_harness::postgres_program("pg_checksums")),
        &user,
        TEST_TIMEOUT,
    );
    check.arg("--check").arg(&member.settings.layout.pgdata).run_ok().await.unwrap();
}

fn overwrite(path: &Path, offset: u64) {
    let file = std::fs::File::options().write(true).open(path).unwrap();
    file.write_all_at(b"torn", offset).unwrap();
}

/// Returns where an interrupted clone has a file of the tablespace.
fn staged(member: &DriverMember, file: &Path) -> PathBuf {
    let partial = member.settings.layout.resumable_copy(&OsUser::resolve(None).unwrap());
    let space = partial.expect("the clone is kept").tablespaces.into_values().next().unwrap();
    space.join(file.iter().skip(2).collect::<PathBuf>())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clone_resumes_after_a_failover() {
    let env = DriverEnv::new();
    let (a, _, lineage) = first_primary(&env).await;
    let (total, duty) = (load(&a).await, a.follow_duty(2, &lineage));
    let (b, c) = (env.member("b").await, env.member("c").await);
    let guard = b.clone_and_start(&duty).await;
    b.wait_for_streaming(2).await;

    eprintln!("-- the interrupted clone has a change that the failover loses");
    b.seal(3).await;
    run(&a, "UPDATE big SET pad = 'lost' WHERE n = 7").await;
    interrupt(&c, &a, &duty, total * 8 / 10).await;
    a.kill_and_prove().await;
    let duty = b.follow_duty(3, &b.promote_and_open(&guard, 3, &sync_config(3, &[])).await);
    let (big, dropped) = (file_of(&b, "big").await, staged(&c, &file_of(&b, "replaced").await));
    assert!(dropped.exists());
    overwrite(&staged(&c, &big), 5_000_000);
    // What a power failure leaves: a file whose length was saved but not its content.
    let zeroed = staged(&c, &file_of(&b, "big_pkey").await);
    std::fs::write(&zeroed, vec![0; zeroed.metadata().unwrap().len() as usize + 100]).unwrap();
    let changes = "DROP TABLE replaced; CREATE TABLE replaced AS SELECT 1 AS n;
        INSERT INTO logged VALUES (1); ALTER TABLE logged SET LOGGED;
        ALTER TABLE unlogged SET UNLOGGED; DELETE FROM big WHERE n = 9;
        DELETE FROM shrunk WHERE n > 5; VACUUM shrunk; SELECT pg_switch_wal(); CHECKPOINT";
    run(&b, changes).await;

    let (address, sent) = relay(&b, u64::MAX).await;
    clone_under_load(&c, &b, &StandbyDuty { address, ..duty.clone() }).await;
    let sent = sent.load(Relaxed);
    eprintln!("-- the second attempt received {sent} of {total} bytes");
    assert!(sent <= total * 3 / 10 && !dropped.exists());
    assert_exact(&c, &b, &duty).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: make test-slow"]
async fn clone_resumes_from_a_standby_if_the_primary_is_damaged() {
    let env = DriverEnv::new();
    let (a, _, lineage) = first_primary(&env).await;
    let (total, duty) = (load(&a).await, a.follow_duty(2, &lineage));
    let (b, c) = (env.member("b").await, env.member("c").await);
    b.clone_and_start(&duty).await;
    b.wait_for_streaming(2).await;
    interrupt(&c, &a, &duty, total * 7 / 10).await;
    interrupt(&c, &a, &duty, total / 8).await;

    let file = a.settings.layout.pgdata.join(file_of(&a, "shrunk").await);
    let intact = std::fs::read(&file).unwrap();
    overwrite(&file, 5000);
    let error = c.db.clone_from(&duty, &spec(), Arc::new(|_, _| {})).await.unwrap_err();
    assert!(error.to_string().contains("checksum verification failed"), "{error}");
    std::fs::write(&file, intact).unwrap();

    eprintln!("-- the standby needs a restartpoint after a change of a database");
    run(&b, "CHECKPOINT").await;
    run(&a, "ALTER DATABASE template1 CONNECTION LIMIT 7").await;
    eventually("replay", || value(&b, "SELECT oid FROM pg_database WHERE datconnlimit = 7")).await;
    let clone_sources = vec![Upstream { member: b.name.clone(), address: b.address() }];
    let from_standby = StandbyDuty { clone_sources, ..duty.clone() };
    let error = c.db.clone_from(&from_standby, &spec(), Arc::new(|_, _| {})).await.unwrap_err();
    assert!(error.to_string().contains("a database has changed"), "{error}");

    run(&a, "SELECT pg_switch_wal(); CHECKPOINT; INSERT INTO t VALUES (2)").await;
    eventually("replay", || async { b.row_count("t").await.filter(|rows| *rows == 2) }).await;
    run(&b, "CHECKPOINT").await;
    let (address, sent) = relay(&b, u64::MAX).await;
    let clone_sources = vec![Upstream { member: b.name.clone(), address }];
    clone_under_load(&c, &a, &StandbyDuty { clone_sources, ..duty.clone() }).await;
    assert!(sent.load(Relaxed) <= total * 3 / 10, "{sent:?} of {total}");
    assert_exact(&c, &a, &duty).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: make test-slow"]
async fn clone_starts_over_if_databases_change_during_every_comparison() {
    let env = DriverEnv::new();
    let (a, _, lineage) = first_primary(&env).await;
    let (total, duty) = (load(&a).await, a.follow_duty(2, &lineage));
    let b = env.member("b").await;
    interrupt(&b, &a, &duty, total * 7 / 10).await;
    let change = async {
        for limit in 1.. {
            run(
                &a,
                &format!(
                    "ALTER DATABASE template1 CONNECTION LIMIT {limit}; SELECT pg_sleep(0.01)"
                ),
            )
            .await;
        }
    };
    let clone = async || b.db.clone_from(&duty, &spec(), Arc::new(|_, _| {})).await;
    let attempts = async {
        for _ in 0..2 {
            let error = clone().await.unwrap_err();
            assert!(error.to_string().contains("a database"), "{error}");
        }
        clone().await.unwrap();
    };
    tokio::select! {
        () = attempts => {}
        () = change => unreachable!(),
    }
}
