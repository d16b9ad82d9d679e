//! Recovery of what the loss of a server interrupts, for pooled and dedicated sessions alike.
//!
//! ```text
//!   request            keeps a client's unanswered messages, and tells what they can have done
//!   commit_probe       reads a transaction's ID before its commit is sent
//!   transaction_names  collects the identifiers in that transaction's statements
//!   decision           whether to resend, and whether a commit succeeded, without I/O
//!   code_version       shows that the catalogs are those that a read has used
//!   stored_code        follows functions and views to side effects and notifications
//!   lost_server        finds out what became of the old server
//!   evidence           queries the next primary
//!   answer             replies in the lost server's place
//!   listeners          proves that a listener has missed no notification
//! ```

mod answer;
mod code_version;
mod commit_probe;
mod decision;
mod evidence;
mod listeners;
mod lost_server;
mod request;
mod stored_code;
mod transaction_names;

use std::io;
use std::sync::Mutex;

use quorate_types::lock::MutexExt;

use crate::frontend::startup::StartupMessage;
use crate::routing::read_consistency::ReadWatermark;
use crate::session::ProxyPort;
use crate::session::commit_guard::CommitGuard;
use crate::session::registry::{SessionControl, signals};
use crate::stats::increment;
use decision::{CommitOutcome, RequestFacts, ResendDecision, decide_resend};

pub(crate) use answer::{Answer, ClientLink, LostTransaction};
pub(crate) use code_version::{CodeVersion, VersionKind};
pub(crate) use commit_probe::{CommitProbe, CommitProgress, ProbeRefusals, ProbeStep};
pub(crate) use decision::LossCause;
pub(crate) use evidence::SharedChecks;
pub(crate) use listeners::{
    DeliveryMark, ListenerEpochs, ListenerHold, ListenerState, NOTIFICATION_GAP,
};
pub(crate) use lost_server::{LostServer, survives_promotion};
pub(crate) use request::{
    IDLE_BYTES_MAX, REQUEST_BYTES_MAX, RequestEffect, RequestLog, StatementTexts,
};

/// The result of recovering an interrupted request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Recovery {
    /// It is back in the client's input, and counts as not sent yet.
    Requeued {
        in_transaction: bool,
    },
    /// It has committed, and the client has its replies.
    Committed,
    /// It has not committed and never will, and the client has an error.
    Failed {
        in_transaction: bool,
    },
    Unknown,
}

impl Recovery {
    /// Whether the client is left in a transaction block.
    pub(crate) fn in_transaction(self) -> bool {
        matches!(
            self,
            Self::Requeued { in_transaction: true } | Self::Failed { in_transaction: true }
        )
    }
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
    pub(crate) client: ClientLink<'a>,
    pub(crate) watermark: Option<&'a Mutex<ReadWatermark>>,
    pub(crate) effect: Option<RequestEffect>,
    pub(crate) probe: Option<&'a mut CommitProbe>,
    pub(crate) cause: LossCause,
    /// Whether the session may have called a function or declared a cursor.
    pub(crate) has_unknown_state: bool,
}

/// What is proven about a request's run on the lost server.
struct Evidence {
    outcome: CommitOutcome,
    /// See [`RequestFacts::is_harmless`].
    is_harmless: bool,
    /// See [`RequestFacts::calls_code`].
    calls_code: bool,
}

impl InterruptedSession<'_> {
    /// Requeues or answers a request, if that is safe. That can take until the next primary accepts
    /// writes. An error means that the client is gone.
    pub(crate) async fn recover(
        &self,
        request: InterruptedRequest<'_>,
        control: &SessionControl,
    ) -> io::Result<Recovery> {
        let InterruptedRequest { client, watermark, effect, probe, cause, has_unknown_state } =
            request;
        let commit = probe.map_or(CommitProgress::Untracked, CommitProbe::interrupt);
        let (log, counters) = (&*client.request, &self.port.cluster.counters);
        let examine = self.examine(log, effect.as_ref(), &commit, has_unknown_state);
        let Some((evidence, is_canceled)) = await_evidence(examine, control).await else {
            return Ok(Recovery::Unknown);
        };
        let facts = RequestFacts {
            is_harmless: evidence.is_harmless,
            is_aborted: evidence.outcome == CommitOutcome::Aborted,
            calls_code: evidence.calls_code,
            is_trivial: effect.as_ref().is_some_and(|effect| effect.is_trivial),
            in_transaction: log.in_transaction,
            has_replied: log.has_replied,
            was_resent: log.was_resent,
            is_canceled: is_canceled || log.is_canceled,
            cause,
        };
        let (error, is_probed) = (facts.error(), commit != CommitProgress::Untracked);
        let failure = match commit {
            CommitProgress::Sent(sent) if evidence.outcome == CommitOutcome::Committed => {
                increment(&counters.resolved_committed);
                watermark.inspect(|mark| mark.lock_unpoisoned().record_primary_use());
                Answer::success(sent.replies).send(client).await?;
                return Ok(Recovery::Committed);
            }
            CommitProgress::Sent(_) => Some(Answer::failure(error, 1, false, false)),
            CommitProgress::NotSent => Some(Answer::failure(error, 0, true, false)),
            CommitProgress::Untracked => effect
                // The client would retry its transaction with the state of the session's last user.
                .filter(|e| !e.discards)
                // It is not known how many batches of a pipeline have been answered.
                .filter(|e| !log.has_replied || e.batches + usize::from(e.is_unfinished) == 1)
                .map(|e| Answer::failure(error, e.batches, e.is_unfinished, e.ends_in_transaction)),
        };
        Ok(match (decide_resend(facts), failure) {
            (ResendDecision::Resend, _) => {
                client.request.requeue(client.input);
                client.request.was_resent = !facts.in_transaction;
                Recovery::Requeued { in_transaction: facts.in_transaction }
            }
            (ResendDecision::Fail, Some(answer)) => {
                if is_probed {
                    increment(&counters.resolved_aborted);
                }
                answer.send(client).await?;
                Recovery::Failed { in_transaction: answer.in_transaction }
            }
            _ => Recovery::Unknown,
        })
    }

    async fn examine(
        &self,
        log: &RequestLog,
        effect: Option<&RequestEffect>,
        commit: &CommitProgress,
        has_unknown_state: bool,
    ) -> Evidence {
        let deadline = self.port.deadline();
        let outcome = match commit {
            // A standby commits nothing, and its sessions are terminated before it is promoted.
            _ if self.server.epoch.is_none() => CommitOutcome::Aborted,
            CommitProgress::Untracked => CommitOutcome::Unknown,
            CommitProgress::NotSent => CommitOutcome::Aborted,
            CommitProgress::Sent(sent) => {
                let may_write_at_commit = sent.xid.is_none()
                    && (has_unknown_state || !self.prove_no_notification(sent, deadline).await);
                self.resolve_commit(sent.xid, may_write_at_commit, deadline).await
            }
        };
        let has_written = matches!(commit, CommitProgress::Sent(sent) if sent.xid.is_some());
        let Some(effect) = effect.filter(|effect| !effect.may_commit && !has_written) else {
            return Evidence { outcome, is_harmless: false, calls_code: true };
        };
        let kind = match effect.commits_read && outcome != CommitOutcome::Aborted {
            true => VersionKind::History,
            false => VersionKind::Definitions,
        };
        let is_plain = match log.sent_at {
            _ if effect.calls_code => false,
            _ if effect.names.is_empty() => true,
            Some(sent_at) => self.prove_read(&effect.names, kind, sent_at, deadline).await,
            None => false,
        };
        Evidence { outcome, is_harmless: is_plain || !effect.commits_read, calls_code: !is_plain }
    }
}

/// Returns the evidence, and whether the client has canceled its request meanwhile. `None` if the
/// session is being terminated.
async fn await_evidence(
    examine: impl Future<Output = Evidence>,
    control: &SessionControl,
) -> Option<(Evidence, bool)> {
    let mut is_canceled = false;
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
        control.send_signal(signals::TERMINATE);
    };
    control.status.waiting(true);
    let evidence = tokio::select! {
        biased;
        evidence = examine => Some(evidence),
        () = signals => None,
    };
    control.status.waiting(false);
    Some((evidence?, is_canceled))
}
