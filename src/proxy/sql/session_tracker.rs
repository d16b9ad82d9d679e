//! Tracks what a client's messages may have done to its session and its transaction.
//!
//! The server can reject or skip any message. So an effect counts as soon as it is sent, and is
//! forgotten only after replies without an error.

use std::collections::{BTreeMap, BTreeSet};

use quorate_pgwire::protocol::{frontend, target};
use quorate_pgwire::sql::{lexers, split_cstring, truncate_name};

use crate::reasons::PinReason;
use crate::sql::last_statement::LastStatement;
use crate::sql::mentions::{Key, calls_setseed};
use crate::sql::setting_names::{COMPUTED_NAME, SettingNames};
use crate::sql::statement_effects::{BOUND_TO_BACKEND, StatementEffect};
use crate::sql::stored_settings::{LOCK_FUNCTIONS, SETSEED};

/// Why a session with a random seed cannot move. No query returns the generator's state.
pub(crate) const SEEDED: &str = "it has set a random seed";

/// A query as Npgsql sends it for each use of a pooled connection, and its command tag.
pub(crate) const DISCARD_ALL: &[u8] = b"DISCARD ALL";

/// The OID of `set_config`.
const SET_CONFIG: u32 = 2078;
/// The lowest OID of a user-defined object.
const FIRST_USER_OID: u32 = 16384;

/// Tracks from a client's messages how its session state may have changed.
#[derive(Debug, Default)]
pub(crate) struct SessionTracker {
    /// Whether the state may have changed since it was last queried. Parse and Close do not count,
    /// because the caller keeps track of their statements.
    pub(crate) is_dirty: bool,
    /// Whether such a change may remain after its transaction. If not, the session can lose its
    /// server before that query.
    pub(crate) outlasts_transaction: bool,
    /// Whether such a change may remain even if its transaction is rolled back.
    pub(crate) outlasts_rollback: bool,
    /// Whether `DISCARD ALL` is known to result in the session's login state.
    pub(crate) discard_restores_login: bool,
    /// Names of custom settings, which the server does not list.
    pub(crate) names: SettingNames,
    pub(crate) last_statement: LastStatement,
    /// Whether the unnamed statement was parsed before the latest capture of the session's state.
    has_old_unnamed: bool,
    /// Reason why the session cannot migrate, for state that no query reveals.
    pub(crate) pin_reason: Option<(PinReason, &'static str)>,
    /// Whether a pooled session may have set a seed. Unlike [`SettingNames::sets_seed`], this
    /// includes stored code, and a call in a string that a function could execute. It therefore
    /// does not pin a session to a standby that the proxy has chosen.
    pub(crate) is_seeded: bool,
    /// The current transaction may have used a sequence.
    pub(crate) advanced_sequence: bool,
    /// Whether `lastval` or `currval` has been called for an earlier transaction's sequence value
    /// since the caller last cleared this flag.
    pub(crate) read_earlier_sequence: bool,
    /// Whether the outstanding requests may commit. If the server is lost, their outcome is
    /// unknown.
    pub(crate) may_commit: bool,
    /// Whether the outstanding requests may roll back.
    may_roll_back: bool,
    /// Whether they may commit before they roll back.
    pub(crate) commits_first: bool,
    /// Whether one of them has failed, so that the server may have skipped others.
    has_failed: bool,
    unnamed: UnnamedStatement,
    /// Named statements that may change session state or end a transaction.
    named: BTreeMap<Box<[u8]>, StatementEffect>,
    /// The names that parsed statements run with SQL `EXECUTE`. The server looks them up only then.
    executed: BTreeSet<Box<[u8]>>,
    /// Portals that may end a transaction. They may be executed in a later batch than the one that
    /// binds them.
    portals: BTreeMap<Box<[u8]>, Portal>,
}

#[derive(Debug, Default)]
struct UnnamedStatement {
    /// The effect of the latest Parse.
    effect: StatementEffect,
    /// Whether that is in the current batch, where a Bind runs only if the Parse has succeeded.
    is_in_batch: bool,
    is_unanswered: bool,
    /// The effects of the earlier statements that the server may still have instead.
    earlier: Option<StatementEffect>,
    /// Whether one of those takes the name of a setting as a parameter.
    earlier_names_setting: bool,
}

#[derive(Debug, Default)]
struct Portal {
    effect: StatementEffect,
    /// Whether an outstanding request executes or replaces it.
    is_used_up: bool,
}

impl SessionTracker {
    /// Records a client's message, of which `body` may be only the beginning.
    pub(crate) fn sent(&mut self, tag: u8, body: &[u8], is_whole: bool) {
        match (tag, body) {
            (frontend::QUERY | frontend::PARSE, _) if !is_whole => {
                let reason = "it has sent a statement that is too long to examine";
                self.pin_reason = Some((PinReason::UnknownState, reason));
            }
            (frontend::CLOSE, [target::STATEMENT, name @ .., 0]) => self.last_statement.close(name),
            _ => {}
        }
        match tag {
            frontend::QUERY => {
                let effect = StatementEffect::from_prefix(body, is_whole);
                self.names.mentions.record(body, effect.is_kept(b""));
                self.query(body, effect);
            }
            frontend::PARSE => {
                let (statement, rest) = split_cstring(body);
                let text = split_cstring(rest).0;
                let effect = StatementEffect::from_prefix(text, is_whole);
                self.names.mentions.record(text, effect.is_kept(statement));
                self.parse(statement, text, effect);
            }
            frontend::BIND => self.bind(body),
            frontend::EXECUTE => self.execute(body),
            frontend::FUNCTION_CALL => self.function_call(body),
            frontend::SYNC => self.unnamed.is_in_batch = false,
            _ => {}
        }
    }

    fn function_call(&mut self, body: &[u8]) {
        self.set_dirty(true);
        self.may_commit = true;
        match body.first_chunk().copied().map(u32::from_be_bytes) {
            Some(SET_CONFIG) => self.names.computes_name = true,
            Some(SETSEED) => self.names.sets_seed = true,
            Some(oid) if LOCK_FUNCTIONS.contains(&oid) => self.outlasts_rollback = true,
            Some(..FIRST_USER_OID) => {}
            _ => self.names.mentions.insert(Key::ANYTHING, false),
        }
        self.check_names();
    }

    pub(crate) fn set_dirty(&mut self, is_dirty: bool) {
        (self.is_dirty, self.outlasts_transaction) = (is_dirty, is_dirty);
    }

    /// Records that the session's state is known again.
    pub(crate) fn mark_captured(&mut self) {
        (self.has_old_unnamed, self.outlasts_rollback) = (true, false);
        self.names.mark_captured();
        self.check_names();
    }

    /// Records a simple query. The caller records its mentions.
    pub(crate) fn query(&mut self, text: &[u8], effect: StatementEffect) {
        self.last_statement.query(text);
        self.scan_text(text, effect, None);
        let mut effect = self.with_executed(text, effect);
        // The caller sees in the replies whether it has run.
        if self.discard_restores_login && split_cstring(text).0 == DISCARD_ALL {
            effect.outlasts_transaction = false;
        }
        self.apply(effect);
        self.run(effect);
    }

    /// Records a Parse message. The caller records its mentions.
    pub(crate) fn parse(&mut self, statement: &[u8], text: &[u8], effect: StatementEffect) {
        self.last_statement.parse(statement, text);
        let (statement, mut effect) = (truncate_name(statement), self.with_executed(text, effect));
        if effect.executes {
            self.executed.extend(executed_names(text));
        }
        if statement.is_empty() {
            self.has_old_unnamed = false;
            let unnamed = &mut self.unnamed;
            *unnamed.earlier.get_or_insert_default() |=
                std::mem::replace(&mut unnamed.effect, effect);
            unnamed.earlier_names_setting |= self.names.forget_unnamed();
            (unnamed.is_in_batch, unnamed.is_unanswered) = (true, true);
        } else {
            // The statement that it executes can be replaced later.
            effect.outlasts_rollback |= effect.executes;
            self.add_statement(statement, effect);
        }
        self.scan_text(text, effect, Some(statement));
    }

    /// The effects of a name accumulate, because the server rejects a Parse if the name is taken.
    pub(crate) fn add_statement(&mut self, name: &[u8], effect: StatementEffect) {
        if !(effect.changes_session || effect.commits || effect.rolls_back) {
            return;
        }
        let known = self.named.entry(name.into()).or_default();
        let before = *known;
        *known |= effect;
        if *known != before && self.executed.contains(name) {
            self.executing().for_each(|caller| *caller |= effect);
        }
    }

    /// Returns the effects of the statements and portals that use SQL `EXECUTE`.
    fn executing(&mut self) -> impl Iterator<Item = &mut StatementEffect> {
        let portals = self.portals.values_mut().map(|portal| &mut portal.effect);
        let unnamed = self.unnamed.earlier.iter_mut().chain([&mut self.unnamed.effect]);
        self.named.values_mut().chain(portals).chain(unnamed).filter(|effect| effect.executes)
    }

    fn bind(&mut self, body: &[u8]) {
        let (portal, rest) = split_cstring(body);
        let (portal, statement) = (truncate_name(portal), split_cstring(rest).0);
        self.last_statement.bind(statement);
        self.names.mentions.ran_prepared |= !statement.is_empty();
        let effect = match truncate_name(statement) {
            b"" => self.bind_unnamed(),
            statement => self.named.get(statement).copied().unwrap_or_default(),
        };
        self.apply(effect);
        if effect.changes_session {
            self.names.scan_parameters(body);
            self.check_names();
        }
        if effect.commits || effect.rolls_back || effect.executes {
            let portal = self.portals.entry(portal.into()).or_default();
            portal.effect |= effect;
            portal.is_used_up = false;
        } else if let Some(portal) = self.portals.get_mut(portal) {
            portal.is_used_up = true;
        }
    }

    fn bind_unnamed(&mut self) -> StatementEffect {
        let UnnamedStatement { mut effect, earlier, is_in_batch, .. } = self.unnamed;
        let earlier = earlier.filter(|_| !is_in_batch);
        if std::mem::take(&mut self.has_old_unnamed) || earlier.is_some() {
            self.names.mentions.repeat_all();
        }
        self.names.computes_name |= earlier.is_some() && self.unnamed.earlier_names_setting;
        effect |= earlier.unwrap_or_default();
        effect
    }

    /// Adds the effects of the statements that `text` runs with SQL `EXECUTE`.
    fn with_executed(&self, text: &[u8], mut effect: StatementEffect) -> StatementEffect {
        for name in effect.executes.then(|| executed_names(text)).into_iter().flatten() {
            effect |= self.named.get(&name).copied().unwrap_or_default();
        }
        effect
    }

    fn apply(&mut self, effect: StatementEffect) {
        self.names.mentions.ran_prepared |= effect.executes;
        self.is_dirty |= effect.changes_session;
        self.outlasts_transaction |= effect.outlasts_transaction;
        self.outlasts_rollback |= effect.outlasts_rollback;
        self.is_seeded |= effect.seeds;
        self.read_earlier_sequence |= effect.reads_sequence && !self.advanced_sequence;
        self.advanced_sequence |= effect.advances_sequence;
    }

    fn execute(&mut self, body: &[u8]) {
        let effect = self.portals.get_mut(truncate_name(split_cstring(body).0)).map(|portal| {
            portal.is_used_up = true;
            portal.effect
        });
        if let Some(effect) = effect.filter(|effect| effect.executes) {
            self.apply(effect);
        }
        self.run(effect.unwrap_or_default());
    }

    fn run(&mut self, effect: StatementEffect) {
        self.may_commit |= effect.commits || self.may_roll_back;
        self.may_roll_back |= effect.rolls_back;
        self.commits_first |= effect.commits && !self.may_roll_back;
    }

    /// Records an error from the server.
    pub(crate) fn failed(&mut self) {
        self.has_failed = true;
    }

    /// Records that the server will not answer the outstanding requests.
    pub(crate) fn abandon_requests(&mut self) {
        (self.has_failed, self.unnamed.is_in_batch) = (true, false);
        self.all_answered(false);
    }

    /// Records that the server has answered all requests. Outside a transaction it has no portals.
    pub(crate) fn all_answered(&mut self, in_transaction: bool) {
        (self.may_commit, self.may_roll_back, self.commits_first) = (false, false, false);
        self.names.is_changing_constants = false;
        self.advanced_sequence &= in_transaction;
        let have_succeeded = !std::mem::take(&mut self.has_failed);
        if std::mem::take(&mut self.unnamed.is_unanswered) && have_succeeded {
            (self.unnamed.earlier, self.unnamed.earlier_names_setting) = (None, false);
        }
        self.portals.retain(|_, portal| {
            in_transaction && !(std::mem::take(&mut portal.is_used_up) && have_succeeded)
        });
    }

    /// Stops tracking the effects of named prepared statements that no longer exist on the server.
    pub(crate) fn retain_statements(&mut self, has: impl Fn(&[u8]) -> bool) {
        self.named.retain(|name, _| has(name));
        if self.executing().next().is_none() {
            self.executed.clear();
        }
        self.names.retain_statements(|name| name.is_empty() || has(name));
        self.last_statement.retain(has);
    }

    /// Scans SQL text for session state that no query reveals: custom setting names, loaded
    /// libraries, and calls of replication or backup functions.
    fn scan_text(&mut self, text: &[u8], effect: StatementEffect, statement: Option<&[u8]>) {
        self.names.mentions.insert(Key::IMPLICIT, effect.is_kept(statement.unwrap_or_default()));
        if effect.names_statements {
            self.names.scan_execute(text);
        }
        self.names.sets_seed |= effect.seeds && calls_setseed(text, 0);
        if effect.changes_session || effect.reads_setting {
            self.names.scan(text, statement);
            self.check_names();
        }
        if effect.binds_backend {
            self.pin_reason = Some((PinReason::ReplicationFunction, BOUND_TO_BACKEND));
        }
        if effect.loads_library {
            self.pin_reason = Some((PinReason::Library, "it has loaded a library"));
        }
    }

    /// Pins the session for its settings. Such a pin can be withdrawn, so it must replace no other.
    pub(crate) fn check_names(&mut self) {
        if self.names.sets_seed {
            self.pin_reason.get_or_insert((PinReason::Seed, SEEDED));
        }
        if self.names.computes_name {
            self.pin_reason.get_or_insert((PinReason::UnknownSetting, COMPUTED_NAME));
        }
        if self.names.changes_superuser_only {
            let reason = "it has changed a setting that only superusers can read";
            self.pin_reason.get_or_insert((PinReason::PrivilegedSetting, reason));
        }
        if self.names.overflowed {
            self.pin_reason
                .get_or_insert((PinReason::UnknownSetting, "it has too many custom settings"));
        }
    }
}

fn executed_names(text: &[u8]) -> Vec<Box<[u8]>> {
    let mut names = Vec::new();
    for mut lexer in lexers(text) {
        while lexer.any(|token| token.is("execute")) {
            names.extend(lexer.next().and_then(|token| Some(Box::from(&*token.name()?))));
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_settings_are_remembered() {
        let mut tracker = SessionTracker::default();
        tracker.sent(frontend::QUERY, b"SET App.Tenant = '1.5'; SELECT 1\0", true);
        assert!(tracker.is_dirty && tracker.names.iter().eq(["app.tenant"]));
        // A name passed as a parameter of a named statement.
        tracker = SessionTracker::default();
        tracker.sent(frontend::PARSE, b"s1\0SELECT set_config($1, $2, false)\0\0\0", true);
        tracker.is_dirty = false;
        tracker.sent(frontend::BIND, b"\0s1\0\0\0\0\x02\0\0\0\x08app.user\0\0\0\x01a\0\0", true);
        assert!(tracker.is_dirty && tracker.names.iter().eq(["app.user"]), "{tracker:?}");
        // Column names are not settings.
        tracker.names = SettingNames::default();
        tracker.sent(frontend::QUERY, b"SELECT own(u.id) FROM u\0", true);
        assert!(tracker.is_dirty && tracker.names.iter().count() == 0, "{tracker:?}");
        tracker.sent(frontend::QUERY, b"LOAD 'auto_explain'\0", true);
        assert!(tracker.pin_reason.is_some());
    }

    #[test]
    fn a_truncated_statement_pins_the_session() {
        let mut tracker = SessionTracker::default();
        tracker.sent(frontend::QUERY, b"UPDATE t SET a = 'x", false);
        assert!(tracker.pin_reason.is_some());
    }

    #[test]
    fn lastval_of_an_earlier_transaction_is_detected() {
        let asks = |queries: &[&str]| {
            let mut tracker = SessionTracker::default();
            queries.iter().for_each(|text| tracker.sent(frontend::QUERY, text.as_bytes(), true));
            tracker.read_earlier_sequence
        };
        assert!(asks(&["SELECT lastval()"]) && asks(&["INSERT INTO child VALUES (currval('s'))"]));
        assert!(!asks(&["INSERT INTO t DEFAULT VALUES; SELECT lastval()"]));
        assert!(!asks(&["BEGIN", "SELECT nextval('s')", "SELECT currval('s')"]));
    }

    #[test]
    fn possible_commits_are_detected() {
        let commits = |messages: &[(u8, &[u8])]| {
            let mut tracker = SessionTracker::default();
            messages.iter().for_each(|(tag, body)| tracker.sent(*tag, body, true));
            tracker.may_commit
        };
        assert!(
            commits(&[(frontend::QUERY, b"commit\0")])
                && commits(&[(frontend::QUERY, b"SELECT 1; END\0")])
        );
        assert!(!commits(&[(frontend::QUERY, b"INSERT INTO t VALUES (1)\0")]));
        let (prepare, other) = (
            (frontend::PARSE, &b"s\0COMMIT\0\0\0"[..]),
            (frontend::PARSE, &b"s\0SELECT 1\0\0\0"[..]),
        );
        let (bind, run) =
            ((frontend::BIND, &b"\0s\0\0\0\0\0\0\0"[..]), (frontend::EXECUTE, &b"\0\0\0\0\0"[..]));
        assert!(!commits(&[prepare]) && commits(&[prepare, bind, run]));
        assert!(!commits(&[other, bind, run]) && commits(&[prepare, other, bind, run]));
        // A statement after a rollback runs in its own transaction.
        let (rollback, insert) = (
            (frontend::QUERY, &b"ROLLBACK\0"[..]),
            (frontend::QUERY, &b"INSERT INTO t SELECT\0"[..]),
        );
        assert!(!commits(&[insert, rollback]) && commits(&[rollback, insert]));
    }

    #[test]
    fn only_stateful_statements_mark_the_session_dirty() {
        let mut tracker = SessionTracker::default();
        tracker.sent(frontend::PARSE, b"s1\0SELECT own()\0\0\0", true);
        tracker.sent(frontend::PARSE, b"s2\0SELECT 1\0\0\0", true);
        let touches = |tracker: &mut SessionTracker, bind: &[u8]| {
            tracker.is_dirty = false;
            tracker.sent(frontend::BIND, bind, true);
            tracker.is_dirty
        };
        assert!(touches(&mut tracker, b"\0s1\0") && !touches(&mut tracker, b"\0s2\0"));
        tracker.retain_statements(|name| name != b"s1");
        assert!(!touches(&mut tracker, b"\0s1\0"));
    }
}
