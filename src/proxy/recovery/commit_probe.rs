//! Reads a transaction's ID before its commit is sent, for `resolve_commits`. Does no I/O.
//!
//! The message that commits waits for the reply to a probe: the Query or Bind of a `COMMIT`, or the
//! Sync after a single statement outside a transaction block. So either the ID is known, or the
//! transaction cannot have committed. The client's replies are held until the commit completes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use quorate_pgwire::error_response::{ErrorResponse, error_field};
use quorate_pgwire::frames::message;
use quorate_pgwire::protocol::{backend, field, frontend, target, transaction_status};
use quorate_pgwire::sql::{NAME_MAX, split_cstring};
use quorate_types::lock::MutexExt;
use tokio::time::Instant;
use tracing::warn;

use super::StatementTexts;
use super::transaction_names::TransactionNames;
use crate::frontend::startup::StartupMessage;
use crate::message_stream::messages;
use crate::pool::internal_query;
use crate::routing::cluster::ClusterHandle;
use crate::session::relay::Row;
use crate::sql::last_statement::LastStatement;
use crate::sql::statement_kind::StatementKind;

/// The probe in a transaction block calls this OID, `pg_current_xact_id_if_assigned`. That needs no
/// parsing, but would commit any other transaction.
const PROBE_FUNCTION: u32 = 5060;
const PROBE_QUERY: &str = "SELECT pg_catalog.pg_current_xact_id_if_assigned()";
/// Number of held reply bytes at which they go to the client, while the statement is still running.
const HELD_MAX: usize = 64 * 1024;
const INSUFFICIENT_PRIVILEGE: &str = "42501";

/// Records for each user and database whether the probe's function has been revoked.
#[derive(Debug, Default)]
pub(crate) struct ProbeRefusals(Mutex<BTreeMap<(String, String), Arc<AtomicBool>>>);

/// The next step for a message from the client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProbeStep {
    Forward,
    /// It is offered again after the next replies.
    Wait,
    /// The message waits, and the caller must [start](CommitProbe::start) the probe.
    Probe,
}

/// How far the latest batch has come.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum CommitProgress {
    Untracked,
    /// A statement outside a transaction block was sent, but not its Sync.
    NotSent,
    Sent(SentCommit),
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct SentCommit {
    pub(super) xid: Option<u64>,
    /// The identifiers in the transaction's statements. `None` if some are unknown.
    pub(super) names: Option<BTreeSet<Vec<u8>>>,
    pub(super) began: Option<Instant>,
    /// The replies that the client lacks if the commit succeeds.
    pub(super) replies: Vec<u8>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    /// Nothing is probed until the server has answered all requests.
    #[default]
    Passive,
    /// The batch may turn out to need a probe.
    Watching,
    Probing,
    /// The rest of the batch is being forwarded.
    Committing,
    /// The batch is complete, and the next one waits for its replies.
    Finishing,
}

#[derive(Debug, Default)]
struct Batch {
    phase: Phase,
    in_block: bool,
    /// The name of the statement that it has parsed, and of the portal that it has bound.
    parsed: Option<(Vec<u8>, StatementKind)>,
    bound: Option<(Vec<u8>, StatementKind)>,
    has_executed: bool,
    /// The numbers of unanswered messages before the probe, and of the probe.
    unanswered: usize,
    unanswered_probe: usize,
    /// The ID and the replies of a [`SentCommit`], once the probe has found the former.
    commit: Option<(Option<u64>, Vec<u8>)>,
    is_sent: bool,
    /// The probe's error. It replaces the reply `ROLLBACK`, which clients take for a success.
    error: Option<Vec<u8>>,
    is_holding: bool,
    has_notice: bool,
}

#[derive(Debug, Default)]
pub(crate) struct CommitProbe {
    batch: Batch,
    held: Vec<u8>,
    /// Whether the client has the start of the first held message.
    splits_message: bool,
    names: TransactionNames,
    /// A time before the start of the current transaction.
    began: Option<Instant>,
    is_refused: Arc<AtomicBool>,
    /// Set by the caller while the commit guard holds earlier replies, and unless the server's
    /// timeline is the session's epoch. Outdated routes can lead to a server that was promoted again.
    pub(crate) is_suspended: bool,
}

impl CommitProbe {
    /// Returns a primary's timeline ID.
    pub(crate) const TIMELINE_QUERY: &str =
        "SELECT pg_catalog.left(pg_catalog.pg_walfile_name(pg_catalog.pg_current_wal_lsn()), 8)";

    pub(crate) fn parse_timeline(rows: &[Row]) -> Option<u64> {
        u64::from_str_radix(str::from_utf8(rows.first()?.first()?.as_deref()?).ok()?, 16).ok()
    }

    /// Returns `None` unless the cluster has `resolve_commits`.
    pub(crate) fn new(cluster: &ClusterHandle, start: &StartupMessage) -> Option<Box<Self>> {
        cluster.settings.resolve_commits.then(|| {
            let mut refusals = cluster.probe_refusals.0.lock_unpoisoned();
            refusals.retain(|_, flag| Arc::strong_count(flag) > 1 || flag.load(Ordering::Relaxed));
            let is_refused = refusals.entry((start.user.clone(), start.database())).or_default();
            Box::new(Self { is_refused: is_refused.clone(), ..Self::default() })
        })
    }

    /// Decides about a client's message, of which `body` may be only the start. `status` is the
    /// transaction status if nothing is outstanding.
    pub(crate) fn admit(
        &mut self,
        (tag, body): (u8, &[u8]),
        status: Option<u8>,
        statements: &impl StatementTexts,
    ) -> ProbeStep {
        match (self.batch.phase, status) {
            (Phase::Probing | Phase::Finishing, _) => return ProbeStep::Wait,
            (Phase::Passive | Phase::Watching, Some(status)) => {
                self.batch =
                    Batch { in_block: status != transaction_status::IDLE, ..Batch::default() };
                if !self.batch.in_block {
                    self.names.clear();
                    self.began = Some(Instant::now());
                }
                if status != transaction_status::FAILED
                    && !self.is_suspended
                    && !self.is_refused.load(Ordering::Relaxed)
                {
                    self.batch.phase = Phase::Watching;
                }
            }
            _ => {}
        }
        let batch = &self.batch;
        let commits = batch.phase == Phase::Watching
            && match tag {
                frontend::QUERY | frontend::BIND => {
                    batch.in_block && batch.kind(tag, body, statements) == StatementKind::Commit
                }
                frontend::SYNC => batch.has_executed,
                _ => false,
            };
        if commits { ProbeStep::Probe } else { ProbeStep::Forward }
    }

    /// Returns the probe's messages. They leave the unnamed statement and portal alone.
    pub(crate) fn start(&mut self, last: &LastStatement) -> Vec<u8> {
        let batch = &mut self.batch;
        let probe = match batch.in_block {
            true => message(
                frontend::FUNCTION_CALL,
                &[&PROBE_FUNCTION.to_be_bytes()[..], &[0; 6]].concat(),
            ),
            false => [internal_query(PROBE_QUERY), last.messages(), message(frontend::FLUSH, b"")]
                .concat(),
        };
        batch.unanswered_probe = Self::final_replies(&probe).count();
        (batch.phase, batch.is_holding) = (Phase::Probing, true);
        probe
    }

    /// Returns the type of the last reply to each message of a probe.
    pub(crate) fn final_replies(probe: &[u8]) -> impl Iterator<Item = u8> {
        messages(probe).filter_map(|(tag, _)| match tag {
            frontend::FUNCTION_CALL => Some(backend::READY_FOR_QUERY),
            frontend::PARSE => Some(backend::PARSE_COMPLETE),
            frontend::BIND => Some(backend::BIND_COMPLETE),
            frontend::EXECUTE => Some(backend::COMMAND_COMPLETE),
            frontend::CLOSE => Some(backend::CLOSE_COMPLETE),
            _ => None,
        })
    }

    /// Records that an admitted message goes to the server.
    pub(crate) fn sent(
        &mut self,
        (tag, body): (u8, &[u8]),
        is_whole: bool,
        statements: &impl StatementTexts,
    ) {
        self.names.sent((tag, body), is_whole, statements);
        let batch = &mut self.batch;
        let is_tracked = match batch.phase {
            Phase::Watching => batch.watch(tag, body, statements),
            Phase::Committing => {
                // Earlier replies would be lost with the commit guard's.
                batch.commit.take_if(|_| self.is_suspended);
                if let Some((_, replies)) = batch.commit.as_mut().filter(|c| c.1.is_empty()) {
                    replies.clone_from(&self.held);
                }
                batch.continue_commit(tag, body)
            }
            _ => false,
        };
        if !is_tracked {
            batch.stop_tracking();
        }
    }

    /// Whether the next replies may be the probe's, of which [`Self::received`] needs the whole body.
    pub(crate) fn is_probing(&self) -> bool {
        self.batch.phase == Phase::Probing
    }

    /// Inspects a reply. Returns what the client gets instead, which is nothing for the probe's own.
    pub(crate) fn received(&mut self, tag: u8, body: &[u8]) -> Option<Vec<u8>> {
        let batch = &mut self.batch;
        match tag {
            backend::NOTICE_RESPONSE => batch.has_notice = true,
            backend::NOTIFICATION_RESPONSE | backend::PARAMETER_STATUS => {}
            _ if batch.phase == Phase::Probing && batch.unanswered == 0 => {
                return Some(self.probe_reply(tag, body));
            }
            backend::READY_FOR_QUERY => {
                (batch.phase, batch.is_holding) = (Phase::Passive, false);
                return batch.error.take().map(|error| [error, message(tag, body)].concat());
            }
            backend::ERROR_RESPONSE if batch.phase == Phase::Finishing => batch.error = None,
            // The server skips the rest of the batch, including the probe.
            backend::ERROR_RESPONSE => {
                batch.error = None;
                batch.stop_tracking();
            }
            backend::COMMAND_COMPLETE if batch.error.is_some() => return batch.error.take(),
            backend::DATA_ROW | backend::PARAMETER_DESCRIPTION => {}
            _ => batch.unanswered = batch.unanswered.saturating_sub(1),
        }
        None
    }

    fn probe_reply(&mut self, tag: u8, body: &[u8]) -> Vec<u8> {
        match tag {
            backend::DATA_ROW | backend::FUNCTION_CALL_RESPONSE => {
                let value = body.get(if tag == backend::DATA_ROW { 6.. } else { 4.. });
                let xid = value.and_then(|value| match value {
                    [] => Some(None),
                    _ => str::from_utf8(value).ok()?.parse().ok().map(Some),
                });
                self.batch.commit = xid.map(|xid| (xid, Vec::new()));
            }
            backend::ERROR_RESPONSE if self.batch.in_block => {
                self.batch.error = Some(self.probe_error(body))
            }
            backend::ERROR_RESPONSE => {
                self.batch.stop_tracking();
                return self.probe_error(body);
            }
            _ => {
                self.batch.unanswered_probe -= 1;
                if self.batch.unanswered_probe == 0 {
                    self.batch.phase = Phase::Committing;
                }
            }
        }
        Vec::new()
    }

    /// Returns the error for a transaction that the probe has aborted.
    fn probe_error(&self, body: &[u8]) -> Vec<u8> {
        if error_field(body, field::CODE) != Some(INSUFFICIENT_PRIVILEGE) {
            return message(backend::ERROR_RESPONSE, body);
        }
        let message = "resolve_commits requires EXECUTE on pg_current_xact_id_if_assigned()";
        if !self.is_refused.swap(true, Ordering::Relaxed) {
            warn!("{message}; it is off for one user and database until the proxy restarts");
        }
        ErrorResponse { message: message.to_owned(), ..ErrorResponse::transaction_lost() }
            .encode_error()
    }

    /// Takes the `replies` that the client must not have yet, or adds those that it now may have.
    /// Call it after [`Self::received`]. `splits_message` if they start within a message.
    pub(crate) fn hold(&mut self, replies: &mut Vec<u8>, splits_message: bool) {
        let batch = &mut self.batch;
        let is_full = self.held.len() + replies.len() > HELD_MAX;
        let has_notice = std::mem::take(&mut batch.has_notice);
        if is_full && batch.is_sent && batch.is_holding && has_notice {
            batch.stop_tracking();
        }
        // Rows and notices do not tell the client that its statement has succeeded.
        if batch.is_holding && !(batch.unanswered > 0 && (is_full || has_notice)) {
            self.splits_message |= self.held.is_empty() && splits_message;
            self.held.append(replies);
        } else if !self.held.is_empty() {
            self.held.append(replies);
            (*replies, self.splits_message) = (std::mem::take(&mut self.held), false);
        }
    }

    /// If replies are held, returns whether the client has the start of the first one.
    pub(crate) fn splits_message(&self) -> Option<bool> {
        (!self.held.is_empty()).then_some(self.splits_message)
    }

    /// Records that the client has all its replies.
    pub(crate) fn delivered(&mut self) {
        self.batch.is_sent = false;
    }

    /// Forgets the lost server, and returns how far the batch had come.
    pub(crate) fn interrupt(&mut self) -> CommitProgress {
        (self.held, self.splits_message) = (Vec::new(), false);
        match std::mem::take(&mut self.batch) {
            Batch { is_sent: true, commit: Some((xid, replies)), .. } => {
                let (names, began) = (self.names.all(), self.began);
                CommitProgress::Sent(SentCommit { xid, names, began, replies })
            }
            Batch {
                in_block: false,
                has_executed: true,
                phase: Phase::Watching | Phase::Probing | Phase::Committing,
                ..
            } => CommitProgress::NotSent,
            _ => CommitProgress::Untracked,
        }
    }
}

impl Batch {
    fn stop_tracking(&mut self) {
        (self.phase, self.commit, self.is_holding) = (Phase::Passive, None, false);
    }

    /// Returns the kind of the statement of a Query, Parse or Bind.
    fn kind(&self, tag: u8, body: &[u8], statements: &impl StatementTexts) -> StatementKind {
        let rest = if tag == frontend::QUERY { body } else { split_cstring(body).1 };
        let value = split_cstring(rest).0;
        match (tag, &self.parsed) {
            (frontend::BIND, Some((name, kind))) if name == value => *kind,
            (frontend::BIND, _) if value.len() > NAME_MAX => StatementKind::Other,
            (frontend::BIND, _) => {
                statements.text(value).map_or(StatementKind::Other, StatementKind::of)
            }
            _ => match StatementKind::of(value) {
                // The end of the text has not been seen.
                StatementKind::Commit if value.len() == rest.len() => StatementKind::Other,
                kind => kind,
            },
        }
    }

    /// Records a message before the probe. Returns whether the batch can still be tracked.
    fn watch(&mut self, tag: u8, body: &[u8], statements: &impl StatementTexts) -> bool {
        let name = split_cstring(body).0;
        match tag {
            frontend::PARSE if self.parsed.is_none() && name.len() <= NAME_MAX => {
                self.parsed = Some((name.to_vec(), self.kind(tag, body, statements)));
            }
            frontend::BIND if self.bound.is_none() && !self.in_block => {
                self.bound = Some((name.to_vec(), self.kind(tag, body, statements)));
            }
            frontend::EXECUTE if !self.has_executed && self.is_bound(name, StatementKind::Data) => {
                self.has_executed = true;
            }
            frontend::DESCRIBE | frontend::CLOSE => {}
            frontend::FLUSH => return true,
            // Drivers close statements without waiting, just before the batch that commits.
            frontend::SYNC => self.phase = Phase::Finishing,
            _ => return false,
        }
        self.unanswered += 1;
        true
    }

    fn is_bound(&self, portal: &[u8], kind: StatementKind) -> bool {
        self.bound.as_ref().is_some_and(|bound| bound.0 == portal && bound.1 == kind)
    }

    /// Records a message after the probe. Returns whether its replies can be predicted.
    fn continue_commit(&mut self, tag: u8, body: &[u8]) -> bool {
        let name = split_cstring(body).0;
        let is_portal = name
            .strip_prefix(&[target::PORTAL])
            .is_some_and(|name| self.is_bound(name, StatementKind::Commit));
        let complete = || message(backend::COMMAND_COMPLETE, b"COMMIT\0");
        let ready = || message(backend::READY_FOR_QUERY, &[transaction_status::IDLE]);
        let replies = match tag {
            frontend::QUERY if self.bound.is_none() => [complete(), ready()].concat(),
            frontend::BIND if self.bound.is_none() => {
                self.bound = Some((name.to_vec(), StatementKind::Commit));
                message(backend::BIND_COMPLETE, b"")
            }
            frontend::DESCRIBE if is_portal && !self.has_executed => message(backend::NO_DATA, b""),
            frontend::CLOSE if is_portal => message(backend::CLOSE_COMPLETE, b""),
            frontend::EXECUTE
                if !self.has_executed && self.is_bound(name, StatementKind::Commit) =>
            {
                self.has_executed = true;
                complete()
            }
            frontend::SYNC if self.has_executed => ready(),
            _ => return false,
        };
        if let Some((_, predicted)) = &mut self.commit {
            predicted.extend(replies);
        }
        if matches!(tag, frontend::QUERY | frontend::SYNC) {
            (self.phase, self.is_sent) = (Phase::Finishing, true);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::recovery::request::tests::encode;

    /// Offers messages, and returns the type of the first that is not forwarded.
    fn send(probe: &mut CommitProbe, mut status: Option<u8>, script: &str) -> Option<char> {
        messages(&encode(script)).find_map(|message| {
            match probe.admit(message, status.take(), &"COMMIT") {
                ProbeStep::Forward => probe.sent(message, true, &"COMMIT"),
                ProbeStep::Wait => return Some(char::from(message.0)),
                ProbeStep::Probe => {
                    probe.start(&LastStatement::default());
                    return Some(char::from(message.0));
                }
            }
            None
        })
    }

    fn types(replies: &[u8]) -> String {
        messages(replies).map(|(tag, _)| char::from(tag)).collect()
    }

    /// Passes replies of these types, and returns the types that the client gets.
    fn receive(probe: &mut CommitProbe, tags: &str) -> String {
        let reply = |tag| {
            let body = &b"\0\x01\0\0\0\x017"[if tag == backend::DATA_ROW { 0.. } else { 2.. }];
            probe.received(tag, body).unwrap_or_else(|| message(tag, body))
        };
        let mut replies = tags.bytes().flat_map(reply).collect();
        probe.hold(&mut replies, false);
        types(&replies)
    }

    const IDLE: Option<u8> = Some(transaction_status::IDLE);
    const IN_BLOCK: Option<u8> = Some(transaction_status::IN_TRANSACTION);

    #[test]
    fn a_commit_waits_for_its_id() {
        for (status, head, replies, tail, success) in [
            (IN_BLOCK, "Q COMMIT", "VZ", "Q COMMIT", "CZ"),
            (IN_BLOCK, "B", "VZ", "B|E|S", "2CZ"),
            (IN_BLOCK, "P END|B", "1VZ", "B|DP|E|S", "12nCZ"),
            (IDLE, "P DELETE FROM t|B|DP|E|S", "12TDs312DC33313", "S", "12TDsZ"),
        ] {
            let probe = &mut CommitProbe::default();
            assert_eq!(send(probe, status, head), tail.chars().next());
            assert_eq!(send(probe, None, tail), tail.chars().next());
            assert_eq!(receive(probe, replies), "");
            assert_eq!(send(probe, None, tail), None);
            let CommitProgress::Sent(sent) = probe.interrupt() else { panic!("{head}") };
            assert_eq!((sent.xid, &*types(&sent.replies)), (Some(7), success));
        }
    }

    #[test]
    fn other_requests_are_not_probed() {
        for (status, script) in [
            (IDLE, "Q DELETE FROM t"),
            (IDLE, "P CALL p()|B|E|S"),
            (IDLE, "P DELETE FROM t|B|E|B|E|S"),
            (IN_BLOCK, "P DELETE FROM t|B|E|S|Q COMMIT"),
            (IN_BLOCK, "Q COMMIT AND CHAIN"),
        ] {
            let probe = &mut CommitProbe::default();
            assert_eq!(send(probe, status, script), None, "{script}");
            assert_eq!(probe.interrupt(), CommitProgress::Untracked, "{script}");
        }
    }

    #[test]
    fn the_error_of_a_probe_is_that_of_its_commit() {
        let probe = &mut CommitProbe::default();
        send(probe, IN_BLOCK, "Q COMMIT");
        assert_eq!(receive(probe, "EZ"), "");
        send(probe, IN_BLOCK, "Q COMMIT");
        assert_eq!(receive(probe, "CZ"), "EZ");
    }
}
