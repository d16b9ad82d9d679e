//! Combines the members' checks before an upgrade into one result.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_types::MemberName;

use super::{is_linkable, is_streaming};
use crate::plan::{Finding, PlanPass};
use crate::state::Operation;
use crate::state::command::Change;
use crate::state::feature_level::FeatureLevel;
use crate::state::upgrade::{
    Assessment, FINDINGS_MAX, MemberCheck, MemberStep, Upgrade, UpgradeChange, UpgradeRefusal,
};

/// How long the check waits for an unreachable member.
const CHECK_REPORT_TIMEOUT: Duration = Duration::from_secs(5);

type Checks<'a> = BTreeMap<&'a MemberName, &'a MemberCheck>;

impl PlanPass<'_> {
    /// Records the result of the check once every reachable member has finished it.
    pub(in crate::plan) fn plan_upgrade_check(
        &self,
        op: &Operation,
        upgrade: &Upgrade,
        findings: &mut Vec<Finding>,
    ) -> Option<Change> {
        let mut checks = Checks::new();
        let mut awaited = None;
        for member in self.state.members.keys() {
            match self.upgrade_step(op.id, member) {
                Some(MemberStep::Checked(check)) => _ = checks.insert(member, check),
                _ if self.unreachable_for(member) < CHECK_REPORT_TIMEOUT => awaited = Some(member),
                _ => {}
            }
        }
        let Some(member) = awaited else {
            return Some(Change::Upgrade(UpgradeChange::Assess(self.assess(op, upgrade, &checks))));
        };
        if self.operation_age(op)? >= Duration::from_millis(op.deadline_ms()) {
            let why = format!("the check on {member} did not finish in time");
            return Some(self.abort_upgrade(op, why, findings));
        }
        findings.push(self.upgrade_finding(op, member));
        None
    }

    fn assess(&self, op: &Operation, upgrade: &Upgrade, checks: &Checks<'_>) -> Assessment {
        let (state, request, primary) = (self.state, &upgrade.request, &upgrade.primary);
        let is_linkable = |m: &MemberName| {
            checks.contains_key(m)
                && (m == primary || is_linkable(state, self.observed, m, self.now))
        };
        let rehearsal = checks.get(&upgrade.rehearser);
        let pause_ms = rehearsal.and_then(|check| check.pause_ms);
        let mut obstacles = by_text(checks, |check| &check.obstacles);
        if !checks.contains_key(primary) {
            obstacles.push(format!("primary {primary} is not reporting"));
        }
        if pause_ms.is_none() && obstacles.is_empty() {
            obstacles.push(format!("{} did not finish the rehearsal", upgrade.rehearser));
        }
        // The primary later refuses only objects that it has not seen itself.
        let digest = |member: &MemberName| checks.get(member)?.objects_digest.as_ref();
        if digest(primary).zip(digest(&upgrade.rehearser)).is_some_and(|(a, b)| a != b) {
            obstacles.push(format!(
                "the rehearsal on {} may have missed recent schema changes; run the upgrade again",
                upgrade.rehearser
            ));
        }
        if upgrade.spec_revision != state.spec_revision {
            obstacles.push("the cluster configuration changed during the check".to_owned());
        }
        let need = state.upgrade_quorum(primary, request);
        let have =
            state.upgrade_standbys(primary, request).filter(|m| is_linkable(m)).count() as u32;
        if have < need {
            obstacles.push(UpgradeRefusal::TooFewStandbys { need, have }.to_string());
        } else if !state.has_second_package(primary, is_linkable) {
            let text = "no standby on another node is streaming without a delay, so only one host \
                        would have the converted catalogs; start a standby, or remove its delay";
            obstacles.push(text.to_owned());
        }
        if let Some(member) = request.keep_back.clone().filter(|member| !is_linkable(member)) {
            let why = "it is not streaming from the primary".to_owned();
            obstacles.push(UpgradeRefusal::KeepBack { member, why }.to_string());
        }
        if let Some(pause_ms) = pause_ms.filter(|ms| (1..*ms).contains(&request.max_pause_ms)) {
            obstacles.push(format!(
                "the expected write pause of {pause_ms} ms exceeds --max-pause of {} ms",
                request.max_pause_ms
            ));
        }
        let mut warnings = by_text(checks, |check| &check.warnings);
        if self.fresh_report(primary).is_some_and(|observed| observed.report.backups.is_some()) {
            warnings.push(format!(
                "a standby cluster, if you have one, needs PostgreSQL {} and this version of \
                 Quorate; until it has converted its own data after the upgrade, \
                 its promotion is refused or discards all commits since the upgrade",
                request.to
            ));
        }
        if let Some(record) = state.upgrade_losses.as_ref().filter(|r| !r.lost.is_empty()) {
            warnings.push(format!(
                "this upgrade clears the alarm for what the previous one has lost: {}",
                Vec::from_iter(record.lost.subjects()).join(", ")
            ));
        }
        let mut recloned = Vec::new();
        for member in state.members.keys().filter(|member| !is_linkable(member)) {
            if !checks.contains_key(member) {
                warnings
                    .push(format!("{member} is not reporting, so its binaries are not checked"));
            }
            match is_streaming(self.observed, member, self.now) {
                true => warnings.push(format!("{member} is upgraded once its delay has passed")),
                false => recloned.push(member.clone()),
            }
        }
        let keeps_old_data = |(name, check): &(&&MemberName, &&MemberCheck)| {
            (check.can_clone || request.keep_back.as_ref() == Some(**name))
                && is_linkable(name)
                && state.members.get(**name).is_some_and(|member| member.is_promotable())
        };
        let mut plan = rehearsal.map(|check| check.plan.clone()).unwrap_or_default();
        plan.origins_limit = checks.get(primary).and_then(|check| check.plan.origins_limit);
        Assessment {
            operation: op.id,
            from: upgrade.from,
            to: request.to,
            obstacles: limited(obstacles),
            warnings: limited(warnings),
            ending_sessions: limited(by_text(checks, |check| &check.ending_sessions)),
            pause_ms: pause_ms.unwrap_or_default(),
            package_bytes: rehearsal.and_then(|check| check.package_bytes).unwrap_or_default(),
            plan,
            recloned,
            at_risk: checks
                .get(primary)
                .filter(|_| self.observed.level >= FeatureLevel::FOURTH)
                .map(|check| check.at_risk.clone())
                .unwrap_or_default(),
            way_back: checks
                .iter()
                .filter(keeps_old_data)
                .map(|(name, _)| (*name).clone())
                .collect(),
        }
    }
}

/// Lists each distinct text once, prefixed by the members that report it.
fn by_text(checks: &Checks<'_>, texts: impl Fn(&MemberCheck) -> &Vec<String>) -> Vec<String> {
    let mut grouped: Vec<(&String, Vec<MemberName>)> = Vec::new();
    for (member, check) in checks {
        for text in texts(check) {
            match grouped.iter_mut().find(|(known, _)| *known == text) {
                Some((_, members)) => members.push((*member).clone()),
                None => grouped.push((text, vec![(*member).clone()])),
            }
        }
    }
    grouped.iter().map(|(text, members)| format!("{}: {text}", MemberName::list(members))).collect()
}

/// Shortens a list to the stored maximum, and says how many entries are left out.
fn limited(mut texts: Vec<String>) -> Vec<String> {
    if texts.len() > FINDINGS_MAX {
        let omitted = texts.drain(FINDINGS_MAX - 1..).count();
        texts.push(format!("and {omitted} more"));
    }
    texts
}
