//! Doctor checks of a major version upgrade, and of what it leaves behind.

use std::time::Duration;

use quorate_types::MemberName;

use super::{Diagnosis, DoctorInput};
use crate::duration::format_duration;
use crate::status::upgrade::UpgradePause;

const CLUSTER_CHECK: &str = "cluster.upgrade";
const MEMBER_CHECK: &str = "member.upgrade";

/// Time after the commit from which missing statistics are reported.
const FINALIZE_GRACE: Duration = Duration::from_secs(3600);
/// Time after the commit from which old data beside the new is reported.
const OLD_DATA_GRACE: Duration = Duration::from_secs(24 * 3600);

/// Describes a write pause. It is a problem only once it has lasted too long.
pub(super) fn pause(pause: &UpgradePause) -> Diagnosis {
    let message = format!("writes are paused for {}: {}", pause.purpose, pause.progress);
    match pause.is_overdue {
        false => {
            Diagnosis::warning(CLUSTER_CHECK, message, "wait; `hactl upgrade` shows the progress")
        }
        true => Diagnosis::problem(
            CLUSTER_CHECK,
            message,
            "run `hactl explain` to see what it is waiting for, and `hactl logs` for errors",
        ),
    }
}

pub(super) fn cluster(input: &DoctorInput<'_>, findings: &mut Vec<Diagnosis>) {
    let Some(upgrade) = input.state.upgrade_in_effect() else { return };
    let age = Duration::from_millis(input.wall.0.saturating_sub(upgrade.at.0));
    if upgrade.finalized.is_none() && age >= FINALIZE_GRACE {
        findings.push(Diagnosis::warning(
            CLUSTER_CHECK,
            format!(
                "statistics and extensions are not updated yet, {} after the upgrade to \
                 PostgreSQL {}: queries may be slow",
                format_duration(age),
                upgrade.to
            ),
            "wait if pg_stat_progress_analyze or pg_stat_progress_create_index on the primary \
             shows progress; otherwise check `hactl logs`",
        ));
    }
    let mut holders: Vec<MemberName> =
        input.live_status().old_data_members().into_iter().cloned().collect();
    holders.retain(|member| !input.state.is_kept_back(member));
    if !holders.is_empty() && age >= OLD_DATA_GRACE {
        findings.push(Diagnosis::warning(
            CLUSTER_CHECK,
            format!(
                "the data of PostgreSQL {} still takes disk space on {}, and more with every \
                 changed page",
                upgrade.from,
                MemberName::list(&holders)
            ),
            "run `hactl upgrade --finish` once you no longer need `hactl upgrade --back`",
        ));
    }
}

/// Reports the members that do not run the cluster's version, which no other check does.
pub(super) fn members(input: &DoctorInput<'_>, findings: &mut Vec<Diagnosis>) {
    let (state, live) = (input.state, input.live_status());
    let Some(upgrade) = &state.upgrade else { return };
    if let Some(name) = &upgrade.keep_back {
        let message = format!(
            "{name} is kept back on PostgreSQL {}: it is stopped, and no failover candidate",
            upgrade.from
        );
        let hint =
            "run `hactl upgrade --finish` to upgrade it, or `hactl upgrade --back` to revert";
        findings.push(Diagnosis::warning(MEMBER_CHECK, message, hint).for_member(name, state));
    }
    // Until writes resume, every member may still be exchanging its data.
    if input.primary().is_none() {
        return;
    }
    for name in live.late_members().into_iter().filter(|name| input.report_of(name).is_some()) {
        let is_delayed = state.members.get(name).is_some_and(|member| member.tags.delay_ms > 0);
        let (version, next) = match upgrade.reverted_after {
            Some(_) => (upgrade.to, "reverted or re-cloned"),
            None if is_delayed => (upgrade.from, "linked once its replay delay has passed"),
            None => (upgrade.from, "linked or re-cloned"),
        };
        let message = format!("{name} still has data of PostgreSQL {version}, and will be {next}");
        let hint = "wait; if this persists, check `hactl logs MEMBER`, and that the cluster's \
                    version of PostgreSQL is installed there";
        findings.push(Diagnosis::warning(MEMBER_CHECK, message, hint).for_member(name, state));
    }
}
