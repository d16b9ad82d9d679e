//! Tests of the backup scheduler while repositories are unreachable.

use quorate_backup::keep::{self, Member, Plan};
use quorate_domain::backup::Note;
use quorate_postgres::access::Access;
use quorate_postgres::connect;
use quorate_postgres::credentials::{Login, Password};
use quorate_types::Lsn;

use super::*;

pub fn member(server: &Postgres) -> Member {
    let root = server.root.path();
    Member {
        name: "a".to_owned(),
        cluster: "main".to_owned(),
        control_plane: "test".to_owned(),
        data: server.data.clone(),
        server: connect::Target {
            socket_dir: root.join(format!("s{}", server.port)),
            port: server.port,
            login: Login::new("postgres", Password::new("none").unwrap()).unwrap(),
            dbname: "postgres".to_owned(),
            access: Access::new(quorate_postgres::binaries::major_of(&server.data).unwrap()),
        },
        secrets: vec!["of this test".to_owned()],
        secret_source: None,
        user: quorate_postgres::os_user::OsUser::resolve(None).unwrap(),
        note: root.join("note"),
    }
}

pub const PLAN: Plan = Plan {
    intervals: keep::Intervals::new(Duration::from_millis(100)),
    keep: quorate_backup::retention::Counts::NONE,
    every: None,
    window: SOON,
    verify: None,
    log_bytes_max: None,
    bytes_per_second: None,
    threads: 1,
};

pub fn site(server: &Postgres, name: &str) -> quorate_backup::Place {
    let address = text(&server.root.path().join(name)).to_owned();
    quorate_backup::Place { address, ..Default::default() }
}

fn start(server: &Postgres) -> tokio::task::JoinHandle<()> {
    start_at(server, &["north", "south"].map(|name| site(server, name)))
}

fn start_at(server: &Postgres, sites: &[quorate_backup::Place]) -> tokio::task::JoinHandle<()> {
    let tries: keep::Try = Arc::new(|_, _| unreachable!("nothing is tried"));
    tokio::spawn(keep::keep(
        member(server),
        Sites::open(sites, 1).unwrap(),
        PLAN,
        tries,
        Arc::new(|_, _| unreachable!("nobody else leads")),
        keep::Signals {
            refresh_token: tokio::sync::watch::channel(None).1,
            stopping: tokio::sync::watch::channel(false).1,
        },
    ))
}

async fn note(server: &Postgres, what: &str, is_it: impl Fn(&Note) -> bool) -> Note {
    let read =
        || serde_json::from_slice(&std::fs::read(server.root.path().join("note")).ok()?).ok();
    let waits = async {
        loop {
            match read().filter(&is_it) {
                Some(note) => return note,
                None => tokio::time::sleep(Duration::from_millis(20)).await,
            }
        }
    };
    tokio::time::timeout(SOON, waits).await.unwrap_or_else(|_| panic!("{what}: {:?}", read()))
}

/// Writes WAL and waits until it is archived.
async fn is_sent(server: &Postgres) -> Lsn {
    server.ask("CREATE TABLE t (); DROP TABLE t");
    let end: Lsn = server.ask("SELECT pg_current_wal_flush_lsn()").parse().unwrap();
    note(server, "the log is sent", |note| note.log_wanted >= Some(end)).await;
    end
}

#[tokio::test]
async fn the_log_goes_to_the_site_that_is_left_and_is_kept_while_none_is() {
    let server = Postgres::primary();
    let [north, south] = ["north", "south"].map(|name| directory(server.root.path().join(name)));
    let first = start(&server);
    is_sent(&server).await;
    first.abort();

    std::fs::rename(&north, north.with_extension("away")).unwrap();
    let second = start(&server);
    let sent = is_sent(&server).await;
    note(&server, "it is told, and backups are still looked after", |note| {
        note.coverage.sites_away == 1 && note.coverage.key_exported.is_some()
    })
    .await;
    second.abort();

    std::fs::rename(&south, south.with_extension("away")).unwrap();
    let _third = start(&server);
    let told =
        note(&server, "it has begun anew", |note| note.coverage.key_exported.is_none()).await;
    assert!(told.log_wanted >= Some(sent) && !told.problems.is_empty(), "{told:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_silent_site_does_not_hold_up_the_log() {
    let (server, store) = (Postgres::primary(), quorate_servers::mock_s3::Server::start("secret"));
    directory(server.root.path().join("south"));
    let sites = [bucket(&store), site(&server, "south")];
    // A new repository gets its encryption key only if all repositories are reachable.
    keep::place(&member(&server), &Sites::open(&sites, 1).unwrap()).await.unwrap();
    store.state().always = Some(quorate_servers::mock_s3::Fault::Slow(Duration::from_secs(3600)));
    let _keeper = start_at(&server, &sites);
    is_sent(&server).await;
    note(&server, "it is told, and backups are still looked after", |note| {
        note.coverage.sites_away == 1 && note.coverage.key_exported.is_some()
    })
    .await;
    is_sent(&server).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_page_raises_the_alarm() {
    let server = Postgres::primary();
    directory(server.root.path().join("north"));
    // Autovacuum is off so that the corrupted page is not rewritten.
    server.ask(
        "CREATE TABLE spoiled WITH (autovacuum_enabled = off) AS SELECT generate_series(1, 10000)",
    );
    let file = server.ask("SELECT pg_relation_filepath('spoiled')");
    server.ask("CHECKPOINT");
    spoil(&server.data.join(&file));
    let (member, sites) = (member(&server), [site(&server, "north")]);
    let place = keep::place(&member, &Sites::open(&sites, 1).unwrap()).await.unwrap();
    keep::take(&member, &place, &PLAN, true, &Arc::default()).await.unwrap();
    let _keeper = start_at(&server, &sites);
    let told = format!("of member a has wrong checksums in page 3 of {file}");
    note(&server, "it is told", |note| note.problems.iter().any(|p| p.contains(&told))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failing_repository_does_not_delay_a_base_backup() {
    let (server, store) = (Postgres::primary(), quorate_servers::mock_s3::Server::start("secret"));
    directory(server.root.path().join("south"));
    let sites = Sites::open(&[bucket(&store), site(&server, "south")], 1).unwrap();
    // Any request that waits for the failing repository outlasts the test.
    let sites = sites.patience(SOON * 10);
    let (member, progress) = (member(&server), Arc::default());
    let place = keep::place(&member, &sites).await.unwrap();
    store.state().intercept =
        Some(Box::new(|_| Some(quorate_servers::mock_s3::refused(503, "SlowDown", ""))));
    let backup = keep::take(&member, &place, &PLAN, true, &progress);
    tokio::time::timeout(SOON, backup).await.expect("it waits").unwrap();
}
