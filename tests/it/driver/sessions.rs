//! Tests that switchovers succeed whichever login privileges SQL statements revoke from the
//! internal roles.

use std::time::Duration;

use quorate_agent::driver::{Database, Tree, UpkeepDuty};
use quorate_domain::health::{Answer, Question};
use quorate_postgres::access::Access;
use quorate_postgres::connect::{self, Target};
use quorate_postgres::sql::Session;
use quorate_postgres::{feedback, remote};
use quorate_types::{Epoch, GuardId};

use super::harness::*;

/// A primary and its standby.
struct Pair {
    lead: Member,
    other: Member,
    guard: GuardId,
    epoch: u64,
    duty: quorate_domain::desired::FollowDuty,
}

impl Pair {
    async fn new(site: &Site) -> Self {
        let (lead, _, lineage) = first_primary(site).await;
        let other = site.member("b").await;
        let duty = lead.duty(2, &lineage);
        let guard = other.copy(&duty).await;
        other.streams(2).await;
        Self { lead, other, guard, epoch: 2, duty }
    }

    /// Opens a session as an operator would, with only the superuser's password.
    fn operator(&self, dbname: &str) -> Session {
        let target = Target {
            socket_dir: self.lead.settings.layout.socket_dir.clone(),
            port: self.lead.settings.port,
            login: self.lead.settings.keyring.logins.now().superuser.clone(),
            dbname: dbname.into(),
            access: Access::default(),
        };
        Session::new(target, Duration::from_secs(10))
    }

    /// Performs a switchover.
    async fn switch(&mut self) {
        self.lead.db.hand_over(&self.other.name, &still_asked()).await.unwrap();
        self.lead.prove().await;
        self.epoch += 1;
        let guard = self.lead.start_sealed(self.epoch).await;
        self.lead.seal(self.epoch).await;
        self.other.seal(self.epoch).await;
        // Opening for writes needs the other member's acknowledgment.
        let (config, spec) = (sync(self.epoch, &[self.lead.name.as_str()]), spec());
        let (epoch, new) = (Epoch(self.epoch), &self.other);
        new.arm(&self.guard).await;
        let lineage = settled("promote", || new.db.promote(epoch, &config, &spec)).await;
        self.duty = new.duty(self.epoch, &lineage);
        tokio::join!(
            self.lead.follow(&self.duty),
            settled("confirm", || new.db.confirm_sync(epoch, &config, false, &spec)),
        );
        settled("open", || new.db.open_writes(epoch, &config, &spec)).await;
        std::mem::swap(&mut self.lead, &mut self.other);
        self.guard = guard;
    }

    async fn look_after(&self) {
        let upkeep_duty = UpkeepDuty { active: true, ..upkeep_duty(&[self.other.name.as_str()]) };
        settled("upkeep", || self.lead.db.maintain(&upkeep_duty)).await;
    }
}

/// Lockout statements, each with the statement that undoes it and whether the operator can still
/// log in. No maintenance runs in between.
const TAKEN: [(&str, &str, bool); 11] = [
    (
        "ALTER ROLE postgres PASSWORD 'another' VALID UNTIL '2020-01-01'",
        "ALTER ROLE postgres PASSWORD 'PASSWORD' VALID UNTIL 'infinity'",
        false,
    ),
    ("ALTER ROLE postgres NOLOGIN", "ALTER ROLE postgres LOGIN", false),
    ("ALTER ROLE postgres RENAME TO dba", "ALTER ROLE dba RENAME TO postgres", false),
    (
        "ALTER ROLE ALL SET session_preload_libraries = 'gone'; \
         ALTER ROLE ALL SET role = 'pg_monitor'; ALTER ROLE ALL SET statement_timeout = 1; \
         ALTER ROLE ALL SET idle_session_timeout = 1; ALTER ROLE ALL SET search_path = 'public'",
        "ALTER ROLE ALL RESET ALL",
        false,
    ),
    ("ALTER ROLE quorate_agent NOLOGIN", "ALTER ROLE quorate_agent LOGIN", true),
    ("ALTER ROLE quorate_agent NOSUPERUSER", "ALTER ROLE quorate_agent SUPERUSER", true),
    ("ALTER ROLE quorate_agent RENAME TO him", "ALTER ROLE him RENAME TO quorate_agent", true),
    ("DROP ROLE quorate_agent", "CREATE ROLE quorate_agent SUPERUSER LOGIN", true),
    (
        "ALTER DATABASE postgres ALLOW_CONNECTIONS false",
        "ALTER DATABASE postgres ALLOW_CONNECTIONS true",
        true,
    ),
    // The new primary repairs these automatically while it waits for a standby.
    ("ALTER ROLE quorate_replication PASSWORD 'x' NOLOGIN", "SELECT 1", true),
    ("DROP OWNED BY quorate_replication; DROP ROLE quorate_replication", "SELECT 1", true),
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_statement_keeps_us_out() {
    let site = Site::new();
    let mut pair = Pair::new(&site).await;
    // A role that owns objects cannot be dropped.
    pair.lead.session().query("ALTER TABLE public.t OWNER TO postgres").await.unwrap();
    for (taken, back, operator) in TAKEN {
        eprintln!("-- {taken}");
        let session = |pair: &Pair| match operator {
            true => pair.operator("template1"),
            false => pair.lead.session(),
        };
        session(&pair).query(taken).await.unwrap();
        pair.switch().await;
        let credentials = pair.lead.settings.keyring.logins.now();
        let password = credentials.superuser.password().reveal().to_owned();
        session(&pair).query(&back.replace("'PASSWORD'", &format!("'{password}'"))).await.unwrap();
    }
    // This setting is not replicated, so only one server has it.
    let sql = "ALTER SYSTEM SET session_preload_libraries = 'gone'";
    pair.lead.session().query(sql).await.unwrap();
    pair.lead.session().reload().await.unwrap();
    let client = async |pair: &Pair| {
        connect::Connection::open_as_client(pair.operator("postgres").target(), LONG).await
    };
    eventually("clients are refused", || async { client(&pair).await.err() }).await;
    pair.switch().await;
    client(&pair).await.unwrap();
}

/// Statements that revoke access needed by other members, each with the database to run it in. The
/// open primary restores the access.
const OTHERS: [(&str, &str); 14] = [
    (
        "postgres",
        "ALTER ROLE quorate_rewind PASSWORD 'x'; ALTER ROLE quorate_replication PASSWORD 'x'",
    ),
    ("postgres", "ALTER ROLE quorate_rewind NOLOGIN; ALTER ROLE quorate_replication NOLOGIN"),
    (
        "postgres",
        "ALTER ROLE quorate_rewind VALID UNTIL '2020-01-01' CONNECTION LIMIT 0; \
         ALTER ROLE quorate_replication VALID UNTIL '2020-01-01' CONNECTION LIMIT 0",
    ),
    ("postgres", "ALTER ROLE quorate_replication NOREPLICATION"),
    ("postgres", "DROP OWNED BY quorate_rewind; DROP ROLE quorate_rewind"),
    (
        "postgres",
        "REVOKE CONNECT ON DATABASE postgres FROM PUBLIC, quorate_rewind, quorate_replication",
    ),
    ("postgres", "REVOKE EXECUTE ON FUNCTION pg_read_binary_file(text) FROM quorate_rewind"),
    ("postgres", "REVOKE EXECUTE ON FUNCTION pg_control_checkpoint() FROM PUBLIC"),
    ("postgres", "ALTER DATABASE postgres SET session_preload_libraries = 'gone'"),
    ("postgres", "ALTER DATABASE postgres SET local_preload_libraries = 'gone'"),
    ("postgres", "REVOKE SELECT ON pg_tablespace FROM PUBLIC"),
    ("template1", "ALTER DATABASE postgres CONNECTION LIMIT 0"),
    ("template1", "ALTER DATABASE postgres ALLOW_CONNECTIONS false"),
    ("template1", "DROP DATABASE postgres WITH (FORCE)"),
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_members_are_let_in_again() {
    let site = Site::new();
    let mut pair = Pair::new(&site).await;
    let lets_in = async |pair: &Pair| {
        let credentials = pair.lead.settings.keyring.logins.now();
        let target = pair.operator("postgres").target().clone();
        remote::try_login(&target, &credentials.rewind, LONG).await?;
        feedback::try_login(&target, &credentials.replication, LONG).await
    };
    pair.look_after().await;
    for (dbname, taken) in OTHERS {
        eprintln!("-- {taken}");
        let session = Target { dbname: dbname.into(), ..pair.lead.session().target().clone() };
        Session::new(session, LONG).query(taken).await.unwrap();
        eventually("other members are let in", || async {
            pair.look_after().await;
            lets_in(&pair).await.ok()
        })
        .await;
    }
    // All of it is needed now: for an ordered change, and for the way back after a crash.
    pair.switch().await;
    pair.other.db.may_rewind(&pair.duty).await.unwrap();
    pair.other.db.stop().await.unwrap();
    pair.other.prove().await;
    pair.other.copy(&pair.duty).await;
    pair.other.streams(pair.epoch).await;
}

/// A login trigger that writes makes a standby refuse every session except the agent's.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_trigger_on_logins_keeps_nobody_out() {
    let site = Site::new();
    let mut pair = Pair::new(&site).await;
    if pair.lead.major() < 17 {
        quorate_testkit::skip_version!("login triggers need PostgreSQL 17");
    }
    pair.look_after().await;
    let sql = "CREATE TABLE public.logins (who text); \
               CREATE FUNCTION public.f() RETURNS event_trigger LANGUAGE plpgsql AS \
               'BEGIN INSERT INTO public.logins VALUES (session_user); END'; \
               CREATE EVENT TRIGGER t ON login EXECUTE FUNCTION public.f()";
    pair.lead.session().query(sql).await.unwrap();
    pair.switch().await;
    pair.other.db.may_rewind(&pair.duty).await.unwrap();
    let clients = pair.other.db.ask(Question::New, LONG).await;
    assert!(matches!(&clients, Answer::Refused(why) if why.contains("read-only")), "{clients:?}");
    pair.switch().await;
}

/// A server with no free connection slot, even for the agent, is still shut down cleanly.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stop_needs_no_session() {
    let site = Site::new();
    let pair = Pair::new(&site).await;
    let settings = pair.lead.settings.clone();
    let target = pair.lead.session().target().clone();
    // A restarted agent has no open session.
    let Pair { lead, other, .. } = pair;
    drop(lead);
    let lead = Member::new(settings).await;
    let mut taken = Vec::new();
    loop {
        let mut session = Session::new(target.clone(), LONG);
        match session.query("SELECT 1").await {
            Ok(_) => taken.push(session),
            Err(connect::Error::TooManyConnections(_)) => break,
            Err(e) => panic!("{e}"),
        }
        assert!(taken.len() < 100, "there is no end of sessions");
    }
    lead.db.reattach().await.unwrap().expect("it runs");
    lead.db.hand_over(&other.name, &still_asked()).await.unwrap();
    assert!(matches!(&*lead.db.tree().borrow(), Tree::Ending { how } if how.contains("code 0")));
    lead.prove().await;
    lead.start_sealed(3).await;
    assert_eq!(lead.seal(3).await, other.seal(3).await);
}
