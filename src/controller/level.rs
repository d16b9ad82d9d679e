//! Raises the level of features once everybody knows a higher one.
//!
//! Everybody are all members of the Raft group, learners too, and the agents of all members: silence
//! is no consent. It runs in the task that changes the nodes, so that no older controller comes in
//! between the question and the command; after it none is let in.

use std::time::Duration;

use quorate_domain::level::Level;
use quorate_domain::nodes::Step;
use quorate_host::clock::Clock;
use quorate_raft::{Applied, Peer};
use quorate_types::BootTime;
use tracing::{info, warn};

use crate::Consensus;

use crate::Memory;

/// How often everybody is asked while a higher level is known here.
const ASK_EVERY: Duration = Duration::from_secs(5);
/// How long the command may take.
const PROPOSE_DEADLINE: Duration = Duration::from_secs(3);

/// What a leader remembers between its attempts.
#[derive(Debug, Default)]
pub(super) struct Raising {
    asked_at: Option<BootTime>,
    /// What was proposed: it may take effect at any time.
    proposed: Level,
    /// Why the level was not raised, as said last.
    waits: String,
}

impl Raising {
    /// Raises the level where that is possible. `anchor` is the leadership and the membership that
    /// this was begun with.
    pub(super) async fn consider<R: Consensus>(
        &mut self,
        raft: &R,
        memory: &Memory,
        clock: &impl Clock,
        anchor: R::Anchor,
    ) {
        let applied = raft.applied().get();
        let Some(level) = in_use(&applied, R::term(anchor)) else { return };
        let now = clock.now();
        let asked = self.asked_at.is_some_and(|at| now.since(at) < ASK_EVERY);
        if level >= raft.level() || asked {
            return;
        }
        self.asked_at = Some(now);
        let common = match memory.known_by_agents(&applied.state, now) {
            Ok(by_agents) => common(raft).await.map(|common| common.min(by_agents)),
            Err(why) => Err(why),
        };
        match common {
            Ok(to) if to > level && raft.group().map(|(_, now)| now) == Some(anchor) => {
                self.proposed = self.proposed.max(to);
                match raft.raise_level(to, PROPOSE_DEADLINE).await {
                    Ok(_) => info!(%to, "all nodes know the features of this level: they are used"),
                    Err(error) => warn!(%to, %error, "the level of features was not raised"),
                }
            }
            Ok(to) if to > level => {}
            Ok(_) => self.wait("a node runs an older version".to_owned(), level),
            Err(why) => self.wait(why, level),
        }
    }

    fn wait(&mut self, why: String, level: Level) {
        if self.waits != why {
            info!(%level, why, "new features are not used yet");
            self.waits = why;
        }
    }

    /// Whether this step may be taken: a node comes in only where it knows the features in use.
    pub(super) async fn admits<R: Consensus>(
        &self,
        raft: &R,
        step: Step,
        peer: Peer,
        anchor: R::Anchor,
    ) -> Result<(), String> {
        let Step::AddLearner(id) = step else { return Ok(()) };
        let Some(used) = in_use(&raft.applied().get(), R::term(anchor)) else {
            return Err("this leader has not applied yet what was agreed on before".to_owned());
        };
        let used = used.max(self.proposed);
        if used == Level::FIRST {
            return Ok(());
        }
        let name = peer.name.clone();
        match raft.levels(Some((id, peer))).await.get(&id) {
            Some(known) if *known >= used => Ok(()),
            Some(known) => Err(format!(
                "node {name} knows features up to level {known}, and those of level {used} are in \
                 use: install a newer version there"
            )),
            None => Err(format!("node {name} does not answer yet")),
        }
    }
}

/// The level in use, as the leader of `term` knows it: not before it has applied an entry of its own,
/// since one from before may have raised the level.
fn in_use(applied: &Applied, term: u64) -> Option<Level> {
    (applied.term == term).then_some(applied.state.level)
}

/// The highest level that all members of the group know.
async fn common<R: Consensus>(raft: &R) -> Result<Level, String> {
    let answers = raft.levels(None).await;
    let metrics = raft.metrics();
    let members = metrics.voters.iter().chain(&metrics.learners);
    let mut common = raft.level();
    for (id, peer) in members.filter(|(id, _)| **id != raft.node_id()) {
        match answers.get(id) {
            Some(known) => common = common.min(*known),
            None => return Err(format!("controller {} does not answer", peer.name)),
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
    fn a_leader_that_is_behind_does_not_know_the_level() {
        let state = ControlState { level: Level::SECOND, ..Default::default() };
        // Terms of the last entry that is applied: the raise may be among those that are not.
        let applied = |term| Applied { state: Arc::new(state.clone()), index: 9, term };
        assert_eq!(in_use(&applied(2), 3), None);
        assert_eq!(in_use(&applied(3), 3), Some(Level::SECOND));
    }
}
