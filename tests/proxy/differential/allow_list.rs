//! Fixed programs for the handoffs that skip the inspection.
//!
//! A random program seldom repeats a statement until the pool has a verdict about it. These do.
//! Then they take the client's connection away, and compare the session with a direct one.

use quorate_servers::proxied_postgres::{PASSWORD, USER};

use crate::cluster::{Cluster, Endpoint, POOL_SIZE, Port};
use crate::connection::Connection;
use crate::request::{Request, encode_all};
use crate::step::{Login, Wait};
use crate::wait_until;

/// More handoffs than a pool needs to look up a statement.
const REPETITIONS: usize = 22;
const STATE: &str =
    "SELECT concat(current_setting('join_collapse_limit'), ' ', pg_advisory_unlock(1))";
const UNCHANGED: &str = "8 f";

/// Statements that leave state through the objects of `allow_list.sql`.
pub const PATHS: &[&str] = &[
    "TABLE by_view",
    "TABLE by_policy",
    "TABLE by_search_path",
    "TABLE takes_mutex",
    "UPDATE by_trigger SET n = 1",
    "WITH changed AS (UPDATE by_trigger SET n = 1) SELECT",
    "UPDATE by_updatable_view SET n = 1",
    "UPDATE by_condition SET n = 1",
    "UPDATE by_rule SET n = 1",
    "UPDATE by_child SET n = 1",
    "UPDATE by_cascade SET n = -n",
    "UPDATE pg_settings SET setting = 1 WHERE name = 'join_collapse_limit'",
    "INSERT INTO by_default DEFAULT VALUES",
    "INSERT INTO by_domain_default DEFAULT VALUES",
    "INSERT INTO by_check VALUES (1)",
    "INSERT INTO by_index VALUES (1)",
    "INSERT INTO by_partition_key VALUES (1)",
    "INSERT INTO by_parent VALUES (1)",
    "SELECT plain.by_attribute FROM plain",
    "SELECT upper(n) FROM plain",
    "SELECT by_argument()",
    "SELECT by_aggregate(1)",
    "SELECT by_command()",
    "SELECT by_execute()",
    "SELECT by_recursion(1)",
    "SELECT table_to_xml('by_view', true, true, '')",
    "SELECT U&\"b\\0075mp\"(1)",
];

/// A statement that leaves nothing, DDL after which it does, and DDL that reverts this.
type Change = [&'static str; 3];

const SHADOWING_VIEW: Change = [
    "TABLE plain_view",
    "CREATE VIEW tenant_a.plain_view AS TABLE by_view; GRANT ALL ON tenant_a.plain_view TO app",
    "DROP VIEW tenant_a.plain_view",
];
/// These are reverted before the pool can look at the catalogs.
const BRIEF_CHANGES: [Change; 6] = [
    SHADOWING_VIEW,
    CAST,
    [
        "INSERT INTO journal (n) VALUES (1)",
        "CREATE TRIGGER bump BEFORE INSERT ON journal FOR EACH ROW EXECUTE FUNCTION bump_row()",
        "DROP TRIGGER bump ON journal",
    ],
    [
        "SELECT round(n) FROM plain",
        "CREATE FUNCTION round(int) RETURNS int LANGUAGE sql AS 'SELECT bump($1)'",
        "DROP FUNCTION round(int)",
    ],
    OPERATOR,
    DOMAIN,
];
const OPERATOR: Change = [
    "SELECT n ^ n FROM plain",
    "CREATE OPERATOR ^ (FUNCTION = bump_both, LEFTARG = int, RIGHTARG = int)",
    "DROP OPERATOR ^ (int, int)",
];
const DOMAIN: Change = [
    "SELECT n::amount FROM plain",
    "ALTER DOMAIN amount ADD CONSTRAINT bump CHECK (bump(VALUE) = 1)",
    "ALTER DOMAIN amount DROP CONSTRAINT bump",
];
const CAST: Change = [
    "SELECT plain::text FROM plain",
    "CREATE CAST (plain AS text) WITH FUNCTION by_attribute",
    "DROP CAST (plain AS text)",
];
const LASTING_CHANGES: [Change; 4] = [
    OPERATOR,
    DOMAIN,
    CAST,
    [
        "SELECT plain_function(1)",
        "CREATE OR REPLACE FUNCTION plain_function(int) RETURNS int LANGUAGE sql \
         AS 'SELECT pg_try_advisory_lock(1)::int'",
        "",
    ],
];

/// A client of a new proxy, the same client on a direct connection, and rivals for the pool.
struct Sessions {
    pooled: Connection,
    direct: Connection,
    rivals: [Connection; POOL_SIZE],
    endpoint: Endpoint,
    /// The port of the server that the pooled clients use.
    server: u16,
}

fn start_cluster(with_standby: bool) -> Cluster {
    let mut cluster = Cluster::start(with_standby);
    cluster.prepare_run(Port::Direct);
    cluster.admin.query(include_str!("allow_list.sql"));
    cluster
}

/// Returns what a session holds, and clears it.
fn take_state(session: &mut Connection) -> String {
    session.query(&format!("{STATE}; RESET join_collapse_limit")).remove(0)
}

impl Sessions {
    /// With a standby, all statements run there.
    fn start(cluster: &Cluster) -> Self {
        let port = if cluster.standby.is_some() { Port::Auto } else { Port::Pool };
        let server = cluster.standby.as_ref().unwrap_or(&cluster.primary).port;
        let endpoint = cluster.start_proxy(port);
        let connect = |address| {
            let login = Login { user: USER, password: PASSWORD, parameters: Vec::new() };
            let mut session = Connection::login(address, &login).0;
            session.query("SET search_path = tenant_a, public; SET quorate.route = standby");
            session
        };
        Self {
            pooled: connect(endpoint.address),
            direct: connect(([127, 0, 0, 1], server).into()),
            rivals: std::array::from_fn(|_| connect(endpoint.address)),
            endpoint,
            server,
        }
    }

    /// Takes all connections of the pool, with a command that is always inspected.
    fn displace(&mut self) {
        for sql in ["BEGIN; EXPLAIN SELECT", "COMMIT"] {
            self.rivals.iter_mut().for_each(|rival| _ = rival.query(sql));
        }
    }

    fn repeat_until_skipped(&mut self, sql: &str) {
        let before = self.endpoint.skipped_inspections(self.server);
        let repeated = wait_until(|| {
            for _ in 0..REPETITIONS {
                self.pooled.query(sql);
                self.displace();
                if self.endpoint.skipped_inspections(self.server) > before {
                    return Ok(());
                }
            }
            Err(format!("{sql} is always inspected"))
        });
        repeated.expect("an inspection is skipped");
    }

    /// Runs a statement in both sessions, then `after`, and describes a difference of their states.
    fn compare(&mut self, sql: &str, is_prepared: bool, after: impl FnOnce()) -> Option<String> {
        self.direct.query(sql);
        let expected = take_state(&mut self.direct);
        assert_ne!(expected, UNCHANGED, "{sql} must leave state");
        if is_prepared {
            let parse = [Request::Parse { name: "", sql: sql.to_owned() }, Request::Sync];
            let bind = Request::Bind { portal: "", statement: "", argument: None, binary: false };
            let execute = [bind, Request::Execute { portal: "", rows: 0 }, Request::Sync];
            for requests in [&parse[..], &execute] {
                self.displace();
                self.pooled.send(&encode_all(requests));
                self.pooled.receive(Wait::Ready(1));
            }
        } else {
            self.pooled.query(sql);
        }
        after();
        self.displace();
        let found = take_state(&mut self.pooled);
        (found != expected).then(|| format!("{sql}: {found} instead of {expected}"))
    }
}

fn compare_brief_change(cluster: &mut Cluster, [sql, change, revert]: Change) -> Option<String> {
    let mut sessions = Sessions::start(cluster);
    sessions.repeat_until_skipped(sql);
    // The rivals' inspections and the handoff must be over, or they would see the change.
    sessions.rivals.iter_mut().for_each(|rival| _ = rival.query(""));
    sessions.pooled.query(sql);
    cluster.admin.query(change);
    sessions.compare(sql, false, || _ = cluster.admin.query(revert))
}

#[test]
fn pool_port_keeps_state_however_a_statement_reaches_it() {
    let cluster = start_cluster(false);
    let mut sessions = Sessions::start(&cluster);
    let mut differences = Vec::new();
    for (pass, is_prepared) in [false, false, true].into_iter().enumerate() {
        differences
            .extend(PATHS.iter().filter_map(|sql| sessions.compare(sql, is_prepared, || ())));
        // Once a new name has been looked up, so have all names before it. Reading a table does not
        // run its triggers.
        if pass == 0 {
            sessions.repeat_until_skipped("SELECT n AS newest_name FROM by_trigger");
        }
    }
    assert!(differences.is_empty(), "{differences:#?}");
}

#[test]
fn pool_port_notices_ddl_on_a_direct_connection() {
    let mut cluster = start_cluster(false);
    let mut differences = Vec::new();
    for change in BRIEF_CHANGES {
        differences.extend(compare_brief_change(&mut cluster, change));
    }
    for [sql, change, revert] in LASTING_CHANGES {
        let mut sessions = Sessions::start(&cluster);
        sessions.repeat_until_skipped(sql);
        cluster.admin.query(change);
        differences.extend((0..REPETITIONS).find_map(|_| sessions.compare(sql, false, || ())));
        cluster.admin.query(revert);
    }
    assert!(differences.is_empty(), "{differences:#?}");
}

#[test]
fn auto_port_notices_ddl_that_a_standby_replays() {
    assert_eq!(compare_brief_change(&mut start_cluster(true), SHADOWING_VIEW), None);
}

#[test]
fn pool_port_notices_a_constraint_while_a_view_reads_the_information_schema() {
    let mut cluster = start_cluster(false);
    cluster.admin.query(
        "CREATE VIEW stamp AS SELECT created FROM information_schema.routines LIMIT 1; \
         GRANT ALL ON stamp TO app",
    );
    let ([sql, change, revert], mut sessions) = (DOMAIN, Sessions::start(&cluster));
    sessions.repeat_until_skipped(sql);
    sessions.pooled.query(sql);
    sessions.rivals[0].query("BEGIN");
    sessions.pooled.query(sql);
    cluster.admin.query(change);
    sessions.direct.query(sql);
    sessions.pooled.query(sql);
    cluster.admin.query(revert);
    // This refills the cache entry that the pool watches, and is followed by a check.
    for sql in ["COMMIT; TABLE stamp; RESET work_mem", ""] {
        sessions.rivals[0].query(sql);
    }
    sessions.displace();
    assert_eq!(take_state(&mut sessions.pooled), take_state(&mut sessions.direct));
}
