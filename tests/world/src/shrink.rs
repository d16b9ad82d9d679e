//! Shrinks a failing plan to a minimal one.
//!
//! First removes faults and operations (Zeller and Hildebrandt, "Simplifying and isolating
//! failure-inducing input", 2002), then simplifies the rest and shortens the run. Each candidate
//! costs a full run, so the number of runs is limited. Shrinking is deterministic.

mod ddmin;
mod simplify;

use crate::schedule::{Fault, FaultPlan, PlannedOperation};
use ddmin::ddmin;

/// Result of shrinking.
#[derive(Debug, Clone, PartialEq)]
pub struct ShrinkResult {
    /// The smallest plan found that fails in the same way.
    pub plan: FaultPlan,
    /// Number of plans that were run.
    pub runs: u32,
    /// Whether the search finished. Otherwise it reached the limit of runs.
    pub complete: bool,
}

/// A fault or an operation. Both are removed in the same way.
#[derive(Debug, Clone, PartialEq)]
enum PlanItem {
    Fault(Fault),
    Operation(PlannedOperation),
}

fn items(plan: &FaultPlan) -> Vec<PlanItem> {
    let faults = plan.faults.iter().cloned().map(PlanItem::Fault);
    faults.chain(plan.operations.iter().cloned().map(PlanItem::Operation)).collect()
}

fn with_items(plan: &FaultPlan, items: &[PlanItem]) -> FaultPlan {
    let mut plan = FaultPlan { faults: Vec::new(), operations: Vec::new(), ..plan.clone() };
    for item in items {
        match item {
            PlanItem::Fault(fault) => plan.faults.push(fault.clone()),
            PlanItem::Operation(operation) => plan.operations.push(operation.clone()),
        }
    }
    plan
}

/// Counts runs and enforces their limit.
struct RunBudget<'a> {
    fails: &'a mut dyn FnMut(&FaultPlan) -> bool,
    runs: u32,
    runs_max: u32,
}

impl RunBudget<'_> {
    /// Checks whether a plan fails in the same way. Returns `None` once the limit is reached.
    fn fails(&mut self, plan: &FaultPlan) -> Option<bool> {
        if self.runs == self.runs_max {
            return None;
        }
        self.runs += 1;
        // An invalid plan is not run, and counts as passing.
        Some(plan.validation_error().is_none() && (self.fails)(plan))
    }
}

/// Shrinks the failing `plan` for as long as `fails` reports the same failure for the smaller plan.
pub fn shrink(
    plan: &FaultPlan,
    runs_max: u32,
    mut fails: impl FnMut(&FaultPlan) -> bool,
) -> ShrinkResult {
    let mut budget = RunBudget { fails: &mut fails, runs: 0, runs_max };
    let mut best = plan.clone();
    let complete = loop {
        let before = best.clone();
        let mut remaining = items(&best);
        let complete = ddmin(&mut remaining, |items| budget.fails(&with_items(&best, items)));
        best = with_items(&best, &remaining);
        let complete = complete && simplify::simplify(&mut best, |plan| budget.fails(plan));
        // A simplification may make more items removable.
        if !complete || best == before {
            break complete;
        }
    };
    ShrinkResult { plan: best, runs: budget.runs, complete }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schedule::{FaultKind, NodeSelector, Profile, generate};

    fn crash(at_ms: u64, node: usize) -> Fault {
        Fault::at(at_ms, FaultKind::CrashMachine { node: NodeSelector::Node(node), torn: true })
            .lasting(5000)
    }

    /// Returns a large plan in which only two faults matter.
    fn large_plan() -> FaultPlan {
        let mut plan = generate(5, Profile::All);
        plan.horizon_ms = 90_000;
        plan.faults.extend([crash(20_000, 0), crash(30_000, 1)]);
        plan.faults.sort_by_key(|f| f.at_ms);
        plan
    }

    fn crashes(plan: &FaultPlan) -> Vec<(usize, u64)> {
        let crash = |f: &Fault| match f.what {
            FaultKind::CrashMachine { node: NodeSelector::Node(n), .. } => Some((n, f.at_ms)),
            _ => None,
        };
        plan.faults.iter().filter_map(crash).collect()
    }

    /// Fails if node 0 crashes before node 1.
    fn toy_failure(plan: &FaultPlan) -> bool {
        let all = crashes(plan);
        all.iter().any(|a| a.0 == 0 && all.iter().any(|b| b.0 == 1 && a.1 < b.1))
    }

    #[test]
    fn irrelevant_faults_are_removed() {
        let plan = large_plan();
        assert!(toy_failure(&plan) && plan.faults.len() > 4);
        let small = shrink(&plan, 2000, toy_failure);
        assert!(small.complete && toy_failure(&small.plan));
        assert_eq!(small.plan.faults.len(), 2, "{:?}", small.plan.faults);
        assert!(small.plan.operations.is_empty());
        assert!(small.plan.horizon_ms < 60_000);
        // Shrinking is deterministic.
        assert_eq!(shrink(&plan, 2000, toy_failure), small);
    }

    #[test]
    fn parameters_shrink_while_plan_still_fails() {
        let fails = |plan: &FaultPlan| {
            let long = |f: &Fault| {
                matches!(f.what, FaultKind::Pause { .. }) && f.for_ms.is_some_and(|ms| ms >= 3000)
            };
            plan.faults.iter().any(long)
        };
        let mut plan = generate(1, Profile::Calm);
        let kind = FaultKind::Pause {
            node: NodeSelector::Leader,
            processes: crate::schedule::ProcessSelector::Daemon,
        };
        plan.faults.push(Fault::at(9000, kind).lasting(11_000));
        let small = shrink(&plan, 2000, fails);
        let length = small.plan.faults[0].for_ms.unwrap();
        assert!((3000..6000).contains(&length), "{length}");
    }

    #[test]
    fn run_limit_keeps_smallest_plan_so_far() {
        let plan = large_plan();
        let mut calls = 0;
        let small = shrink(&plan, 7, |p| {
            calls += 1;
            toy_failure(p)
        });
        assert_eq!((small.runs, small.complete), (7, false));
        assert!(calls <= 7 && toy_failure(&small.plan));
    }

    #[test]
    fn failure_without_faults_shrinks_to_empty_plan() {
        let small = shrink(&large_plan(), 2000, |_| true);
        assert!(small.plan.faults.is_empty() && small.plan.operations.is_empty());
    }
}
