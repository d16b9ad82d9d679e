//! Raft and lease timing options, and the constraints between them.
//!
//! The timeline after the last acknowledged lease renewal, which was sent at `s`:
//!
//! ```text
//! s     s+renew          s+suspect   s+ttl-fence_margin  s+ttl-kill_margin   s+ttl*(1+rho)/(1-rho)
//! |-------|-----------------|----------------|-------------------|---------------------|
//! sent    next one sent     leader closes    agent kills         kernel kills all      next grant
//! ```

use quorate_domain::protocol::lease::LeaseTiming;
use quorate_domain::spec::KILL_MARGIN_MS_MIN;
use quorate_types::NodeId;

use crate::ConfigProblem;
use crate::parse::section::Section;

/// Section `[raft]`: this node's Raft ID, and the heartbeat and election timing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaftConfig {
    /// Raft ID of this node's controller; `None` if the node is not a controller.
    pub node_id: Option<NodeId>,
    /// Whether this node was added to an existing group. With an empty store it then joins, and
    /// never bootstraps a new group.
    pub join: bool,
    /// Interval between heartbeats of the Raft leader, in milliseconds.
    pub heartbeat_ms: u64,
    /// Minimum election timeout, in milliseconds.
    pub election_min_ms: u64,
    /// Maximum election timeout, in milliseconds.
    pub election_max_ms: u64,
}

/// Returns the worst-case time planned for replacing a lost leader: one split election, one
/// successful election, and two heartbeats for members to find the new leader.
fn reelection_ms(raft: &RaftConfig) -> u64 {
    raft.election_max_ms.saturating_mul(2).saturating_add(raft.heartbeat_ms.saturating_mul(2))
}

/// Reads the `[raft]` section of the configuration file.
pub(crate) fn read_raft(mut s: Section, problems: &mut Vec<ConfigProblem>) -> Option<RaftConfig> {
    let raft = RaftConfig {
        join: s.flag("join", false),
        node_id: s.number("node_id", 1..=i64::MAX as u64),
        heartbeat_ms: s.number_or("heartbeat_ms", 10..=10_000, 100),
        election_min_ms: s.number_or("election_min_ms", 50..=60_000, 500),
        election_max_ms: s.number_or("election_max_ms", 50..=60_000, 1000),
    };
    let clean = s.is_clean();
    s.finish(problems);
    clean.then_some(raft)
}

/// Reads `[timing]`: the lease timing, and the members' report interval in milliseconds.
pub(crate) fn read_timing(
    mut s: Section,
    problems: &mut Vec<ConfigProblem>,
) -> Option<(LeaseTiming, u64)> {
    let timing = LeaseTiming {
        renew_ms: s.number_or("renew_ms", 20..=60_000, 500),
        ttl_ms: s.number_or("ttl_ms", 500..=600_000, 3000),
        fence_margin_ms: s.number_or("fence_margin_ms", 1..=600_000, 300),
        kill_margin_ms: s.number_or("kill_margin_ms", 1..=600_000, 200),
        suspect_ms: s.number_or("suspect_ms", 50..=600_000, 2200),
        // At least 1000, because time daemons slew CLOCK_BOOTTIME by up to 500 ppm on either side.
        clock_error_ppm: s.number_or("clock_error_ppm", 1000..=100_000, 10_000),
    };
    let report_ms = s.number_or("report_ms", 50..=60_000, 500);
    let clean = s.is_clean();
    s.finish(problems);
    clean.then_some((timing, report_ms))
}

/// Checks the constraints between the timing options. Each message shows its arithmetic.
pub(crate) fn check_timing(
    raft: &RaftConfig,
    timing: &LeaseTiming,
    report_ms: u64,
    problems: &mut Vec<ConfigProblem>,
) {
    let RaftConfig { heartbeat_ms, election_min_ms, election_max_ms, .. } = raft;
    let LeaseTiming { renew_ms, ttl_ms, fence_margin_ms, kill_margin_ms, suspect_ms, .. } = timing;
    let stop_ms = ttl_ms.saturating_sub(*fence_margin_ms);
    let reelection_ms = reelection_ms(raft);
    let mut rule = |holds: bool, key: &str, value: &u64, problem: String, hint: String| {
        if !holds {
            problems.push(ConfigProblem::new(key, value, problem, hint));
        }
    };

    // Two lost heartbeats are noise; they must not depose a leader.
    let min_election_ms = heartbeat_ms.saturating_mul(3);
    rule(
        *election_min_ms >= min_election_ms,
        "raft.election_min_ms",
        election_min_ms,
        format!(
            "is below 3 * heartbeat_ms = 3 * {heartbeat_ms} = {min_election_ms} ms: two lost heartbeats would start an election"
        ),
        format!("raise it to {min_election_ms} or more, or lower raft.heartbeat_ms"),
    );
    // Election timeouts are drawn between the two bounds. Without a spread, candidates split the
    // vote repeatedly.
    rule(
        election_max_ms > election_min_ms,
        "raft.election_max_ms",
        election_max_ms,
        format!(
            "is not above election_min_ms = {election_min_ms}: candidates would split the vote again and again"
        ),
        format!("raise it to about {}", election_min_ms.saturating_mul(2)),
    );
    // One lost renewal is noise.
    let twice = renew_ms.saturating_mul(2);
    rule(
        *suspect_ms > twice,
        "timing.suspect_ms",
        suspect_ms,
        format!(
            "is not above 2 * renew_ms = 2 * {renew_ms} = {twice} ms: one lost renewal would close the epoch"
        ),
        format!("raise it above {twice}, or lower timing.renew_ms"),
    );
    // No renewal is acknowledged during a Raft election, which does not mean that the primary is
    // dead.
    rule(
        *suspect_ms >= reelection_ms,
        "timing.suspect_ms",
        suspect_ms,
        format!(
            "is below 2 * election_max_ms + 2 * heartbeat_ms = 2 * {election_max_ms} + 2 * {heartbeat_ms} = {reelection_ms} ms: a Raft election with a split vote would close the epoch of a healthy primary"
        ),
        format!("raise it to {reelection_ms} or more, or lower raft.election_max_ms"),
    );
    rule(
        fence_margin_ms < ttl_ms,
        "timing.fence_margin_ms",
        fence_margin_ms,
        format!("is not below ttl_ms = {ttl_ms}: a lease would end before it begins"),
        format!("lower it below {ttl_ms}"),
    );
    // The election rule from the lease holder's side: up to `renew_ms` has already passed since the
    // last renewal when the leader is lost.
    let need = reelection_ms.saturating_add(*renew_ms);
    rule(
        stop_ms >= need,
        "timing.ttl_ms",
        ttl_ms,
        format!(
            "the end at ttl_ms - fence_margin_ms = {ttl_ms} - {fence_margin_ms} = {stop_ms} ms comes before renew_ms + 2 * election_max_ms + 2 * heartbeat_ms = {renew_ms} + 2 * {election_max_ms} + 2 * {heartbeat_ms} = {need} ms: a Raft election with a split vote would stop a healthy primary"
        ),
        format!(
            "raise it to {} or more, or lower raft.election_max_ms",
            need.saturating_add(*fence_margin_ms)
        ),
    );
    // Closing the epoch and sealing overlap with the lease's expiry. Closing later gains nothing
    // and delays every failover.
    rule(
        *suspect_ms < stop_ms,
        "timing.suspect_ms",
        suspect_ms,
        format!(
            "is not below ttl_ms - fence_margin_ms = {ttl_ms} - {fence_margin_ms} = {stop_ms} ms: the epoch would be closed only after the primary has stopped by itself"
        ),
        format!("lower it below {stop_ms}, or raise timing.ttl_ms"),
    );
    rule(
        kill_margin_ms < fence_margin_ms,
        "timing.kill_margin_ms",
        kill_margin_ms,
        format!(
            "is not below fence_margin_ms = {fence_margin_ms}: the kernel would kill before the agent does"
        ),
        format!("lower it below {fence_margin_ms}, or raise timing.fence_margin_ms"),
    );
    // `failover_wait` accounts for clock drift; this margin is for the kill itself.
    let failover_ms = timing.failover_wait().as_micros().div_ceil(1000);
    let kill_ms = ttl_ms.saturating_sub(*kill_margin_ms);
    rule(
        *kill_margin_ms >= KILL_MARGIN_MS_MIN,
        "timing.kill_margin_ms",
        kill_margin_ms,
        format!(
            "is below {KILL_MARGIN_MS_MIN} ms: the kill at ttl_ms - kill_margin_ms = {kill_ms} ms must have ended before the lease does at {ttl_ms} ms (the next grant comes at {failover_ms} ms)"
        ),
        format!("raise it to {KILL_MARGIN_MS_MIN} or more, and timing.fence_margin_ms above it"),
    );
    // The leader decides from member reports, so each member must report within `suspect_ms`.
    rule(
        report_ms < *suspect_ms,
        "timing.report_ms",
        &report_ms,
        format!("is not below suspect_ms = {suspect_ms}: the leader would judge by stale reports"),
        format!("lower it to about {renew_ms}"),
    );
}
