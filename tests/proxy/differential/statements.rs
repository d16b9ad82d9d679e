//! The SQL that programs are made of. `schema.sql` defines the objects.
//!
//! In a template, `{a|b}` is a random choice and `#` is the client's number. No statement here
//! waits for a lock of another client.

use crate::random::Random;

/// A part of the vocabulary. Each seed uses a random subset, so that related statements meet often
/// and a fault in one part does not hide those in others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Feature {
    Basic,
    Settings,
    CustomSettings,
    HiddenSettings,
    SetRole,
    Temporary,
    AdvisoryLocks,
    Listen,
    Cursors,
    Sequences,
    Seed,
    ReadOnly,
    Serializable,
    SqlPrepare,
    SearchPath,
    Ddl,
    Literals,
    Extended,
    Pipelines,
    TrailingFlush,
    Copy,
    Cancel,
    Disconnects,
    RoleChanges,
    StartupOptions,
    ComputedNames,
    Functions,
}

use Feature::*;

pub const OPTIONAL_FEATURES: [Feature; 26] = [
    Settings,
    CustomSettings,
    HiddenSettings,
    SetRole,
    Temporary,
    AdvisoryLocks,
    Listen,
    Cursors,
    Sequences,
    Seed,
    ReadOnly,
    Serializable,
    SqlPrepare,
    SearchPath,
    Ddl,
    Literals,
    Extended,
    Pipelines,
    TrailingFlush,
    Copy,
    Cancel,
    Disconnects,
    RoleChanges,
    StartupOptions,
    ComputedNames,
    Functions,
];

#[derive(Clone, Copy)]
struct Template {
    sql: &'static str,
    argument: Option<&'static str>,
    pins: bool,
    preparable: bool,
}

const fn sql(sql: &'static str) -> Template {
    Template { sql, argument: None, pins: false, preparable: true }
}

impl Template {
    /// The value of `$1`.
    const fn with(self, argument: &'static str) -> Template {
        Template { argument: Some(argument), ..self }
    }

    /// The statement may create state that pins the server connection.
    const fn pins(self) -> Template {
        Template { pins: true, ..self }
    }

    /// Once prepared, the result would depend on when PostgreSQL happens to invalidate the plan.
    const fn never_prepared(self) -> Template {
        Template { preparable: false, ..self }
    }
}

/// Queries whose constants PostgreSQL interprets at Parse, by `TimeZone` and `DateStyle`.
pub const LITERALS: &str = "SELECT {extract(epoch FROM timestamptz '2026-12-01 00:00')|\
                            extract(month FROM date '01/02/2026')}";

/// These wait for every transaction that has used the table.
pub const DDL: &str = "ALTER TABLE shape {ALTER v TYPE timestamp|ALTER v TYPE date|ALTER n TYPE bigint|\
                       ADD extra int|DROP extra|RENAME n TO m|RENAME m TO n}";

const BASIC: &[Template] = &[
    sql("SELECT #, 'text', NULL"),
    sql("SELECT $1::int + 1").with("{1|2|x}"),
    sql("SELECT generate_series(1, 5)"),
    sql("SELECT repeat('x', {100|20000|300000})"),
    sql("SELECT count(*), sum(n) FROM items"),
    sql("SELECT n FROM items WHERE client = $1 ORDER BY n").with("{0|#}"),
    sql("INSERT INTO items VALUES (#, $1) RETURNING n").with("{6|7|8}"),
    sql("UPDATE counters SET n = n + 1 WHERE client = # RETURNING n"),
    sql("{SELECT 1 / (3 - generate_series(1, 4))|SELEC|SELECT * FROM missing||-- comment}"),
    sql("DO $$ BEGIN RAISE NOTICE 'notice of #'; END $$"),
    sql("{BEGIN|BEGIN|START TRANSACTION ISOLATION LEVEL REPEATABLE READ}"),
    sql("{COMMIT|ROLLBACK|SAVEPOINT s|ROLLBACK TO s|COMMIT AND CHAIN}"),
];

const SETTINGS: &[Template] = &[
    sql("SET {|LOCAL }work_mem = '{1|2|3}MB'"),
    sql("SET {|LOCAL }TimeZone = '{UTC|Asia/Tokyo|America/New_York}'"),
    sql("SET DateStyle = '{SQL, DMY|ISO, MDY|German}'"),
    sql("SET application_name = '{renamed #|it''s \\ #|}'"),
    sql("SET {client_encoding = LATIN1|extra_float_digits = 0|bytea_output = escape}"),
    sql("SET {statement_timeout = '1h'|client_min_messages = error|work_mem = 'invalid'}"),
    sql("SELECT set_config('work_mem', $1, {true|false})").with("{5MB|6MB}"),
    sql("{RESET work_mem|RESET TimeZone|RESET application_name|RESET ALL|DISCARD ALL}"),
    sql("SHOW {work_mem|TimeZone|DateStyle|statement_timeout}"),
    sql("SELECT current_setting('work_mem'), current_setting('application_name')"),
    sql("SELECT to_timestamp(1780000000), chr(228), 0.1::float8 + 0.2, 'a'::bytea"),
];

const CUSTOM_SETTINGS: &[Template] = &[
    sql("SET {|LOCAL }{app.tenant|\"app\".\"tenant\"|app.\"Other\"} = '{a|b|c}'"),
    sql("SELECT set_config('app.tenant', $1, {true|false})").with("{a|b|c}"),
    sql("SELECT set_config($1, 'of #', false)").with("app.{tenant|other}"),
    sql("{RESET app.tenant|RESET ALL|DISCARD ALL}"),
    sql("SELECT * FROM documents"),
    sql("SELECT current_setting('app.{tenant|other}', true)"),
];

const HIDDEN_SETTINGS: &[Template] = &[
    sql("INSERT INTO effects VALUES ('tenant', $1)").with("{a|b|c}"),
    sql("INSERT INTO effects VALUES ({'memory', '7MB'|'memory', '8MB'|'zone', ''})"),
    sql("SELECT enter($1)").with("{a|b|c}"),
    sql("SELECT * FROM {enters_b|raises_memory}"),
    sql("INSERT INTO {defaults_to_c DEFAULT VALUES|checked VALUES ('a')|checked VALUES ('c')}"),
    sql("SELECT * FROM documents"),
    sql("SELECT * FROM documents"),
    sql("SHOW work_mem"),
];

const SET_ROLE: &[Template] = &[
    sql("{SET ROLE reader|SET LOCAL ROLE reader|RESET ROLE|SET ROLE NONE}"),
    sql("INSERT INTO effects VALUES ('role', '')"),
    sql("SELECT current_user, session_user"),
    sql("SELECT * FROM restricted.secrets"),
];

const TEMPORARY: &[Template] = &[
    sql("CREATE TEMP TABLE mine {|ON COMMIT DROP }AS SELECT '#' AS owner").pins(),
    sql("SELECT '#' AS owner INTO pg_temp.mine").pins(),
    sql("INSERT INTO effects VALUES ('table', '#')").pins(),
    sql("CREATE FUNCTION pg_temp.f() RETURNS int LANGUAGE sql AS 'SELECT #'").pins(),
    sql("CREATE TEMP TABLE shadowed AS SELECT 'temporary' AS kind").pins(),
    sql("CREATE TEMP TABLE brief ON COMMIT DROP AS SELECT #"),
    sql("SELECT * FROM {mine|brief}"),
    sql("SELECT * FROM shadowed").never_prepared(),
    sql("SELECT to_regprocedure('pg_temp.f()') IS NOT NULL"),
    sql("{DROP TABLE mine|DISCARD TEMP|DISCARD ALL}"),
];

const ADVISORY_LOCKS: &[Template] = &[
    sql("SELECT pg_try_advisory_lock{|_shared}($1::bigint)").with("{1|2}").pins(),
    sql("SELECT pg_try_advisory_xact_lock({1|2})"),
    sql("INSERT INTO effects VALUES ('mutex', '{1|2}')").pins(),
    sql("SELECT * FROM {takes_mutex|tries_mutex}").pins(),
    sql("SELECT {pg_advisory_unlock(1)|pg_advisory_unlock(2)|pg_advisory_unlock_all()}"),
];

const LISTEN: &[Template] = &[
    sql("{LISTEN news|INSERT INTO effects VALUES ('channel', '')}").pins(),
    sql("UNLISTEN {news|*}"),
    sql("{NOTIFY news, 'from #'|SELECT pg_notify('news', 'from #')}"),
    sql("SELECT pg_listening_channels()"),
];

const CURSORS: &[Template] = &[
    sql("DECLARE c CURSOR {|WITH HOLD }FOR SELECT #, generate_series(1, 9)").pins(),
    sql("FETCH 2 FROM c").never_prepared(),
    sql("CLOSE {c|ALL}").never_prepared(),
];

const SEQUENCES: &[Template] = &[
    sql("SELECT nextval('numbers'), lastval(), currval('numbers')").pins(),
    sql("{INSERT INTO numbered DEFAULT VALUES|INSERT INTO effects VALUES ('number', '')}"),
    sql("SELECT * FROM {takes_number|number_state}"),
    sql("SELECT last_value FROM numbers"),
];

const SEED: &[Template] =
    &[sql("SELECT setseed(0.5), random()").pins(), sql("SELECT * FROM sets_seed").pins()];

const READ_ONLY: &[Template] = &[
    sql("BEGIN {|ISOLATION LEVEL REPEATABLE READ }READ ONLY"),
    sql("BEGIN READ ONLY"),
    sql("SET default_transaction_read_only = {on|off|off}"),
    sql("{SELECT count(*) FROM unlogged|INSERT INTO unlogged VALUES (#)}"),
    sql("SELECT pg_try_advisory_xact_lock(1)"),
    sql("SELECT last_value FROM numbers"),
    sql("LOCK lock_target IN {ROW SHARE|EXCLUSIVE} MODE NOWAIT"),
    sql("SELECT n FROM counters WHERE client = # FOR UPDATE"),
    sql("{SHOW transaction_read_only|SET TRANSACTION READ WRITE}"),
];

const SERIALIZABLE: &[Template] = &[
    sql("SET default_transaction_isolation = '{serializable|repeatable read|read committed}'"),
    sql("SET SESSION CHARACTERISTICS AS TRANSACTION ISOLATION LEVEL SERIALIZABLE"),
    sql("BEGIN ISOLATION LEVEL SERIALIZABLE{| READ ONLY}"),
    sql("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE"),
    sql("SHOW transaction_isolation"),
];

const SQL_PREPARE: &[Template] = &[
    sql("PREPARE {s1|s2|s3} AS SELECT {#|count(*) FROM items|* FROM shape ORDER BY 1, 2}").pins(),
    sql("PREPARE {s1|s2}(int) AS INSERT INTO items VALUES (#, $1)").pins(),
    sql("INSERT INTO effects VALUES ('plan', '')").pins(),
    // A prepared EXECUTE could call itself.
    sql("EXECUTE {s1|s2|s3|by_trigger}").never_prepared(),
    sql("EXECUTE {s1|s2|s3}{|(9)}").never_prepared(),
    sql("{DEALLOCATE s1|DEALLOCATE PREPARE s2|DEALLOCATE s3|DEALLOCATE ALL|DISCARD ALL}"),
];

const SEARCH_PATH: &[Template] = &[
    sql("SET {|LOCAL }search_path = {tenant_a, |tenant_b, |}public"),
    sql("SELECT * FROM orders"),
    sql("SELECT tenant FROM orders WHERE state = $1").with("new"),
];

const SHAPE: &[Template] = &[
    sql("SELECT * FROM shape ORDER BY 1, 2"),
    sql("INSERT INTO shape (v) VALUES ($1) RETURNING v::text").with("2026-03-04 12:34:56"),
    sql("INSERT INTO shape (n) VALUES ($1)").with("{2|3000000000}"),
];

const LITERAL_SETTINGS: &[Template] = &[
    sql("SET {TimeZone = 'Asia/Tokyo'|TimeZone = 'UTC'|DateStyle = DMY|DateStyle = MDY}"),
    sql(LITERALS).never_prepared(),
];

const COPY_OUT: &[Template] = &[
    sql("COPY (SELECT n FROM copied ORDER BY n) TO STDOUT"),
    sql("COPY (SELECT 1 / (3 - generate_series(1, 4))) TO STDOUT"),
];

const IDENTITY: &[Template] = &[
    sql("SELECT current_user, session_user, current_setting('is_superuser')"),
    sql("{SET SESSION AUTHORIZATION reader|RESET SESSION AUTHORIZATION}").pins(),
    sql("SELECT * FROM restricted.secrets"),
];

const STARTUP_OPTIONS: &[Template] = &[
    sql("SHOW {work_mem|TimeZone|search_path}"),
    sql("SELECT tenant, current_setting('app.other', true) FROM orders"),
    sql("RESET {work_mem|TIME ZONE|search_path|\"app\".other|ALL -- comment}"),
    sql(
        "{SET search_path TO DEFAULT|SET SESSION work_mem = DEFAULT|SET TIME ZONE LOCAL|DISCARD ALL}",
    ),
    sql("SET {search_path = public|app.other = 'changed'|work_mem = '1MB'}"),
];

const COMPUTED_NAMES: &[Template] = &[
    sql("SELECT remember('{x|y}', $1)").with("of #").pins(),
    sql("INSERT INTO remembered VALUES ('{x|y}', '#')").pins(),
    sql("SELECT set_config(n, '#', false) FROM unnest(string_to_array($1, ',')) n")
        .with("kept.x,kept.y")
        .pins(),
    sql("SELECT set_config(concat('kept.', n), '#', false) FROM json_array_elements_text($1) n")
        .with("[\"x\"]")
        .pins(),
    sql("SELECT recall('x'), recall('y')"),
    sql("SELECT recall('{x|y}'), count(*) FROM remembered"),
];

/// `functions.sql` defines these.
const FUNCTIONS: &[Template] = &[sql("SELECT order_of_#()"), sql("SELECT new_year_of_#()")];

fn templates(feature: Feature) -> &'static [Template] {
    match feature {
        Basic | Extended | Pipelines | TrailingFlush | Cancel | Disconnects => BASIC,
        Settings => SETTINGS,
        CustomSettings => CUSTOM_SETTINGS,
        HiddenSettings => HIDDEN_SETTINGS,
        SetRole => SET_ROLE,
        Temporary => TEMPORARY,
        AdvisoryLocks => ADVISORY_LOCKS,
        Listen => LISTEN,
        Cursors => CURSORS,
        Sequences => SEQUENCES,
        Seed => SEED,
        ReadOnly => READ_ONLY,
        Serializable => SERIALIZABLE,
        SqlPrepare => SQL_PREPARE,
        SearchPath => SEARCH_PATH,
        Ddl => SHAPE,
        Literals => LITERAL_SETTINGS,
        Copy => COPY_OUT,
        RoleChanges => IDENTITY,
        StartupOptions => STARTUP_OPTIONS,
        ComputedNames => COMPUTED_NAMES,
        Functions => FUNCTIONS,
    }
}

pub struct Statement {
    pub sql: String,
    pub argument: Option<String>,
    pub pins: bool,
    pub preparable: bool,
}

impl Statement {
    pub fn draw(random: &mut Random, feature: Feature, client: usize) -> Statement {
        let Template { sql, argument, pins, preparable } = random.pick(templates(feature));
        let mut expand = |text| random.expand(text).replace('#', &client.to_string());
        Statement { sql: expand(sql), argument: argument.map(expand), pins, preparable }
    }

    /// Whether SQL `EXECUTE` may run it. PostgreSQL can terminate the session if that runs other
    /// kinds of statements, which only the protocol can prepare.
    pub fn is_executable_by_sql(&self) -> bool {
        ["SELECT ", "INSERT ", "UPDATE "].iter().any(|keyword| self.sql.starts_with(keyword))
    }

    /// The text with its argument inlined, for the simple query protocol.
    pub fn inlined(&self) -> String {
        match &self.argument {
            Some(argument) => self.sql.replace("$1", &format!("'{argument}'")),
            None => self.sql.clone(),
        }
    }
}
