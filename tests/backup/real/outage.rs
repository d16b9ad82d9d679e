//! Tests of the backup scheduler while repositories are unreachable.

use quorate_backup::member::BackupMember;
use quorate_backup::repositories;
use quorate_backup::scheduler::{self, BackupPolicy};
use quorate_domain::state::backup::BackupStatus;
use quorate_postgres::auth::credentials::{Login, Password};
use quorate_postgres::auth::login_fallback::LoginFallback;
use quorate_postgres::sql::connection;
use quorate_types::Lsn;

use super::*;

pub fn member(server: &Postgres) -> BackupMember {
    let root = server.root.path();
    BackupMember {
        name: "a".to_owned(),
        cluster: "main".to_owned(),
        control_plane: "test".to_owned(),
        data: server.data.clone(),
        server: connection::LocalTarget {
            socket_dir: root.join(format!("s{}", server.port)),
            port: server.port,
            login: Login::new("postgres", Password::new("none").unwrap()).unwrap(),
            dbname: "postgres".to_owned(),
            fallback: LoginFallback::new(
                quorate_postgres::process::binaries::data_major_version(&server.data).unwrap(),
            ),
        },
        secrets: vec!["of this test".to_owned()],
        secret_source: None,
        user: quorate_postgres::process::os_user::OsUser::resolve(None).unwrap(),
        status_file: root.join("note"),
    }
}

pub const POLICY: BackupPolicy = BackupPolicy {
    intervals: scheduler::Intervals::new(Duration::from_millis(100)),
    retention_counts: quorate_backup::retention::RetentionCounts::NONE,
    backup_interval: None,
    window: WAIT_TIMEOUT,
    test_restore_interval: None,
    wal_bytes_max: None,
    bytes_per_second: None,
    threads: 1,
};

pub fn directory_repository(server: &Postgres, name: &str) -> quorate_backup::RepositoryConfig {
    let address = path_str(&server.root.path().join(name)).to_owned();
    quorate_backup::RepositoryConfig { address, ..Default::default() }
}

fn start_scheduler(server: &Postgres) -> tokio::task::JoinHandle<()> {
    start_scheduler_with(server, &["north", "south"].map(|name| directory_repository(server, name)))
}

fn start_scheduler_with(
    server: &Postgres,
    repositories: &[quorate_backup::RepositoryConfig],
) -> tokio::task::JoinHandle<()> {
    let test_restore: scheduler::TestRestoreFn =
        Arc::new(|_, _| unreachable!("test restores are off"));
    tokio::spawn(scheduler::run_scheduler(
        member(server),
        Repositories::open(repositories, 1).unwrap(),
        POLICY,
        test_restore,
        Arc::new(|_| unreachable!("the test has no standby cluster")),
        scheduler::SchedulerSignals {
            refresh_token: tokio::sync::watch::channel(None).1,
            stopping: tokio::sync::watch::channel(false).1,
        },
    ))
}

async fn wait_for_status(
    server: &Postgres,
    what: &str,
    predicate: impl Fn(&BackupStatus) -> bool,
) -> BackupStatus {
    let read =
        || serde_json::from_slice(&std::fs::read(server.root.path().join("note")).ok()?).ok();
    let poll = async {
        loop {
            match read().filter(&predicate) {
                Some(status) => return status,
                None => tokio::time::sleep(Duration::from_millis(20)).await,
            }
        }
    };
    tokio::time::timeout(WAIT_TIMEOUT, poll)
        .await
        .unwrap_or_else(|_| panic!("{what}: {:?}", read()))
}

/// Writes WAL and waits until it is archived.
async fn write_and_wait_for_archive(server: &Postgres) -> Lsn {
    server.psql("CREATE TABLE t (); DROP TABLE t");
    let end: Lsn = server.psql("SELECT pg_current_wal_flush_lsn()").parse().unwrap();
    wait_for_status(server, "all WAL is archived", |status| status.log_wanted >= Some(end)).await;
    end
}

#[tokio::test]
async fn wal_goes_to_remaining_repository_and_is_retained_if_none_is_reachable() {
    let server = Postgres::primary();
    let [north, south] =
        ["north", "south"].map(|name| create_server_dir(server.root.path().join(name)));
    let first = start_scheduler(&server);
    write_and_wait_for_archive(&server).await;
    first.abort();

    std::fs::rename(&north, north.with_extension("away")).unwrap();
    let second = start_scheduler(&server);
    let archived = write_and_wait_for_archive(&server).await;
    wait_for_status(
        &server,
        "the status reports the unreachable repository, and backup management continues",
        |status| status.coverage.sites_away == 1 && status.coverage.key_exported.is_some(),
    )
    .await;
    second.abort();

    std::fs::rename(&south, south.with_extension("away")).unwrap();
    let _third = start_scheduler(&server);
    let told = wait_for_status(&server, "the restarted scheduler reports a problem", |status| {
        status.coverage.key_exported.is_none() && !status.problems.is_empty()
    })
    .await;
    assert!(told.log_wanted >= Some(archived), "{told:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn unresponsive_repository_does_not_block_wal_archiving() {
    let (server, store) =
        (Postgres::primary(), quorate_servers::mock_s3::MockStore::start("secret"));
    create_server_dir(server.root.path().join("south"));
    let repositories = [bucket_config(&store), directory_repository(&server, "south")];
    // A new repository gets its encryption key only if all repositories are reachable.
    repositories::open_repository(&member(&server), &Repositories::open(&repositories, 1).unwrap())
        .await
        .unwrap();
    store.state().permanent_fault =
        Some(quorate_servers::mock_s3::Fault::Slow(Duration::from_secs(3600)));
    let _scheduler = start_scheduler_with(&server, &repositories);
    write_and_wait_for_archive(&server).await;
    wait_for_status(
        &server,
        "the status reports the unresponsive repository, and backup management continues",
        |status| status.coverage.sites_away == 1 && status.coverage.key_exported.is_some(),
    )
    .await;
    write_and_wait_for_archive(&server).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_page_raises_alarm() {
    let server = Postgres::primary();
    create_server_dir(server.root.path().join("north"));
    // Autovacuum is off so that the corrupted page is not rewritten.
    server.psql(
        "CREATE TABLE spoiled WITH (autovacuum_enabled = off) AS SELECT generate_series(1, 10000)",
    );
    let file = server.psql("SELECT pg_relation_filepath('spoiled')");
    server.psql("CHECKPOINT");
    corrupt_page(&server.data.join(&file));
    let (member, repositories) = (member(&server), [directory_repository(&server, "north")]);
    let repository =
        repositories::open_repository(&member, &Repositories::open(&repositories, 1).unwrap())
            .await
            .unwrap();
    scheduler::take_base_backup(&member, &repository, &POLICY, true, &Arc::default())
        .await
        .unwrap();
    let _scheduler = start_scheduler_with(&server, &repositories);
    let expected = format!("of member a has checksum failures in page 3 of {file}");
    wait_for_status(&server, "the status reports the checksum failure", |status| {
        status.problems.iter().any(|p| p.contains(&expected))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failing_repository_does_not_delay_a_base_backup() {
    let (server, store) =
        (Postgres::primary(), quorate_servers::mock_s3::MockStore::start("secret"));
    create_server_dir(server.root.path().join("south"));
    let repositories =
        Repositories::open(&[bucket_config(&store), directory_repository(&server, "south")], 1)
            .unwrap();
    // Any request that waits for the failing repository outlasts the test.
    let repositories = repositories.retry_timeout(WAIT_TIMEOUT * 10);
    let (member, progress) = (member(&server), Arc::default());
    let repository = repositories::open_repository(&member, &repositories).await.unwrap();
    store.state().intercept =
        Some(Box::new(|_| Some(quorate_servers::mock_s3::error_response(503, "SlowDown", ""))));
    let backup = scheduler::take_base_backup(&member, &repository, &POLICY, true, &progress);
    tokio::time::timeout(WAIT_TIMEOUT, backup)
        .await
        .expect("the backup does not wait for the failing repository")
        .unwrap();
}
