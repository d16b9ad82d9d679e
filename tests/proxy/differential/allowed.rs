//! The complete list of differences between PostgreSQL and a pooled port. `rw_port` has none.
//!
//! 1. A custom setting that the session has changed locally under a computed name may later read as NULL
//!    instead of `''`. Programs never read such a setting.
//! 2. `lastval()` and `currval()` may fail with 55000 in a later transaction than the `nextval()`.
//!    They never return another client's value or an outdated one.
//! 3. The sequence of `setseed()` may end with the transaction. No other client continues it.
//! 4. ParameterStatus messages may differ if the parameters are equal at each ReadyForQuery.
//! 5. A statement is prepared again after its client has moved. If that fails, the error comes first: it replaces
//!    an error that Bind or EXECUTE would raise, the reply to Describe, and the rest of a query string.
//!    Preparing takes a snapshot, which fixes the isolation level of the transaction.
//!
//! Programs avoid the following, because no comparison is possible:
//!
//! 6. The backend's process ID, `pg_prepared_statements`, and `pg_is_in_recovery()` in a read-only transaction
//!    describe the current server connection.
//! 7. After a client has moved, a function or `DO` block does not see its prepared statements until it uses them.
//! 8. A `DO` block within a transaction may fail with 0A000 if it resets a setting of the startup message.
//! 9. Within a transaction, `temp_buffers` may be fixed by an earlier client's temporary table.

use quorate_pgwire::protocol::backend;

use crate::reply::Reply;
use crate::request::Request;
use crate::runner::Record;
use crate::step::Action;

/// A query that returns one value, to which one of the differences applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Probe {
    /// Difference 2. A function may turn the error into NULL.
    SequenceValue,
    /// Difference 3. The value is whether `random()` continues the seeded sequence.
    Seeded,
}

/// The value or the SQLSTATE of a probe.
fn outcome(replies: &[Reply]) -> Option<Result<Option<&str>, &str>> {
    replies.iter().find_map(|reply| match reply {
        Reply::Row(values) => Some(Ok(values.first()?.as_deref())),
        Reply::Error { code, .. } => Some(Err(code.as_str())),
        _ => None,
    })
}

/// Difference 5.
fn is_reparse_error(direct: &Reply, pooled: &Reply) -> bool {
    let (Reply::Error { code: direct, text }, Reply::Error { code: pooled, .. }) = (direct, pooled)
    else {
        return false;
    };
    let is_from_bind = direct == "08P01"
        || direct == "42P03"
        || text.contains(" parameter $1")
        || text.contains("wrong number of parameters");
    // The privilege on a schema is checked by Parse, and that on its table by Bind.
    (direct == "42501" && pooled == direct && text.contains("for table"))
        || is_from_bind && (pooled.starts_with("42") || pooled == "0A000" || pooled == "25P02")
}

/// Difference 5. PostgreSQL may describe a statement whose column or schema it could no longer use.
fn is_failed_describe(direct: &[Reply], pooled: &[Reply]) -> bool {
    let ([first, _, ready], [Reply::Error { code, .. }, last]) = (direct, pooled) else {
        return false;
    };
    first.is(backend::PARAMETER_DESCRIPTION)
        && ready == last
        && (code == "42703" || code == "42501")
}

/// Whether the replies of a pooled port are equal to PostgreSQL's apart from the list above.
pub fn equivalent(direct: &[Reply], pooled: &[Reply], probe: Option<Probe>) -> bool {
    let comparable = |replies: &[Reply]| {
        let mut replies = replies.to_vec();
        replies.retain(|reply| !matches!(reply, Reply::Parameter { .. }));
        replies.dedup_by(|next, previous| {
            let is_cut_short = previous.is(backend::PARAMETER_DESCRIPTION) && next.is_error();
            if is_cut_short {
                std::mem::swap(next, previous);
            }
            is_cut_short
        });
        replies
    };
    let (direct, pooled) = (comparable(direct), comparable(pooled));
    let excused = matches!(
        (probe, outcome(&direct), outcome(&pooled)),
        (Some(Probe::SequenceValue), Some(Ok(Some(_))), Some(Ok(None) | Err("55000")))
            | (Some(Probe::Seeded), Some(Ok(Some("t"))), Some(Ok(Some("f"))))
    );
    let is_equal =
        |(direct, pooled): (&Reply, &Reply)| direct == pooled || is_reparse_error(direct, pooled);
    (direct.len() == pooled.len() && direct.iter().zip(&pooled).all(is_equal))
        || is_failed_describe(&direct, &pooled)
        || (excused && direct.last() == pooled.last())
}

/// Difference 5, where it leaves the session in another state, so that the comparison has to end.
/// `records` ends with the step that has got the `pooled` replies.
pub fn ends_comparison(records: &[Record], pooled: &[Reply]) -> bool {
    let Some((current, earlier)) = records.split_last() else { return false };
    let Action::Exchange(requests, _) = &current.step.action else { return false };
    let executes = matches!(&requests[..], [Request::Query(sql)] if sql.contains("; EXECUTE "));
    let fails_early =
        matches!(pooled, [Reply::Error { .. }, _]) && current.replies.ends_with(pooled);
    let previous = earlier.iter().rfind(|record| record.step.client == current.step.client);
    let has_described = previous.is_some_and(|record| {
        matches!(&record.replies[..],
        [first, _, Reply::Ready { status: b'T', .. }] if first.is(backend::PARAMETER_DESCRIPTION))
    });
    let has_snapshot = |reply: &Reply| matches!(reply, Reply::Error { text, .. } if text.contains("before any query"));
    (executes && fails_early) || (has_described && pooled.iter().any(has_snapshot))
}
