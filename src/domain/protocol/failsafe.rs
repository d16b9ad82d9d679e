//! Failsafe mode: how a primary keeps running while no controller responds.
//!
//! A primary whose lease renewals go unanswered asks other members not to take part in a failover
//! for the length of a lease. The lease is extended only if a [`PromiseQuorum`] promises: W of the N
//! synchronous standbys, or every peer (the other members of its epoch). A primary that may have
//! extended its lease this way, and is not proven to have stopped, is replaced only once a member of
//! every such quorum joins the failover, which shows that its promise has lapsed.
//! `docs/design/leases.md` has the proof.
//!
//! Failsafe applies only to unreachable controllers. A controller that refuses a renewal ends
//! failsafe mode, and the mode never makes a member primary.

mod quorum;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_types::{BootTime, ClusterName, Epoch, GuardId, Lsn, MemberName};
use serde::{Deserialize, Serialize};

use crate::mutant::{self, Mutant};
use crate::protocol::lease::{HolderLease, LeaseTiming};
use crate::state::feature_level::FeatureLevel;
use crate::state::observation::SealedState;
use crate::state::{ClusterState, Tenure, TenureStage};

pub use quorum::{FailsafeRule, PromiseQuorum};

/// Delay before a primary that cannot reach a controller retries asking its peers to promise not to
/// fail over.
pub const RETRY_BACKOFF: Duration = Duration::from_millis(200);
/// Maximum lease TTL for which a peer promises a primary not to take part in a failover, in
/// milliseconds: one day.
pub const TTL_MS_MAX: u64 = 86_400_000;
/// Exclusive upper limit on the clock rate error that a peer accepts in a primary's request not to
/// fail over, in parts per million.
const CLOCK_ERROR_PPM_MAX: u64 = 500_000;

/// A primary's request, in failsafe mode, that a peer promise not to take part in a failover for
/// `ttl_ms`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PromiseRequest {
    pub cluster: ClusterName,
    /// The member that the primary asks to promise not to take part in a failover.
    pub peer: MemberName,
    /// The primary that asks a peer to promise not to take part in a failover.
    pub holder: MemberName,
    /// The primary's epoch.
    pub epoch: Epoch,
    /// ID of the fencing process (guard) under which the requesting primary runs.
    pub guard: GuardId,
    /// Lease TTL in milliseconds on the primary's clock, counted from before the request was sent.
    pub ttl_ms: u64,
    /// The configured bound on clock rate error, in parts per million.
    pub clock_error_ppm: u64,
    /// The primary's latest known LSN, sent to its peers because no controller learns it while none
    /// is reachable. A failover measures `max_lag_bytes` from it.
    #[serde(default)]
    pub end: Option<Lsn>,
}

impl PromiseRequest {
    /// Returns how long, by its own clock, a peer must stay out of failovers after accepting this
    /// request. This outlasts the primary's lease on any other clock.
    pub fn window(&self) -> Duration {
        let (ttl_ms, clock_error_ppm) = (self.ttl_ms, self.clock_error_ppm);
        LeaseTiming { ttl_ms, clock_error_ppm, ..LeaseTiming::default() }.failover_wait()
    }
}

/// Reason why a peer refuses a primary's failsafe request not to take part in a failover.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum PromiseDenial {
    /// The member that was asked not to fail over is not on this node, or is still starting.
    #[error("{peer} is not on this node or is still starting")]
    NotHere { peer: MemberName },
    /// The peer refuses to support the primary because it has already joined a failover to a later
    /// epoch.
    #[error("it has stopped streaming for a failover to timeline {promised}")]
    Promised { promised: Epoch },
    /// The peer that was asked not to fail over is itself a primary, or is becoming one.
    #[error("it is a primary itself")]
    Leads,
    /// The peer refuses to support the requesting primary because it knows that the control plane
    /// has deposed it.
    #[error("timeline {epoch} has ended")]
    Closed { epoch: Epoch },
    /// The peer refuses to support the requesting primary because it knows of a different epoch,
    /// primary or fencing process (guard).
    #[error("it knows timeline {known}, which does not match the requesting primary")]
    Another {
        /// Highest epoch known to the peer.
        known: Epoch,
    },
    /// The peer refuses to support the requesting primary because it cannot verify it: the peer was
    /// restarted, has no replicated state yet, and has not been a standby of that primary's epoch.
    #[error("it does not know timeline {epoch} yet")]
    Unknown { epoch: Epoch },
    /// The lease TTL or the clock error in the primary's request not to fail over is out of range.
    #[error("a lease of {ttl_ms} ms with a clock error of {clock_error_ppm} ppm is out of range")]
    BadTimes { ttl_ms: u64, clock_error_ppm: u64 },
}

/// Decides whether a peer promises a primary that cannot reach a controller not to take part in a
/// failover. `promised` is the lowest epoch that the peer still accepts, as durably recorded, and
/// `is_primary` whether it is primary in any epoch of the cluster. `state` is the latest state that
/// it knows; `None` after a restart.
///
/// Safety depends only on the check of `promised`, together with [`Abstention`]. The other checks
/// keep a peer from helping a primary whose epoch is known to be over.
///
/// # Errors
/// Returns the reason for the refusal.
pub fn check_request(
    request: &PromiseRequest,
    promised: Epoch,
    is_primary: bool,
    state: Option<&ClusterState>,
) -> Result<(), PromiseDenial> {
    let PromiseRequest { epoch, ttl_ms, clock_error_ppm, .. } = request;
    let (epoch, ttl_ms, clock_error_ppm) = (*epoch, *ttl_ms, *clock_error_ppm);
    if promised > epoch {
        return Err(PromiseDenial::Promised { promised });
    }
    if is_primary {
        return Err(PromiseDenial::Leads);
    }
    if ttl_ms == 0 || ttl_ms > TTL_MS_MAX || clock_error_ppm >= CLOCK_ERROR_PPM_MAX {
        return Err(PromiseDenial::BadTimes { ttl_ms, clock_error_ppm });
    }
    let Some(state) = state else {
        // A standby has promised the epoch that it follows, unless its record was lost.
        return if promised == epoch { Ok(()) } else { Err(PromiseDenial::Unknown { epoch }) };
    };
    let tenure = state
        .tenure
        .as_ref()
        .filter(|t| t.epoch == epoch && t.member == request.holder && t.guard == request.guard);
    match tenure {
        None => Err(PromiseDenial::Another { known: state.epoch }),
        Some(t) if t.closed.is_some() => Err(PromiseDenial::Closed { epoch }),
        Some(_) => Ok(()),
    }
}

/// Period during which a member takes no part in a failover, as promised to a primary in failsafe
/// mode: it neither reports the end of its WAL nor accepts the primary role. Kept only in memory,
/// so a restarted agent abstains as if it had just promised.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Abstention {
    started: BootTime,
    until: BootTime,
}

impl Abstention {
    /// Creates the period of abstaining from failovers for an agent that started at `started` and
    /// has made no failsafe promise since.
    pub fn new(started: BootTime) -> Self {
        Self { started, until: BootTime::default() }
    }

    /// Records a failsafe promise not to take part in a failover. `now` must be read after the
    /// primary's request arrived.
    pub fn promise(&mut self, request: &PromiseRequest, now: BootTime) {
        self.until = self.until.max(now.plus(request.window()));
    }

    /// Returns until when the member abstains from failovers, given the latest known replicated
    /// state. Without a state, the member abstains indefinitely: it cannot rule out a failsafe
    /// promise from before its restart.
    pub fn until(&self, state: Option<&ClusterState>) -> BootTime {
        // A forgotten promise matters only if the primary may have asked for one, and may still run.
        let failsafe = |state: &ClusterState| {
            state.tenure.as_ref().is_some_and(|t| {
                let was_active = matches!(t.stage, TenureStage::Active { .. });
                t.failsafe && !t.stopped && (was_active || state.verify.is_some())
            })
        };
        match state {
            None => BootTime::from_nanos(u64::MAX),
            Some(_) if mutant::without(Mutant::PromiseNotKept) => BootTime::default(),
            Some(state) if failsafe(state) && !mutant::without(Mutant::PromiseForgotten) => {
                let timing = match mutant::without(Mutant::AbstainsByNewTiming) {
                    true => &state.spec.timing,
                    false => state.timing_bound(),
                };
                self.until.max(self.started.plus(timing.failover_wait()))
            }
            Some(_) => self.until,
        }
    }
}

/// Returns the primary's term (tenure) whose lease `member` may extend through its peers' promises
/// not to fail over, given the latest state that it knows. The member must be its primary, open for
/// writes and not deposed, and failsafe must have been enabled when it was chosen.
pub fn extendable_tenure<'a>(
    state: &'a ClusterState,
    member: &MemberName,
    epoch: Epoch,
    guard: &GuardId,
) -> Option<&'a Tenure> {
    state.open_tenure().filter(|t| {
        t.failsafe
            && PromiseQuorum::for_round(state, t).is_some()
            && t.epoch == epoch
            && t.member == *member
            && t.guard == *guard
            && matches!(t.stage, TenureStage::Active { .. })
    })
}

/// Returns when a primary that cannot reach a controller next asks its peers to promise not to fail
/// over. The first round starts after half a lease without a renewal, which is longer than a Raft
/// election takes. While the peers extend the lease, rounds follow at the renewal interval.
pub fn next_request_time(lease: &HolderLease, extended: bool, timing: &LeaseTiming) -> BootTime {
    let after = match extended {
        true => timing.renew_interval(),
        false => Duration::from_millis(timing.ttl_ms / 2),
    };
    let sent = lease.sent(timing);
    let length = lease.stop_at.since(sent);
    match length < timing.write_window() {
        // The lease dates from a shorter timing, and might expire before `after`.
        true => sent.plus(after.min(length / 2)),
        false => lease.implied_start(timing).plus(after),
    }
}

/// Members that take part in a failover, each with the lowest epoch whose WAL it still accepts.
pub type Witnesses = BTreeMap<MemberName, Epoch>;

/// Returns all members that take part in a failover, each with the lowest epoch that it still
/// accepts: those whose data counts in the failover, and those whose data does not because they are
/// not promotable or are a clone that has not caught up.
pub fn sealed_promises(evidence: &[SealedState], witnesses: &Witnesses) -> Witnesses {
    let mut all = witnesses.clone();
    all.extend(evidence.iter().map(|s| (s.member.clone(), s.promised)));
    all
}

/// Whether these participants of a failover show that the deposed primary can no longer extend its
/// lease through promises not to fail over: every quorum includes a member whose promise has lapsed
/// and that will not promise again. It is also enough that the old primary itself takes part in the
/// failover.
pub fn is_lapsed(state: &ClusterState, tenure: &Tenure, promises: &Witnesses) -> bool {
    if !tenure.failsafe {
        return true;
    }
    let is_witness = |m: &MemberName| promises.get(m).is_some_and(|epoch| *epoch > tenure.epoch);
    // After a manual recovery, the only evidence may be the operator's statement that they are all
    // permanently lost.
    let lost = |m: &MemberName| state.verify.as_ref().is_some_and(|v| v.lost.contains(m));
    let is_participant = |m: &MemberName| {
        tenure.peers.contains(m) || *m == tenure.member || mutant::without(Mutant::AnyMemberIsPeer)
    };
    let lacks_a_peer = promises.keys().any(|m| is_witness(m) && is_participant(m))
        || tenure.peers.iter().chain([&tenure.member]).all(lost);
    match tenure.failsafe_rule {
        FailsafeRule::AllPeers => lacks_a_peer,
        FailsafeRule::SyncQuorum if quorum::is_in_doubt(state, tenure) => {
            lacks_a_peer && !quorum::leaves_unknown_pair(state, is_witness)
        }
        FailsafeRule::SyncQuorum => quorum::blocks_every_round(state, tenure, is_witness),
        FailsafeRule::Waived => true,
    }
}

/// Returns the members besides the holder whose seals can count in [`is_lapsed`].
pub fn possible_witnesses(state: &ClusterState, tenure: &Tenure) -> BTreeSet<MemberName> {
    let mut members = tenure.peers.clone();
    if tenure.failsafe_rule == FailsafeRule::SyncQuorum {
        match quorum::is_in_doubt(state, tenure) {
            true => members.extend(state.members.keys().cloned()),
            false => members.extend(state.syncs.iter().flat_map(|c| c.members.iter().cloned())),
        }
        members.remove(&tenure.member);
    }
    members
}

impl Tenure {
    /// Whether every failover without a proven stop needs a peer as its failsafe witness.
    pub fn needs_peer_witness(&self) -> bool {
        self.failsafe && self.failsafe_rule.is_all_peers()
    }
}

/// Whether removing the members in `gone` leaves no peer that could confirm that the primary has
/// stopped extending its lease without controllers (failsafe mode). No failover would then be
/// possible after a permanent loss of the primary.
pub fn leaves_no_peer(tenure: &Tenure, gone: &BTreeSet<&MemberName>) -> bool {
    tenure.needs_peer_witness() && tenure.peers.iter().all(|peer| gone.contains(peer))
}

/// After a control plane recovery, assumes that the current primary may use failsafe mode, because
/// the recovered cluster state may be stale. The primary of a later, unknown epoch may have
/// extended its lease through its peers' promises. Every peer of this epoch is also a peer of that
/// one, or its primary.
pub fn assume_failsafe(state: &mut ClusterState, level: FeatureLevel) {
    let Some(tenure) = &mut state.tenure else { return };
    if tenure.peers.is_empty() {
        // The state predates the recording of peers.
        tenure.peers = state.members.keys().filter(|m| **m != tenure.member).cloned().collect();
    }
    tenure.failsafe = true;
    // The operator's statement about a closed epoch says nothing about a later one.
    tenure.failsafe_rule = match tenure.failsafe_rule {
        FailsafeRule::AllPeers => FailsafeRule::for_grant(&state.spec, level),
        FailsafeRule::SyncQuorum | FailsafeRule::Waived => FailsafeRule::SyncQuorum,
    };
}

#[cfg(test)]
mod tests;
