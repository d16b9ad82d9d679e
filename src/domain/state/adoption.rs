//! Adoption of an existing PostgreSQL installation: what an agent reports about the stopped data,
//! and which of several data directories is the primary's.
//!
//! The choice is proven, not guessed. Every bootstrap member must report its data. The chosen
//! directory is the one that was shut down cleanly as a primary and whose WAL contains that of all
//! others, as far as timelines and LSNs show. In any other case the operator must name the member.
//! The cluster starts at that data's timeline, on which no member is made primary. The first
//! primary is promoted to the next timeline and, as in any failover, is a member that has all the
//! WAL.

use std::collections::BTreeMap;

use quorate_types::{Epoch, Lsn, MemberName, SystemId};
use serde::{Deserialize, Serialize};

use crate::member::data_identity::DurableLsn;
use crate::protocol::lineage::{Lineage, WalRelation};
use crate::rule::Rule;

pub mod import;

/// Maximum number of parameters, and of `pg_hba.conf` lines, imported into a cluster spec.
pub const IMPORTED_MAX: usize = 500;

/// The role in which a server last ran, according to `pg_control`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LastRole {
    /// A primary that was shut down cleanly.
    Primary,
    /// A standby that was shut down cleanly.
    Standby,
    /// Not shut down cleanly, or still running, so the end of its WAL is unknown.
    Unclear,
}

/// An existing data directory that an agent may adopt on the operator's request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdoptableData {
    pub system_id: SystemId,
    /// Timeline of the data directory that may be adopted.
    pub epoch: Epoch,
    /// End of WAL for a cleanly shut down primary; otherwise a lower bound.
    pub end: Lsn,
    /// The role in which the server last ran.
    pub was: LastRole,
    /// Timeline history: the start LSN of each timeline.
    pub lineage: Lineage,
    /// Human-readable obstacles to the adoption, with hints.
    pub problems: Vec<String>,
    /// The services that Quorate disables when it takes over this data directory, so that nothing
    /// else starts a server on it.
    #[serde(default)]
    pub steps: Vec<String>,
    /// The user-settable PostgreSQL parameters configured in the data directory that may be
    /// adopted.
    pub parameters: BTreeMap<String, String>,
    /// PostgreSQL parameters that the adoption does not import, because Quorate manages them or
    /// they are unsafe under it.
    pub left_out: Vec<String>,
    /// Lines of `pg_hba.conf` of the installation that may be adopted.
    pub hba: Vec<String>,
    /// Lines of `pg_ident.conf` of the installation that may be adopted.
    #[serde(default)]
    pub ident: Vec<String>,
    /// Whether the server last ran as a standby, shut down cleanly or not.
    #[serde(default)]
    pub standby: bool,
    /// The highest timeline known to the data directory.
    #[serde(default)]
    pub seen: Epoch,
    /// The highest epoch that the member knew, as standby or primary, in an earlier cluster of the
    /// same name.
    #[serde(default)]
    pub known: Epoch,
    /// Incarnation number of the cluster to which the member last belonged; 0 if that cluster was
    /// not created from existing data.
    #[serde(default)]
    pub life: u64,
    /// The cluster configuration that was restored with the data, as JSON: see
    /// [`crate::spec::StoredSpec`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stored: Option<String>,
    #[serde(default, skip_serializing_if = "SourceServer::is_default")]
    pub source: Box<SourceServer>,
}

/// Facts about the server that last ran on an adoptable data directory.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SourceServer {
    /// Whether it still runs. Exactly one of the data's problems then says so.
    pub is_running: bool,
    /// Whether it ran with a configuration that Quorate did not generate.
    pub is_foreign: bool,
    /// Parameters that only some clusters accept. They are apart from the others because the Raft
    /// leader of an earlier release imports those without validating them.
    pub conditional_parameters: BTreeMap<String, String>,
    /// Number of standbys that acknowledged its commits.
    pub write_quorum: u32,
    /// Number of standbys without which its commits waited.
    pub write_quorum_min: u32,
    /// Whether `recovery_min_apply_delay` is set.
    pub delays_replay: bool,
    /// Whether an extension, which is not imported, copied its logical slots to its standbys.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub copies_logical_slots: bool,
    /// Whether the data was restored, so that its subscriptions are behind their publishers' slots.
    pub is_restored: bool,
    /// The newest timeline after its own with a history file in `pg_wal`, other than a placeholder.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub later_timeline: Option<Epoch>,
    /// The newest timeline in its `pg_wal` or its WAL archive; `None` if the archive could not be searched.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub archived_timeline: Option<Epoch>,
    /// Whether the search of its WAL archive failed or timed out, so that later timelines may exist.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_search_incomplete: bool,
    /// Whether its data has page checksums; `None` if that is unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub has_checksums: Option<bool>,
    /// A lower bound for the end of the WAL that a stopped standby has received but not replayed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub received: Option<DurableLsn>,
    /// Data that an adoption loses, and behavior that it changes.
    pub warnings: Vec<String>,
}

impl SourceServer {
    fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

impl AdoptableData {
    /// Returns the reason, if any, why this data cannot be adopted under the given system
    /// identifier and timeline.
    pub fn refusal(&self, system_id: SystemId, epoch: Epoch) -> Option<String> {
        if self.system_id != system_id || self.epoch != epoch {
            return Some(format!(
                "the data directory now has system identifier {} and timeline {}, expected \
                 {system_id} and {epoch}; restore that data, or remove the cluster, create it and \
                 adopt again",
                self.system_id, self.epoch
            ));
        }
        self.problems.first().cloned()
    }
}

/// The Raft command that starts adopting an existing PostgreSQL data directory as a cluster's data.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Adoption {
    /// The member that has the primary's data.
    pub member: MemberName,
    pub system_id: SystemId,
    /// Timeline of the data to adopt.
    pub epoch: Epoch,
    /// Timeline history: the start LSN of each timeline.
    pub lineage: Lineage,
    /// PostgreSQL parameters of the adopted installation to add to the cluster configuration,
    /// unless it already sets them.
    pub parameters: BTreeMap<String, String>,
    /// End of WAL in the data to adopt, or a lower bound.
    pub end: Lsn,
    /// The highest epoch or timeline known to any member, and at least the timeline of the data to
    /// adopt. The first epoch granted is above it.
    pub base: Epoch,
    /// The highest incarnation number of any earlier cluster of this name to which a member
    /// belonged. The new cluster's number is above it.
    #[serde(default)]
    pub life: u64,
    /// `pg_hba.conf` lines of the adopted installation to append to the cluster configuration.
    pub hba: Vec<String>,
    /// `pg_ident.conf` lines of the adopted installation to append to the cluster configuration.
    #[serde(default)]
    pub ident: Vec<String>,
    /// Whether the operator named the member whose data is adopted, instead of leaving the choice
    /// to Quorate.
    pub named: bool,
    /// User who requested the adoption.
    pub by: String,
}

/// The cluster's record of the existing data directory that it took over as its initial data.
/// Members that were absent at that time use it to discard their state from an earlier cluster of
/// this name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdoptedData {
    /// Incarnation number of this cluster, greater than that of any earlier cluster of the same
    /// name.
    pub life: u64,
    /// The member whose data was adopted.
    pub member: MemberName,
    pub system_id: SystemId,
    /// Timeline of the data when it was adopted.
    pub epoch: Epoch,
    /// Timeline history: the start LSN of each timeline.
    pub lineage: Lineage,
    /// End of WAL in the existing data directory when the cluster took it over, or a lower bound.
    pub end: Lsn,
    /// The epoch just below that of the first primary after the existing data was taken over. No
    /// member is primary in it.
    pub base: Epoch,
}

impl AdoptedData {
    /// Returns the LSN up to which a standby on timeline `epoch` can share this data's WAL; `None`
    /// if that timeline is not in its history.
    pub fn shared_until(&self, epoch: Epoch) -> Option<Lsn> {
        let at = self.lineage.0.iter().position(|e| e.epoch == epoch)?;
        let next = self.lineage.0.get(at + 1).map_or(self.end, |next| next.start);
        Some(next.min(self.end))
    }

    /// Checks whether a standby's data is a prefix of this data, judging by its control file and
    /// the file names in its `pg_wal`. Only such a standby can follow; any other is reinitialized.
    pub fn contains(&self, data: &AdoptableData) -> bool {
        data.was == LastRole::Standby
            && data.problems.is_empty()
            && data.system_id == self.system_id
            && data.seen <= self.epoch
            && !data.lineage.contradicts(&self.lineage)
            && self.shared_until(data.epoch).is_some_and(|until| data.end <= until)
    }
}

/// The reason why an adoption is refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum AdoptionRefusal {
    /// The adoption is refused because a member has not reported its existing data directory.
    #[error(
        "{member} has not reported its data directory; hanode must be running for every member \
         in bootstrap_members and for the member to adopt, with adopt = true on those that have \
         data"
    )]
    Silent { member: MemberName },
    /// A member's last inspection of its data directory is older than the request.
    #[error(
        "{member} cannot inspect its data directory, which may have changed; see `hactl logs \
         {member}`, and try again"
    )]
    Outdated { member: MemberName },
    /// A member's data has a problem that prevents the adoption.
    #[error("{member}: {problem}")]
    Problem {
        member: MemberName,
        /// The problem that prevents adopting the member's data, with a hint.
        problem: String,
    },
    #[error(
        "no member has a data directory to adopt; set adopt = true in the [[member]] section of \
         the member that has one"
    )]
    NoData,
    /// The adoption is refused because the members' data directories have different system
    /// identifiers.
    #[error(
        "{one} and {other} have different system identifiers; move one of the data directories \
         away"
    )]
    SystemIds { one: MemberName, other: MemberName },
    /// The data to adopt is ambiguous: no member, or more than one, last ran as a primary.
    #[error(
        "{}; select the member with the newest data with --primary NAME, and the others will be \
         rewound or re-cloned from it",
        primaries_text(primaries)
    )]
    Primaries { primaries: Vec<MemberName> },
    /// The adoption is refused because the former primary may lack WAL that another member has.
    #[error(
        "{other} may have WAL that {member} lacks: {why}; compare both with pg_controldata, and \
         select the one to keep with --primary NAME"
    )]
    NotTheNewest {
        /// The former primary, whose data was to be adopted.
        member: MemberName,
        /// The member that may have more WAL than the former primary.
        other: MemberName,
        why: String,
    },
    /// The member that the operator named for the adoption last ran as a standby.
    #[error(
        "{member} was a standby, and adopting it could leave two servers writing the same \
         timeline; select the primary instead or, if it is lost, start this server manually, run \
         `pg_ctl promote`, stop it and try again"
    )]
    Standby { member: MemberName },
    /// The member that the operator named for the adoption cannot become primary.
    #[error("{member} has no data directory to adopt, or is not allowed to be primary")]
    Unfit { member: MemberName },
    /// A member's report of the data directory to adopt is inconsistent.
    #[error("cannot adopt the data directory of {member}: {why}")]
    Bad { member: MemberName, why: String },
}

fn primaries_text(primaries: &[MemberName]) -> String {
    let names: Vec<&str> = primaries.iter().map(MemberName::as_str).collect();
    match names.as_slice() {
        [] => "no member was shut down cleanly as a primary".to_owned(),
        _ => format!("more than one member was a primary ({})", names.join(" and ")),
    }
}

impl AdoptionRefusal {
    /// Returns the rule (stable name, code and hint) that the refused adoption violates.
    pub fn rule(&self) -> Rule {
        match self {
            Self::Silent { .. } | Self::Outdated { .. } => rule!("adopt.all-members"),
            Self::Problem { .. } => rule!("adopt.ready"),
            Self::NoData => rule!("adopt.data"),
            Self::SystemIds { .. } => rule!("adopt.one-cluster"),
            Self::Primaries { .. } => rule!("adopt.one-primary"),
            Self::NotTheNewest { .. } => rule!("adopt.newest"),
            Self::Standby { .. } => rule!("adopt.standby"),
            Self::Unfit { .. } => rule!("adopt.primary"),
            Self::Bad { .. } => rule!("adopt.valid"),
        }
    }
}

/// Chooses the primary's data directory. `named` is the operator's choice, which resolves doubtful
/// cases but overrides no other refusal.
pub fn choose_primary_data<'a>(
    found: &'a BTreeMap<MemberName, AdoptableData>,
    named: Option<&MemberName>,
) -> Result<(&'a MemberName, &'a AdoptableData), AdoptionRefusal> {
    let Some((first, one)) = found.iter().next() else { return Err(AdoptionRefusal::NoData) };
    if let Some((other, _)) = found.iter().find(|(_, a)| a.system_id != one.system_id) {
        let (one, other) = (first.clone(), other.clone());
        return Err(AdoptionRefusal::SystemIds { one, other });
    }
    if let Some(named) = named {
        let unfit = || AdoptionRefusal::Unfit { member: named.clone() };
        let (member, data) = found.get_key_value(named).ok_or_else(unfit)?;
        if data.was == LastRole::Standby || data.standby {
            return Err(AdoptionRefusal::Standby { member: member.clone() });
        }
        return Ok((member, data));
    }
    let primaries: Vec<_> = found.iter().filter(|(_, a)| a.was == LastRole::Primary).collect();
    let [(member, primary)] = primaries.as_slice() else {
        let primaries = primaries.into_iter().map(|(name, _)| name.clone()).collect();
        return Err(AdoptionRefusal::Primaries { primaries });
    };
    for (other, other_data) in found.iter().filter(|(name, _)| name != member) {
        if let Some(why) = missing_wal(primary, other_data) {
            let (member, other) = ((*member).clone(), other.clone());
            return Err(AdoptionRefusal::NotTheNewest { member, other, why });
        }
    }
    Ok((member, primary))
}

/// Returns the reason why `other` may have WAL that `primary` lacks.
pub(crate) fn missing_wal(primary: &AdoptableData, other: &AdoptableData) -> Option<String> {
    match other.was {
        LastRole::Standby => {}
        LastRole::Primary => return Some("it was shut down as a primary".into()),
        LastRole::Unclear => {
            return Some("it was not shut down cleanly, so the end of its WAL is unknown".into());
        }
    }
    if other.epoch > primary.epoch {
        return Some(format!("it is on timeline {}, not {}", other.epoch, primary.epoch));
    }
    if other.end > primary.end {
        return Some(format!("its WAL ends at {} or later, not at {}", other.end, primary.end));
    }
    if other.epoch < primary.epoch
        && let WalRelation::Diverged { common } =
            primary.lineage.relation_of(&other.lineage, other.epoch, other.end)
    {
        return Some(format!(
            "it has WAL of timeline {} after their histories diverge at {common}",
            other.epoch
        ));
    }
    if let Some(DurableLsn { epoch, lsn }) = other.source.received
        && (lsn > primary.end || primary.lineage.relation(epoch, lsn) != WalRelation::Prefix)
    {
        return Some(format!(
            "its pg_wal has records of timeline {epoch} up to {lsn}, which it has not replayed"
        ));
    }
    (other.epoch == primary.epoch && other.lineage.contradicts(&primary.lineage))
        .then(|| "their timeline histories conflict".to_owned())
}

#[cfg(test)]
mod tests;
