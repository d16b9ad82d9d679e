//! The generator's model of one client session, built from its steps and PostgreSQL's replies.

use std::collections::{BTreeMap, BTreeSet};

use quorate_pgwire::protocol::{backend, transaction_status};

use crate::reply::Reply;
use crate::request::Request;
use crate::step::Action;

/// The reported parameters that decide how PostgreSQL reads the constants in a statement.
const AFFECT_CONSTANTS: [&str; 4] = ["TimeZone", "DateStyle", "IntervalStyle", "client_encoding"];

/// The protocol state, which decides what the client may send next.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Phase {
    #[default]
    Ready,
    /// Extended-query messages were answered, and their Sync is outstanding.
    Batch,
    /// A batch has failed: the server skips everything until Sync.
    FailedBatch,
    CopyIn,
    Sleeping,
}

/// How the latest `COPY FROM STDIN` was started.
#[derive(Debug, Clone, Copy, Default)]
pub struct CopyStart {
    pub extended: bool,
    /// The server fails before it reads any data, so it answers the Sync that followed Execute.
    pub answers_first_sync: bool,
}

#[derive(Debug, Default)]
pub struct Session {
    pub user: &'static str,
    pub phase: Phase,
    pub in_transaction: bool,
    pub transaction_failed: bool,
    pub steps: usize,
    pub may_be_pinned: bool,
    /// The session's role was changed in a way that can prevent new server connections, so it only
    /// disconnects.
    pub retired: bool,
    pub copy: CopyStart,
    /// The argument that suits the statement last parsed under each name.
    pub arguments: BTreeMap<&'static str, Option<String>>,
    /// The statements that have ever taken the name of a setting as their argument.
    pub naming_statements: BTreeSet<&'static str>,
    /// The unnamed statement may be a COPY or a sleep, which an ordinary step must not execute.
    pub unnamed_is_reserved: bool,
    /// The statement with date literals is prepared, and the settings that it depends on are
    /// unchanged since.
    pub literal_is_stable: bool,
    /// A statement pins its session once the settings under which it was parsed have changed.
    pub has_parsed: bool,
    /// The open transaction has called `nextval()`.
    pub took_number: bool,
}

impl Session {
    /// Whether the session needs a server connection of its own.
    pub fn is_busy(&self) -> bool {
        self.in_transaction || self.phase != Phase::Ready
    }

    pub fn observe(&mut self, action: &Action, replies: &[Reply]) {
        self.steps += 1;
        match action {
            Action::StartSleep(_) => self.phase = Phase::Sleeping,
            Action::Exchange(requests, _) => {
                self.has_parsed |= requests.iter().any(|r| matches!(r, Request::Parse { .. }));
                if let ([Request::Query(_)], Phase::Ready) = (&requests[..], self.phase) {
                    self.unnamed_is_reserved = false;
                }
            }
            _ => {}
        }
        for reply in replies {
            match reply {
                Reply::Ready { status, .. } => {
                    self.phase = Phase::Ready;
                    (self.in_transaction, self.transaction_failed) = (
                        *status != transaction_status::IDLE,
                        *status == transaction_status::FAILED,
                    );
                    self.took_number &= *status == transaction_status::IN_TRANSACTION;
                }
                Reply::Error { .. } => self.phase = Phase::FailedBatch,
                Reply::Parameter { name, .. }
                    if self.steps > 1 && AFFECT_CONSTANTS.contains(&&**name) =>
                {
                    self.literal_is_stable = false;
                    self.may_be_pinned |= self.has_parsed;
                }
                Reply::Other { kind: backend::COPY_IN_RESPONSE, .. } => self.phase = Phase::CopyIn,
                Reply::Other { text, .. } if text == "COMMIT" || text == "ROLLBACK" => {
                    self.took_number = false;
                }
                _ if self.phase == Phase::Ready => self.phase = Phase::Batch,
                _ => {}
            }
        }
    }
}
