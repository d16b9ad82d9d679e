//! Checker for the replicated control state.
//!
//! Every state must satisfy the domain's invariants, all controllers must apply the same state at
//! each index, and each term must have at most one leader.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_domain::state::{ControlState, invariants};

use super::violation::{CheckRule, Micros, Violation};
use crate::schedule::NodeIndex;

/// Number of recent log indexes whose states are retained. A controller that lags further is
/// compared once it catches up.
const RETAINED_INDEXES: u64 = 20_000;

/// Compares the states and leadership claims of all controllers.
#[derive(Debug, Clone, Default)]
pub struct AgreementChecker {
    /// For each log index: the first controller that applied it, and the resulting state.
    states: BTreeMap<u64, (NodeIndex, Arc<ControlState>)>,
    /// Last index applied by each controller's current process.
    applied: BTreeMap<NodeIndex, u64>,
    leaders: BTreeMap<u64, NodeIndex>,
}

impl AgreementChecker {
    /// Checks a controller's state after it has applied all entries up to `index`.
    pub fn applied(
        &mut self,
        at: Micros,
        node: NodeIndex,
        index: u64,
        state: &Arc<ControlState>,
    ) -> Vec<Violation> {
        let mut violations = Vec::new();
        let mut report = |rule, nodes: &[NodeIndex], message: String| {
            violations.push(Violation::new(rule, at, nodes, message));
        };
        let before = self.applied.insert(node, index).unwrap_or(0);
        if index < before {
            let message = format!("applied index of n{node} decreased from {before} to {index}");
            report(CheckRule::Agreement, &[node], message);
        }
        match self.states.get(&index) {
            Some((first, expected)) => {
                if !Arc::ptr_eq(expected, state) && expected != state {
                    let message = format!(
                        "n{first} and n{node} have different states at applied index {index}: {}",
                        difference(expected, state)
                    );
                    report(CheckRule::Agreement, &[*first, node], message);
                }
            }
            None => {
                for violation in invariants::check(state) {
                    let message = format!("at index {index}: {violation}");
                    report(CheckRule::Invariants, &[node], message);
                }
                let earlier = self.states.range(..index).next_back();
                if let Some((_, (_, earlier))) = earlier {
                    for violation in invariants::check_step(earlier, state) {
                        let message = format!("at index {index}: {violation}");
                        report(CheckRule::Invariants, &[node], message);
                    }
                }
                self.states.insert(index, (node, state.clone()));
                if let Some((newest, _)) = self.states.last_key_value() {
                    let oldest = newest.saturating_sub(RETAINED_INDEXES);
                    self.states = self.states.split_off(&oldest);
                }
            }
        }
        violations
    }

    /// Records that a controller's process has exited. The next process may start at an earlier
    /// index, because applied state need not be on disk.
    pub fn process_exited(&mut self, node: NodeIndex) {
        self.applied.remove(&node);
    }

    /// Checks a controller's claim to lead a term.
    pub fn check_leader(&mut self, at: Micros, node: NodeIndex, term: u64) -> Option<Violation> {
        let leader = *self.leaders.entry(term).or_insert(node);
        (leader != node).then(|| {
            let message = format!("n{leader} and n{node} are both Raft leader in term {term}");
            Violation::new(CheckRule::OneLeader, at, &[leader, node], message)
        })
    }

    /// Returns the newest state that any controller has applied, with its index.
    pub fn newest(&self) -> Option<(u64, &Arc<ControlState>)> {
        self.states.last_key_value().map(|(index, (_, state))| (*index, state))
    }
}

/// Returns excerpts of two states around their first difference.
fn difference(a: &ControlState, b: &ControlState) -> String {
    let text = |s: &ControlState| serde_json::to_string(s).unwrap_or_default();
    let (a, b) = (text(a), text(b));
    let same = a.bytes().zip(b.bytes()).take_while(|(x, y)| x == y).count();
    let part = |s: &str| {
        let from = s.char_indices().map(|(i, _)| i).rfind(|i| *i <= same.saturating_sub(40));
        s[from.unwrap_or(0)..].chars().take(120).collect::<String>()
    };
    format!("...{}... and ...{}...", part(&a), part(&b))
}

#[cfg(test)]
mod tests {
    use quorate_domain::apply::{RaftPosition, apply};
    use quorate_domain::state::ClusterSpec;
    use quorate_domain::state::command::{Change, Command};
    use quorate_types::{ClusterName, Epoch, MemberName, WallMillis};

    use super::*;

    fn states() -> Vec<Arc<ControlState>> {
        let spec = ClusterSpec::new(vec![MemberName::new("m0").unwrap()]);
        let mut state = ControlState::default();
        let mut all = vec![Arc::new(state.clone())];
        for name in ["a", "b"] {
            let command = Command {
                cluster: ClusterName::new(name).unwrap(),
                at: WallMillis(1),
                change: Change::CreateCluster { spec: spec.clone() },
            };
            apply(&mut state, RaftPosition { index: 1, term: 1 }, &command);
            all.push(Arc::new(state.clone()));
        }
        all
    }

    #[test]
    fn equal_states_pass_at_any_pace() {
        let states = states();
        let mut checker = AgreementChecker::default();
        for (index, state) in states.iter().enumerate() {
            assert_eq!(checker.applied(1, 0, index as u64, state), vec![]);
        }
        // A second controller skips ahead, as with a snapshot, and then restarts at an older index.
        let copy = Arc::new(ControlState::clone(&states[2]));
        assert_eq!(checker.applied(2, 1, 2, &copy), vec![]);
        checker.process_exited(1);
        assert_eq!(checker.applied(3, 1, 1, &states[1]), vec![]);
        assert_eq!(checker.newest().map(|(index, _)| index), Some(2));
        assert_eq!(checker.check_leader(4, 0, 1), None);
        assert_eq!(checker.check_leader(5, 0, 1), None);
        assert_eq!(checker.check_leader(5, 1, 2), None);
    }

    #[test]
    fn detects_different_states_at_one_index() {
        let states = states();
        let mut checker = AgreementChecker::default();
        assert_eq!(checker.applied(1, 0, 7, &states[1]), vec![]);
        let found = checker.applied(2, 1, 7, &states[2]);
        assert_eq!(found.len(), 1);
        assert_eq!((found[0].rule, &found[0].nodes[..]), (CheckRule::Agreement, &[0, 1][..]));
    }

    #[test]
    fn detects_index_regression() {
        let states = states();
        let mut checker = AgreementChecker::default();
        assert_eq!(checker.applied(1, 0, 2, &states[2]), vec![]);
        let found = checker.applied(2, 0, 1, &states[1]);
        assert_eq!(found.iter().map(|v| v.rule).collect::<Vec<_>>(), [CheckRule::Agreement]);
    }

    #[test]
    fn detects_broken_invariants() {
        let states = states();
        let mut checker = AgreementChecker::default();
        let mut bad = ControlState::clone(&states[1]);
        bad.clusters.update_all(|c| c.next_event = 100);
        let found = checker.applied(1, 0, 1, &Arc::new(bad));
        assert!(
            found.iter().all(|v| v.rule == CheckRule::Invariants) && found.len() == 1,
            "{found:?}"
        );
        // A violation in the transition from one state to the next.
        let mut checker = AgreementChecker::default();
        let mut later = ControlState::clone(&states[1]);
        later.clusters.update_all(|c| c.epoch = Epoch(3));
        assert_eq!(checker.applied(1, 0, 1, &Arc::new(later)), vec![]);
        let found = checker.applied(1, 0, 2, &states[2]);
        assert!(
            found.iter().all(|v| v.rule == CheckRule::Invariants) && found.len() == 1,
            "{found:?}"
        );
    }

    #[test]
    fn detects_two_leaders_in_one_term() {
        let mut checker = AgreementChecker::default();
        assert_eq!(checker.check_leader(1, 0, 3), None);
        assert_eq!(checker.check_leader(2, 2, 3).map(|v| v.rule), Some(CheckRule::OneLeader));
    }
}
