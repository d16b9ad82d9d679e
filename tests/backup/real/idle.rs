//! Tests of an idle cluster: the rate of repository requests, and which WAL must be archived
//! without delay.

use quorate_backup::keep::{self, Intervals, Member, Plan, Signals};
use quorate_backup::log::{Gatherer, now};
use quorate_domain::backup::{Coverage, Note};
use quorate_postgres::probe::{self, Outcome};
use quorate_postgres::sql::Session;
use quorate_types::Lsn;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::*;
use crate::away::{PLAN, member, site};

const NEVER: Duration = Duration::from_secs(86_400);

/// Backup schedulers with the agent's write probe, and a mock control plane that relays their
/// tokens.
struct Keepers {
    members: Vec<Member>,
    /// Shared by all members, and so are its request counters.
    sites: Sites,
    /// Whether tokens are relayed, as they are once all nodes are upgraded.
    relay: watch::Sender<bool>,
    _tasks: JoinSet<()>,
}

fn read_note(member: &Member) -> Note {
    let text = std::fs::read(&member.note).unwrap_or_default();
    serde_json::from_slice(&text).unwrap_or_default()
}

fn coverage(members: &[Member]) -> Coverage {
    let notes: Vec<_> = members.iter().map(read_note).collect();
    Coverage::of_all(notes.iter().map(|note| &note.coverage)).unwrap_or_default()
}

async fn wait_for(what: &str, mut is_true: impl FnMut() -> bool) {
    let started = Instant::now();
    while !is_true() {
        assert!(started.elapsed() < SOON, "timed out: {what}");
        sleep(Duration::from_millis(20)).await;
    }
}

fn quiet_primary() -> Postgres {
    let server = Postgres::primary();
    server.ask("ALTER SYSTEM SET autovacuum = off");
    server.ask("SELECT pg_reload_conf()");
    server.ask("CREATE TABLE t (id int)");
    directory(server.root.path().join("north"));
    server
}

fn flushed(server: &Postgres) -> Lsn {
    server.ask("SELECT pg_current_wal_flush_lsn()").parse().unwrap()
}

impl Keepers {
    /// The first server is the primary.
    async fn start(servers: &[&Postgres], plan: Plan) -> Self {
        let named = |(server, name): (&&Postgres, &str)| Member {
            name: name.to_owned(),
            note: server.root.path().join(format!("{name}.json")),
            ..member(server)
        };
        let members: Vec<_> = servers.iter().zip(["a", "b", "c"]).map(named).collect();
        let sites = Sites::open(&[site(servers[0], "north")], 1).unwrap();
        keep::place(&members[0], &sites).await.unwrap();
        let (mut tasks, (token, refresh_token)) = (JoinSet::new(), watch::channel(None));
        let signals = Signals { refresh_token, stopping: watch::channel(false).1 };
        for member in &members {
            tasks.spawn(keep::keep(
                member.clone(),
                sites.clone(),
                plan.clone(),
                Arc::new(|_, _| unreachable!("test restores are off")),
                Arc::new(|_, _| unreachable!("there is one control plane")),
                signals.clone(),
            ));
        }
        let (all, (relay, relays)) = (members.clone(), watch::channel(true));
        let mut session = Session::new(members[0].server.clone(), SOON);
        tasks.spawn(async move {
            while probe::write(&mut session, SOON).await == Outcome::Ok {
                token.send_replace(coverage(&all).refresh_token.filter(|_| *relays.borrow()));
                sleep(Duration::from_millis(20)).await;
            }
        });
        let keepers = Self { members, sites, relay, _tasks: tasks };
        let has_surveyed = |member| read_note(member).coverage.is_ours();
        wait_for("the first surveys", || keepers.members.iter().all(has_surveyed)).await;
        keepers
    }

    fn requests(&self) -> u64 {
        self.sites.requests().iter().map(|(_, requests)| requests.total()).sum()
    }

    fn archived(&self) -> Lsn {
        read_note(&self.members[0]).log_wanted.unwrap_or_default()
    }

    /// Waits until the primary reports the present as recoverable although it has not archived its newest WAL.
    async fn wait_until_deferred(&self, primary: &Postgres) {
        let started = Instant::now();
        loop {
            let (archived, since) = (self.archived(), now());
            sleep(Duration::from_millis(500)).await;
            if self.archived() == archived && flushed(primary) > archived {
                let is_covered = || coverage(&self.members).until > Some(since);
                return wait_for("recoverable until now", is_covered).await;
            }
            assert!(started.elapsed() < SOON, "idle WAL is uploaded continuously");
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
    let keepers = Keepers::start(&[&a, &b, &b], Plan { intervals, ..PLAN }).await;

    // A backup from a standby ends in WAL that contains only probe records.
    let place = keep::place(&keepers.members[1], &keepers.sites).await.unwrap();
    let base = keep::take(&keepers.members[1], &place, &PLAN, true, &Arc::default()).await.unwrap();
    let knows = |member| read_note(member).coverage.from.is_some();
    wait_for("all members hear of the backup", || keepers.members.iter().all(knows)).await;

    // The first hours can include surveys that the backup caused.
    let (hour, started) = (Duration::from_secs(3600) / TIME_LAPSE, Instant::now());
    loop {
        let (before, archived, from) = (keepers.requests(), keepers.archived(), Instant::now());
        sleep(hour / 2).await;
        a.ask("CHECKPOINT");
        sleep(hour / 2).await;
        let per_hour = (keepers.requests() - before) as f64 / from.elapsed().div_duration_f64(hour);
        eprintln!("{per_hour:.0} requests an hour");
        if per_hour < 60.0 && keepers.archived() > archived {
            break;
        }
        assert!(started.elapsed() < SOON, "{per_hour} requests an hour");
    }

    a.ask("INSERT INTO t VALUES (7)");
    let committed = flushed(&a);
    wait_for("the commit is archived", || keepers.archived() >= committed).await;
    let (sites, seal) = (place.sites.clone(), place.seal.clone());
    let spool = directory(a.root.path().join("spool"));
    let mut wal = Gatherer::new(sites, seal, Timeline(1), 16 << 20, spool).await.unwrap();
    let fetched = directory(a.root.path().join("fetched"));
    for number in base.start.0 >> 24..=(committed.0 - 1) >> 24 {
        let name = format!("0000000100000000{number:08X}");
        let file = wal.get(&name).await.unwrap().unwrap();
        std::fs::write(fetched.join(name), std::fs::read(file).unwrap()).unwrap();
    }
    let mut job = back(&a, &base, a.root.path().join("restored"));
    job.recovery.as_mut().unwrap().command = format!("cp {}/%f %p", fetched.display());
    restore::restore(&job, &place.sites, &place.seal, &Arc::default()).await.unwrap();
    assert_eq!(verify(&a, job.data), content(&a));
}

#[tokio::test(flavor = "multi_thread")]
async fn only_probes_and_checkpoints_wait() {
    let a = quiet_primary();
    let intervals = Intervals { settle: Duration::ZERO, idle: NEVER, ..PLAN.intervals };
    let keepers = Keepers::start(&[&a], Plan { intervals, ..PLAN }).await;
    let (client, other) = (a.client().await, a.client().await);
    let lsn = async |sql: &str| -> Lsn {
        let row = client.query_one(&format!("SELECT ({sql})::text"), &[]).await.unwrap();
        row.get::<_, &str>(0).parse().unwrap()
    };
    let is_archived =
        async |what: &str, end: Lsn| wait_for(what, || keepers.archived() >= end).await;
    let pause = async || {
        let (mut archived, started) = (Lsn(0), Instant::now());
        while std::mem::replace(&mut archived, keepers.archived()) != archived {
            assert!(started.elapsed() < SOON, "idle WAL is uploaded continuously");
            sleep(Duration::from_millis(400)).await;
        }
    };

    // The server itself can write something else at any time, so one success in several attempts counts.
    let started = Instant::now();
    loop {
        a.ask("CHECKPOINT");
        let checkpoint = lsn("SELECT checkpoint_lsn FROM pg_control_checkpoint()").await;
        keepers.wait_until_deferred(&a).await;
        if keepers.archived() <= checkpoint {
            break;
        }
        assert!(started.elapsed() < SOON, "checkpoints are uploaded at once");
    }
    for sql in [
        "pg_create_restore_point('here')",
        "pg_switch_wal()",
        "pg_logical_emit_message(true, 'quorate', 'barrier')",
        "pg_logical_emit_message(true, 'other', 'probe')",
        "pg_logical_emit_message(true, 'quorate', 'probe and more')",
    ] {
        pause().await;
        is_archived(sql, lsn(sql).await).await;
    }
    // Only the commit record of these transactions remains to be archived. In the second case it
    // follows an imitated probe.
    for end in ["COMMIT", "SELECT pg_logical_emit_message(true, 'quorate', 'probe'); COMMIT"] {
        let before = lsn("pg_current_wal_insert_lsn()").await;
        other.batch_execute("BEGIN; INSERT INTO t VALUES (1)").await.unwrap();
        is_archived("an uncommitted row", Lsn(before.0 + 1)).await;
        pause().await;
        let before = lsn("pg_current_wal_insert_lsn()").await;
        other.batch_execute(end).await.unwrap();
        is_archived(end, Lsn(before.0 + 1)).await;
    }

    pause().await;
    let (member, target) = (&keepers.members[0], flushed(&a));
    let place = keep::place(member, &keepers.sites).await.unwrap();
    keep::archive_target(&member.note, &place, &Target::Lsn(target)).await;
    is_archived("a restore target", target).await;

    pause().await;
    keepers.relay.send_replace(false);
    is_archived("probes, while a member is not upgraded", flushed(&a)).await;
    keepers.relay.send_replace(true);

    pause().await;
    a.stop();
    let control = run("pg_controldata", &["-D", text(&a.data)]);
    let line = control.lines().find(|line| line.starts_with("Latest checkpoint location")).unwrap();
    let checkpoint: Lsn = line.split_whitespace().last().unwrap().parse().unwrap();
    is_archived("the shutdown checkpoint", Lsn(checkpoint.0 + 1)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_tablespace_gets_a_base_backup() {
    let a = quiet_primary();
    // The automatic backup spreads its checkpoint over this time.
    a.ask("ALTER SYSTEM SET checkpoint_completion_target = 0");
    a.ask("SELECT pg_reload_conf()");
    let sites = Sites::open(&[site(&a, "north")], 1).unwrap();
    let place = keep::place(&member(&a), &sites).await.unwrap();
    let create = |name: &str| {
        let location = directory(a.root.path().join(name));
        a.ask(&format!("CREATE TABLESPACE {name} LOCATION '{}'", location.display()));
    };
    keep::take(&member(&a), &place, &PLAN, true, &Arc::default()).await.unwrap();
    // One tablespace is created while no scheduler runs, and one while it does.
    create("early");
    let keepers = Keepers::start(&[&a], Plan { every: Some(NEVER), ..PLAN }).await;
    let has_backup_after = async |since: WallMillis| {
        let is_newer = || coverage(&keepers.members).base.is_some_and(|base| base.ended > since);
        wait_for("a base backup", is_newer).await;
    };
    let first = base::Backups::read(&place.sites, &place.seal).await.unwrap().readable[0].ended;
    has_backup_after(first).await;
    let since = now();
    create("late");
    has_backup_after(since).await;
    assert_eq!(base::Backups::read(&place.sites, &place.seal).await.unwrap().readable.len(), 3);
}
