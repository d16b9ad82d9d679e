//! Prepared statements whose result types have changed since the client had them described.
//!
//! The old backend rejects such a statement, but a new one would prepare it again and send rows that
//! the client misreads. A migration therefore replaces it with one that fails when it is planned. The
//! server then handles its name, the rest of the batch and the transaction as it would have.

use quorate_pgwire::error_response::error_field;
use quorate_pgwire::protocol::field;

/// The fields of PostgreSQL's error for a statement whose result columns have changed. Drivers
/// recognize it by its routine, and prepare the statement again.
pub(crate) const RESULT_TYPE_CHANGED: &[u8] =
    b"SERROR\0VERROR\0C0A000\0Mcached plan must not change result type\0\
    Fplancache.c\0RRevalidateCachedQuery\0\0";

const PREFIX: &str = "WITH quorate_proxy_outdated AS (";
/// The value that the replacement fails to convert. The error quotes it in every language.
const MARKER: &str = "quorate_proxy: the result types of this statement have changed";

/// Returns the text that replaces `sql`, with the same parameters and result columns. The server
/// rejects it if `sql` cannot be a `WITH` query.
pub(super) fn replacement(sql: &str) -> String {
    let sql = sql.trim_end_matches(|c: char| c == ';' || c.is_ascii_whitespace());
    // A cast would not do, because a database can define its own.
    format!(
        "{PREFIX}{sql}\n) SELECT * FROM quorate_proxy_outdated \
         WHERE pg_catalog.boolin('{MARKER}')"
    )
}

pub(super) fn is_replacement(sql: &str) -> bool {
    sql.starts_with(PREFIX)
}

/// Checks whether the client must get [`RESULT_TYPE_CHANGED`] instead of this ErrorResponse.
pub(super) fn is_error_of_replacement(body: &[u8]) -> bool {
    error_field(body, field::CODE) == Some("22P02")
        && body.windows(MARKER.len()).any(|window| window == MARKER.as_bytes())
}
