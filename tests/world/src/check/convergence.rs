//! Convergence check at the end of a run: faults have ended, writers have stopped, and every member
//! is queried for all rows.
//!
//! Defines what recovery means from a client's point of view.

use super::rows::RowSet;
use super::violation::{CheckRule, Micros, Violation};
use crate::schedule::NodeIndex;

/// A member's response to the final query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FinalState {
    pub node: NodeIndex,
    /// The epoch in which the member accepts writes (if any) and its rows, or the reason why it did
    /// not respond.
    pub response: Result<(Option<u64>, RowSet), String>,
}

/// Whether a cluster has recovered: one primary accepts writes, every member responds, and all hold
/// the same rows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Convergence {
    Healed,
    /// The cluster is available, but members hold different rows.
    Differs {
        /// Members that differ from the primary.
        nodes: Vec<NodeIndex>,
        /// Rows present on only one of the primary and a differing member.
        rows: RowSet,
    },
    /// There is no single primary, or a member does not respond.
    Unavailable {
        /// Human-readable problems.
        reasons: Vec<String>,
    },
}

impl Convergence {
    /// Evaluates the members' final responses.
    pub fn evaluate(final_states: &[FinalState]) -> Convergence {
        let mut reasons = Vec::new();
        let mut open = Vec::new();
        let mut held: Vec<(NodeIndex, &RowSet)> = Vec::new();
        for state in final_states {
            match &state.response {
                Err(problem) => {
                    reasons.push(format!("m{} does not respond: {problem}", state.node))
                }
                Ok((epoch, rows)) => {
                    open.extend(epoch.map(|_| (state.node, rows)));
                    held.push((state.node, rows));
                }
            }
        }
        let primary = match open[..] {
            [(_, rows)] => rows,
            [] => {
                reasons.push("no member is writable".to_owned());
                return Convergence::Unavailable { reasons };
            }
            _ => {
                let nodes: Vec<NodeIndex> = open.iter().map(|(node, _)| *node).collect();
                reasons.push(format!("members on nodes {nodes:?} are all writable"));
                return Convergence::Unavailable { reasons };
            }
        };
        if !reasons.is_empty() {
            return Convergence::Unavailable { reasons };
        }
        held.retain(|(_, rows)| *rows != primary);
        if held.is_empty() {
            return Convergence::Healed;
        }
        let difference = |rows: &RowSet| rows.difference(primary).union(&primary.difference(rows));
        let rows =
            held.iter().fold(RowSet::default(), |all, (_, rows)| all.union(&difference(rows)));
        Convergence::Differs { nodes: held.iter().map(|(node, _)| *node).collect(), rows }
    }
}

/// Checks the end of a run that must recover. `required` holds the writes that must be present.
pub fn check_convergence(
    at: Micros,
    final_states: &[FinalState],
    required: &RowSet,
) -> Vec<Violation> {
    let mut violations = Vec::new();
    match Convergence::evaluate(final_states) {
        Convergence::Healed => {}
        Convergence::Differs { nodes, rows } => {
            let message = format!("members on nodes {nodes:?} differ from the primary by {rows}");
            violations.push(
                Violation::new(CheckRule::SameInTheEnd, at, &nodes, message).with_rows(rows.iter()),
            );
        }
        Convergence::Unavailable { reasons } => {
            violations.push(Violation::new(CheckRule::Heals, at, &[], reasons.join("; ")));
        }
    }
    for state in final_states {
        let Ok((_, rows)) = &state.response else { continue };
        let lost = required.difference(rows);
        // A standby that only lags is already reported above as differing from the primary.
        if !lost.is_empty() && violations.is_empty() {
            let message = format!("m{} lacks acknowledged writes: {lost}", state.node);
            let violation = Violation::new(CheckRule::AcknowledgedKept, at, &[state.node], message);
            violations.push(violation.with_rows(lost.iter()));
        }
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::*;

    fn final_state(node: NodeIndex, open: Option<u64>, rows: &[u64]) -> FinalState {
        FinalState { node, response: Ok((open, rows.iter().copied().collect())) }
    }

    fn rules(final_states: &[FinalState], required: &[u64]) -> Vec<CheckRule> {
        let required = required.iter().copied().collect();
        check_convergence(9, final_states, &required).iter().map(|v| v.rule).collect()
    }

    #[test]
    fn recovered_cluster_passes() {
        let final_states = [final_state(0, None, &[1, 2, 3]), final_state(1, Some(4), &[1, 2, 3])];
        assert_eq!(Convergence::evaluate(&final_states), Convergence::Healed);
        assert_eq!(rules(&final_states, &[1, 3]), vec![]);
    }

    #[test]
    fn detects_no_primary_two_primaries_and_no_response() {
        let none = [final_state(0, None, &[1]), final_state(1, None, &[1])];
        assert_eq!(rules(&none, &[1]), [CheckRule::Heals]);
        let two = [final_state(0, Some(3), &[1]), final_state(1, Some(4), &[1])];
        assert_eq!(rules(&two, &[1]), [CheckRule::Heals]);
        let unreachable = FinalState { node: 1, response: Err("no route".to_owned()) };
        assert_eq!(rules(&[final_state(0, Some(3), &[1]), unreachable], &[1]), [CheckRule::Heals]);
    }

    #[test]
    fn detects_differing_member() {
        let final_states = [
            final_state(0, Some(3), &[1, 2]),
            final_state(1, None, &[1]),
            final_state(2, None, &[1, 2, 5]),
        ];
        let found = check_convergence(9, &final_states, &[1].into_iter().collect());
        assert_eq!(found.len(), 1);
        assert_eq!((found[0].rule, &found[0].nodes), (CheckRule::SameInTheEnd, &vec![1, 2]));
        assert!(found[0].values.iter().eq([2, 5]));
    }

    #[test]
    fn detects_write_lost_on_all_members() {
        let final_states = [final_state(0, Some(3), &[1, 2]), final_state(1, None, &[1, 2])];
        assert_eq!(rules(&final_states, &[1, 2, 3]), [CheckRule::AcknowledgedKept]);
    }
}
