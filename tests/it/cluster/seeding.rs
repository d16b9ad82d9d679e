//! Cloning a member from the backup repository.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, mpsc};

use quorate_harness::{Cluster, HEAL_TIMEOUT, Options, config, restored, until};
use quorate_servers::mock_s3::MockStore;

/// Number of WAL segments between the backup and the clone.
const SEGMENTS: usize = 30;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: make test-slow"]
async fn killed_clone_resumes_and_keeps_little_wal() {
    let store = MockStore::start("secret");
    let dir = restored::repository_dir();
    let secret = dir.path().join("secret");
    config::write_file(&secret, "secret", 0o600);
    let backup = format!(
        "[backup]\nevery_hours = 0\nverify_days = 0\nthreads = 1\n[[backup.site]]\naddress = \"s3://bucket/q\"\n\
         endpoint = \"http://{}\"\naccount = \"tester\"\nsecret_file = {secret:?}",
        store.address
    );
    let parameters =
        ["wal_keep_size = 0", "min_wal_size = 32", "max_wal_size = 64"].map(str::to_owned).into();
    let options = Options { member: vec![backup], parameters, ..Options::default() };
    let cluster = Cluster::start("seeding", &options).await;
    let (primary, target) = (cluster.primary().await, cluster.standbys().await[0]);
    let conn = cluster.superuser(primary.index).await;
    conn.must("CREATE TABLE big (n int, noise bytea)").await;
    for _ in 0..10 {
        conn.must(
            "INSERT INTO big SELECT n, string_agg(sha512(float8send(random())), '') \
             FROM generate_series(1, 3000) n, generate_series(1, 30) GROUP BY n",
        )
        .await;
    }
    conn.must("VACUUM FREEZE big").await;
    cluster
        .must(&["backup", "now", "--fast", "--config", primary.config().to_str().expect("UTF-8")])
        .await;
    for n in 0..SEGMENTS {
        conn.must(&format!("DELETE FROM big WHERE n = {n}; SELECT pg_switch_wal()")).await;
        conn.must("CHECKPOINT").await;
    }
    restored::wait_for_archive(&cluster).await;

    eprintln!("-- the daemon is killed after about 80% of the download");
    let pack_bytes =
        |(name, content): (&String, &Vec<u8>)| name.contains("/pack/").then_some(content.len());
    let total: usize = store.state().objects.iter().filter_map(pack_bytes).sum();
    let (sent, is_held) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicBool::new(false)));
    let (release, released) = mpsc::channel::<()>();
    let (count, hold) = (sent.clone(), is_held.clone());
    store.state().rewrite = Some(Box::new(move |request, response| {
        let bytes = response.body.len();
        if request.path.contains("/pack/")
            && count.fetch_add(bytes, Relaxed) + bytes > total * 85 / 100
        {
            hold.store(true, Relaxed);
            let _ = released.recv();
        }
    }));
    cluster.must(&["reinit", &target.member, "--yes", "--no-wait"]).await;
    until("the download is held", HEAL_TIMEOUT, || async { is_held.load(Relaxed).then_some(()) })
        .await;
    target.kill_daemon().await;
    sent.store(0, Relaxed);
    drop(release);
    target.start();

    let (wal, most) = (target.data_dir().with_extension("new").join("pg_wal"), AtomicUsize::new(0));
    until("the clone is finished", HEAL_TIMEOUT * 3, || async {
        let files = std::fs::read_dir(&wal).into_iter().flatten().flatten();
        most.fetch_max(files.filter(|file| file.file_name().len() == 24).count(), Relaxed);
        target.daemon_log().contains("cloned from the backup repository").then_some(())
    })
    .await;
    let (sent, most) = (sent.load(Relaxed), most.load(Relaxed));
    eprintln!("-- downloaded {sent} of {total} bytes again; at most {most} WAL segments on disk");
    assert!(sent <= total * 3 / 10 && (1..SEGMENTS * 2 / 3).contains(&most));
    cluster.wait_healthy().await;
    let sum = "SELECT sum(hashtext(md5(noise) || n)) FROM big";
    cluster.wait_for_result(target, sum, &conn.must(sum).await).await;
}
