//! Raises the feature level once all nodes support a higher one.
//!
//! All members of the Raft group, including learners, and the agents of all cluster members must
//! confirm that they support the new level; a node that does not respond blocks the raise. This
//! runs in the task that changes the Raft membership, so that no older controller can join between
//! the check and the command. After the raise, no older controller is admitted.

use std::time::Duration;

use quorate_domain::state::feature_level::FeatureLevel;
use quorate_domain::state::nodes::MembershipStep;
use quorate_host::clock::Clock;
use quorate_raft::{AppliedState, Peer};
use quorate_types::BootTime;
use tracing::{info, warn};

use crate::{Consensus, LeaderMemory};

/// Interval between attempts to raise the feature level, while this node supports more than is in use.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// [`CHECK_INTERVAL`] while a cluster is being created. Its first epoch keeps the failsafe rule of
/// the level at which it is granted, and its standbys reconnect if the level rises later.
const BOOTSTRAP_CHECK_INTERVAL: Duration = Duration::from_millis(250);
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(3);

/// The Raft leader's state between attempts to raise the feature level.
#[derive(Debug, Default)]
pub(super) struct LevelRaiser {
    checked_at: Option<BootTime>,
    /// The highest feature level proposed to Raft so far. The proposal may be committed at any
    /// time.
    proposed: FeatureLevel,
    /// The last logged reason why newer features could not be enabled across the control plane.
    wait_reason: String,
}

impl LevelRaiser {
    /// Enables newer features, by raising the control plane's feature level, if all nodes support
    /// them. `anchor` identifies the Raft term and membership under which this attempt started.
    pub(super) async fn try_raise<R: Consensus>(
        &mut self,
        raft: &R,
        memory: &LeaderMemory,
        clock: &impl Clock,
        anchor: R::Anchor,
    ) {
        let applied = raft.applied().get();
        let Some(level) = level_in_use(&applied, R::term(anchor)) else { return };
        let now = clock.now();
        let checked_within = |interval| self.checked_at.is_some_and(|at| now.since(at) < interval);
        if level >= raft.level() || checked_within(BOOTSTRAP_CHECK_INTERVAL) {
            return;
        }
        let is_creating = applied.state.clusters.values().any(|c| c.tenure.is_none());
        if !is_creating && checked_within(CHECK_INTERVAL) {
            return;
        }
        self.checked_at = Some(now);
        let common = match memory.common_agent_level(&applied.state, now) {
            Ok(by_agents) => common_level(raft).await.map(|common| common.min(by_agents)),
            Err(why) => Err(why),
        };
        match common {
            Ok(to) if to > level && raft.group().map(|(_, now)| now) == Some(anchor) => {
                self.proposed = self.proposed.max(to);
                match raft.raise_level(to, PROPOSE_TIMEOUT).await {
                    Ok(_) => info!(%to, "raised the feature level, which all nodes now support"),
                    Err(error) => warn!(%to, %error, "could not raise the feature level"),
                }
            }
            Ok(to) if to > level => {}
            Ok(_) => self.log_wait_reason("a node runs an older version".to_owned(), level),
            Err(why) => self.log_wait_reason(why, level),
        }
    }

    fn log_wait_reason(&mut self, why: String, level: FeatureLevel) {
        if self.wait_reason != why {
            info!(%level, why, "new features are not enabled yet");
            self.wait_reason = why;
        }
    }

    /// Checks whether a step of a Raft membership change may be taken: a node may join only if it
    /// supports the features in use.
    pub(super) async fn check_admission<R: Consensus>(
        &self,
        raft: &R,
        step: MembershipStep,
        peer: Peer,
        anchor: R::Anchor,
    ) -> Result<(), String> {
        let MembershipStep::AddLearner(id) = step else { return Ok(()) };
        let Some(used) = level_in_use(&raft.applied().get(), R::term(anchor)) else {
            return Err("the Raft leader has not applied all committed entries yet".to_owned());
        };
        let used = used.max(self.proposed);
        if used == FeatureLevel::FIRST {
            return Ok(());
        }
        let name = peer.name.clone();
        match raft.peer_levels(Some((id, peer))).await.get(&id) {
            Some(supported) if *supported >= used => Ok(()),
            Some(supported) => Err(format!(
                "node {name} supports feature level {supported}, but level {used} is in use; \
                 upgrade hanode on that node"
            )),
            None => Err(format!("node {name} is not reachable yet")),
        }
    }
}

/// Returns the feature level as the Raft leader of `term` knows it. It is unknown until the leader
/// has applied an entry of its own term, because an earlier entry may have raised the level.
fn level_in_use(applied: &AppliedState, term: u64) -> Option<FeatureLevel> {
    (applied.term == term).then_some(applied.state.level)
}

/// Returns the highest feature level that all nodes of the Raft group support.
async fn common_level<R: Consensus>(raft: &R) -> Result<FeatureLevel, String> {
    let answers = raft.peer_levels(None).await;
    let metrics = raft.metrics();
    let members = metrics.voters.iter().chain(&metrics.learners);
    let mut common = raft.level();
    for (id, peer) in members.filter(|(id, _)| **id != raft.node_id()) {
        match answers.get(id) {
            Some(supported) => common = common.min(*supported),
            None => return Err(format!("controller {} is unreachable", peer.name)),
        }
    }
    Ok(common)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use quorate_domain::ControlState;

    use super::*;

    #[test]
    fn lagging_leader_does_not_know_the_feature_level() {
        let state = ControlState { level: FeatureLevel::SECOND, ..Default::default() };
        // `term` is that of the last applied entry; the raise may be among the entries not yet
        // applied.
        let applied = |term| AppliedState { state: Arc::new(state.clone()), index: 9, term };
        assert_eq!(level_in_use(&applied(2), 3), None);
        assert_eq!(level_in_use(&applied(3), 3), Some(FeatureLevel::SECOND));
    }
}
