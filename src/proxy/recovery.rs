//! Recovery of what the loss of a server interrupts, for pooled and dedicated sessions alike.
//!
//! ```text
//!   request       keeps a client's unanswered messages, and tells what they can have done
//!   commit_probe  reads a transaction's ID before its commit is sent
//!   decision      whether to resend, and whether a commit succeeded, without I/O
//!   lost_server   finds out what became of the old server
//!   evidence      queries the next primary
//!   answer        replies in the lost server's place
//!   listeners     proves that a listener has missed no notification
//! ```

mod answer;
mod commit_probe;
mod decision;
mod evidence;
mod listeners;
mod lost_server;
mod request;

use quorate_pgwire::error_response::ErrorResponse;

use crate::frontend::startup::StartupMessage;
use crate::session::ProxyPort;
use crate::session::commit_guard::CommitGuard;
use crate::session::registry::{SessionControl, signals};
use crate::stats::increment;
use decision::{CommitOutcome, RequestFacts, ResendDecision, decide_resend};

pub(crate) use answer::Answer;
pub(crate) use commit_probe::{CommitProbe, CommitProgress, ProbeRefusals, ProbeStep};
pub(crate) use decision::LossCause;
pub(crate) use evidence::SharedChecks;
pub(crate) use listeners::{DeliveryMark, ListenerHold, ListenerState, NOTIFICATION_GAP};
pub(crate) use lost_server::LostServer;
pub(crate) use request::{REQUEST_BYTES_MAX, RequestEffect, RequestLog, StatementTexts};

/// The result of recovering an interrupted request.
pub(crate) enum Recovery {
    /// It counts as not sent yet.
    Resend,
    /// It has committed, and these are its replies.
    Committed(Answer),
    /// It has not committed, and never will.
    Failed(Answer),
    Unknown,
}

/// A session that has lost its server. Nothing more may be sent on the old connection.
pub(crate) struct InterruptedSession<'a> {
    pub(crate) port: &'a ProxyPort,
    pub(crate) server: &'a LostServer,
    pub(crate) startup: &'a StartupMessage,
    pub(crate) guard: &'a CommitGuard,
}

/// A request whose replies have not all reached the client, and none of them only in part.
pub(crate) struct InterruptedRequest<'a> {
    pub(crate) log: &'a RequestLog,
    pub(crate) effect: Option<RequestEffect>,
    pub(crate) commit: CommitProgress,
    pub(crate) cause: LossCause,
    /// Whether the session may have called a function or declared a cursor.
    pub(crate) is_dirty: bool,
}

impl InterruptedSession<'_> {
    /// Decides about a request. That can take until the next primary accepts writes.
    pub(crate) async fn recover(
        &self,
        request: InterruptedRequest<'_>,
        control: &SessionControl,
    ) -> Recovery {
        let mut is_canceled = request.log.is_canceled;
        // A canceled request may have committed too, so the wait continues.
        let signals = async {
            loop {
                tokio::select! {
                    biased;
                    () = control.wait_for_signal(signals::TERMINATE) => break,
                    () = control.wait_for_signal(signals::CANCEL) => is_canceled = true,
                }
                control.cancelled();
            }
        };
        control.status.waiting(true);
        let evidence = tokio::select! {
            biased;
            evidence = self.examine(&request) => Some(evidence),
            () = signals => None,
        };
        control.status.waiting(false);
        let Some((outcome, is_harmless)) = evidence else {
            control.send_signal(signals::TERMINATE);
            return Recovery::Unknown;
        };
        let InterruptedRequest { log, effect, commit, cause, .. } = request;
        let counters = &self.port.cluster.counters;
        let error = match is_canceled {
            true => ErrorResponse::query_canceled(),
            false => ErrorResponse::transaction_lost(),
        };
        let is_probed = commit != CommitProgress::Untracked;
        let failure = match commit {
            CommitProgress::Sent(sent) if outcome == CommitOutcome::Committed => {
                increment(&counters.resolved_committed);
                return Recovery::Committed(Answer::success(sent.replies));
            }
            CommitProgress::Sent(_) => Some(Answer::failure(error, 1, false, false)),
            CommitProgress::NotSent => Some(Answer::failure(error, 0, true, false)),
            CommitProgress::Untracked => effect
                .as_ref()
                // It is not known how many batches of a pipeline have been answered.
                .filter(|e| !log.has_replied || e.batches + usize::from(e.is_unfinished) == 1)
                .map(|e| Answer::failure(error, e.batches, e.is_unfinished, e.ends_in_transaction)),
        };
        let decision = decide_resend(RequestFacts {
            is_harmless,
            is_aborted: outcome == CommitOutcome::Aborted,
            calls_code: effect.as_ref().is_some_and(|effect| effect.calls_code),
            is_trivial: effect.is_some_and(|effect| effect.is_trivial),
            in_transaction: log.in_transaction,
            has_replied: log.has_replied,
            was_resent: log.was_resent,
            is_canceled,
            cause,
        });
        match (decision, failure) {
            (ResendDecision::Resend, _) => Recovery::Resend,
            (ResendDecision::Fail, Some(answer)) => {
                if is_probed {
                    increment(&counters.resolved_aborted);
                }
                Recovery::Failed(answer)
            }
            _ => Recovery::Unknown,
        }
    }

    /// Returns the outcome of a request's commit, and whether it is proven to commit no change.
    async fn examine(&self, request: &InterruptedRequest<'_>) -> (CommitOutcome, bool) {
        let effect = request.effect.as_ref().filter(|effect| !effect.may_commit);
        // A standby commits nothing, and its sessions are terminated before it is promoted.
        if self.server.epoch.is_none() {
            return (CommitOutcome::Aborted, effect.is_some());
        }
        let deadline = self.port.deadline();
        let outcome = match &request.commit {
            CommitProgress::Untracked => CommitOutcome::Unknown,
            CommitProgress::NotSent => CommitOutcome::Aborted,
            CommitProgress::Sent(sent) => {
                self.resolve_commit(sent.xid, sent.may_notify || request.is_dirty, deadline).await
            }
        };
        let has_written =
            matches!(&request.commit, CommitProgress::Sent(sent) if sent.xid.is_some());
        let is_harmless = match effect.filter(|_| !has_written) {
            Some(effect) => {
                effect.names.is_empty() || self.prove_read(&effect.names, deadline).await
            }
            None => false,
        };
        (outcome, is_harmless)
    }
}
