//! Plans the bootstrap of a new cluster: which member runs `initdb`.

use quorate_types::{Epoch, MemberName};

use super::{Finding, PlanPass};
use crate::protocol::candidate::CandidateRefusal;
use crate::state::command::Change;
use crate::state::observation::{DataDirState, MemberCondition, ReceivedReport};

fn is_adoptable(report: Option<&ReceivedReport>) -> bool {
    report.is_some_and(|o| matches!(o.report.condition, MemberCondition::Adoptable(_)))
}

impl PlanPass<'_> {
    pub(super) fn begin_bootstrap(&self, findings: &mut Vec<Finding>) -> Option<Change> {
        let mut ready = true;
        for member in &self.state.spec.bootstrap_members {
            let report = self.state.members.get(member).and_then(|_| self.fresh_report(member));
            self.adoptable_findings(member, findings);
            match report.map(|o| &o.report.data) {
                Some(DataDirState::Empty) => {}
                Some(_) if is_adoptable(report) => ready = false,
                Some(DataDirState::Present { system_id }) => {
                    let (member, system_id) = (member.clone(), *system_id);
                    findings.push(Finding::UnknownData { member, system_id });
                    ready = false;
                }
                _ => {
                    findings.push(Finding::AwaitingMember { member: member.clone() });
                    ready = false;
                }
            }
        }
        // Members outside the bootstrap list are not waited for, but their data is never ignored.
        let listed = &self.state.spec.bootstrap_members;
        for member in self.state.members.keys().filter(|m| !listed.contains(m)) {
            let latest = self.observed.members.get(member);
            self.adoptable_findings(member, findings);
            if is_adoptable(latest) {
                ready = false;
            } else if let Some(DataDirState::Present { system_id }) = latest.map(|o| &o.report.data)
            {
                let (member, system_id) = (member.clone(), *system_id);
                findings.push(Finding::UnknownData { member, system_id });
                ready = false;
            }
        }
        if ready {
            ready = self.all_support_initdb(findings);
        }
        let priority = |m: &&MemberName| {
            let priority = self.state.members.get(*m).map_or(0, |x| x.priority);
            (!self.state.is_drained(m), std::cmp::Reverse(self.state.zone_fit(m)), priority)
        };
        let eligible =
            |m: &&MemberName| self.state.members.get(*m).is_some_and(|x| x.is_promotable());
        let candidates = self.state.spec.bootstrap_members.iter().filter(eligible);
        // Choose the first candidate with the highest priority, in the preferred zone.
        let Some(chosen) =
            candidates.reduce(|a, b| if priority(&b) > priority(&a) { b } else { a })
        else {
            let refusal = CandidateRefusal::NoCandidate { epoch: Epoch(1) };
            findings.push(Finding::AwaitingCandidates { refusal, sealed: Vec::new() });
            return None;
        };
        (ready && self.zones_are_ready(findings))
            .then(|| Change::BeginBootstrap { member: chosen.clone() })
    }

    /// Whether every bootstrap member is known to have the cluster's locales, and no other member
    /// is known to lack them. Afterward the locale could no longer be changed.
    fn all_support_initdb(&self, findings: &mut Vec<Finding>) -> bool {
        let spec = &self.state.spec;
        let before = findings.len();
        for member in self.state.members.keys().filter(|_| !spec.initdb.is_default()) {
            let support = self.fresh_report(member).and_then(|o| o.report.settings.initdb.as_ref());
            let member = member.clone();
            match support.filter(|support| support.options == spec.initdb) {
                Some(support) => findings.extend(
                    support
                        .problem
                        .clone()
                        .map(|problem| Finding::LocaleMissing { member, problem }),
                ),
                None if spec.bootstrap_members.contains(&member) => {
                    findings.push(Finding::AwaitingMember { member });
                }
                None => {}
            }
        }
        findings.len() == before
    }

    pub(super) fn await_bootstrap(
        &self,
        member: &MemberName,
        findings: &mut Vec<Finding>,
    ) -> Option<Change> {
        let mut problem = None;
        let latest = self.observed.members.get(member);
        if let Some(o) = latest {
            match (&o.report.data, &o.report.condition) {
                // The member's record must show that it created the data. Data put there by other
                // means is not accepted.
                (DataDirState::Present { .. }, _)
                    if (o.report.ended, o.report.promised) != (Epoch(1), Epoch(0)) =>
                {
                    problem = Some(
                        "the data directory already contains data that this member did not \
                         initialize"
                            .to_owned(),
                    );
                }
                (DataDirState::Present { system_id }, _) => {
                    return Some(Change::FinishBootstrap {
                        member: member.clone(),
                        system_id: *system_id,
                        epoch: Epoch(1),
                    });
                }
                (_, MemberCondition::BootstrapFailed { why }) => problem = Some(why.clone()),
                _ => {}
            }
        }
        findings.push(Finding::Bootstrapping { member: member.clone(), problem });
        // Wait even if the member is unreachable: it may have created the data directory, and a
        // second one could never be told apart from foreign data.
        None
    }
}
