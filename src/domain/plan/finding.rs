//! Planner findings: typed reasons why the planner did or did not act, each with its rule name.

use std::fmt;
use std::time::Duration;

use quorate_types::{Epoch, Lsn, MemberName, SystemId};

use crate::protocol::candidate::CandidateRefusal;
use crate::protocol::sync_config::SyncConfig;
use crate::rule::Rule;
use crate::state::adoption::{AdoptableData, LastRole};
use crate::state::feature_level::FeatureLevel;

/// A reason why the planner did or did not act.
#[derive(Debug, Clone, PartialEq)]
pub enum Finding {
    /// The planner has nothing to change in the cluster.
    Settled,
    /// A bootstrap member has not registered or does not report.
    AwaitingMember {
        member: MemberName,
    },
    /// A member has data that the control plane does not know.
    UnknownData {
        member: MemberName,
        system_id: SystemId,
    },
    /// `initdb` is running or has failed.
    Bootstrapping {
        member: MemberName,
        problem: Option<String>,
    },
    /// A member holds data that can be adopted.
    Adoptable {
        member: MemberName,
        found: Box<AdoptableData>,
    },
    /// The adoption of an existing data directory is in progress or has failed.
    Adopting {
        member: MemberName,
        problem: Option<String>,
    },
    /// The primary proved that it has stopped, which ends its epoch.
    HolderStopped {
        member: MemberName,
        epoch: Epoch,
    },
    /// No lease renewal arrived within the suspicion timeout.
    HolderUnreachable {
        member: MemberName,
        silence: Duration,
    },
    /// Commits wait because these standbys cannot connect to the primary. The rate limit delays the
    /// failover by `wait`.
    PrimaryUnreachable {
        member: MemberName,
        standbys: std::collections::BTreeSet<MemberName>,
        wait: Option<Duration>,
    },
    /// The lease holder is unreachable, but a failover could not succeed, so its epoch stays open.
    FailoverWouldFail {
        refusal: CandidateRefusal,
    },
    /// The member that was granted the new epoch is being promoted.
    Promoting {
        member: MemberName,
        epoch: Epoch,
        step: &'static str,
    },
    /// The failover waits because the old primary's lease may still be valid.
    AwaitingExpiry {
        member: MemberName,
        remaining: Duration,
    },
    /// The old lease may still be valid, but its holder can acknowledge no commits, so its expiry
    /// is not awaited.
    HolderCannotCommit {
        member: MemberName,
    },
    /// The failover waits because the old primary may still run in failsafe mode on its peers'
    /// promises, and none of those peers is sealed.
    AwaitingPeers {
        member: MemberName,
        peers: Vec<MemberName>,
    },
    /// The failover waits because it lacks a read quorum or a candidate.
    AwaitingCandidates {
        refusal: CandidateRefusal,
        sealed: Vec<MemberName>,
    },
    /// Waiting for the switchover target to be sealed.
    AwaitingTarget {
        member: MemberName,
    },
    /// Too many failovers after crashes, so the cluster waits for the crashed member itself.
    CrashLimit {
        member: MemberName,
        crashes: usize,
    },
    /// A standby fetches WAL from a member that has more of it, but is less fit to be promoted.
    CatchingUp {
        member: MemberName,
        source: MemberName,
        lsn: Lsn,
    },
    /// A member is being granted the next epoch, to become primary.
    Granting {
        member: MemberName,
        epoch: Epoch,
    },
    /// The synchronous configuration is being changed.
    ChangingSync {
        from: SyncConfig,
        to: SyncConfig,
    },
    /// Commits wait because too few synchronous standbys are streaming.
    CommitsWait {
        config: SyncConfig,
        streaming: usize,
    },
    /// The failover candidates have no free disk space.
    AwaitingSpace {
        members: Vec<MemberName>,
    },
    /// Too few members may acknowledge commits: the next epoch would start below
    /// `write_quorum_min`.
    BelowFloor {
        config: SyncConfig,
        floor: u32,
    },
    /// A switchover waits for the primary to stop.
    SwitchingOver {
        target: MemberName,
    },
    /// Automatic failover is paused.
    Paused {
        by: String,
    },
    /// A member is running a job: a restart, reload or reinitialization.
    JobRunning {
        member: MemberName,
        operation: u64,
        text: String,
    },
    /// A rolling restart is in progress.
    RollingRestart {
        operation: u64,
        text: String,
    },
    /// A scheduled operation is due but cannot start yet.
    ScheduledWaits {
        operation: u64,
        why: String,
    },
    /// A member will be removed once it counts in no quorum.
    MemberLeaving {
        member: MemberName,
    },
    OperationFailed {
        why: String,
    },
    /// After a control plane recovery, these members have not yet reported the epochs that they
    /// know.
    Verifying {
        missing: Vec<MemberName>,
        lost: Vec<MemberName>,
        complete: bool,
    },
    /// After a control plane recovery, the cluster's epoch is raised above the highest that any
    /// member knows.
    RaisingEpoch {
        known: Epoch,
    },
    /// The state from which the control plane was recovered is older than the creation of the
    /// cluster's data.
    RecoveredStateTooOld {
        known: Epoch,
    },
    /// A member's agent sends no status reports to the Raft leader.
    MemberUnreachable {
        member: MemberName,
    },
    /// A member's agent does not support the feature level in use, so the member counts in no
    /// quorum.
    Outdated {
        member: MemberName,
        known: FeatureLevel,
        used: FeatureLevel,
    },
    RegistrationRefused {
        member: MemberName,
        rule: Rule,
        why: String,
    },
    /// A member's PostgreSQL rejects the spec. The spec is rolled back to revision `to`, if a
    /// working one is retained.
    SpecRefused {
        member: MemberName,
        revision: u64,
        to: Option<u64>,
        why: String,
    },
    /// A member reports a problem.
    MemberProblem {
        member: MemberName,
        problem: String,
    },
}

impl Finding {
    /// Returns the entry of the rule table (stable name, code and hint) for this planner finding.
    pub fn rule(&self) -> Rule {
        match self {
            Finding::Settled => rule!("settled"),
            Finding::AwaitingMember { .. } => rule!("bootstrap.all-members"),
            Finding::UnknownData { .. } => rule!("data.no-bootstrap-beside"),
            Finding::Bootstrapping { .. } => rule!("bootstrap"),
            Finding::Adoptable { .. } => rule!("adopt.waits"),
            Finding::Adopting { .. } => rule!("adopt"),
            Finding::HolderStopped { .. } => rule!("takeover.proven-stop"),
            Finding::HolderUnreachable { .. } => rule!("takeover.lease-lost"),
            Finding::PrimaryUnreachable { .. } => rule!("takeover.unreachable"),
            Finding::FailoverWouldFail { .. } => rule!("takeover.likely-quorum"),
            Finding::Promoting { .. } => rule!("promotion"),
            Finding::AwaitingExpiry { .. } => rule!("takeover.expiry"),
            Finding::HolderCannotCommit { .. } => rule!("takeover.silenced"),
            Finding::AwaitingPeers { .. } => rule!("failsafe.peer-sealed"),
            Finding::AwaitingCandidates { refusal, .. } => refusal.rule(),
            Finding::AwaitingTarget { .. } => rule!("switchover.target-sealed"),
            Finding::CrashLimit { .. } => rule!("takeover.crash-bound"),
            Finding::CatchingUp { .. } => rule!("takeover.catch-up"),
            Finding::Granting { .. } => rule!("takeover.grant"),
            Finding::ChangingSync { .. } => rule!("sync.joint-change"),
            Finding::CommitsWait { .. } => rule!("sync.write-quorum"),
            Finding::AwaitingSpace { .. } => rule!("takeover.room"),
            Finding::BelowFloor { .. } => rule!("sync.floor"),
            Finding::SwitchingOver { .. } => rule!("switchover"),
            Finding::Paused { .. } => rule!("cluster.paused"),
            Finding::JobRunning { .. } | Finding::RollingRestart { .. } => {
                rule!("operation.under-way")
            }
            Finding::ScheduledWaits { .. } => rule!("operation.scheduled"),
            Finding::MemberLeaving { .. } => rule!("member.leaving"),
            Finding::OperationFailed { .. } => rule!("operation.failed"),
            Finding::Verifying { missing, complete: false, .. } if missing.is_empty() => {
                rule!("recovery.members-complete")
            }
            Finding::Verifying { .. } => rule!("recovery.all-members"),
            Finding::RaisingEpoch { .. } => rule!("recovery.raise-epoch"),
            Finding::RecoveredStateTooOld { .. } => rule!("recovery.state-too-old"),
            Finding::MemberUnreachable { .. } => rule!("member.reports"),
            Finding::Outdated { .. } => rule!("member.version"),
            Finding::RegistrationRefused { rule, .. } => *rule,
            Finding::SpecRefused { .. } => rule!("spec.refused"),
            Finding::MemberProblem { .. } => rule!("member.problem"),
        }
    }

    /// Returns a hint for the operator; empty if the condition resolves itself. When a failover
    /// waits for members, [`crate::status::explain`] gives more detail because it knows their
    /// state.
    pub fn hint(&self) -> &'static str {
        match self {
            Finding::Bootstrapping { problem: None, .. }
            | Finding::Paused { .. }
            | Finding::MemberLeaving { .. } => "",
            Finding::FailoverWouldFail { refusal } => refusal.rule().hint,
            Finding::Verifying { complete: false, .. } => {
                "start every member that exists, and see that it is listed; if there is no other, or \
                 you give it up: `hactl failover --accept-data-loss`"
            }
            Finding::RegistrationRefused { .. } => {
                "correct what is named in the configuration of that member's node, and restart hanode \
                 there"
            }
            _ => self.rule().hint,
        }
    }

    /// Returns the member that the finding concerns, if any.
    pub fn member(&self) -> Option<&MemberName> {
        match self {
            Finding::AwaitingMember { member }
            | Finding::UnknownData { member, .. }
            | Finding::Bootstrapping { member, .. }
            | Finding::Adoptable { member, .. }
            | Finding::Adopting { member, .. }
            | Finding::HolderStopped { member, .. }
            | Finding::HolderUnreachable { member, .. }
            | Finding::PrimaryUnreachable { member, .. }
            | Finding::Promoting { member, .. }
            | Finding::AwaitingExpiry { member, .. }
            | Finding::HolderCannotCommit { member }
            | Finding::AwaitingPeers { member, .. }
            | Finding::AwaitingTarget { member }
            | Finding::CrashLimit { member, .. }
            | Finding::CatchingUp { member, .. }
            | Finding::Granting { member, .. }
            | Finding::SwitchingOver { target: member }
            | Finding::JobRunning { member, .. }
            | Finding::MemberLeaving { member }
            | Finding::MemberUnreachable { member }
            | Finding::Outdated { member, .. }
            | Finding::RegistrationRefused { member, .. }
            | Finding::SpecRefused { member, .. }
            | Finding::MemberProblem { member, .. } => Some(member),
            _ => None,
        }
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Finding::Settled => write!(f, "all is well, and nothing has to be done"),
            Finding::AwaitingMember { member } => {
                write!(f, "{member} has to report before the first data is made")
            }
            Finding::UnknownData { member, system_id } => write!(
                f,
                "{member} holds data with system identifier {system_id}, which this control plane \
                 does not know; no cluster is created beside it"
            ),
            Finding::Bootstrapping { member, problem: None } => {
                write!(f, "{member} makes the data directory")
            }
            Finding::Bootstrapping { member, problem: Some(why) } => {
                write!(f, "{member} could not make the data directory and tries again: {why}")
            }
            Finding::Adoptable { member, found } => {
                let was = match found.was {
                    LastRole::Primary => "was shut down cleanly as a primary",
                    LastRole::Standby => "was shut down cleanly as a standby",
                    LastRole::Unclear => "was not shut down cleanly, or runs",
                };
                write!(
                    f,
                    "{member} holds data with system identifier {}, timeline {}, up to {}, and {was}",
                    found.system_id, found.epoch, found.end
                )?;
                match found.problems.as_slice() {
                    [] => {
                        write!(f, "; `hactl cluster adopt` takes the cluster over")?;
                        match found.steps.as_slice() {
                            [] => Ok(()),
                            steps => write!(
                                f,
                                ", and turns off what would start this server: {}",
                                steps.join(", ")
                            ),
                        }
                    }
                    problems => write!(f, "; before it can be adopted: {}", problems.join("; ")),
                }
            }
            Finding::Adopting { member, problem: None } => {
                write!(f, "{member} takes over the data that it has")
            }
            Finding::Adopting { member, problem: Some(why) } => {
                write!(f, "{member} could not take over its data and tries again: {why}")
            }
            Finding::HolderStopped { member, epoch } => {
                write!(f, "{member} proved that it stopped epoch {epoch}")
            }
            Finding::PrimaryUnreachable { member, standbys, wait } => {
                let standbys: Vec<&str> = standbys.iter().map(MemberName::as_str).collect();
                write!(
                    f,
                    "standbys {} cannot connect to PostgreSQL on {member}",
                    standbys.join(", ")
                )?;
                wait.map_or(Ok(()), |wait| {
                    write!(
                        f,
                        "; the next failover for this reason is allowed in {} s",
                        wait.as_secs()
                    )
                })
            }
            Finding::HolderUnreachable { member, silence } => {
                write!(f, "{member} has not renewed its lease for {} ms", silence.as_millis())
            }
            Finding::FailoverWouldFail { refusal } => write!(
                f,
                "the primary is silent; its epoch stays open, since nobody could take over now: \
                 {refusal}"
            ),
            Finding::Promoting { member, epoch, step } => {
                write!(f, "{member} becomes primary of epoch {epoch}: {step}")
            }
            Finding::AwaitingExpiry { member, remaining } => write!(
                f,
                "the lease of {member} may still run: waiting {} ms more",
                remaining.as_millis()
            ),
            Finding::HolderCannotCommit { member } => write!(
                f,
                "{member} can acknowledge no commit any more, so the end of its lease is not waited for"
            ),
            Finding::AwaitingPeers { member, peers } => write!(
                f,
                "{member} may go on by failsafe, since {} promised to take no part; the takeover \
                 waits until one of them, or {member} itself, answers and is sealed",
                MemberName::list(peers)
            ),
            Finding::AwaitingCandidates { refusal, sealed } => {
                write!(f, "no promotion yet: {refusal} (sealed: {})", MemberName::list(sealed))
            }
            Finding::AwaitingTarget { member } => {
                write!(f, "waiting for {member}, which is to take over, to be sealed")
            }
            Finding::CrashLimit { member, crashes } => write!(
                f,
                "PostgreSQL crashed {crashes} times recently, so no other member is promoted, which \
                 might crash as well; the cluster waits for {member} to return"
            ),
            Finding::CatchingUp { member, source, lsn } => write!(
                f,
                "{member} fetches WAL up to {lsn} from {source}, which is not fit to be promoted"
            ),
            Finding::Granting { member, epoch } => {
                write!(f, "{member} is granted epoch {epoch}")
            }
            Finding::ChangingSync { from, to } => write!(f, "changing {from} to {to}"),
            Finding::CommitsWait { config, streaming } => write!(
                f,
                "commits wait: {config} needs {} and {streaming} of its members stream",
                config.w
            ),
            Finding::AwaitingSpace { members } => write!(
                f,
                "these members are not promoted, since their disks are full: {}; make room there",
                MemberName::list(members)
            ),
            Finding::BelowFloor { config, floor } => write!(
                f,
                "nobody is promoted: with the members that may confirm commits the next epoch would \
                 begin with {config}, and write_quorum_min is {floor}; take the tags nosync, \
                 nofailover, delay_ms or replicatefrom away from enough members"
            ),
            Finding::SwitchingOver { target } => {
                write!(f, "switching over to {target}: waiting for the primary to stop")
            }
            Finding::Paused { by } => {
                write!(
                    f,
                    "the cluster is paused by {by}: nothing is failed over until `hactl resume`"
                )
            }
            Finding::JobRunning { operation, text, .. } => {
                write!(f, "operation {operation}: {text}")
            }
            Finding::RollingRestart { operation, text } => {
                write!(f, "operation {operation}, rolling restart: {text}")
            }
            Finding::ScheduledWaits { operation, why } => {
                write!(f, "operation {operation} is due and cannot begin: {why}")
            }
            Finding::MemberLeaving { member } => {
                write!(f, "{member} is removed as soon as no commit needs it any more")
            }
            Finding::OperationFailed { why } => write!(f, "the operation was given up: {why}"),
            Finding::Verifying { missing, lost, complete } => {
                write!(
                    f,
                    "the control plane was recovered, and its state may lack epochs that were \
                     granted: every member is asked which it knows"
                )?;
                if !missing.is_empty() {
                    write!(f, "; not heard of: {}", MemberName::list(missing))?;
                }
                if !lost.is_empty() {
                    write!(f, "; stated to be lost: {}", MemberName::list(lost))?;
                }
                if !complete {
                    write!(
                        f,
                        "; a member that joined after this state was made is not known to it, and \
                         nobody has said that there is none"
                    )?;
                }
                Ok(())
            }
            Finding::RaisingEpoch { known } => {
                write!(f, "the epoch is raised above {known}, the highest that a member knows")
            }
            Finding::RecoveredStateTooOld { known } => write!(
                f,
                "the recovered state is of a time before this cluster had data, and a member knows \
                 of epoch {known}: nothing is done; take the data over as a new cluster"
            ),
            Finding::MemberUnreachable { member } => write!(f, "{member} does not report"),
            Finding::Outdated { member, known, used } => write!(
                f,
                "hanode on the node of {member} is of an older version: it knows features up to \
                 level {known}, and those of level {used} are in use, so {member} confirms no commit \
                 and is not promoted"
            ),
            Finding::RegistrationRefused { member, why, .. } => {
                write!(f, "{member} is not taken in: {why}")
            }
            Finding::SpecRefused { member, revision, to, why } => {
                write!(
                    f,
                    "PostgreSQL of {member} refuses revision {revision} of the specification: {why}; "
                )?;
                match to {
                    Some(to) => write!(f, "revision {to} comes back"),
                    None => f.write_str("no earlier one that worked is kept, so change it"),
                }
            }
            Finding::MemberProblem { member, problem } => write!(f, "{member}: {problem}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn persistent_findings_have_a_hint() {
        let member = MemberName::new("a").unwrap();
        let unreachable = Finding::MemberUnreachable { member: member.clone() };
        assert!(unreachable.hint().contains("see that hanode runs"));
        let failed = Finding::Bootstrapping { member: member.clone(), problem: Some("x".into()) };
        assert!(!failed.hint().is_empty());
        assert_eq!(Finding::Bootstrapping { member, problem: None }.hint(), "");
        assert_eq!(Finding::Settled.hint(), "");
    }

    #[test]
    fn generic_hint_does_not_suggest_data_loss() {
        let refusal = CandidateRefusal::NotCovered { uncovered: Vec::new() };
        let waiting = Finding::AwaitingCandidates { refusal, sealed: Vec::new() };
        assert!(!waiting.hint().is_empty() && !waiting.hint().contains("--accept-data-loss"));
    }
}
