//! Validation of request fields. All external input passes through here before it is used.

use std::time::Duration;

use quorate_domain::state::operation::{DEADLINE_MS_MAX, SCHEDULE_AHEAD_MS_MAX};
use quorate_domain::state::request_token::RequestToken;
use quorate_domain::{ClusterState, Rejection};
use quorate_types::{ClusterName, Epoch, MemberName, ParseError, WallMillis};

use crate::error::Error;

/// Maximum length in bytes of caller-supplied text that is stored.
const TEXT_BYTES_MAX: usize = 100;
/// Maximum time, in milliseconds, that an API call may wait for an operation to finish.
const WAIT_MAX_MS: u32 = 600_000;
const WAIT_DEFAULT_MS: u32 = 60_000;
const HEARTBEAT_MIN_MS: u32 = 500;
const HEARTBEAT_MAX_MS: u32 = 60_000;
const HEARTBEAT_DEFAULT_MS: u32 = 5_000;
const LOG_LINES_MAX: u32 = 20_000;
const LOG_LINES_DEFAULT: u32 = 100;

pub(super) fn field_error(field: &'static str, error: ParseError) -> Error {
    let problem = format!("invalid {}: expected {}", error.what, error.rule);
    Error::Field { field, value: error.value, problem }
}

/// Parses a cluster name.
pub(super) fn cluster(name: &str) -> Result<ClusterName, Error> {
    ClusterName::new(name).map_err(|e| field_error("cluster", e))
}

/// Parses an optional cluster name. `None` means all clusters.
pub(super) fn cluster_or_all(name: &str) -> Result<Option<ClusterName>, Error> {
    if name.is_empty() { Ok(None) } else { cluster(name).map(Some) }
}

/// Parses the optional target member of a switchover or failover. `None` means the best candidate.
pub(super) fn target(name: &str) -> Result<Option<MemberName>, Error> {
    if name.is_empty() {
        return Ok(None);
    }
    MemberName::new(name).map(Some).map_err(|e| field_error("target", e))
}

/// Parses a member name.
pub(super) fn member(name: &str) -> Result<MemberName, Error> {
    MemberName::new(name).map_err(|e| field_error("member", e))
}

/// Parses an optional member name. `None` means all members.
pub(super) fn member_or_all(name: &str) -> Result<Option<MemberName>, Error> {
    if name.is_empty() { Ok(None) } else { member(name).map(Some) }
}

/// Parses a future wall-clock time. Returns `None` if the field is unset.
pub(super) fn future_time(at_unix_ms: u64, now: WallMillis) -> Result<Option<WallMillis>, Error> {
    let bad = |problem: &str| {
        let (field, value) = ("at_unix_ms", at_unix_ms.to_string());
        Err(Error::Field { field, value, problem: problem.to_owned() })
    };
    match at_unix_ms {
        0 => Ok(None),
        at if at <= now.0 => bad("is in the past according to the Raft leader's clock"),
        at if at - now.0 > SCHEDULE_AHEAD_MS_MAX => bad("is more than a year in the future"),
        at => Ok(Some(WallMillis(at))),
    }
}

/// Refuses an API request that expects the cluster to be in another epoch than it is. An expected
/// epoch of 0 matches any.
pub(super) fn check_epoch(expected: u64, committed: &ClusterState) -> Result<(), Error> {
    let (expected, actual) = (Epoch(expected), committed.epoch);
    match expected == Epoch(0) || expected == actual {
        true => Ok(()),
        false => Err(Rejection::StaleEpoch { expected, actual }.into()),
    }
}

/// Refuses an API request whose `field` expects something other than the `actual` value.
pub(super) fn check_expected(
    field: &'static str,
    expected: Option<&str>,
    actual: &str,
) -> Result<(), Error> {
    let Some(expected) = expected.filter(|expected| *expected != actual) else { return Ok(()) };
    let problem = format!("it is {actual:?} by now; run the command again");
    Err(Error::Field { field, value: expected.to_owned(), problem })
}

/// Validates an operation's deadline in milliseconds. 0 selects the default of its kind.
pub(super) fn deadline(deadline_ms: u64) -> Result<u64, Error> {
    if deadline_ms <= DEADLINE_MS_MAX {
        return Ok(deadline_ms);
    }
    let problem = format!("must be at most {DEADLINE_MS_MAX} (one week)");
    Err(Error::Field { field: "deadline_ms", value: deadline_ms.to_string(), problem })
}

/// Validates the requester's name, which defaults to `api`.
pub(super) fn requested_by(text: &str) -> Result<String, Error> {
    if text.is_empty() { Ok("api".to_owned()) } else { printable("requested_by", text) }
}

/// Builds the idempotency token of a call, or `None` if it has no request ID. `request` must
/// contain every field that determines what is done.
pub(super) fn token(
    id: &str,
    call: &str,
    request: &impl prost::Message,
) -> Result<Option<RequestToken>, Error> {
    if id.is_empty() {
        return Ok(None);
    }
    // FNV-1a, which gives the same hash on every node.
    let bytes = call.bytes().chain(request.encode_to_vec());
    let mix = |hash: u64, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    let content = bytes.fold(0xcbf2_9ce4_8422_2325, mix);
    Ok(Some(RequestToken { id: printable("request_id", id)?, content }))
}

fn printable(field: &'static str, text: &str) -> Result<String, Error> {
    let bad = |problem: String| Err(Error::Field { field, value: text.to_owned(), problem });
    if text.len() > TEXT_BYTES_MAX {
        return bad(format!("must be at most {TEXT_BYTES_MAX} bytes long"));
    }
    if text.chars().any(char::is_control) {
        return bad("must not contain control characters".to_owned());
    }
    Ok(text.to_owned())
}

/// Refuses a list with more than `max` entries.
pub(super) fn check_count<T>(field: &'static str, list: &[T], max: usize) -> Result<(), Error> {
    if list.len() <= max {
        return Ok(());
    }
    let problem = format!("must have at most {max} entries");
    Err(Error::Field { field, value: list.len().to_string(), problem })
}

pub(super) fn bounded(
    field: &'static str,
    value: u32,
    default: u32,
    allowed: std::ops::RangeInclusive<u32>,
) -> Result<u32, Error> {
    match value {
        0 => Ok(default),
        v if allowed.contains(&v) => Ok(v),
        v => Err(Error::Field {
            field,
            value: v.to_string(),
            problem: format!("must be between {} and {}", allowed.start(), allowed.end()),
        }),
    }
}

/// Parses the time to wait for an operation to finish.
pub(super) fn wait(timeout_ms: u32) -> Result<Duration, Error> {
    let ms = bounded("timeout_ms", timeout_ms, WAIT_DEFAULT_MS, 1..=WAIT_MAX_MS)?;
    Ok(Duration::from_millis(ms.into()))
}

/// Parses the maximum interval between the messages of a watch.
pub(super) fn heartbeat(heartbeat_ms: u32) -> Result<Duration, Error> {
    let allowed = HEARTBEAT_MIN_MS..=HEARTBEAT_MAX_MS;
    let ms = bounded("heartbeat_ms", heartbeat_ms, HEARTBEAT_DEFAULT_MS, allowed)?;
    Ok(Duration::from_millis(ms.into()))
}

/// Validates the number of log lines that an API request asks for.
pub(super) fn log_lines(lines: u32) -> Result<usize, Error> {
    Ok(bounded("lines", lines, LOG_LINES_DEFAULT, 1..=LOG_LINES_MAX)? as usize)
}

/// Validates the number of history events that an API request asks for.
pub(super) fn limit(limit: u32) -> Result<usize, Error> {
    let max = u32::try_from(quorate_domain::state::HISTORY_MAX).unwrap_or(u32::MAX);
    Ok(bounded("limit", limit, max, 1..=max)? as usize)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bad_fields_are_named() {
        let named = |r: Result<(), Error>| match r {
            Err(Error::Field { field, .. }) => field,
            other => panic!("{other:?}"),
        };
        assert_eq!(named(cluster("").map(drop)), "cluster");
        assert_eq!(named(cluster_or_all("a'b").map(drop)), "cluster");
        assert_eq!(named(target("Ä").map(drop)), "target");
        assert_eq!(named(requested_by("a\nb").map(drop)), "requested_by");
        assert_eq!(named(requested_by(&"x".repeat(101)).map(drop)), "requested_by");
        assert_eq!(named(wait(600_001).map(drop)), "timeout_ms");
        assert_eq!(named(heartbeat(499).map(drop)), "heartbeat_ms");
        assert_eq!(named(limit(401).map(drop)), "limit");
        assert_eq!(named(log_lines(20_001).map(drop)), "lines");
    }

    #[test]
    fn omitted_fields_have_defaults() {
        assert_eq!(cluster_or_all("").unwrap(), None);
        assert_eq!(target("").unwrap(), None);
        assert_eq!(requested_by("").unwrap(), "api");
        assert_eq!(wait(0).unwrap(), Duration::from_secs(60));
        assert_eq!(heartbeat(0).unwrap(), Duration::from_secs(5));
        assert_eq!(limit(0).unwrap(), 400);
    }
}
