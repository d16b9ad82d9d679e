//! Converts the expected failover time and the standbys' replay backlogs.

use quorate_domain::member::replay::{ReplayCause, ReplayStatus};
use quorate_domain::state::live_status::LiveStatus;
use quorate_domain::status::forecast;
use quorate_pb::v1;

pub(crate) fn failover_forecast(live: &LiveStatus<'_>) -> Option<v1::FailoverForecast> {
    let forecast = forecast::failover_forecast(live)?;
    Some(v1::FailoverForecast {
        expected_ms: super::millis(forecast.expected),
        summary: forecast.to_string(),
        limited_by: forecast.limited_by.map(|(member, _)| member.to_string()).unwrap_or_default(),
    })
}

pub(super) fn replay_backlog(replay: &ReplayStatus) -> v1::ReplayBacklog {
    v1::ReplayBacklog {
        bytes: replay.backlog_bytes,
        bytes_per_second: replay.bytes_per_second,
        waiting_ms: replay.waiting_ms,
        expected_ms: replay.expected_ms(),
        cause: replay.cause.name().to_owned(),
        blocking_pid: match &replay.cause {
            ReplayCause::Query { session } => session.as_ref().map(|session| session.pid),
            _ => None,
        },
        summary: replay.to_string(),
    }
}
