//! Tests of an idle cluster: the rate of repository requests, and which WAL must be archived
//! without delay.

use quorate_backup::member::BackupMember;
use quorate_backup::repositories;
use quorate_backup::scheduler::{self, BackupPolicy, Intervals, SchedulerSignals};
use quorate_backup::wal::{WalFetcher, now};
use quorate_domain::state::backup::{BackupCoverage, BackupStatus};
use quorate_postgres::sql::probe::{self, ProbeOutcome};
use quorate_postgres::sql::session::SqlSession;
use quorate_types::Lsn;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep};

use super::*;
use crate::outage::{POLICY, directory_repository, member};

const NEVER: Duration = Duration::from_secs(86_400);

/// Backup schedulers with the agent's write probe, and a mock control plane that relays their
/// tokens.
struct Schedulers {
    members: Vec<BackupMember>,
    /// Shared by all members, and so are its request counters.
    repositories: Repositories,
    /// Whether tokens are relayed, as they are once all nodes are upgraded.
    relay: watch::Sender<bool>,
    probe: AbortHandle,
    _tasks: JoinSet<()>,
}

fn read_status(member: &BackupMember) -> BackupStatus {
    let text = std::fs::read(&member.status_file).unwrap_or_default();
    serde_json::from_slice(&text).unwrap_or_default()
}

fn coverage(members: &[BackupMember]) -> BackupCoverage {
    let statuses: Vec<_> = members.iter().map(read_status).collect();
    BackupCoverage::merge(statuses.iter().map(|status| &status.coverage)).unwrap_or_default()
}

async fn wait_for(what: &str, mut is_true: impl FnMut() -> bool) {
    let started = Instant::now();
    while !is_true() {
        assert!(started.elapsed() < WAIT_TIMEOUT, "timed out: {what}");
        sleep(Duration::from_millis(20)).await;
    }
}

fn quiet_primary() -> Postgres {
    let server = Postgres::primary();
    server.psql("ALTER SYSTEM SET autovacuum = off");
    server.psql("SELECT pg_reload_conf()");
    // In a cluster, the agent's slot retains unarchived WAL. Without one, a checkpoint removes a
    // segment once `archive_command` has copied it, even during the shutdown that completed it.
    server.psql("SELECT pg_create_physical_replication_slot('keep_wal', true)");
    server.psql("CREATE TABLE t (id int)");
    create_server_dir(server.root.path().join("north"));
    server
}

fn flush_lsn(server: &Postgres) -> Lsn {
    server.psql("SELECT pg_current_wal_flush_lsn()").parse().unwrap()
}

impl Schedulers {
    /// The first server is the primary.
    async fn start(servers: &[&Postgres], policy: BackupPolicy) -> Self {
        let named = |(server, name): (&&Postgres, &str)| BackupMember {
            name: name.to_owned(),
            status_file: server.root.path().join(format!("{name}.json")),
            ..member(server)
        };
        let members: Vec<_> = servers.iter().zip(["a", "b", "c"]).map(named).collect();
        let repositories =
            Repositories::open(&[directory_repository(servers[0], "north")], 1).unwrap();
        repositories::open_repository(&members[0], &repositories).await.unwrap();
        let (mut tasks, (token, refresh_token)) = (JoinSet::new(), watch::channel(None));
        let signals = SchedulerSignals { refresh_token, stopping: watch::channel(false).1 };
        for member in &members {
            tasks.spawn(scheduler::run_scheduler(
                member.clone(),
                repositories.clone(),
                policy.clone(),
                Arc::new(|_, _| unreachable!("test restores are off")),
                Arc::new(|_| unreachable!("the test has no standby cluster")),
                signals.clone(),
            ));
        }
        let (all, (relay, relays)) = (members.clone(), watch::channel(true));
        let mut session = SqlSession::new(members[0].server.clone(), WAIT_TIMEOUT);
        let probe = tasks.spawn(async move {
            while probe::write(&mut session, WAIT_TIMEOUT).await == ProbeOutcome::Ok {
                token.send_replace(coverage(&all).refresh_token.filter(|_| *relays.borrow()));
                sleep(Duration::from_millis(20)).await;
            }
        });
        let schedulers = Self { members, repositories, relay, probe, _tasks: tasks };
        let has_inventory = |member| read_status(member).coverage.has_builtin_backups();
        wait_for("every member has listed the backups", || {
            schedulers.members.iter().all(has_inventory)
        })
        .await;
        schedulers
    }

    fn requests(&self) -> u64 {
        self.repositories.requests().iter().map(|(_, requests)| requests.total()).sum()
    }

    fn archived(&self) -> Lsn {
        read_status(&self.members[0]).log_wanted.unwrap_or_default()
    }

    /// Waits until the primary reports the present as recoverable although it has not archived its
    /// newest WAL.
    async fn wait_until_deferred(&self, primary: &Postgres) {
        let started = Instant::now();
        loop {
            let (archived, since) = (self.archived(), now());
            sleep(Duration::from_millis(500)).await;
            if self.archived() == archived && flush_lsn(primary) > archived {
                let is_covered = || coverage(&self.members).until > Some(since);
                return wait_for("the recovery window extends to the present", is_covered).await;
            }
            assert!(started.elapsed() < WAIT_TIMEOUT, "idle WAL is uploaded continuously");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn three_idle_members_make_under_sixty_requests_an_hour_and_lose_no_commit() {
    const TIME_LAPSE: u32 = 600;
    let a = quiet_primary();
    let b = a.standby();
    let real = Intervals::new(Duration::from_millis(50));
    let intervals = Intervals {
        settle: real.settle / TIME_LAPSE,
        idle: real.idle / TIME_LAPSE,
        ownership: real.ownership / TIME_LAPSE,
        release: real.release / TIME_LAPSE,
        listing: real.listing / TIME_LAPSE,
        survey: real.survey / TIME_LAPSE,
        ..real
    };
    // A third server would behave like the second, so two members share one standby.
    let schedulers = Schedulers::start(&[&a, &b, &b], BackupPolicy { intervals, ..POLICY }).await;

    // A backup from a standby ends in WAL that contains only probe records.
    let repository =
        repositories::open_repository(&schedulers.members[1], &schedulers.repositories)
            .await
            .unwrap();
    let base = scheduler::take_base_backup(
        &schedulers.members[1],
        &repository,
        &POLICY,
        true,
        &Arc::default(),
    )
    .await
    .unwrap();
    let sees_backup = |member| read_status(member).coverage.from.is_some();
    wait_for("all members report the backup", || schedulers.members.iter().all(sees_backup)).await;

    // The first hours can include surveys that the backup caused.
    let (hour, started) = (Duration::from_secs(3600) / TIME_LAPSE, Instant::now());
    loop {
        let (before, archived, from) =
            (schedulers.requests(), schedulers.archived(), Instant::now());
        sleep(hour / 2).await;
        a.psql("CHECKPOINT");
        sleep(hour / 2).await;
        let per_hour =
            (schedulers.requests() - before) as f64 / from.elapsed().div_duration_f64(hour);
        eprintln!("{per_hour:.0} requests an hour");
        if per_hour < 60.0 && schedulers.archived() > archived {
            break;
        }
        assert!(started.elapsed() < WAIT_TIMEOUT, "{per_hour} requests an hour");
    }

    a.psql("INSERT INTO t VALUES (7)");
    let committed = flush_lsn(&a);
    wait_for("the commit is archived", || schedulers.archived() >= committed).await;
    let (repositories, cipher) = (repository.repositories.clone(), repository.cipher.clone());
    let spool = create_server_dir(a.root.path().join("spool"));
    let mut wal =
        WalFetcher::new(repositories, cipher, Timeline(1), 16 << 20, spool).await.unwrap();
    let fetched = create_server_dir(a.root.path().join("fetched"));
    for number in base.start.0 >> 24..=(committed.0 - 1) >> 24 {
        let name = format!("0000000100000000{number:08X}");
        let file = wal.get(&name).await.unwrap().unwrap();
        std::fs::write(fetched.join(name), std::fs::read(file).unwrap()).unwrap();
    }
    let mut job = restore_job(&a, &base, a.root.path().join("restored"));
    job.recovery.as_mut().unwrap().command = format!("cp {}/%f %p", fetched.display());
    restore::restore(&job, &repository.repositories, &repository.cipher, &Arc::default())
        .await
        .unwrap();
    assert_eq!(start_and_verify(&a, job.data), table_digests(&a));
}

#[tokio::test(flavor = "multi_thread")]
async fn only_probe_and_checkpoint_wal_is_deferred() {
    let a = quiet_primary();
    let intervals = Intervals { settle: Duration::ZERO, idle: NEVER, ..POLICY.intervals };
    let schedulers = Schedulers::start(&[&a], BackupPolicy { intervals, ..POLICY }).await;
    let (client, other) = (a.client().await, a.client().await);
    let lsn = async |sql: &str| -> Lsn {
        let row = client.query_one(&format!("SELECT ({sql})::text"), &[]).await.unwrap();
        row.get::<_, &str>(0).parse().unwrap()
    };
    let is_archived =
        async |what: &str, end: Lsn| wait_for(what, || schedulers.archived() >= end).await;
    let wait_until_idle = async || {
        let (mut archived, started) = (Lsn(0), Instant::now());
        while std::mem::replace(&mut archived, schedulers.archived()) != archived {
            assert!(started.elapsed() < WAIT_TIMEOUT, "idle WAL is uploaded continuously");
            sleep(Duration::from_millis(400)).await;
        }
    };

    // The server itself can write something else at any time, so one success in several attempts
    // counts.
    let started = Instant::now();
    loop {
        a.psql("CHECKPOINT");
        let checkpoint = lsn("SELECT checkpoint_lsn FROM pg_control_checkpoint()").await;
        schedulers.wait_until_deferred(&a).await;
        if schedulers.archived() <= checkpoint {
            break;
        }
        assert!(started.elapsed() < WAIT_TIMEOUT, "checkpoints are uploaded at once");
    }
    for sql in [
        "pg_create_restore_point('here')",
        "pg_switch_wal()",
        "pg_logical_emit_message(true, 'quorate', 'barrier')",
        "pg_logical_emit_message(true, 'other', 'probe')",
        "pg_logical_emit_message(true, 'quorate', 'probe and more')",
    ] {
        wait_until_idle().await;
        is_archived(sql, lsn(sql).await).await;
    }
    // Only the commit record of these transactions remains to be archived. In the second case it
    // follows an imitated probe.
    for end in ["COMMIT", "SELECT pg_logical_emit_message(true, 'quorate', 'probe'); COMMIT"] {
        let before = lsn("pg_current_wal_insert_lsn()").await;
        other.batch_execute("BEGIN; INSERT INTO t VALUES (1)").await.unwrap();
        is_archived("an uncommitted row", Lsn(before.0 + 1)).await;
        wait_until_idle().await;
        let before = lsn("pg_current_wal_insert_lsn()").await;
        other.batch_execute(end).await.unwrap();
        is_archived(end, Lsn(before.0 + 1)).await;
    }

    wait_until_idle().await;
    let (member, target) = (&schedulers.members[0], flush_lsn(&a));
    let repository = repositories::open_repository(member, &schedulers.repositories).await.unwrap();
    scheduler::archive_target(&member.status_file, &repository, &RecoveryTarget::Lsn(target)).await;
    is_archived("a restore target", target).await;

    wait_until_idle().await;
    schedulers.relay.send_replace(false);
    is_archived("probes, while a member is not upgraded", flush_lsn(&a)).await;
    schedulers.relay.send_replace(true);

    wait_until_idle().await;
    a.stop();
    let control = run("pg_controldata", &["-D", path_str(&a.data)]);
    let line = control.lines().find(|line| line.starts_with("Latest checkpoint location")).unwrap();
    let checkpoint: Lsn = line.split_whitespace().last().unwrap().parse().unwrap();
    is_archived("the shutdown checkpoint", Lsn(checkpoint.0 + 1)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_crashed_primarys_wal_is_archived_when_the_repository_returns() {
    let a = quiet_primary();
    let schedulers = Schedulers::start(&[&a], POLICY).await;
    schedulers.probe.abort();
    let [mounted, away] = ["north", "away"].map(|name| a.root.path().join(name));
    std::fs::rename(&mounted, &away).unwrap();
    a.psql("INSERT INTO t VALUES (7)");
    let committed = flush_lsn(&a);
    // The scheduler gets time to see the last flush LSN, and then to fail after the crash.
    sleep(Duration::from_millis(1500)).await;
    run("pg_ctl", &["stop", "-m", "immediate", "-D", path_str(&a.data)]);
    sleep(Duration::from_millis(1500)).await;
    std::fs::rename(away, mounted).unwrap();
    wait_for("the commit is archived", || schedulers.archived() >= committed).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_tablespace_gets_a_base_backup() {
    let a = quiet_primary();
    // The automatic backup spreads its checkpoint over this time.
    a.psql("ALTER SYSTEM SET checkpoint_completion_target = 0");
    a.psql("SELECT pg_reload_conf()");
    let repositories = Repositories::open(&[directory_repository(&a, "north")], 1).unwrap();
    let repository = repositories::open_repository(&member(&a), &repositories).await.unwrap();
    let create = |name: &str| {
        let location = create_server_dir(a.root.path().join(name));
        a.psql(&format!("CREATE TABLESPACE {name} LOCATION '{}'", location.display()));
    };
    scheduler::take_base_backup(&member(&a), &repository, &POLICY, true, &Arc::default())
        .await
        .unwrap();
    // One tablespace is created while no scheduler runs, and one while it does.
    create("early");
    let schedulers =
        Schedulers::start(&[&a], BackupPolicy { backup_interval: Some(NEVER), ..POLICY }).await;
    let has_backup_after = async |since: WallMillis| {
        let is_newer = || coverage(&schedulers.members).base.is_some_and(|base| base.ended > since);
        wait_for("a new base backup is taken", is_newer).await;
    };
    let first = base::BackupList::read(&repository.repositories, &repository.cipher)
        .await
        .unwrap()
        .readable[0]
        .ended;
    has_backup_after(first).await;
    let since = now();
    create("late");
    has_backup_after(since).await;
    assert_eq!(
        base::BackupList::read(&repository.repositories, &repository.cipher)
            .await
            .unwrap()
            .readable
            .len(),
        3
    );
}
