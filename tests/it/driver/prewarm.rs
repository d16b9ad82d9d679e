//! Tests which blocks a primary asks a switchover's target to read, and when it stops asking.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use quorate_agent::driver::{PrewarmJob, PrimaryRole};
use quorate_driver::PrewarmRequest;
use quorate_host::watch;

use super::harness::*;

fn job(timeout: Duration) -> PrewarmJob {
    let (target, address) = (member("b"), String::new());
    PrewarmJob { target, address, timeout, still_requested: always_requested() }
}

async fn await_end(has_ended: Option<watch::Receiver<bool>>) {
    let has_ended = has_ended.expect("the warming has started");
    eventually("the warming ends", || async { has_ended.borrow().then_some(()) }).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hot_blocks_are_found_and_the_wait_is_bounded() {
    const UNLIMITED: Duration = Duration::from_secs(600);
    let env = DriverEnv::new();
    let (mut a, ..) = first_primary(&env).await;
    let (sender, requests) = std::sync::mpsc::channel::<PrewarmRequest>();
    a.db.set_prewarm_client(Arc::new(move |_, request, _| {
        sender.send(request).unwrap();
        Box::pin(async { Ok(Vec::new()) })
    }));
    eventually("a small cluster does not wait", || async {
        a.db.start_prewarm(job(UNLIMITED)).await.is_none().then_some(())
    })
    .await;

    eprintln!("-- a table of more than 1 GB in a tablespace");
    let pgdata = a.settings.layout.pgdata.clone();
    let (space, owner) = (pgdata.with_file_name("space"), fs::metadata(&pgdata).unwrap().uid());
    fs::create_dir(&space).unwrap();
    chown(&space, Some(owner), None).unwrap();
    let sql = format!("CREATE TABLESPACE s LOCATION '{}'", space.display());
    a.session().query(&sql).await.unwrap();
    let sql = "CREATE TABLE public.big (n int) TABLESPACE s; \
        CREATE FUNCTION public.deny() RETURNS event_trigger LANGUAGE plpgsql \
         AS 'BEGIN RAISE ''no DDL''; END'; \
        CREATE EVENT TRIGGER deny ON ddl_command_start EXECUTE FUNCTION public.deny()";
    a.session().query(sql).await.unwrap();
    let first = pgdata.join(a.value("pg_relation_filepath('public.big')").await);
    let second = first.with_extension("1");
    for (path, bytes) in [(&first, 1 << 30), (&second, 8 * 8192)] {
        File::create(path).unwrap().set_len(bytes).unwrap();
        chown(path, Some(owner), None).unwrap();
    }
    a.value("SELECT n FROM public.big WHERE ctid = '(131077,1)'").await;
    await_end(a.db.start_prewarm(job(UNLIMITED)).await).await;
    let has_block = |request: &PrewarmRequest| {
        request.files.iter().any(|file| file.segment == 1 && file.blocks == [5])
    };
    let request = requests.try_iter().find(has_block).expect("the block is listed");

    eprintln!("-- the target reads that file as the PostgreSQL user, unless it is gone");
    let target = DriverMember::new(a.settings.clone()).await;
    target.db.prewarm(request.clone()).await.unwrap();
    fs::set_permissions(&second, Permissions::from_mode(0o000)).unwrap();
    let error = target.db.prewarm(request.clone()).await.unwrap_err().to_string();
    assert!(error.contains(second.to_str().unwrap()), "{error}");
    fs::remove_file(&second).unwrap();
    target.db.prewarm(request.clone()).await.unwrap();
    assert!(a.db.prewarm(request).await.is_err(), "only a streaming standby reads");

    eprintln!("-- the target refuses, as an older version does");
    a.db.set_prewarm_client(Arc::new(|_, _, _| Box::pin(async { Err("refused".to_owned()) })));
    await_end(a.db.start_prewarm(job(UNLIMITED)).await).await;

    eprintln!("-- the target hangs");
    a.db.set_prewarm_client(Arc::new(|_, _, _| Box::pin(std::future::pending())));
    await_end(a.db.start_prewarm(job(Duration::from_secs(1))).await).await;
    let is_requested = Arc::new(AtomicBool::new(true));
    let flag = is_requested.clone();
    let still_requested = Arc::new(move || flag.load(Ordering::SeqCst));
    let sessions = "SELECT FROM pg_stat_activity WHERE query LIKE 'FETCH%'";
    a.wait_until(&format!("NOT EXISTS ({sessions})")).await;
    let has_ended = a.db.start_prewarm(PrewarmJob { still_requested, ..job(UNLIMITED) }).await;
    a.wait_until(&format!(
        "EXISTS ({sessions} AND backend_xmin IS NULL AND pid NOT IN (SELECT pid FROM pg_locks))"
    ))
    .await;
    is_requested.store(false, Ordering::SeqCst);
    await_end(has_ended).await;
    a.wait_until(&format!("NOT EXISTS ({sessions})")).await;
}
