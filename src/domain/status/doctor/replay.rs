//! Doctor check of lasting replay lag, and the hints for its causes.

use quorate_types::MemberName;

use super::{Diagnosis, DoctorInput};
use crate::duration::format_duration;
use crate::member::replay::{ReplayCause, ReplayStatus};
use crate::state::observation::MemberCondition;
use crate::status::forecast::failover_forecast;

/// Age of unreplayed WAL, and remaining replay time, from which lag is more than a busy moment.
const LAG_MS_MAX: u64 = 5000;
/// A smaller backlog that waits for seconds shows only that the host was short of CPU.
const BACKLOG_BYTES_MIN: u64 = 1 << 20;
/// Age of unreplayed WAL from which a backlog of any size is reported.
const STUCK_MS: u64 = 30_000;

fn is_lasting(replay: &ReplayStatus) -> bool {
    let is_slow = replay.expected_ms() >= LAG_MS_MAX
        && (replay.backlog_bytes >= BACKLOG_BYTES_MIN || replay.waiting_ms >= STUCK_MS);
    replay.waiting_ms >= LAG_MS_MAX
        && (is_slow || matches!(replay.cause, ReplayCause::Query { .. }))
}

pub(super) fn lag(input: &DoctorInput<'_>, findings: &mut Vec<Diagnosis>) {
    for (name, _) in input.state.members.iter().filter(|(_, member)| member.tags.delay_ms == 0) {
        let Some(replay) = status(input, name).filter(|replay| is_lasting(replay)) else {
            continue;
        };
        let mut message = format!("{name} has {replay}");
        if let Some(forecast) = failover_forecast(&input.live_status()) {
            message += &format!("; expected failover time: {}", format_duration(forecast.expected));
        }
        let finding = Diagnosis::warning("member.replay", message, hint(name, replay));
        findings.push(finding.for_member(name, input.state));
    }
}

pub(super) fn status<'a>(input: &DoctorInput<'a>, name: &MemberName) -> Option<&'a ReplayStatus> {
    input.report_of(name)?.report.replay.as_ref()
}

/// Returns the backlog that keeps a standby from streaming: PostgreSQL starts a WAL receiver only
/// after it has replayed all local WAL.
pub(super) fn before_streaming<'a>(
    input: &DoctorInput<'a>,
    name: &MemberName,
) -> Option<&'a ReplayStatus> {
    let has_no_receiver = match &input.report_of(name)?.report.condition {
        MemberCondition::Standby(view) => view.streaming.is_none(),
        other => *other == MemberCondition::Starting,
    };
    status(input, name)
        .filter(|_| has_no_receiver && !input.live_status().is_streaming_or_reconnecting(name))
}

pub(super) fn hint(name: &MemberName, replay: &ReplayStatus) -> String {
    match &replay.cause {
        ReplayCause::Query { session: Some(session) } => format!(
            "see the query in pg_stat_activity on {name}; terminate it with `SELECT \
             pg_terminate_backend({})`, or lower max_standby_streaming_delay",
            session.pid
        ),
        ReplayCause::Query { session: None } => format!(
            "look for a long transaction in pg_stat_activity on {name}, or lower \
             max_standby_streaming_delay"
        ),
        ReplayCause::Paused => format!("run `SELECT pg_wal_replay_resume()` on {name}"),
        ReplayCause::Delay => format!("wait for {name} to replay its delayed WAL"),
        ReplayCause::Disk => format!(
            "wait for {name} to replay its WAL; check the disks of its data directory and pg_wal \
             with `iostat -x`"
        ),
        ReplayCause::Cpu | ReplayCause::Unknown => format!(
            "wait for {name} to replay its WAL; check its CPU load, or slow down bulk writes"
        ),
    }
}
