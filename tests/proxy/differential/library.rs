//! Fixed programs for the server library.
//!
//! Each leaves state in a way that its text does not show. The client must keep that state, and
//! the next clients of its backend must not find it.

use quorate_servers::proxied_postgres::{PASSWORD, USER};

use crate::allow_list::PATHS;
use crate::cluster::{Cluster, Endpoint, POOL_SIZE, Port};
use crate::connection::Connection;
use crate::reply::Reply;
use crate::request::{Request, encode_all};
use crate::step::{Login, Wait};
use crate::wait_until;

/// An insert into `commands` runs its value.
const SCHEMA: &str = "
CREATE EXTENSION dblink;
CREATE EXTENSION pg_trgm;
CREATE FUNCTION alias(text, text, bool) RETURNS text IMMUTABLE LANGUAGE internal AS 'set_config_by_name';
GRANT EXECUTE ON FUNCTION dblink_connect_u(text, text) TO app;
SET ROLE app;
CREATE TABLE commands (reversed text);
CREATE FUNCTION run() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN EXECUTE reverse(NEW.reversed); RETURN NULL; END';
CREATE TRIGGER run BEFORE INSERT ON commands FOR EACH ROW EXECUTE FUNCTION run();
CREATE TABLE by_identity (n int GENERATED ALWAYS AS IDENTITY);
CREATE TABLE by_clause (n int);
RESET ROLE;
CREATE FUNCTION clause() RETURNS trigger SET hidden.name = 1 LANGUAGE plpgsql AS 'BEGIN RETURN NEW; END';
CREATE TRIGGER clause BEFORE INSERT ON by_clause FOR EACH ROW EXECUTE FUNCTION clause()";

const CUSTOM: &str = "SELECT current_setting(reverse('eman.neddih'), true)";
const UNLOCK: &str = "SELECT pg_advisory_unlock(1)";
const LASTVAL: &str = "SELECT lastval_or_null() IS NULL";
const SEEDED: &str = "SELECT (SELECT random()) IN (TABLE seeded)";

/// A command, and a query for the state that it leaves.
const KEPT: &[[&str; 2]] = &[
    ["SET work_mem = '9MB'", "SHOW work_mem"],
    ["SET ROLE reader", "SELECT current_user"],
    ["SELECT set_config('hidden.name', 'a', false)", CUSTOM],
    ["SELECT alias('hidden.name', 'a', false)", CUSTOM],
    ["SET LOCAL hidden.name = 1", CUSTOM],
    ["SET hidden.name = 1; SELECT 1 / 0", CUSTOM],
    ["INSERT INTO by_clause VALUES (1)", CUSTOM],
    ["SELECT set_limit(0.9)", "SELECT show_limit()"],
    ["SELECT pg_advisory_lock(1); SELECT 1 / 0", UNLOCK],
    ["DECLARE held CURSOR WITH HOLD FOR SELECT 1", "SELECT name FROM pg_cursors"],
    ["LISTEN news", "SELECT pg_listening_channels()"],
    ["PREPARE hidden AS SELECT 1; SELECT 1 / 0", "EXECUTE hidden"],
    ["CREATE TEMP TABLE shadowed ()", "TABLE shadowed"],
    [
        "SELECT dblink_connect_u('mine', 'host=127.0.0.1 user=postgres port=' || inet_server_port())",
        "SELECT dblink_get_connections()",
    ],
];
/// The same for state that a handoff may discard.
const DISCARDED: &[[&str; 2]] = &[
    ["SELECT nextval('numbers')", LASTVAL],
    ["INSERT INTO by_identity DEFAULT VALUES", LASTVAL],
    ["SELECT setseed(0.5)", SEEDED],
    ["SET seed = 0.5", SEEDED],
];

pub fn start_cluster(with_standby: bool) -> Option<Cluster> {
    let cluster = Cluster::start(with_standby);
    if !cluster.primary.enable_pool_library() {
        quorate_testkit::skip!(
            "the pool's server library is not installed; run `make pool-library`"
        );
    }
    Some(cluster)
}

fn connect(endpoint: &Endpoint) -> Connection {
    let login = Login { user: USER, password: PASSWORD, parameters: Vec::new() };
    Connection::login(endpoint.address, &login).0
}

fn exchange(session: &mut Connection, requests: &[Request]) -> Vec<Reply> {
    session.send(&encode_all(requests));
    let mut replies = session.receive(Wait::Ready(1));
    replies.retain(|reply| matches!(reply, Reply::Row(_)) || reply.is_error());
    replies
}

fn ask(session: &mut Connection, sql: &str) -> Vec<Reply> {
    exchange(session, &[Request::query(sql)])
}

/// A proxy, and enough clients to take all its connections.
struct Rivals {
    sessions: [Connection; POOL_SIZE],
    endpoint: Endpoint,
    server: u16,
}

impl Rivals {
    fn start(cluster: &Cluster) -> Self {
        let endpoint = cluster.start_proxy(Port::Pool);
        let sessions = std::array::from_fn(|_| connect(&endpoint));
        Self { sessions, endpoint, server: cluster.primary.port }
    }

    /// Runs requests on every connection that is not pinned.
    fn run(&mut self, requests: &[Request]) -> [Vec<Reply>; POOL_SIZE] {
        self.sessions.iter_mut().for_each(|session| _ = session.query("BEGIN"));
        let replies = self.sessions.each_mut().map(|session| exchange(session, requests));
        self.sessions.iter_mut().for_each(|session| _ = session.query("COMMIT"));
        replies
    }

    /// Has the proxy prepare a statement again on every connection, and runs it. Only such a copy
    /// can pass to another client.
    fn run_copies(&mut self, execute: &[Request]) -> [Vec<Reply>; POOL_SIZE] {
        let mut holders: [_; POOL_SIZE] = std::array::from_fn(|_| connect(&self.endpoint));
        for sql in ["BEGIN", "SELECT pg_backend_pid(); COMMIT"] {
            holders.iter_mut().for_each(|holder| _ = holder.query(sql));
        }
        self.run(execute)
    }

    /// Waits until `session` gets the result of such a copy.
    fn wait_for_sharing(&mut self, session: &mut Connection, execute: &[Request]) {
        let shared = wait_until(|| {
            let (copies, found) = (self.run_copies(execute), exchange(session, execute));
            copies.contains(&found).then_some(()).ok_or(format!("{found:?} is not in {copies:?}"))
        });
        shared.expect("the statement is not prepared again");
    }

    /// Waits until no backend is due for an inspection, which would hide a fault of the library.
    fn wait_for_skips(&mut self) {
        let skipped = wait_until(|| {
            let before = self.endpoint.skipped_inspections(self.server);
            self.run(&[Request::query("SELECT pg_backend_pid()")]);
            let count = self.endpoint.skipped_inspections(self.server) - before;
            (count >= POOL_SIZE as u64).then_some(()).ok_or(format!("{count} were skipped"))
        });
        skipped.expect("inspections are skipped");
    }
}

#[test]
fn hidden_state_stays_with_its_client() {
    let Some(mut cluster) = start_cluster(false) else { return };
    let direct = cluster.prepare_run(Port::Direct);
    cluster.admin.query(include_str!("allow_list.sql"));
    cluster.admin.query(SCHEMA);
    let (mut rivals, mut differences) = (Rivals::start(&cluster), Vec::new());
    assert_eq!(rivals.sessions[0].query("SHOW quorate_pool.active"), ["on"]);
    let bumped =
        "SELECT current_setting('join_collapse_limit') = '8' AND NOT pg_advisory_unlock(1)";
    let paths = PATHS.iter().filter(|sql| !sql.contains("search_path")).map(|sql| [*sql, bumped]);
    for case @ [command, probe] in paths.chain([DISCARDED, KEPT].concat()) {
        let reversed: String = command.chars().rev().collect();
        let sql = format!("INSERT INTO commands VALUES ($${reversed}$$)");
        let mut session = connect(&direct);
        let absent = ask(&mut session, probe);
        ask(&mut session, &sql);
        let present = ask(&mut session, probe);
        assert_ne!(absent, present, "{command} must leave state");

        let mut session = connect(&rivals.endpoint);
        rivals.wait_for_skips();
        ask(&mut session, &sql);
        // A client must not be able to hide its state with the command of the proxy.
        if KEPT.contains(&case) {
            ask(&mut session, "RESET quorate_pool.traces");
        }
        if rivals.run(&[Request::query(probe)]).iter().any(|found| *found != absent) {
            differences.push(format!("{command}: another client has the state"));
        }
        if ask(&mut session, probe) != present && !DISCARDED.contains(&case) {
            differences.push(format!("{command}: the state is lost"));
        }
    }
    assert!(differences.is_empty(), "{differences:#?}");
}

#[test]
fn a_setting_with_a_computed_name_moves() {
    let Some(mut cluster) = start_cluster(false) else { return };
    cluster.prepare_run(Port::Direct);
    let mut rivals = Rivals::start(&cluster);
    let mut session = connect(&rivals.endpoint);
    session.query("SELECT remember('a', '1'), set_config('kept.' || 'b', '2', false)");
    let backend = session.query("SELECT pg_backend_pid()");
    rivals.run(&[Request::query("SELECT")]);
    assert_ne!(session.query("SELECT pg_backend_pid()"), backend);
    assert_eq!(session.query("SELECT recall('a') || recall('b')"), ["12"]);
}

#[test]
fn only_an_equal_prepared_statement_is_shared() {
    let Some(mut cluster) = start_cluster(false) else { return };
    cluster.prepare_run(Port::Direct);
    cluster.admin.query(
        "ALTER ROLE app SET search_path = tenant_a, public; \
         CREATE VIEW parsed AS SELECT 'old' AS kind, prepare_time FROM pg_prepared_statements \
         WHERE name = 's'; GRANT ALL ON parsed TO app; \
         CREATE TABLE tenant_b.parsed AS SELECT 'new' AS kind, now() AS prepare_time; \
         GRANT ALL ON tenant_b.parsed TO app",
    );
    let parse = |sql: &str| [Request::Parse { name: "s", sql: sql.to_owned() }, Request::Sync];
    let bind = Request::Bind { portal: "", statement: "s", argument: None, binary: false };
    let execute = [bind, Request::Execute { portal: "", rows: 0 }, Request::Sync];
    let mut rivals = Rivals::start(&cluster);
    let [mut equal, mut other, mut late] = std::array::from_fn(|_| connect(&rivals.endpoint));
    exchange(&mut equal, &parse("TABLE parsed"));
    exchange(&mut other, &parse("TABLE tenant_b.parsed"));
    rivals.run(&parse("TABLE parsed"));
    let new = ask(&mut cluster.admin, "TABLE tenant_b.parsed");
    rivals.wait_for_sharing(&mut equal, &execute);
    assert_eq!(exchange(&mut other, &execute), new);

    // The copies keep the old meaning of the name, which a later Parse does not have.
    rivals.wait_for_sharing(&mut equal, &execute);
    cluster.admin.query("ALTER TABLE tenant_b.parsed SET SCHEMA tenant_a");
    equal.query("BEGIN");
    exchange(&mut late, &parse("TABLE parsed"));
    other.query("BEGIN");
    equal.query("COMMIT");
    assert_eq!(exchange(&mut late, &execute), new);
}

#[test]
fn a_skipped_parse_leaves_the_unnamed_statement_of_a_client_that_has_moved() {
    let Some(mut cluster) = start_cluster(false) else { return };
    cluster.prepare_run(Port::Direct);
    let parse = |sql: &str| Request::Parse { name: "", sql: sql.to_owned() };
    let bind = |statement| Request::Bind { portal: "", statement, argument: None, binary: false };
    let execute = [bind(""), Request::Execute { portal: "", rows: 0 }, Request::Sync];
    let endpoint = cluster.start_proxy(Port::Pool);
    let mut client = connect(&endpoint);
    exchange(&mut client, &[parse("SELECT 'own'"), Request::Sync]);
    let mut others: [_; POOL_SIZE] = std::array::from_fn(|_| connect(&endpoint));
    for sql in ["BEGIN", "SELECT 1", "COMMIT", "SELECT 'other'"] {
        for other in &mut others {
            exchange(other, &[&[parse(sql)], &execute[..]].concat());
        }
    }
    exchange(&mut client, &[bind("missing"), parse("SELECT 'skipped'"), Request::Sync]);
    assert_eq!(exchange(&mut client, &execute), ask(&mut cluster.admin, "SELECT 'own'"));
}

/// Runs the first query of each case on every backend, and then any `ddl` on a direct connection. A
/// new client then runs the other statements in a transaction that has already begun, so the proxy
/// cannot prepare the backend for them.
fn assert_no_earlier_plans(schema: &str, ddl: Option<&str>, cases: &[(&str, &[&str])]) {
    let Some(mut cluster) = start_cluster(false) else { return };
    let direct = cluster.prepare_run(Port::Direct);
    cluster.admin.query(schema);
    let backend = "SELECT pg_backend_pid()";
    for (earlier, statements) in cases {
        let run = |endpoint: &Endpoint| {
            let mut session = connect(endpoint);
            session.query("BEGIN");
            let pid = ask(&mut session, backend);
            let replies: Vec<_> = statements.iter().map(|sql| ask(&mut session, sql)).collect();
            session.query("ROLLBACK");
            (pid, replies)
        };
        let mut rivals = Rivals::start(&cluster);
        let backends = rivals.run(&[Request::query(backend)]);
        let planned = rivals.run(&[Request::query(earlier)]);
        assert!(!planned.iter().flatten().any(Reply::is_error), "{planned:?}");
        if let Some(ddl) = ddl {
            cluster.admin.query(ddl);
        }
        let (_, expected) = run(&direct);
        assert!(!expected.iter().flatten().any(Reply::is_error), "{expected:?}");
        let (pid, replies) = run(&rivals.endpoint);
        assert!(backends.contains(&pid), "{statements:?} must run on a used backend");
        assert_eq!(replies, expected, "{statements:?}");
    }
}

/// The pool discards the plans after a function that it knows to change a setting. This one has
/// been planned before it did.
#[test]
fn constants_follow_a_setting_that_their_function_changes() {
    let schema = "CREATE FUNCTION setup() RETURNS void LANGUAGE plpgsql AS 'BEGIN END'; \
        CREATE FUNCTION constants() RETURNS text LANGUAGE plpgsql AS $$ BEGIN PERFORM setup(); \
        RETURN concat(extract(epoch FROM timestamptz '01/02/1970')::int, 1 = NULL); END $$; \
        CREATE FUNCTION alias(text, text, bool) RETURNS text LANGUAGE internal AS 'set_config_by_name'";
    for (clause, change) in [
        ("SET timezone = 5", "SET LOCAL timezone = 13"),
        ("RESET ALL", "SET LOCAL transform_null_equals = on"),
        ("RESET ALL", "PERFORM set_config('datestyle', 'dmy', true)"),
        ("RESET ALL", "PERFORM alias('timezone', '13', true)"),
    ] {
        let schema = format!("{schema}; ALTER FUNCTION constants() {clause}");
        let ddl = format!(
            "CREATE OR REPLACE FUNCTION setup() RETURNS void LANGUAGE plpgsql AS $$ BEGIN {change}; END $$"
        );
        let call = "SELECT constants()";
        assert_no_earlier_plans(&schema, Some(&ddl), &[(call, &[call])]);
    }
}

/// PostgreSQL keeps these plans since version 18. The table keeps the functions from being inlined.
#[test]
fn sql_functions_use_no_plans_of_another_client() {
    let schema = r"
        CREATE FUNCTION epoch() RETURNS int LANGUAGE sql
            AS $$ SELECT extract(epoch FROM timestamptz '1970-01-02')::int FROM shadowed $$;
        CREATE FUNCTION in_zone() RETURNS int LANGUAGE sql SET timezone = 13 AS 'SELECT epoch()';
        CREATE FUNCTION escaped() RETURNS text LANGUAGE sql AS $$ SELECT 'a\\b' FROM shadowed $$;
        CREATE FUNCTION kind() RETURNS text LANGUAGE sql AS 'SELECT kind FROM shadowed'";
    let (epoch, escaped) = ("SELECT epoch()", "SELECT escaped()");
    assert_no_earlier_plans(
        schema,
        None,
        &[
            (epoch, &["SET LOCAL timezone = 13", epoch]),
            (epoch, &["SELECT set_config('timezone', '13', true), epoch()"]),
            (epoch, &["SELECT in_zone()"]),
            (escaped, &["SET LOCAL standard_conforming_strings = off", escaped]),
            // PostgreSQL plans again for a backend's first temporary table only.
            (
                "CREATE TEMP TABLE brief () ON COMMIT DROP; SELECT kind()",
                &["CREATE TEMP TABLE shadowed AS SELECT 'temporary' AS kind", "SELECT kind()"],
            ),
        ],
    );
}

const RELATIVE_TIMES: &str = "
CREATE FUNCTION compiled() RETURNS timestamptz LANGUAGE plpgsql AS $$ BEGIN RETURN 'now'::timestamptz; END $$;
CREATE FUNCTION planned() RETURNS timestamptz LANGUAGE sql AS $$ SELECT 'Now()'::timestamptz FROM shadowed $$;
CREATE FUNCTION inlined() RETURNS timestamptz LANGUAGE sql AS $$ SELECT lower('[now,)'::tstzrange) $$;
CREATE FUNCTION inlining() RETURNS timestamptz LANGUAGE plpgsql AS 'BEGIN RETURN inlined(); END';
CREATE FUNCTION times() RETURNS SETOF timestamptz STABLE LANGUAGE sql AS $$ SELECT 'now'::timestamptz FROM shadowed $$;
CREATE FUNCTION from_set() RETURNS timestamptz LANGUAGE plpgsql AS 'BEGIN RETURN (SELECT max(t) FROM times() t); END';
CREATE PROCEDURE echo(INOUT t timestamptz, list timestamptz[]) LANGUAGE plpgsql AS 'BEGIN t := list[1]; END';
CREATE FUNCTION called() RETURNS timestamptz LANGUAGE plpgsql
    AS $$ DECLARE t timestamptz; BEGIN CALL echo(t, '{now}'); RETURN t; END $$";

#[test]
fn a_function_keeps_no_relative_time_of_another_client() {
    let [compiled, planned, inlining] =
        ["SELECT compiled() = now()", "SELECT planned() = now()", "SELECT inlining() = now()"];
    let [from_set, called] = ["SELECT from_set() = now()", "SELECT called() = now()"];
    assert_no_earlier_plans(
        RELATIVE_TIMES,
        None,
        &[
            (compiled, &[compiled]),
            (planned, &[planned]),
            (inlining, &[inlining]),
            (from_set, &[from_set]),
            (called, &[called]),
        ],
    );
}

#[test]
fn a_shared_statement_keeps_no_relative_time_of_an_inlined_function() {
    let Some(mut cluster) = start_cluster(false) else { return };
    cluster.prepare_run(Port::Direct);
    cluster.admin.query(RELATIVE_TIMES);
    // Only planning calls an immutable function, so equal results prove a shared plan.
    cluster.admin.query(
        "CREATE FUNCTION clock() RETURNS text IMMUTABLE LANGUAGE plpgsql \
         AS 'BEGIN RETURN clock_timestamp(); END'",
    );
    let execute = |statement| {
        let bind = Request::Bind { portal: "", statement, argument: None, binary: false };
        [bind, Request::Execute { portal: "", rows: 0 }, Request::Sync]
    };
    let mut rivals = Rivals::start(&cluster);
    let mut session = connect(&rivals.endpoint);
    for (name, sql) in [("control", "SELECT clock()"), ("s", "SELECT inlined() = now()")] {
        let parse = [Request::Parse { name, sql: sql.to_owned() }, Request::Sync];
        exchange(&mut session, &parse);
        rivals.run(&parse);
    }
    rivals.wait_for_sharing(&mut session, &execute("control"));
    rivals.run_copies(&execute("s"));
    assert_eq!(exchange(&mut session, &execute("s")), ask(&mut cluster.admin, "SELECT true"));
}
