//! Planner findings: typed reasons why the planner did or did not act, each with its rule name.

use std::fmt;
use std::time::Duration;

use quorate_types::{Epoch, Lsn, MemberName, SystemId, ZoneName};

use crate::protocol::candidate::CandidateRefusal;
use crate::protocol::sync_config::SyncConfig;
use crate::protocol::zones::ZoneRefusal;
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
    /// The cluster is not bootstrapped because a member already has data that the control plane
    /// does not know.
    UnknownData {
        member: MemberName,
        system_id: SystemId,
    },
    /// The cluster is not bootstrapped because a member's node does not support the `initdb`
    /// options.
    LocaleMissing {
        member: MemberName,
        problem: String,
    },
    /// `initdb` is running or has failed.
    Bootstrapping {
        member: MemberName,
        problem: Option<String>,
    },
    /// A member has an existing data directory that the cluster can adopt as its initial data.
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
    /// The primary is unreachable, but that may not be its fault.
    FailoverPostponed {
        member: MemberName,
        reason: super::Postponement,
    },
    /// Commits wait because these standbys get no WAL from the primary. The rate limit delays the
    /// failover by `wait`.
    PrimaryUnreachable {
        member: MemberName,
        standbys: std::collections::BTreeSet<MemberName>,
        wait: Option<Duration>,
    },
    /// The primary is unreachable, but a failover could not succeed, so it is not deposed.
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
    /// The old primary's lease may still be valid, but it can acknowledge no commits, so the
    /// failover does not wait for the lease to expire.
    HolderCannotCommit {
        member: MemberName,
    },
    /// The failover waits because the old primary may still run in failsafe mode, and too few of
    /// those peers have joined the failover.
    AwaitingPeers {
        member: MemberName,
        peers: Vec<MemberName>,
    },
    /// The failover waits because it lacks a read quorum or a candidate.
    AwaitingCandidates {
        refusal: CandidateRefusal,
        sealed: Vec<MemberName>,
    },
    /// The source has no usable primary, or a cutover is under way.
    AwaitingSource {
        text: String,
    },
    /// Waiting for the switchover target to be sealed.
    AwaitingTarget {
        member: MemberName,
    },
    /// Waiting for the restart of the old primary, whose last commits the candidate may lack.
    AwaitingOldPrimary {
        member: MemberName,
        candidate: MemberName,
    },
    /// The failover waits for the crashed primary itself to return, because too many recent
    /// failovers followed PostgreSQL crashes.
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
    /// The failover waits because the new primary would have fewer synchronous standbys than
    /// `write_quorum_min`.
    BelowFloor {
        config: SyncConfig,
        floor: u32,
    },
    /// Commits wait because too few standbys outside the primary's zone are reachable.
    AwaitingOtherZone {
        member: MemberName,
        zone: ZoneName,
    },
    /// The zone that `member` reports is not recorded or, without a member, a new cluster is not
    /// initialized.
    ZoneRefused {
        member: Option<MemberName>,
        refusal: ZoneRefusal,
    },
    /// Members report zones, but not all nodes are known to support them.
    ZonesUnsupported,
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
    /// The primary's node is drained or shutting down, but no switchover can start.
    DrainWaits {
        member: MemberName,
        why: String,
    },
    /// A member's removal is pending until it is in no synchronous configuration.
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
    /// A member's agent is too old for the features in use, so the member counts in no quorum.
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
    /// A member's PostgreSQL rejects the cluster configuration, which is rolled back to revision
    /// `to` if a working one is retained.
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
            Finding::LocaleMissing { .. } => rule!("bootstrap.locale"),
            Finding::UnknownData { .. } => rule!("data.no-bootstrap-beside"),
            Finding::Bootstrapping { .. } => rule!("bootstrap"),
            Finding::Adoptable { .. } => rule!("adopt.waits"),
            Finding::Adopting { .. } => rule!("adopt"),
            Finding::HolderStopped { .. } => rule!("takeover.proven-stop"),
            Finding::HolderUnreachable { .. } => rule!("takeover.lease-lost"),
            Finding::FailoverPostponed { .. } => rule!("takeover.postponed"),
            Finding::PrimaryUnreachable { .. } => rule!("takeover.unreachable"),
            Finding::FailoverWouldFail { .. } => rule!("takeover.likely-quorum"),
            Finding::Promoting { .. } => rule!("promotion"),
            Finding::AwaitingExpiry { .. } => rule!("takeover.expiry"),
            Finding::HolderCannotCommit { .. } => rule!("takeover.silenced"),
            Finding::AwaitingPeers { .. } => rule!("failsafe.peer-sealed"),
            Finding::AwaitingCandidates { refusal, .. } => refusal.rule(),
            Finding::AwaitingSource { .. } => rule!("source.primary"),
            Finding::AwaitingTarget { .. } => rule!("switchover.target-sealed"),
            Finding::AwaitingOldPrimary { .. } => rule!("switchover.last-commits"),
            Finding::CrashLimit { .. } => rule!("takeover.crash-bound"),
            Finding::CatchingUp { .. } => rule!("takeover.catch-up"),
            Finding::Granting { .. } => rule!("takeover.grant"),
            Finding::ChangingSync { .. } => rule!("sync.joint-change"),
            Finding::CommitsWait { .. } => rule!("sync.write-quorum"),
            Finding::AwaitingSpace { .. } => rule!("takeover.room"),
            Finding::BelowFloor { .. } => rule!("sync.floor"),
            Finding::AwaitingOtherZone { .. } => rule!("zone.standby-outside"),
            Finding::ZoneRefused { refusal, .. } => refusal.rule(),
            Finding::ZonesUnsupported => rule!("zone.version"),
            Finding::SwitchingOver { .. } => rule!("switchover"),
            Finding::Paused { .. } => rule!("cluster.paused"),
            Finding::JobRunning { .. } | Finding::RollingRestart { .. } => {
                rule!("operation.under-way")
            }
            Finding::ScheduledWaits { .. } => rule!("operation.scheduled"),
            Finding::DrainWaits { .. } => rule!("drain.target"),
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
                "start all members and check that `hactl status` lists them; if no other member \
                 exists, or you accept losing its commits, run `hactl failover \
                 --accept-data-loss`"
            }
            Finding::RegistrationRefused { .. } => {
                "fix the reported problem in the configuration file on that member's node, then \
                 run `systemctl restart quorate` there"
            }
            _ => self.rule().hint,
        }
    }

    /// Returns the member that the finding concerns, if any.
    pub fn member(&self) -> Option<&MemberName> {
        match self {
            Finding::AwaitingMember { member }
            | Finding::LocaleMissing { member, .. }
            | Finding::UnknownData { member, .. }
            | Finding::Bootstrapping { member, .. }
            | Finding::Adoptable { member, .. }
            | Finding::Adopting { member, .. }
            | Finding::HolderStopped { member, .. }
            | Finding::FailoverPostponed { member, .. }
            | Finding::HolderUnreachable { member, .. }
            | Finding::PrimaryUnreachable { member, .. }
            | Finding::Promoting { member, .. }
            | Finding::AwaitingExpiry { member, .. }
            | Finding::HolderCannotCommit { member }
            | Finding::AwaitingPeers { member, .. }
            | Finding::AwaitingTarget { member }
            | Finding::AwaitingOldPrimary { member, .. }
            | Finding::CrashLimit { member, .. }
            | Finding::CatchingUp { member, .. }
            | Finding::Granting { member, .. }
            | Finding::AwaitingOtherZone { member, .. }
            | Finding::ZoneRefused { member: Some(member), .. }
            | Finding::SwitchingOver { target: member }
            | Finding::JobRunning { member, .. }
            | Finding::DrainWaits { member, .. }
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
    #[expect(clippy::too_many_lines, reason = "a table of cases")]
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Finding::Settled => write!(f, "the cluster is healthy; no action is needed"),
            Finding::AwaitingMember { member } => {
                write!(f, "waiting for {member} to report before the cluster is initialized")
            }
            Finding::UnknownData { member, system_id } => write!(
                f,
                "{member} has a data directory with system identifier {system_id}, which is \
                 unknown to this control plane; a new cluster will not be initialized"
            ),
            Finding::LocaleMissing { member, problem } => {
                write!(
                    f,
                    "the cluster is not initialized because {member} could not run it: {problem}"
                )
            }
            Finding::Bootstrapping { member, problem: None } => {
                write!(f, "{member} is running initdb")
            }
            Finding::Bootstrapping { member, problem: Some(why) } => {
                write!(f, "{member} could not initialize its data directory and will retry: {why}")
            }
            Finding::Adoptable { member, found } => {
                let was = match found.was {
                    LastRole::Primary => "was shut down cleanly as a primary",
                    LastRole::Standby => "was shut down cleanly as a standby",
                    LastRole::Unclear => "is still running or was not shut down cleanly",
                };
                write!(
                    f,
                    "{member} has a data directory with system identifier {}, timeline {}, LSN \
                     {}, and {was}",
                    found.system_id, found.epoch, found.end
                )?;
                match found.problems.as_slice() {
                    [] => {
                        write!(f, "; run `hactl cluster adopt` to adopt it")?;
                        match found.steps.as_slice() {
                            [] => Ok(()),
                            steps => write!(
                                f,
                                ", which also disables whatever else would start this server: {}",
                                steps.join(", ")
                            ),
                        }
                    }
                    problems => write!(f, "; fix this before adopting it: {}", problems.join("; ")),
                }
            }
            Finding::Adopting { member, problem: None } => {
                write!(f, "{member} is adopting its existing data directory")
            }
            Finding::Adopting { member, problem: Some(why) } => {
                write!(f, "{member} could not adopt its data directory and will retry: {why}")
            }
            Finding::HolderStopped { member, epoch } => {
                write!(f, "{member} confirmed that it has stopped as primary of timeline {epoch}")
            }
            Finding::PrimaryUnreachable { member, standbys, wait } => {
                let standbys: Vec<&str> = standbys.iter().map(MemberName::as_str).collect();
                write!(f, "{} cannot receive WAL from primary {member}", standbys.join(", "))?;
                wait.map_or(Ok(()), |wait| {
                    write!(
                        f,
                        "; the next failover for this reason is allowed in {} s",
                        wait.as_secs()
                    )
                })
            }
            Finding::FailoverPostponed { member, reason } => {
                write!(f, "the failover from {member} is postponed: {reason}")
            }
            Finding::HolderUnreachable { member, silence } => {
                write!(
                    f,
                    "primary {member} has not renewed its lease for {} ms",
                    silence.as_millis()
                )
            }
            Finding::FailoverWouldFail { refusal } => write!(
                f,
                "the primary is unreachable, but no failover is started because no standby could \
                 be promoted: {refusal}"
            ),
            Finding::Promoting { member, epoch, step } => {
                write!(f, "promoting {member} on timeline {epoch}: {step}")
            }
            Finding::AwaitingExpiry { member, remaining } => write!(
                f,
                "waiting {} ms for the lease of old primary {member} to expire",
                remaining.as_millis()
            ),
            Finding::HolderCannotCommit { member } => write!(
                f,
                "old primary {member} can no longer acknowledge commits, so the failover does \
                 not wait for its lease to expire"
            ),
            Finding::AwaitingPeers { member, peers } => write!(
                f,
                "{member} may still be primary in failsafe mode; the failover waits until \
                 {member} confirms that it has stopped, or enough of its standbys ({}) \
                 respond and stop streaming; if {member} is powered off or fenced, state that \
                 with `hactl failover --primary-is-down`",
                MemberName::list(peers)
            ),
            Finding::AwaitingCandidates { refusal, sealed } => {
                write!(f, "no standby can be promoted yet: {refusal}")?;
                if sealed.is_empty() {
                    return Ok(());
                }
                write!(f, " (stopped streaming for the failover: {})", MemberName::list(sealed))
            }
            Finding::AwaitingSource { text } => f.write_str(text),
            Finding::AwaitingOldPrimary { member, candidate } => {
                write!(f, "waiting for {member} to restart: {candidate} may lack its last commits")
            }
            Finding::AwaitingTarget { member } => {
                write!(
                    f,
                    "waiting for candidate {member} to stop streaming and report its final LSN"
                )
            }
            Finding::CrashLimit { member, crashes } => write!(
                f,
                "automatic failover is suspended after {crashes} recent PostgreSQL {}, because \
                 another member might crash too; waiting for {member} to restart",
                if *crashes == 1 { "crash" } else { "crashes" }
            ),
            Finding::CatchingUp { member, source, lsn } => write!(
                f,
                "{member} is fetching WAL up to {lsn} from {source}, which is less suitable \
                 for promotion"
            ),
            Finding::Granting { member, epoch } => {
                write!(f, "{member} is selected as primary for timeline {epoch}")
            }
            Finding::ChangingSync { from, to } => {
                write!(f, "changing synchronous standbys from {from} to {to}")
            }
            Finding::CommitsWait { config, streaming } => write!(
                f,
                "commits are blocked waiting for synchronous standbys {config}: {} required, \
                 {streaming} streaming",
                config.w
            ),
            Finding::AwaitingSpace { members } => write!(
                f,
                "cannot promote {}: out of disk space; free disk space there",
                MemberName::list(members)
            ),
            Finding::BelowFloor { config, floor } => write!(
                f,
                "no standby can be promoted: the new primary would start with {config}, but \
                 write_quorum_min is {floor}; remove the nosync, nofailover, delay_ms or \
                 replicatefrom tag from enough members, or lower write_quorum_min"
            ),
            Finding::AwaitingOtherZone { member, zone } => write!(
                f,
                "{member} cannot acknowledge commits: too few standbys outside its zone {zone} are \
                 reachable"
            ),
            Finding::ZoneRefused { member: Some(member), refusal } => {
                write!(f, "the zone change of {member} is refused: {refusal}")
            }
            Finding::ZoneRefused { member: None, refusal } => {
                write!(f, "the cluster is not initialized: {refusal}")
            }
            Finding::ZonesUnsupported => {
                write!(f, "zones take effect once all nodes are known to support them")
            }
            Finding::SwitchingOver { target } => {
                write!(f, "switching over to {target}: waiting for the primary to stop")
            }
            Finding::Paused { by } => {
                write!(
                    f,
                    "the cluster was paused by {by}: automatic failover is disabled until you \
                     run `hactl resume`"
                )
            }
            Finding::JobRunning { operation, text, .. } => {
                write!(f, "operation {operation}: {text}")
            }
            Finding::RollingRestart { operation, text } => {
                write!(f, "operation {operation}, rolling restart: {text}")
            }
            Finding::ScheduledWaits { operation, why } => {
                write!(f, "scheduled operation {operation} is due but cannot start: {why}")
            }
            Finding::DrainWaits { member, why } => {
                write!(f, "the node of primary {member} is drained or shutting down, but {why}")
            }
            Finding::MemberLeaving { member } => {
                write!(
                    f,
                    "{member} will be removed as soon as it is no longer needed as a synchronous \
                     standby"
                )
            }
            Finding::OperationFailed { why } => write!(f, "the operation failed: {why}"),
            Finding::Verifying { missing, lost, complete } => {
                write!(
                    f,
                    "the control plane was recovered and may not know the latest timeline; \
                     waiting for all members to report theirs"
                )?;
                if !missing.is_empty() {
                    write!(f, "; not reported yet: {}", MemberName::list(missing))?;
                }
                if !lost.is_empty() {
                    write!(f, "; declared lost: {}", MemberName::list(lost))?;
                }
                if !complete {
                    write!(
                        f,
                        "; the member list is not confirmed complete, and may lack members that \
                         joined after the recovered state was saved"
                    )?;
                }
                Ok(())
            }
            Finding::RaisingEpoch { known } => {
                write!(
                    f,
                    "advancing the timeline past {known}, the highest that any member has seen"
                )
            }
            Finding::RecoveredStateTooOld { known } => write!(
                f,
                "the recovered state predates the initialization of this cluster, but a member \
                 has seen timeline {known}; the cluster is not managed until you adopt its data \
                 as a new cluster"
            ),
            Finding::MemberUnreachable { member } => write!(f, "{member} is not reporting"),
            Finding::Outdated { member, known, used } => write!(
                f,
                "{member} runs an older version of hanode (feature level {known}, but level \
                 {used} is in use), so it cannot be a synchronous standby or be promoted"
            ),
            Finding::RegistrationRefused { member, why, .. } => {
                write!(f, "{member} could not join the cluster: {why}")
            }
            Finding::SpecRefused { member, revision, to, why } => {
                write!(
                    f,
                    "PostgreSQL on {member} rejected revision {revision} of the cluster \
                     configuration: {why}; "
                )?;
                match to {
                    Some(to) => write!(f, "rolling back to revision {to}"),
                    None => f.write_str(
                        "there is no working revision to roll back to, so fix it with `hactl \
                         config edit`",
                    ),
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
        assert!(unreachable.hint().contains("systemctl status quorate"));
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
