//! Plans the adoption of an existing PostgreSQL cluster.

use std::collections::BTreeMap;

use quorate_types::{BootTime, Epoch, MemberName, SystemId};

use super::{Finding, PlanPass, fresh_report};
use crate::state::ClusterState;
use crate::state::adoption::{self, AdoptableData, Adoption, AdoptionRefusal, LastRole};
use crate::state::command::Change;
use crate::state::observation::{DataDirState, MemberCondition, Observations};

impl PlanPass<'_> {
    /// Adds a planner finding if the member reports an existing data directory that the cluster
    /// could adopt.
    pub(super) fn adoptable_findings(&self, member: &MemberName, findings: &mut Vec<Finding>) {
        let Some(observed) = self.fresh_report(member) else { return };
        if let MemberCondition::Adoptable(found) = &observed.report.condition {
            let (member, found) = (member.clone(), found.clone());
            findings.push(Finding::Adoptable { member, found: Box::new(found) });
        }
    }

    /// Plans the adoption of an existing data directory: waits until the chosen member has prepared
    /// its data.
    pub(super) fn plan_adoption(
        &self,
        member: &MemberName,
        system_id: SystemId,
        epoch: Epoch,
        findings: &mut Vec<Finding>,
    ) -> Option<Change> {
        let report = self.fresh_report(member).map(|o| &o.report);
        let problem = report.and_then(|r| match &r.condition {
            MemberCondition::BootstrapFailed { why } => Some(why.clone()),
            _ => None,
        });
        findings.push(Finding::Adopting { member: member.clone(), problem });
        let report = report?;
        let ready = report.condition == MemberCondition::Down
            && report.data == DataDirState::Present { system_id }
            // Ignore state left by an earlier incarnation of the cluster.
            && self.state.adopted.as_ref().is_none_or(|a| report.life == a.life)
            && report.ended >= epoch;
        let member = member.clone();
        ready.then_some(Change::FinishBootstrap { member, system_id, epoch })
    }
}

/// Chooses the existing data directory that becomes the primary's, from the current reports of all
/// bootstrap members, or returns every objection. `alone` asserts that no member has more WAL than
/// the one that the operator named, so the other members' reports are not required.
pub fn check_adoption(
    state: &ClusterState,
    observed: &Observations,
    named: Option<&MemberName>,
    by: String,
    now: BootTime,
    alone: bool,
) -> Result<Adoption, Vec<AdoptionRefusal>> {
    let mut problems = Vec::new();
    let mut found: BTreeMap<MemberName, AdoptableData> = BTreeMap::new();
    let add_candidate = |found: &mut BTreeMap<_, _>, member: &MemberName, data: &AdoptableData| {
        found.insert(member.clone(), data.clone());
        if alone && named != Some(member) {
            return Vec::new();
        }
        let refusal = |problem: &String| {
            let (member, problem) = (member.clone(), problem.clone());
            AdoptionRefusal::Problem { member, problem }
        };
        data.problems.iter().map(refusal).collect::<Vec<_>>()
    };
    let listed = &state.spec.bootstrap_members;
    for member in listed {
        let report = state.members.get(member).and_then(|_| fresh_report(observed, member, now));
        match report.map(|o| (&o.report.condition, &o.report.data)) {
            Some((MemberCondition::Adoptable(data), _)) => {
                problems.extend(add_candidate(&mut found, member, data));
            }
            Some((MemberCondition::Down, DataDirState::Empty)) => {}
            _ if alone && named != Some(member) => {}
            _ => problems.push(AdoptionRefusal::Silent { member: member.clone() }),
        }
    }
    // Members outside the bootstrap list are not waited for, but their data may be the newest and
    // is never ignored, even if they have stopped reporting.
    for member in state.members.keys().filter(|m| !listed.contains(m)) {
        let latest = observed.members.get(member).map(|o| &o.report.condition);
        if let Some(MemberCondition::Adoptable(data)) = latest {
            let objections = add_candidate(&mut found, member, data);
            if fresh_report(observed, member, now).is_some() {
                problems.extend(objections);
            }
        }
    }
    let chosen = adoption::choose_primary_data(&found, named);
    // A member that has not reported may have the data that seems to be missing.
    let is_incomplete = problems.iter().any(|p| matches!(p, AdoptionRefusal::Silent { .. }));
    // The end of a running server's WAL is unknown, and stopping it is already asked for.
    let is_premature = !problems.is_empty()
        && matches!(
            chosen,
            Err(AdoptionRefusal::Primaries { .. } | AdoptionRefusal::NotTheNewest { .. })
        )
        && found.values().filter(|data| !data.standby).count() == 1
        && found.values().any(|data| data.source.is_running)
        && found.values().all(|data| data.source.is_running || data.was != LastRole::Unclear);
    if let Err(refusal) = &chosen
        && !is_incomplete
        && !is_premature
    {
        problems.push(refusal.clone());
    }
    if named.is_none()
        && !is_incomplete
        && let Some((member, why)) = unknown_timeline(&Vec::from_iter(&found))
    {
        let problem = format!(
            "{why}; if that was only a copy, such as a test restore, stop its archiving and select \
             the primary with --primary NAME"
        );
        problems.push(AdoptionRefusal::Problem { member: member.clone(), problem });
    }
    let Ok((member, data)) = chosen else { return Err(problems) };
    if state.members.get(member).is_none_or(|m| !m.is_promotable()) {
        problems.push(AdoptionRefusal::Unfit { member: member.clone() });
    }
    if fresh_report(observed, member, now).is_none() && !listed.contains(member) {
        problems.push(AdoptionRefusal::Silent { member: member.clone() });
    }
    if !problems.is_empty() {
        return Err(problems);
    }
    Ok(Adoption { named: named.is_some(), by, ..adoption_of(state, observed, member, data, now) })
}

/// Finds a member that has the history file of a timeline which no member is on, and says where. The
/// server that wrote it may be the real primary.
fn unknown_timeline<'a>(
    found: &[(&'a MemberName, &AdoptableData)],
) -> Option<(&'a MemberName, String)> {
    // The epochs of an adoption that was rolled back are the members' own.
    let known = found.iter().map(|(_, data)| data.epoch.max(data.known)).max()?;
    found.iter().find_map(|&(member, data)| {
        let archived = data.source.archived_timeline.filter(|newest| *newest > data.seen);
        let (place, timeline) = match archived {
            Some(timeline) => ("restore_command finds", timeline),
            None => ("pg_wal has", data.source.later_timeline?),
        };
        let why = format!(
            "its {place} the history file of timeline {timeline}, so another server was promoted \
             and may have later commits"
        );
        (timeline > known).then_some((member, why))
    })
}

/// Describes the refusals of [`check_adoption`] that the operator overrides by naming the primary.
pub fn waived_refusals(observed: &Observations, named: &MemberName) -> Vec<String> {
    let found = Vec::from_iter(adoptable_data(observed));
    let Some(&(_, primary)) = found.iter().find(|(member, _)| *member == named) else {
        return Vec::new();
    };
    let mut waived = Vec::new();
    for &(other, data) in &found {
        // The end of a running server's WAL is unknown.
        if other != named
            && !primary.source.is_running
            && !data.source.is_running
            && let Some(why) = adoption::missing_wal(primary, data)
        {
            waived.push(format!("{other} may have WAL that {named} lacks: {why}"));
        }
    }
    waived.extend(unknown_timeline(&found).map(|(member, why)| format!("{member}: {why}")));
    waived
}

/// Waits for inspections of the members' data that began after a request to adopt it. An earlier
/// one may lack the operator's last change, such as a new access rule.
#[derive(Debug)]
pub struct InspectionWait {
    only: Option<MemberName>,
    /// Each member's count in its first current report.
    first_counts: BTreeMap<MemberName, u64>,
}

impl InspectionWait {
    /// Starts to wait for all members that report, or for `only` that one.
    pub fn new(only: Option<MemberName>) -> Self {
        Self { only, first_counts: BTreeMap::new() }
    }

    /// Fails as long as the wait is not over.
    pub fn poll(&mut self, observed: &Observations, now: BootTime) -> Result<(), AdoptionRefusal> {
        let count = |member| fresh_report(observed, member, now)?.report.inspections;
        for member in observed.members.keys() {
            if let Some(count) = count(member)
                && self.only.as_ref().is_none_or(|only| only == member)
            {
                self.first_counts.entry(member.clone()).or_insert(count);
            }
        }
        for (member, &first) in &self.first_counts {
            // The next inspection may have begun already. A restarted agent starts again at 1.
            if count(member).is_none_or(|count| (first..first.saturating_add(2)).contains(&count)) {
                return Err(AdoptionRefusal::Outdated { member: member.clone() });
            }
        }
        Ok(())
    }
}

/// Returns the data directories that members last reported for adoption.
pub fn adoptable_data(
    observed: &Observations,
) -> impl Iterator<Item = (&MemberName, &AdoptableData)> {
    observed.members.iter().filter_map(|(member, received)| match &received.report.condition {
        MemberCondition::Adoptable(data) => Some((member, data)),
        _ => None,
    })
}

/// Returns the adoption to expect once the objections of [`check_adoption`] are resolved. It is
/// only for display, and must not be proposed.
pub fn preview_adoption(
    state: &ClusterState,
    observed: &Observations,
    named: Option<&MemberName>,
    now: BootTime,
) -> Option<Adoption> {
    let mut primaries = adoptable_data(observed)
        .filter(|(member, data)| !data.standby && named.is_none_or(|named| named == *member));
    let (member, data) = primaries.next()?;
    primaries.next().is_none().then(|| adoption_of(state, observed, member, data, now))
}

fn adoption_of(
    state: &ClusterState,
    observed: &Observations,
    member: &MemberName,
    data: &AdoptableData,
    now: BootTime,
) -> Adoption {
    // Consider every reporting member, listed or not: epochs promised or held in an earlier
    // incarnation must not be mistaken for promises in this one.
    let (mut base, mut life) = (data.epoch, 0);
    for name in state.members.keys() {
        let Some(report) = fresh_report(observed, name, now).map(|o| &o.report) else { continue };
        (base, life) = (base.max(report.promised).max(report.ended), life.max(report.life));
        if let MemberCondition::Adoptable(own) = &report.condition {
            base = base.max(own.epoch).max(own.seen).max(own.known);
            base = base.max(own.source.archived_timeline.unwrap_or_default());
            life = life.max(own.life);
        }
    }
    Adoption {
        end: data.end,
        base,
        life,
        member: member.clone(),
        system_id: data.system_id,
        epoch: data.epoch,
        lineage: data.lineage.clone(),
        parameters: data.parameters.clone(),
        hba: data.hba.clone(),
        ident: data.ident.clone(),
        named: false,
        by: String::new(),
    }
}
