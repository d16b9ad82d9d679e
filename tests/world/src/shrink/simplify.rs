//! Simplifies a shrunk plan: a shorter run, shorter and milder faults, fewer clients.
//!
//! Every change reduces a number or resets a choice, so the search terminates.

use crate::schedule::{Fault, FaultKind, FaultPlan};

/// Applies every change after which the plan still fails, repeating until none helps. `fails`
/// returns `None` when its budget is used up. Returns whether the search finished.
pub(super) fn simplify(
    plan: &mut FaultPlan,
    mut fails: impl FnMut(&FaultPlan) -> Option<bool>,
) -> bool {
    loop {
        let mut changed = false;
        for candidate in candidates(plan) {
            // An earlier change may have made this one inapplicable.
            let Some(next) = candidate(plan).filter(|next| next != plan) else { continue };
            match fails(&next) {
                None => return false,
                Some(true) => {
                    *plan = next;
                    changed = true;
                }
                Some(false) => {}
            }
        }
        if !changed {
            return true;
        }
    }
}

type Change = Box<dyn Fn(&FaultPlan) -> Option<FaultPlan>>;

fn change(edit: impl Fn(&mut FaultPlan) -> Option<()> + 'static) -> Change {
    Box::new(move |plan| {
        let mut next = plan.clone();
        edit(&mut next)?;
        Some(next)
    })
}

/// Returns the end of the last fault or operation, plus a margin.
fn needed_ms(plan: &FaultPlan) -> u64 {
    let ends = plan.faults.iter().map(|f| f.at_ms + f.for_ms.unwrap_or(0));
    ends.chain(plan.operations.iter().map(|o| o.at_ms)).max().unwrap_or(0) + 1000
}

fn candidates(plan: &FaultPlan) -> Vec<Change> {
    let mut all: Vec<Change> = vec![
        change(|p| {
            p.horizon_ms = needed_ms(p).min(p.horizon_ms);
            Some(())
        }),
        change(|p| {
            let last = p.faults.iter().map(|f| f.at_ms).chain(p.operations.iter().map(|o| o.at_ms));
            p.horizon_ms = ((p.horizon_ms / 4) * 3).max(last.max().unwrap_or(0) + 1);
            Some(())
        }),
        // Shift everything earlier, to cut the time before the first fault.
        change(|p| {
            let first =
                p.faults.iter().map(|f| f.at_ms).chain(p.operations.iter().map(|o| o.at_ms));
            let earlier = first.min()?.saturating_sub(8000);
            p.faults.iter_mut().for_each(|f| f.at_ms -= earlier);
            p.operations.iter_mut().for_each(|o| o.at_ms -= earlier);
            p.horizon_ms -= earlier;
            Some(())
        }),
        change(|p| {
            p.topology.nodes.iter_mut().for_each(|n| n.clock_ppm = 0);
            Some(())
        }),
        change(|p| {
            for member in p.topology.nodes.iter_mut().filter_map(|n| n.member.as_mut()) {
                member.priority = 0;
                member.tags = Default::default();
            }
            Some(())
        }),
        change(|p| {
            p.settings.snapshot_entries = 2000;
            p.settings.keep_entries = 5000;
            Some(())
        }),
        change(|p| {
            p.settings.workload.held_writers = p.settings.workload.held_writers.min(1);
            p.settings.workload.fresh_writers = p.settings.workload.fresh_writers.min(1);
            Some(())
        }),
        change(|p| {
            p.settings.workload.probes = false;
            Some(())
        }),
    ];
    for i in 0..plan.faults.len() {
        all.push(fault_change(i, |f| {
            f.for_ms = Some(f.for_ms.filter(|ms| *ms > 100)? / 2);
            Some(())
        }));
        all.push(fault_change(i, |f| {
            f.on = None;
            Some(())
        }));
        all.push(fault_change(i, make_milder));
        // Round times are easier to read.
        all.push(fault_change(i, |f| {
            f.at_ms = f.at_ms / 500 * 500;
            Some(())
        }));
        all.push(fault_change(i, |f| {
            f.for_ms = Some(f.for_ms.filter(|ms| *ms > 500)? / 500 * 500);
            Some(())
        }));
    }
    all
}

fn fault_change(i: usize, edit: impl Fn(&mut Fault) -> Option<()> + 'static) -> Change {
    change(move |plan| edit(plan.faults.get_mut(i)?))
}

/// Makes a fault milder. Returns `None` if that is not possible.
fn make_milder(fault: &mut Fault) -> Option<()> {
    fn halved(number: &mut u64, least: u64) -> Option<()> {
        (*number / 2 >= least).then(|| *number /= 2)
    }
    match &mut fault.what {
        FaultKind::Loss { permille, .. } | FaultKind::Duplicate { permille, .. } => {
            (*permille > 1).then(|| *permille /= 2)
        }
        FaultKind::Reorder { permille, by_ms, .. } => {
            if *permille > 1 {
                *permille /= 2;
            }
            halved(by_ms, 1)
        }
        FaultKind::Delay { jitter_ms, .. } if *jitter_ms > 0 => {
            *jitter_ms /= 2;
            Some(())
        }
        FaultKind::Delay { add_ms, .. } => halved(add_ms, 1),
        FaultKind::CrashMachine { torn, .. } if *torn => {
            *torn = false;
            Some(())
        }
        FaultKind::Isolate { clients, .. } if *clients => {
            *clients = false;
            Some(())
        }
        FaultKind::KillPostmaster { orphans_ms, .. } => halved(orphans_ms, 10),
        FaultKind::SlowDisk { sync_ms, .. } => halved(sync_ms, 1),
        FaultKind::BootJump { by_ms, .. } => halved(by_ms, 1),
        FaultKind::ClockRate { ppm, .. } => (ppm.abs() > 1).then(|| *ppm /= 2),
        FaultKind::WallStep { by_ms, .. } => (by_ms.abs() > 1).then(|| *by_ms /= 2),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schedule::{Links, Profile, generate};

    fn plan(kind: FaultKind) -> FaultPlan {
        let mut plan = generate(3, Profile::Calm);
        plan.operations.clear();
        plan.horizon_ms = 60_000;
        plan.faults = vec![Fault::at(31_234, kind).lasting(7777)];
        plan
    }

    #[test]
    fn terminates_with_minimal_parameters() {
        let delay = FaultKind::Delay { links: Links::default(), add_ms: 640, jitter_ms: 500 };
        let mut plan = plan(delay);
        let needed = |p: &FaultPlan| match p.faults[0].what {
            FaultKind::Delay { add_ms, .. } => add_ms >= 100,
            _ => false,
        };
        assert!(simplify(&mut plan, |p| Some(needed(p))));
        assert!(matches!(plan.faults[0].what, FaultKind::Delay { add_ms: 160, jitter_ms: 0, .. }));
        assert_eq!(plan.faults[0].at_ms, 8000);
        assert!(plan.horizon_ms < 10_000 && plan.validation_error().is_none());
        assert!(plan.topology.nodes.iter().all(|n| n.clock_ppm == 0));
    }

    #[test]
    fn stops_when_budget_runs_out() {
        let mut plan = plan(FaultKind::Ring);
        let before = plan.clone();
        assert!(!simplify(&mut plan, |_| None));
        assert_eq!(plan, before);
    }

    #[test]
    fn plan_is_unchanged_if_no_simpler_one_fails() {
        let mut plan = plan(FaultKind::Ring);
        let before = plan.clone();
        assert!(simplify(&mut plan, |p| Some(*p == before)));
        assert_eq!(plan, before);
    }
}
