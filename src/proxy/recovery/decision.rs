//! The decisions about an interrupted request, as pure functions.

use quorate_pgwire::error_response::{ErrorResponse, error_field};
use quorate_pgwire::frames::HEADER_BYTES;
use quorate_pgwire::protocol::field;

/// How a session has lost its server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LossCause {
    /// The server was deposed or became unreachable while the connection was open.
    Abandoned,
    /// The server terminated the session for a shutdown or a promotion.
    Shutdown,
    /// The connection closed without a reason. The request may have crashed the server.
    Closed,
}

impl LossCause {
    /// Returns the cause for a connection that ended with this ErrorResponse, which may be empty.
    pub(crate) fn of_disconnect(error: &[u8]) -> Self {
        let body = error.get(HEADER_BYTES..).unwrap_or_default();
        match (error_field(body, field::CODE), error_field(body, field::ROUTINE)) {
            // These report the postmaster's crash with the SQLSTATE of a shutdown.
            (_, Some("secure_read" | "secure_write")) => Self::Closed,
            (Some("57P01"), _) => Self::Shutdown,
            _ => Self::Closed,
        }
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) struct RequestFacts {
    /// Whether running the request is proven to commit no change.
    pub(super) is_harmless: bool,
    /// Whether this run of it is proven not to have committed.
    pub(super) is_aborted: bool,
    /// Whether it may call a function whose effects no rollback undoes, such as `dblink_exec`.
    pub(super) calls_code: bool,
    /// Whether it plans and runs no statement other than `BEGIN` and the like.
    pub(super) is_trivial: bool,
    /// Whether it continues a transaction block.
    pub(super) in_transaction: bool,
    pub(super) has_replied: bool,
    pub(super) was_resent: bool,
    pub(super) is_canceled: bool,
    pub(super) cause: LossCause,
}

impl RequestFacts {
    /// Returns the error for [`ResendDecision::Fail`].
    pub(super) fn error(self) -> ErrorResponse {
        if self.is_canceled {
            return ErrorResponse::query_canceled();
        }
        let mut error = ErrorResponse::transaction_lost();
        if self.cause == LossCause::Closed && !self.calls_code {
            error.message =
                "the query was not resent because it may have crashed its server".to_owned();
        }
        error
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ResendDecision {
    Resend,
    /// The client gets an error that it may retry.
    Fail,
    Unknown,
}

pub(super) fn decide_resend(facts: RequestFacts) -> ResendDecision {
    let may_run = facts.is_trivial
        || !(facts.calls_code || facts.is_canceled || facts.cause == LossCause::Closed);
    // The rest of a lost transaction is rejected like any later request, unless it rolls back.
    let may_repeat = facts.in_transaction || (may_run && !facts.was_resent);
    if facts.is_harmless && may_repeat && !facts.has_replied {
        ResendDecision::Resend
    } else if facts.is_harmless || facts.is_aborted {
        ResendDecision::Fail
    } else {
        ResendDecision::Unknown
    }
}

/// A transaction ID above all surviving commits of an epoch, and not above any later epoch's IDs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct XidBound {
    pub(super) xid: u64,
    /// Whether no other primary came between that epoch and the current one.
    pub(super) is_direct: bool,
}

impl XidBound {
    /// Follows the ancestors of `epoch` back to `old_epoch`. `promotions` lists them as
    /// `epoch:parent:bound`, newest first. A restore or an adoption has no entry, and ends the search.
    pub(super) fn find(promotions: &str, old_epoch: u64, epoch: u64) -> Option<Self> {
        let mut child = epoch;
        for entry in promotions.split(' ') {
            let Some(rest) = entry.strip_prefix(&format!("{child}:")) else { continue };
            let (parent, xid) = rest.split_once(':')?;
            let parent = parent.parse().ok()?;
            if parent == old_epoch {
                return Some(Self { xid: xid.parse().ok()?, is_direct: child == epoch });
            }
            child = parent;
        }
        None
    }
}

/// The evidence about a commit that was sent, once the next primary has passed its barrier.
#[derive(Debug, Clone, Copy)]
pub(super) struct CommitFacts<'a> {
    /// The transaction's ID just before the commit; `None` if it had written nothing.
    pub(super) xid: Option<u64>,
    /// Whether the commit itself may have assigned one, as for `NOTIFY` or a cursor `WITH HOLD`.
    pub(super) may_write_at_commit: bool,
    /// See [`XidBound`].
    pub(super) bound: Option<u64>,
    /// The result of `pg_xact_status` on the new primary.
    pub(super) status: &'a str,
    /// Whether the transaction may have had a part on a foreign server, which commits first.
    pub(super) has_foreign_data: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CommitOutcome {
    Committed,
    Aborted,
    Unknown,
}

pub(super) fn decide_commit(facts: CommitFacts<'_>) -> CommitOutcome {
    let is_aborted = match (facts.xid, facts.bound) {
        // Not a success: it may have relied on rows that the failover has lost.
        (None, _) => !facts.may_write_at_commit,
        // The new primary assigns these IDs again, so their status is another transaction's.
        (Some(xid), Some(bound)) if xid >= bound => true,
        // No barrier of this cluster has made the status final, as on an external primary.
        (_, None) => false,
        _ if facts.status == "committed" => return CommitOutcome::Committed,
        _ => facts.status == "aborted",
    };
    match is_aborted && !facts.has_foreign_data {
        true => CommitOutcome::Aborted,
        false => CommitOutcome::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_exit_of_a_postmaster_is_no_shutdown() {
        let cause = |routine| {
            LossCause::of_disconnect(format!("E\0\0\0\0C57P01\0R{routine}\0\0").as_bytes())
        };
        assert_eq!(cause("ProcessInterrupts"), LossCause::Shutdown);
        assert_eq!(cause("secure_read"), LossCause::Closed);
    }

    #[test]
    fn only_harmless_requests_are_resent() {
        use ResendDecision::*;
        let read = RequestFacts {
            is_harmless: true,
            is_aborted: false,
            calls_code: false,
            is_trivial: false,
            in_transaction: false,
            has_replied: false,
            was_resent: false,
            is_canceled: false,
            cause: LossCause::Abandoned,
        };
        let crashed = RequestFacts { cause: LossCause::Closed, ..read };
        for (facts, expected) in [
            (read, Resend),
            (RequestFacts { cause: LossCause::Shutdown, ..read }, Resend),
            (RequestFacts { is_trivial: true, ..crashed }, Resend),
            (crashed, Fail),
            (RequestFacts { calls_code: true, ..read }, Fail),
            (RequestFacts { has_replied: true, ..read }, Fail),
            (RequestFacts { was_resent: true, ..read }, Fail),
            (RequestFacts { is_canceled: true, ..read }, Fail),
            (RequestFacts { is_harmless: false, is_aborted: true, ..read }, Fail),
            (RequestFacts { is_harmless: false, ..read }, Unknown),
        ] {
            assert_eq!(decide_resend(facts), expected, "{facts:?}");
        }
    }

    #[test]
    fn a_bound_requires_an_unbroken_line_of_promotions() {
        let find = |promotions| XidBound::find(promotions, 1, 4).map(|b| (b.xid, b.is_direct));
        assert_eq!(find("4:1:700"), Some((700, true)));
        assert_eq!(find("4:2:900 quorate.promotion 4:2:900 2:1:700"), Some((700, false)));
        for broken in ["", "4:3:900 2:1:700", "2:1:700", "14:1:700", "4:4:700", "4:1:x", "4:1"] {
            assert_eq!(find(broken), None, "{broken}");
        }
    }

    #[test]
    fn a_commit_has_an_outcome_only_with_proof() {
        use CommitOutcome::*;
        let replayed = CommitFacts {
            xid: Some(699),
            may_write_at_commit: false,
            bound: Some(700),
            status: "committed",
            has_foreign_data: false,
        };
        let reused = CommitFacts { xid: Some(700), ..replayed };
        for (facts, expected) in [
            (replayed, Committed),
            (CommitFacts { has_foreign_data: true, ..replayed }, Committed),
            (reused, Aborted),
            (CommitFacts { status: "aborted", ..replayed }, Aborted),
            (CommitFacts { bound: None, status: "aborted", ..replayed }, Unknown),
            (CommitFacts { xid: None, ..replayed }, Aborted),
            (CommitFacts { status: "in progress", ..replayed }, Unknown),
            (CommitFacts { bound: None, ..replayed }, Unknown),
            (CommitFacts { has_foreign_data: true, ..reused }, Unknown),
            (CommitFacts { xid: None, may_write_at_commit: true, ..replayed }, Unknown),
        ] {
            assert_eq!(decide_commit(facts), expected, "{facts:?}");
        }
    }
}
