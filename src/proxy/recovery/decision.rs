//! The decisions about an interrupted request, as pure functions.

use quorate_pgwire::error_response::error_field;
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
    /// Whether it plans and runs no statement other than `BEGIN`.
    pub(super) is_trivial: bool,
    /// Whether it continues a transaction block.
    pub(super) in_transaction: bool,
    pub(super) has_replied: bool,
    pub(super) was_resent: bool,
    pub(super) is_canceled: bool,
    pub(super) cause: LossCause,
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

/// Returns the transaction ID that is above all surviving commits of `old_epoch`, and not above any
/// that `epoch` assigns. `promotion` is the setting `quorate.promotion`: `epoch:parent:bound`.
pub(super) fn xid_bound(promotion: &str, old_epoch: u64, epoch: u64) -> Option<u64> {
    promotion.strip_prefix(&format!("{epoch}:{old_epoch}:"))?.parse().ok()
}

/// The evidence about a commit that was sent, once the next primary has passed its barrier.
#[derive(Debug, Clone, Copy)]
pub(super) struct CommitFacts<'a> {
    /// The transaction's ID just before the commit; `None` if it had written nothing.
    pub(super) xid: Option<u64>,
    /// Whether the commit itself may have assigned one, as for `NOTIFY` or a cursor `WITH HOLD`.
    pub(super) may_write_at_commit: bool,
    /// See [`xid_bound`].
    pub(super) bound: Option<u64>,
    /// The result of `pg_xact_status` on the new primary.
    pub(super) status: &'a str,
    /// Whether the transaction may have had a part on a foreign server, which commits first.
    pub(super) has_foreign_tables: bool,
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
        (_, Some(_)) if facts.status == "committed" => return CommitOutcome::Committed,
        // Whichever transaction has the ID now, this one has not survived.
        _ => facts.status == "aborted",
    };
    match is_aborted && !facts.has_foreign_tables {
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
    fn the_bound_applies_only_to_the_parent_epoch() {
        assert_eq!(xid_bound("3:1:700", 1, 3), Some(700));
        for promotion in ["", "3:2:900", "2:1:700", "4:1:700", "3:3:700", "3:1:x", "3:1"] {
            assert_eq!(xid_bound(promotion, 1, 3), None, "{promotion}");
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
            has_foreign_tables: false,
        };
        let reused = CommitFacts { xid: Some(700), ..replayed };
        for (facts, expected) in [
            (replayed, Committed),
            (CommitFacts { has_foreign_tables: true, ..replayed }, Committed),
            (reused, Aborted),
            (CommitFacts { status: "aborted", ..replayed }, Aborted),
            (CommitFacts { bound: None, status: "aborted", ..replayed }, Aborted),
            (CommitFacts { xid: None, ..replayed }, Aborted),
            (CommitFacts { status: "in progress", ..replayed }, Unknown),
            (CommitFacts { bound: None, ..replayed }, Unknown),
            (CommitFacts { has_foreign_tables: true, ..reused }, Unknown),
            (CommitFacts { xid: None, may_write_at_commit: true, ..replayed }, Unknown),
        ] {
            assert_eq!(decide_commit(facts), expected, "{facts:?}");
        }
    }
}
