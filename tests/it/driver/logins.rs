//! Tests that switchovers succeed whichever login privileges SQL statements revoke from the
//! internal roles.

use std::process::Command;
use std::time::Duration;

use quorate_agent::driver::{
    Maintenance, MaintenanceInput, Monitoring, PrimaryRole, ProcessControl, ProcessTree,
    StandbyRole,
};
use quorate_domain::member::health::{HealthProbe, HealthProbeResult};
use quorate_postgres::auth::credentials::{Credentials, Login, Password};
use quorate_postgres::auth::login_fallback::LoginFallback;
use quorate_postgres::sql::connection::{self, LocalTarget};
use quorate_postgres::sql::session::SqlSession;
use quorate_postgres::sql::{remote, slot_xmin};
use quorate_types::{Epoch, GuardId};

use super::harness::*;

/// A primary and its standby.
struct MemberPair {
    primary: DriverMember,
    standby: DriverMember,
    guard: GuardId,
    epoch: u64,
    duty: quorate_domain::member::desired::StandbyDuty,
}

impl MemberPair {
    async fn new(env: &DriverEnv) -> Self {
        let (primary, _, lineage) = first_primary(env).await;
        let standby = env.member("b").await;
        let duty = primary.follow_duty(2, &lineage);
        let guard = standby.clone_and_start(&duty).await;
        standby.wait_for_streaming(2).await;
        Self { primary, standby, guard, epoch: 2, duty }
    }

    /// Opens a session as an operator would, with only the superuser's password.
    fn operator_session(&self, dbname: &str) -> SqlSession {
        let target = LocalTarget {
            socket_dir: self.primary.settings.layout.socket_dir.clone(),
            port: self.primary.settings.port,
            login: self.primary.settings.keyring.logins.active().superuser.clone(),
            dbname: dbname.into(),
            fallback: LoginFallback::default(),
        };
        SqlSession::new(target, Duration::from_secs(10))
    }

    /// Performs a switchover.
    async fn switch_over(&mut self) {
        self.primary.stop_for_switchover(&self.standby.name).await;
        self.primary.prove_stopped().await;
        self.epoch += 1;
        let guard = self.primary.start_sealed(self.epoch).await;
        self.primary.seal(self.epoch).await;
        self.standby.seal(self.epoch).await;
        // Opening for writes needs the other member's acknowledgment.
        let (config, spec) = (sync_config(self.epoch, &[self.primary.name.as_str()]), spec());
        let (epoch, new) = (Epoch(self.epoch), &self.standby);
        new.arm(&self.guard).await;
        let lineage = retry_until_ready("promote", || new.db.promote(epoch, &config, &spec)).await;
        self.duty = new.follow_duty(self.epoch, &lineage);
        tokio::join!(
            self.primary.follow(&self.duty),
            retry_until_ready("confirm", || new.db.confirm_sync(epoch, &config, false, &spec)),
        );
        retry_until_ready("open", || new.db.open_writes(epoch, &config, &spec)).await;
        std::mem::swap(&mut self.primary, &mut self.standby);
        self.guard = guard;
    }

    async fn run_maintenance(&self) {
        let upkeep_duty =
            MaintenanceInput { active: true, ..maintenance_duty(&[self.standby.name.as_str()]) };
        retry_until_ready("maintenance", || self.primary.db.maintain(&upkeep_duty)).await;
    }
}

/// Lockout statements, each with the statement that undoes it and whether the operator can still
/// log in. No maintenance runs in between.
const LOCKOUTS: [(&str, &str, bool); 11] = [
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
         DO 'BEGIN ALTER ROLE ALL SET idle_session_timeout = 1; EXCEPTION WHEN undefined_object THEN END'; \
         ALTER ROLE ALL SET search_path = 'public'",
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
async fn no_statement_locks_out_the_agent() {
    let env = DriverEnv::new();
    let mut pair = MemberPair::new(&env).await;
    // A role that owns objects cannot be dropped.
    pair.primary.session().query("ALTER TABLE public.t OWNER TO postgres").await.unwrap();
    for (lockout, undo, operator) in LOCKOUTS {
        eprintln!("-- {lockout}");
        let session = |pair: &MemberPair| match operator {
            true => pair.operator_session("template1"),
            false => pair.primary.session(),
        };
        session(&pair).query(lockout).await.unwrap();
        pair.switch_over().await;
        let credentials = pair.primary.settings.keyring.logins.active();
        let password = credentials.superuser.password().reveal().to_owned();
        session(&pair).query(&undo.replace("'PASSWORD'", &format!("'{password}'"))).await.unwrap();
    }
    // This setting is not replicated, so only one server has it.
    let sql = "ALTER SYSTEM SET session_preload_libraries = 'gone'";
    pair.primary.session().query(sql).await.unwrap();
    pair.primary.session().reload().await.unwrap();
    let client = async |pair: &MemberPair| {
        connection::Connection::open_as_client(
            pair.operator_session("postgres").target(),
            TEST_TIMEOUT,
        )
        .await
    };
    eventually("clients are refused", || async { client(&pair).await.err() }).await;
    pair.switch_over().await;
    client(&pair).await.unwrap();
}

/// Statements that revoke access needed by other members, each with the database to run it in. The
/// open primary restores the access.
const PEER_LOCKOUTS: [(&str, &str); 14] = [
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
async fn access_of_other_members_is_restored() {
    let env = DriverEnv::new();
    let mut pair = MemberPair::new(&env).await;
    let try_logins = async |pair: &MemberPair| {
        let credentials = pair.primary.settings.keyring.logins.active();
        let target = pair.operator_session("postgres").target().clone();
        remote::test_rewind_login(&target, &credentials.rewind, TEST_TIMEOUT).await?;
        slot_xmin::test_replication_login(&target, &credentials.replication, TEST_TIMEOUT).await
    };
    pair.run_maintenance().await;
    for (dbname, lockout) in PEER_LOCKOUTS {
        eprintln!("-- {lockout}");
        let session =
            LocalTarget { dbname: dbname.into(), ..pair.primary.session().target().clone() };
        SqlSession::new(session, TEST_TIMEOUT).query(lockout).await.unwrap();
        eventually("the other members can log in", || async {
            pair.run_maintenance().await;
            try_logins(&pair).await.ok()
        })
        .await;
    }
    assert_reopening_admits_nobody_else(&pair).await;
    // All of it is needed now: for an ordered change, and for the way back after a crash.
    pair.switch_over().await;
    pair.standby.db.may_rewind(&pair.duty).await.unwrap();
    pair.standby.db.stop().await.unwrap();
    pair.standby.prove_stopped().await;
    pair.standby.clone_and_start(&pair.duty).await;
    pair.standby.wait_for_streaming(pair.epoch).await;
}

/// Asserts that the owner and the grantees of a closed database `postgres` stay out of it, and that
/// an open one keeps its privileges.
async fn assert_reopening_admits_nobody_else(pair: &MemberPair) {
    use quorate_postgres::auth::internal_roles::{LoginDatabaseState, login_database_state};

    let target = pair.primary.session().target().with_database("template1");
    let mut session = SqlSession::new(target.clone(), TEST_TIMEOUT);
    session.query("ALTER DATABASE postgres IS_TEMPLATE true").await.unwrap();
    assert_eq!(login_database_state(&mut session).await.unwrap().0, LoginDatabaseState::Open);
    let close = "CREATE ROLE keeper; CREATE ROLE \"A Guest\"; ALTER DATABASE postgres OWNER TO keeper; \
        GRANT CONNECT ON DATABASE postgres TO \"A Guest\"; \
        ALTER DATABASE postgres IS_TEMPLATE false CONNECTION LIMIT 0";
    session.query(close).await.unwrap();
    eventually("the database is open", || async {
        pair.run_maintenance().await;
        let mut session = SqlSession::new(target.clone(), TEST_TIMEOUT);
        (login_database_state(&mut session).await.ok()?.0 == LoginDatabaseState::Open).then_some(())
    })
    .await;
    let admitted = "SELECT FROM pg_roles WHERE rolname IN ('keeper', 'A Guest') \
        AND has_database_privilege(oid, 'postgres', 'CONNECT')";
    assert!(session.query(admitted).await.unwrap().is_empty());
}

/// A login trigger that writes makes a standby refuse every session except the agent's.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn login_trigger_does_not_block_switchover() {
    let env = DriverEnv::new();
    let mut pair = MemberPair::new(&env).await;
    if pair.primary.major() < 17 {
        quorate_testkit::skip_version!("login triggers need PostgreSQL 17");
    }
    pair.run_maintenance().await;
    let sql = "CREATE TABLE public.logins (who text); \
               CREATE FUNCTION public.f() RETURNS event_trigger LANGUAGE plpgsql AS \
               'BEGIN INSERT INTO public.logins VALUES (session_user); END'; \
               CREATE EVENT TRIGGER t ON login EXECUTE FUNCTION public.f()";
    pair.primary.session().query(sql).await.unwrap();
    pair.switch_over().await;
    pair.standby.db.may_rewind(&pair.duty).await.unwrap();
    let clients = pair.standby.db.probe(HealthProbe::New, TEST_TIMEOUT).await;
    assert!(
        matches!(&clients, HealthProbeResult::Refused(why) if why.contains("read-only")),
        "{clients:?}"
    );
    pair.switch_over().await;
    let unqualified = "CREATE OR REPLACE FUNCTION public.f() RETURNS event_trigger LANGUAGE plpgsql AS \
                       'BEGIN PERFORM FROM logins; END'";
    pair.primary.session().query(unqualified).await.unwrap();
    let clients = pair.primary.db.probe(HealthProbe::New, TEST_TIMEOUT).await;
    assert!(!matches!(clients, HealthProbeResult::Refused(_)), "{clients:?}");
}

/// A server with no free connection slot or walsender, even for the agent, is still shut down cleanly.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stop_works_without_a_free_connection() {
    let env = DriverEnv::new();
    let MemberPair { primary, standby, .. } = MemberPair::new(&env).await;
    let target = primary.session().target().clone();
    let mut taken = primary.displace_agent().await;
    loop {
        match SqlSession::open_as_walsender(target.clone(), TEST_TIMEOUT).await {
            Ok(session) => taken.push(session),
            Err(connection::Error::TooManyConnections(_)) => break,
            Err(e) => panic!("{e}"),
        }
    }
    primary.db.list_logical_slots().await.expect_err("the agent cannot connect");
    primary.db.stop_for_switchover(&standby.name, &[].into(), &always_requested()).await.unwrap();
    assert!(matches!(
        &*primary.db.tree().borrow(),
        ProcessTree::Exiting { how } if how.contains("code 0")
    ));
    primary.prove_stopped().await;
    primary.start_sealed(3).await;
    assert_eq!(primary.seal(3).await, standby.seal(3).await);
}

/// Applications that log in as a superuser also take the reserved connection slots, and the slot of
/// any session that the agent closes after an error or a cancellation.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn promotion_works_without_a_free_connection() {
    let env = DriverEnv::new();
    let mut pair = MemberPair::new(&env).await;
    let _taken = pair.standby.displace_agent().await;
    pair.switch_over().await;

    let db = &pair.primary.db;
    retry_until_ready("observe", || db.observe()).await;
    let streams = db.server().streams;
    assert!(streams.iter().all(|stream| stream.name != "quorate"), "{streams:?}");
    // A primary confirms its first synchronous standby only after this check.
    eventually("a commit waits", || async {
        retry_until_ready("commit", || db.commits_wait()).await.then_some(())
    })
    .await;
    pair.switch_over().await;
}

/// Trusts all users, and asserts that the internal roles still cannot log in without a password.
async fn assert_trust_excludes_internal_roles(member: &DriverMember) {
    let site_role = "quorate_site_east";
    member.session().query(&format!("CREATE ROLE {site_role} LOGIN REPLICATION")).await.unwrap();
    let mut duty = maintenance_duty(&[]);
    duty.spec.hba = vec![
        "host all,replication all 127.0.0.1/32 trust".into(),
        "local all,replication all trust".into(),
        format!("host replication \"{site_role}\" 192.0.2.1/32 scram-sha-256"),
    ];
    let log_in = |host: &str, user: &str, replication: &str| {
        let target = format!(
            "host={host} port={} dbname=template1 user={user} replication={replication} \
             sslmode=disable passfile=/nonexistent",
            member.settings.port
        );
        let sql = if replication == "false" { "SELECT 1" } else { "IDENTIFY_SYSTEM" };
        let mut psql = Command::new(quorate_harness::postgres_program("psql"));
        psql.args(["-Xw", "-c", sql, "-d", &target]).env_remove("PGPASSWORD").output().unwrap()
    };
    eventually("postgres logs in without a password", || async {
        retry_until_ready("maintenance", || member.db.maintain(&duty)).await;
        log_in("127.0.0.1", "postgres", "true").status.success().then_some(())
    })
    .await;
    let socket = member.settings.layout.socket_dir.to_str().unwrap();
    for user in ["quorate_agent", "quorate_replication", "quorate_rewind", site_role] {
        for host in ["127.0.0.1", socket] {
            for replication in ["false", "database", "true"] {
                // This process may log in as the agent by peer authentication.
                if user == "quorate_agent" && host == socket && replication != "true" {
                    continue;
                }
                let output = log_in(host, user, replication);
                let error = String::from_utf8_lossy(&output.stderr);
                assert!(
                    error.contains("pg_hba.conf rejects") || error.contains("no password supplied"),
                    "{user} at {host}, replication={replication}: {output:?}"
                );
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_login_database_is_found_among_many() {
    use quorate_postgres::auth::internal_roles::{LoginDatabaseState, login_database_state};

    let env = DriverEnv::new();
    let (a, ..) = super::harness::first_primary(&env).await;
    assert_trust_excludes_internal_roles(&a).await;
    let mut session =
        SqlSession::new(a.session().target().with_database("template1"), TEST_TIMEOUT);
    session.query("DROP DATABASE postgres WITH (FORCE)").await.unwrap();
    session.query("CREATE DATABASE postgres TEMPLATE template0").await.unwrap();
    // Uncommitted catalog rows stand for the older databases, which would take 700 MB.
    let older = "BEGIN; INSERT INTO pg_database SELECT copy.* FROM pg_database d, generate_series(100, 200) n, \
        json_populate_record(d, json_build_object('oid', n, 'datname', n)) copy WHERE d.datname = 'postgres'";
    session.query(older).await.unwrap();
    assert_eq!(login_database_state(&mut session).await.unwrap().0, LoginDatabaseState::Open);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rotation_does_not_skip_a_superuser_whose_login_cannot_be_tested() {
    let env = DriverEnv::new();
    let (a, ..) = first_primary(&env).await;
    let duty = MaintenanceInput { active: true, ..maintenance_duty(&[]) };
    a.db.maintain(&duty).await.unwrap();
    let mut admin = a.session();
    let stored = "SELECT rolpassword FROM pg_authid WHERE oid = 10";
    let before = admin.row(stored).await.unwrap().text("rolpassword").unwrap().to_owned();
    let former = a.settings.keyring.logins.active();
    let renew =
        |login: &Login| Login::new(login.user(), Password::new("rotated").unwrap()).unwrap();
    let wanted = Credentials {
        superuser: renew(&former.superuser),
        replication: renew(&former.replication),
        rewind: renew(&former.rewind),
    };
    let names = quorate_config::Secret::new("0123456789abcdef0123456789abcdef").unwrap();
    let taken = take_all_connections(admin.target()).await;
    a.settings.keyring.update((wanted.clone(), Some((*former).clone())), &names, None);
    _ = a.db.maintain(&duty).await;
    drop(taken);
    eventually("the primary rotates the passwords", || async {
        a.db.maintain(&duty).await.ok()?;
        (*a.settings.keyring.logins.active() == wanted).then_some(())
    })
    .await;
    assert_ne!(admin.row(stored).await.unwrap().text("rolpassword").unwrap(), before);
}
