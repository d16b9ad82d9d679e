//! API calls that read and validate the cluster configuration, and update it by compare-and-set.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_domain::catalogue::Catalogue;
use quorate_domain::command::Change;
use quorate_domain::observation::Observations;
use quorate_domain::specification::{Problem, differences, problems};
use quorate_domain::state::{ClusterSpec, ClusterState, Phase};
use quorate_domain::{apply, libraries};
use quorate_pb::v1;
use quorate_types::ClusterName;

use crate::access::AccessProblem;
use crate::error::Error;
use crate::operate::{LOOK_EVERY, Operations};
use crate::status::find;
use crate::timer::found;
use crate::{convert, request};

/// Time that a parameter change waits for the settings catalog on a newly elected leader. A running
/// member reports it within a second or two.
const CATALOGUE: Duration = Duration::from_secs(3);

impl Operations {
    pub(super) async fn spec(
        &self,
        request: v1::GetSpecRequest,
    ) -> Result<v1::GetSpecResponse, Error> {
        let name = request::cluster(&request.cluster)?;
        let state = self.confirmed().await?;
        let cluster = find(&state, &name)?;
        let revision = match request.revision {
            0 => cluster.spec_revision,
            asked => asked,
        };
        let spec = if revision == cluster.spec_revision {
            &cluster.spec
        } else {
            let kept = cluster.spec_history.iter().find(|r| r.revision == revision);
            &kept.ok_or_else(|| no_revision(cluster, revision))?.spec
        };
        let view = self.source.view();
        let seen = view.clusters.get(&name).map(|c| c.observations.clone()).unwrap_or_default();
        Ok(v1::GetSpecResponse {
            cluster: name.to_string(),
            revision,
            spec: Some(convert::spec(spec)),
            current_revision: cluster.spec_revision,
            members: convert::member_settings(cluster, &seen),
        })
    }

    pub(super) async fn spec_revisions(
        &self,
        request: v1::SpecHistoryRequest,
    ) -> Result<v1::SpecHistoryResponse, Error> {
        let name = request::cluster(&request.cluster)?;
        let state = self.confirmed().await?;
        let cluster = find(&state, &name)?;
        let mut revisions: Vec<v1::SpecRevision> =
            cluster.spec_history.iter().map(convert::spec_revision).collect();
        if revisions.is_empty() {
            // The spec has never been changed.
            revisions.push(v1::SpecRevision {
                revision: cluster.spec_revision,
                requested_by: "the configuration of a node".to_owned(),
                spec: Some(convert::spec(&cluster.spec)),
                ..Default::default()
            });
        }
        Ok(v1::SpecHistoryResponse { revisions })
    }

    pub(super) async fn update_spec(
        &self,
        request: v1::UpdateSpecRequest,
    ) -> Result<v1::UpdateSpecResponse, Error> {
        let name = request::cluster(&request.cluster)?;
        let by = request::requested_by(&request.requested_by)?;
        let asked = request.spec.ok_or_else(|| Error::Field {
            field: "spec",
            value: String::new(),
            problem: "is missing: send all of the new specification".to_owned(),
        })?;
        let state = self.confirmed().await?;
        let cluster = find(&state, &name)?;
        let spec =
            convert::spec_from(asked, &cluster.spec).map_err(|(field, value, problem)| {
                Error::Field { field, value, problem: problem.to_owned() }
            })?;
        let expect_revision = request.expect_revision;
        // Check the revision first, so that a caller with a stale one gets that error and no other.
        apply::check_spec(cluster, expect_revision, &spec)?;
        let mut members: BTreeSet<_> = cluster.members.keys().collect();
        members.extend(&cluster.spec.bootstrap_members);
        refuse(problems(&spec, members.len()))?;
        let known = || self.source.view().clusters.get(&name).and_then(|c| c.catalogue.clone());
        let judged = !request.no_validate && !changed(&cluster.spec, &spec).is_empty();
        let catalogue = match judged {
            true => found(LOOK_EVERY, CATALOGUE, known).await,
            false => known(),
        };
        let view = self.source.view();
        if state.level < spec.level() {
            return Err(AccessProblem::OldNodes.into());
        }
        // Until there is data, no server runs that could report whether it supports TLS.
        let has_servers = cluster.phase != Phase::AwaitingMembers;
        if spec.encryption_required && !cluster.spec.encryption_required && has_servers {
            let seen = view.clusters.get(&name).map(|c| &c.observations);
            refuse(seen.and_then(plain_members).into_iter().collect())?;
        }
        if !request.no_validate {
            check_parameters(&name, &cluster.spec, &spec, catalogue.as_deref())?;
            let seen = view.clusters.get(&name).map(|c| &c.observations);
            let missing = seen.map(|s| libraries::missing(&cluster.spec, &spec, s, view.now));
            refuse(missing.iter().flatten().map(missing_library).collect())?;
        }
        let changes = differences(&cluster.spec, &spec);
        let shown = changes.iter().map(|c| convert::spec_change(c, catalogue.as_deref()));
        let answer = v1::UpdateSpecResponse {
            revision: expect_revision + u64::from(!changes.is_empty()),
            changes: shown.collect(),
        };
        if request.dry_run || changes.is_empty() {
            return Ok(answer);
        }
        let change = Change::UpdateSpec { expect_revision, spec, by };
        self.apply(name, change, None).await?;
        Ok(answer)
    }
}

fn refuse(problems: Vec<Problem>) -> Result<(), Error> {
    if problems.is_empty() { Ok(()) } else { Err(Error::Spec(problems)) }
}

fn no_revision(cluster: &ClusterState, revision: u64) -> Error {
    let kept = cluster.spec_history.iter().map(|r| r.revision).collect();
    quorate_domain::Rejection::NoSuchRevision { revision, kept }.into()
}

/// Returns the parameters whose value differs in `new`.
fn changed<'a>(old: &ClusterSpec, new: &'a ClusterSpec) -> Vec<(&'a String, &'a String)> {
    new.parameters.iter().filter(|(k, v)| old.parameters.get(*k) != Some(v)).collect()
}

/// Validates the changed parameters against the settings catalog of the cluster's PostgreSQL.
///
/// Without a catalog the call is refused. No server is running then, and a typo that is found at
/// the next restart costs more than a retry.
fn check_parameters(
    name: &ClusterName,
    old: &ClusterSpec,
    new: &ClusterSpec,
    catalogue: Option<&Catalogue>,
) -> Result<(), Error> {
    let changed = changed(old, new);
    if changed.is_empty() {
        return Ok(());
    }
    let Some(catalogue) = catalogue else {
        return Err(Error::NoCatalogue { cluster: name.clone() });
    };
    let judge = |&(key, value): &(&String, &String)| {
        let found = catalogue.check(key, value).err()?;
        let key = format!("parameters.{key}");
        Some(Problem::new(key, value, found.problem, found.mend))
    };
    refuse(changed.iter().filter_map(judge).collect())
}

/// Reports members without TLS, which could neither accept nor make connections once encryption is
/// required.
fn plain_members(seen: &Observations) -> Option<Problem> {
    let plain = seen.members.iter().filter(|(_, seen)| !seen.report.settings.encrypts);
    let plain: Vec<String> = plain.map(|(member, _)| member.to_string()).collect();
    (!plain.is_empty()).then(|| {
        let problem =
            format!("cannot be held: the server of {} does not encrypt", plain.join(", "));
        let mend = "install PostgreSQL with TLS there, and leave ssl on";
        Problem::new("encryption_required", true, problem, mend)
    })
}

/// Reports a missing library that would make a start, or every new session, fail.
fn missing_library(missing: &libraries::Missing) -> Problem {
    let members: Vec<_> = missing.members.iter().map(ToString::to_string).collect();
    let key = format!("parameters.{}", missing.setting);
    let problem =
        format!("names library {:?}, which {} does not have", missing.library, members.join(", "));
    let mend = "install the package that has it on the node of every member, which is seen within \
                some seconds, or take it out of the list";
    Problem::new(key, &missing.value, problem, mend)
}
