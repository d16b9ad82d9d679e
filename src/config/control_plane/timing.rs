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
use quorate_domain::protocol::timing_change::TimingUpdate;
use quorate_domain::spec::KILL_MARGIN_MS_MIN;
use quorate_types::NodeId;

use crate::ConfigProblem;
use crate::parse::section::Section;

/// Default of `timing.report_ms`.
pub(super) const REPORT_MS: u64 = 500;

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
    /// Whether the file sets `heartbeat_ms`. If not, an idle leader uses a longer interval.
    pub is_heartbeat_set: bool,
    /// Minimum election timeout, in milliseconds.
    pub election_min_ms: u64,
    /// Maximum election timeout, in milliseconds.
    pub election_max_ms: u64,
    /// How long all clusters are stable before leadership leaves a primary's node, in milliseconds.
    pub transfer_delay_ms: u64,
}

/// Returns the worst-case time planned for replacing a lost leader: one split election, one
/// successful election, and two heartbeats for members to find the new leader.
pub(super) fn reelection_ms(raft: &RaftConfig) -> u64 {
    raft.election_max_ms.saturating_mul(2).saturating_add(raft.heartbeat_ms.saturating_mul(2))
}

/// Reads the `[raft]` section of the configuration file.
pub(crate) fn read_raft(mut s: Section, problems: &mut Vec<ConfigProblem>) -> Option<RaftConfig> {
    let join = s.flag("join", false);
    let node_id = s.number("node_id", 1..=i64::MAX as u64);
    let heartbeat_ms = s.number("heartbeat_ms", 10..=10_000);
    let raft = RaftConfig {
        join,
        node_id,
        heartbeat_ms: heartbeat_ms.unwrap_or(100),
        is_heartbeat_set: heartbeat_ms.is_some(),
        election_min_ms: s.number_or("election_min_ms", 50..=60_000, 500),
        election_max_ms: s.number_or("election_max_ms", 50..=60_000, 1000),
        transfer_delay_ms: s.number_or("transfer_delay_ms", 1000..=86_400_000, 5000),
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
    let timing = read_lease_options(&mut s).applied_to(&LeaseTiming::default());
    let report_ms = s.number_or("report_ms", 50..=60_000, REPORT_MS);
    let clean = s.is_clean();
    s.finish(problems);
    clean.then_some((timing, report_ms))
}

/// Reads the options of `[timing]` that belong to a cluster.
pub(super) fn read_lease_options(s: &mut Section) -> TimingUpdate {
    TimingUpdate {
        renew_ms: s.number("renew_ms", 20..=60_000),
        ttl_ms: s.number("ttl_ms", 500..=600_000),
        fence_margin_ms: s.number("fence_margin_ms", 1..=600_000),
        kill_margin_ms: s.number("kill_margin_ms", 1..=600_000),
        suspect_ms: s.number("suspect_ms", 50..=600_000),
        // At least 1000, because time daemons slew CLOCK_BOOTTIME by up to 500 ppm on either side.
        clock_error_ppm: s.number("clock_error_ppm", 1000..=100_000),
    }
}

/// Checks the constraints between the timing options. Each message shows its arithmetic.
pub(crate) fn check_timing(
    raft: &RaftConfig,
    timing: &LeaseTiming,
    report_ms: u64,
    problems: &mut Vec<ConfigProblem>,
) {
    check_elections(raft, timing, problems);
    check_margins(timing, report_ms, problems);
}

/// Checks that Raft elections succeed, and that a lease outlasts them.
fn check_elections(raft: &RaftConfig, timing: &LeaseTiming, problems: &mut Vec<ConfigProblem>) {
    let RaftConfig { heartbeat_ms, election_min_ms, election_max_ms, .. } = raft;
    let LeaseTiming { renew_ms, ttl_ms, fence_margin_ms, suspect_ms, .. } = timing;
    let stop_ms = ttl_ms.saturating_sub(*fence_margin_ms);
    let reelection_ms = reelection_ms(raft);
    let mut rule = rule_checker(problems);
    // Two lost heartbeats are noise; they must not depose a leader.
    let min_election_ms = heartbeat_ms.saturating_mul(3);
    rule(
        *election_min_ms >= min_election_ms,
        "raft.election_min_ms",
        election_min_ms,
        format!(
            "must be at least 3 * heartbeat_ms = 3 * {heartbeat_ms} = {min_election_ms} ms, or \
             two lost heartbeats would start a Raft election"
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
            "must be greater than election_min_ms = {election_min_ms}, or Raft elections would \
             keep ending in a split vote"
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
            "must be greater than 2 * renew_ms = 2 * {renew_ms} = {twice} ms, or one lost lease \
             renewal would start a failover"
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
            "must be at least 2 * election_max_ms + 2 * heartbeat_ms = 2 * {election_max_ms} + 2 \
             * {heartbeat_ms} = {reelection_ms} ms, or a Raft election with a split vote would \
             start a failover from a healthy primary"
        ),
        format!("raise it to {reelection_ms} or more, or lower raft.election_max_ms"),
    );
    rule(
        fence_margin_ms < ttl_ms,
        "timing.fence_margin_ms",
        fence_margin_ms,
        format!(
            "must be less than ttl_ms = {ttl_ms}, or the primary would be fenced as soon as it \
             gets its lease"
        ),
        "lower it, or raise timing.ttl_ms".to_owned(),
    );
    // The election rule from the lease holder's side: up to `renew_ms` has already passed since the
    // last renewal when the leader is lost.
    let need = reelection_ms.saturating_add(*renew_ms);
    rule(
        stop_ms >= need,
        "timing.ttl_ms",
        ttl_ms,
        format!(
            "ttl_ms - fence_margin_ms = {ttl_ms} - {fence_margin_ms} = {stop_ms} ms must be at \
             least renew_ms + 2 * election_max_ms + 2 * heartbeat_ms = {renew_ms} + 2 * \
             {election_max_ms} + 2 * {heartbeat_ms} = {need} ms, or a Raft election with a split \
             vote would fence a healthy primary"
        ),
        format!(
            "raise it to {} or more, or lower raft.election_max_ms",
            need.saturating_add(*fence_margin_ms)
        ),
    );
}

/// Returns a function that records a problem unless its first argument holds.
fn rule_checker(problems: &mut Vec<ConfigProblem>) -> impl FnMut(bool, &str, &u64, String, String) {
    |holds, key, value, problem, hint| {
        if !holds {
            problems.push(ConfigProblem::new(key, value, problem, hint));
        }
    }
}

/// Checks the order of the events within one lease.
fn check_margins(timing: &LeaseTiming, report_ms: u64, problems: &mut Vec<ConfigProblem>) {
    let LeaseTiming { renew_ms, ttl_ms, fence_margin_ms, kill_margin_ms, suspect_ms, .. } = timing;
    let stop_ms = ttl_ms.saturating_sub(*fence_margin_ms);
    let mut rule = rule_checker(problems);
    // Closing the epoch and sealing overlap with the lease's expiry. Closing later gains nothing
    // and delays every failover.
    rule(
        *suspect_ms < stop_ms,
        "timing.suspect_ms",
        suspect_ms,
        format!(
            "must be less than ttl_ms - fence_margin_ms = {ttl_ms} - {fence_margin_ms} = \
             {stop_ms} ms, or a failover would start only after the primary has fenced itself"
        ),
        format!("lower it below {stop_ms}, or raise timing.ttl_ms"),
    );
    rule(
        kill_margin_ms < fence_margin_ms,
        "timing.kill_margin_ms",
        kill_margin_ms,
        format!(
            "must be less than fence_margin_ms = {fence_margin_ms}, or the kernel would kill \
             PostgreSQL before the agent does"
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
            "must be at least {KILL_MARGIN_MS_MIN} ms, because PostgreSQL is killed at ttl_ms - \
             kill_margin_ms = {kill_ms} ms and must have exited when the lease expires at \
             {ttl_ms} ms (the next lease is granted at {failover_ms} ms)"
        ),
        format!(
            "raise it to {KILL_MARGIN_MS_MIN} or more, and keep timing.fence_margin_ms above it"
        ),
    );
    // The leader decides from member reports, so each member must report within `suspect_ms`.
    rule(
        report_ms < *suspect_ms,
        "timing.report_ms",
        &report_ms,
        format!(
            "must be less than suspect_ms = {suspect_ms}, or the Raft leader would act on stale \
             reports"
        ),
        format!("lower it to about {renew_ms}"),
    );
}
