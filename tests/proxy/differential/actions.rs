//! Chooses the next action of one connected client.

use crate::allowed::Probe;
use crate::random::Random;
use crate::request::{Object, Request, encode_all};
use crate::session::{CopyStart, Phase, Session};
use crate::statements::{DDL, Feature, LITERALS, Statement};
use crate::step::{Action, Wait, sleep_marker};

/// SQL `PREPARE` and `EXECUTE` use these names too, because both kinds share one namespace.
const SQL_NAMES: [&str; 3] = ["s1", "s2", "s3"];
const STATEMENT_NAMES: [&str; 6] = ["", "s1", "s2", "s3", "s4", "s5"];
const LITERAL_STATEMENT: &str = "literal";
const NAMED_PORTAL: &str = "p1";
/// The OID of `pg_try_advisory_lock(bigint)`.
const TRY_ADVISORY_LOCK: u32 = 2884;

pub struct ActionChooser<'a> {
    pub random: &'a mut Random,
    pub features: &'a [Feature],
    pub client: usize,
    pub session: &'a mut Session,
    /// No other client holds a table lock.
    pub alone: bool,
}

pub fn query(sql: &str) -> Action {
    Action::Exchange(vec![Request::query(sql)], Wait::Ready(1))
}

fn bind_and_execute(statement: &'static str) -> [Request; 2] {
    [
        Request::Bind { portal: "", statement, argument: None, binary: false },
        Request::Execute { portal: "", rows: 0 },
    ]
}

fn unnamed(sql: String) -> Vec<Request> {
    [&[Request::Parse { name: "", sql }][..], &bind_and_execute("")].concat()
}

impl ActionChooser<'_> {
    fn uses(&mut self, feature: Feature, chance: usize) -> bool {
        self.features.contains(&feature) && self.random.percent(chance)
    }

    pub fn action(&mut self) -> Action {
        let leaves = match self.session.is_busy() {
            true => self.uses(Feature::Disconnects, 15),
            false => self.uses(Feature::Disconnects, 6) || self.random.percent(3),
        };
        match self.session.phase {
            _ if leaves || self.session.retired => self.disconnect(),
            Phase::Ready => self.start(),
            Phase::Batch | Phase::FailedBatch => self.continue_batch(),
            Phase::CopyIn => self.continue_copy(),
            Phase::Sleeping => Action::Cancel,
        }
    }

    fn start(&mut self) -> Action {
        let Session { in_transaction, transaction_failed, steps, .. } = *self.session;
        if in_transaction && self.random.percent(if transaction_failed { 60 } else { 20 }) {
            return query(&self.random.expand("{COMMIT|COMMIT|ROLLBACK}"));
        }
        // PostgreSQL accepts this only until the session has used a temporary table.
        if steps == 1 && self.uses(Feature::Temporary, 30) {
            return query("SET temp_buffers = '2MB'");
        }
        if !in_transaction && self.alone && self.uses(Feature::Ddl, 12) {
            return query(&self.random.expand(DDL));
        }
        if !transaction_failed && let Some(action) = self.special() {
            return action;
        }
        if self.uses(Feature::TrailingFlush, 10) {
            return Action::Exchange(vec![Request::Flush], Wait::Ready(0));
        }
        if self.uses(Feature::Copy, 15) {
            return self.start_copy();
        }
        if self.uses(Feature::Pipelines, 30) {
            return self.pipeline();
        }
        let mut requests = match self.uses(Feature::Extended, 60) {
            true => [self.extended(), vec![Request::Sync]].concat(),
            false => vec![self.simple()],
        };
        if self.uses(Feature::TrailingFlush, 30) {
            requests.push(Request::Flush);
        }
        Action::Exchange(requests, Wait::Ready(1))
    }

    /// Actions that depend on the session's history or need their own comparison.
    fn special(&mut self) -> Option<Action> {
        let in_transaction = self.session.in_transaction;
        // An error that only one side raises must not abort a transaction.
        let probe = |chooser: &mut Self, probe, harmless: &str, failing: &str| {
            let fails = !in_transaction && chooser.random.percent(50);
            Action::Probe(probe, chooser.random.expand(if fails { failing } else { harmless }))
        };
        if self.uses(Feature::CustomSettings, 8) || self.uses(Feature::HiddenSettings, 8) {
            let sql = "{SELECT current_setting('app.tenant', true)|SHOW app.tenant}";
            return Some(query(&self.random.expand(sql)));
        }
        if self.uses(Feature::Sequences, 20) {
            self.session.may_be_pinned = true;
            let failing = "SELECT {lastval()|currval('numbers')}";
            return Some(if self.session.took_number {
                query(&self.random.expand(failing))
            } else if in_transaction && self.random.percent(50) {
                self.session.took_number = true;
                query("SELECT nextval('numbers')")
            } else {
                probe(self, Probe::SequenceValue, "SELECT lastval_or_null()", failing)
            });
        }
        if self.uses(Feature::Seed, 15) {
            let sql = "SELECT (SELECT random()) IN (SELECT value FROM seeded)";
            return Some(Action::Probe(Probe::Seeded, sql.to_owned()));
        }
        if !in_transaction && self.uses(Feature::ReadOnly, 3) {
            return Some(query("SELECT pg_is_in_recovery()"));
        }
        if self.uses(Feature::Literals, 20) {
            return Some(self.literal());
        }
        if self.uses(Feature::AdvisoryLocks, 2) {
            self.session.may_be_pinned = true;
            let call = Request::FunctionCall { oid: TRY_ADVISORY_LOCK, argument: "1".to_owned() };
            return Some(Action::Exchange(vec![call], Wait::Ready(1)));
        }
        self.uses(Feature::Cancel, 8).then(|| self.start_sleep())
    }

    fn statement(&mut self) -> Statement {
        let feature = self.random.pick(self.features);
        let statement = Statement::draw(self.random, feature, self.client);
        self.session.may_be_pinned |= statement.pins;
        statement
    }

    fn simple(&mut self) -> Request {
        let count = self.random.pick(&[1, 1, 1, 1, 1, 1, 2, 3]);
        let statements: Vec<_> = (0..count).map(|_| self.statement().inlined()).collect();
        Request::Query(statements.join("\n; "))
    }

    fn parse(&mut self, name: &'static str) -> Request {
        let statement = loop {
            let statement = self.statement();
            if statement.preparable
                && (statement.is_executable_by_sql() || !SQL_NAMES.contains(&name))
            {
                break statement;
            }
        };
        // The proxy still reads `$1` as a setting's name, because the server may skip this Parse.
        if statement.sql.contains("set_config($1") {
            self.session.naming_statements.insert(name);
        } else if !name.is_empty() {
            self.session.may_be_pinned |= self.session.naming_statements.contains(name);
        }
        self.session.arguments.insert(name, statement.argument);
        Request::Parse { name, sql: statement.sql }
    }

    fn execute(&mut self, statement: &'static str) -> Vec<Request> {
        let portal = self.random.pick(&["", "", "", NAMED_PORTAL]);
        let argument = self.session.arguments.get(statement).cloned().flatten();
        let binary = self.random.percent(15);
        let mut requests = vec![Request::Bind { portal, statement, argument, binary }];
        if self.random.percent(50) {
            requests.push(Request::Describe(Object::Portal(portal)));
        }
        requests.push(Request::Execute { portal, rows: self.random.pick(&[0, 0, 0, 2]) });
        requests
    }

    /// A few extended-query messages, without Sync.
    fn extended(&mut self) -> Vec<Request> {
        let names = &STATEMENT_NAMES[usize::from(self.session.unnamed_is_reserved)..];
        let name = self.random.pick(names);
        let parsed = self.session.arguments.contains_key(name);
        let statement = Object::Statement(name);
        match self.random.below(20) {
            0..4 => [vec![self.parse("")], self.execute("")].concat(),
            4 => vec![self.parse(name)],
            5 => vec![Request::Close(statement), self.parse(name), Request::Describe(statement)],
            6 => {
                self.session.arguments.remove(name);
                vec![Request::Close(statement)]
            }
            7 => vec![Request::Describe(statement)],
            8 => match self.random.below(4) {
                0 => vec![Request::Close(Object::Portal(NAMED_PORTAL))],
                1 => vec![Request::Describe(Object::Portal(NAMED_PORTAL))],
                _ => vec![Request::Execute { portal: NAMED_PORTAL, rows: 2 }],
            },
            9 => self.execute(name),
            _ if parsed => self.execute(name),
            _ => [vec![self.parse(name)], self.execute(name)].concat(),
        }
    }

    fn batch(&mut self) -> Vec<Request> {
        (0..=self.random.below(3)).flat_map(|_| self.extended()).collect()
    }

    fn flushed_batch(&mut self) -> Action {
        let mut requests = self.batch();
        let wait = Wait::Completions(requests.len());
        requests.push(Request::Flush);
        Action::Exchange(requests, wait)
    }

    fn pipeline(&mut self) -> Action {
        if self.random.percent(30) {
            return self.flushed_batch();
        }
        let (mut requests, count) = (Vec::new(), 1 + self.random.below(3));
        for _ in 0..count {
            match self.random.below(8) {
                0 => requests.push(Request::Sync),
                1 | 2 => requests.push(self.simple()),
                _ => requests.extend(self.batch().into_iter().chain([Request::Sync])),
            }
        }
        if self.uses(Feature::TrailingFlush, 50) {
            requests.push(Request::Flush);
        }
        Action::Exchange(requests, Wait::Ready(count))
    }

    fn continue_batch(&mut self) -> Action {
        let failed = self.session.phase == Phase::FailedBatch;
        let requests = match self.random.below(10) {
            0..3 if !failed => return self.flushed_batch(),
            // A Query ends a batch, unless the server is skipping messages.
            3 if failed => vec![self.simple(), Request::Sync],
            3 => vec![self.simple()],
            4..7 => [self.batch(), vec![Request::Sync]].concat(),
            _ => vec![Request::Sync],
        };
        Action::Exchange(requests, Wait::Ready(1))
    }

    fn literal(&mut self) -> Action {
        let mut requests = Vec::new();
        if !self.session.literal_is_stable {
            self.session.literal_is_stable = true;
            requests.push(Request::Close(Object::Statement(LITERAL_STATEMENT)));
            let sql = self.random.expand(LITERALS);
            requests.push(Request::Parse { name: LITERAL_STATEMENT, sql });
        }
        requests.extend(bind_and_execute(LITERAL_STATEMENT));
        requests.push(Request::Sync);
        Action::Exchange(requests, Wait::Ready(1))
    }

    fn start_sleep(&mut self) -> Action {
        let sql = self.random.expand("SELECT {pg_sleep(3600)|* FROM sleeps} ");
        let sql = sql + &sleep_marker(self.client);
        if self.random.percent(50) {
            return Action::StartSleep(vec![Request::Query(sql)]);
        }
        self.session.unnamed_is_reserved = true;
        Action::StartSleep([unnamed(sql), vec![Request::Sync]].concat())
    }

    fn start_copy(&mut self) -> Action {
        let (extended, rejected) = (self.random.percent(60), self.random.percent(35));
        let sql = format!("COPY {} FROM STDIN", if rejected { "rejecting" } else { "copied" });
        self.session.copy = CopyStart { extended, answers_first_sync: extended && rejected };
        self.session.unnamed_is_reserved |= extended;
        let mut requests = match extended {
            true => [unnamed(sql), vec![Request::Sync]].concat(),
            false => vec![Request::Query(sql)],
        };
        if self.random.percent(60) {
            return Action::Exchange(requests, Wait::ReadyOrCopyIn(1));
        }
        // The data follows without waiting for CopyInResponse.
        if rejected {
            // The server takes a while to discard these, which separates the replies to the two
            // Syncs.
            requests.push(Request::CopyRows(20_000));
        }
        requests.extend(self.end_copy());
        let wait = match (extended, rejected) {
            (true, true) => Wait::Ready(2),
            (true, false) => Wait::ReadyOrCopyIn(2),
            (false, _) => Wait::Ready(1),
        };
        Action::Exchange(requests, wait)
    }

    fn end_copy(&mut self) -> Vec<Request> {
        let data = Request::CopyData(self.random.expand("1\n{2|3|4|invalid}\n"));
        let end = if self.random.percent(25) { Request::CopyFail } else { Request::CopyDone };
        [data, end].into_iter().chain(self.session.copy.extended.then_some(Request::Sync)).collect()
    }

    fn continue_copy(&mut self) -> Action {
        if self.random.percent(25) {
            return Action::Exchange(vec![Request::CopyData("5\n".to_owned())], Wait::Ready(0));
        }
        let wait = Wait::Ready(1 + usize::from(self.session.copy.answers_first_sync));
        Action::Exchange(self.end_copy(), wait)
    }

    /// The unanswered messages commit nothing, because the proxy may cancel them where PostgreSQL
    /// completes them.
    fn disconnect(&mut self) -> Action {
        let mut unanswered = match (self.session.phase, self.random.below(4)) {
            _ if self.session.retired || !self.features.contains(&Feature::Disconnects) => vec![],
            (Phase::CopyIn, 0 | 1) => vec![Request::CopyData("6\n".to_owned())],
            (Phase::Ready | Phase::Batch | Phase::FailedBatch, 0) => {
                let mut requests = unnamed("INSERT INTO abandoned VALUES (1)".to_owned());
                requests.push(Request::Flush);
                requests.truncate(1 + self.random.below(requests.len()));
                requests
            }
            (Phase::Ready, 1) => vec![Request::Query(self.random.expand(
                "{SELECT repeat('x', 300000)|SET work_mem = '11MB'|SET app.tenant = 'c'|\
                 BEGIN; INSERT INTO abandoned VALUES (2)}",
            ))],
            _ => vec![],
        };
        let mut cut = 0;
        if self.random.percent(50) {
            unanswered.push(Request::Terminate);
        } else if !unanswered.is_empty() && self.random.percent(50) {
            cut = self.random.below(encode_all(&unanswered).len());
        }
        Action::Disconnect { unanswered, cut }
    }
}
