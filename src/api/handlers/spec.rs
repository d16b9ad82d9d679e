//! API calls that read and validate the cluster configuration, and update it by compare-and-set.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_config::resolve_timing_update;
use quorate_domain::apply;
use quorate_domain::spec::settings_catalog::SettingsCatalog;
use quorate_domain::spec::{ConfigProblem, diff_specs, preload_libraries, validate_spec};
use quorate_domain::state::command::Change;
use quorate_domain::state::feature_level::FeatureLevel;
use quorate_domain::state::observation::Observations;
use quorate_domain::state::{ClusterPhase, ClusterSpec, ClusterState};
use quorate_pb::v1;
use quorate_types::ClusterName;

use crate::error::Error;
use crate::handlers::access::AccessError;
use crate::handlers::operations::{Operations, POLL_INTERVAL};
use crate::handlers::status::find_cluster;
use crate::timer::poll_until;
use crate::{convert, request};

/// Time that a parameter change waits for the settings catalog on a newly elected leader. A running
/// member reports it within a second or two.
const CATALOG_TIMEOUT: Duration = Duration::from_secs(3);

impl Operations {
    pub(crate) async fn spec(
        &self,
        request: v1::GetSpecRequest,
    ) -> Result<v1::GetSpecResponse, Error> {
        let name = request::cluster(&request.cluster)?;
        let state = self.confirmed_state().await?;
        let cluster = find_cluster(&state, &name)?;
        let revision = match request.revision {
            0 => cluster.spec_revision,
            requested => requested,
        };
        let spec = if revision == cluster.spec_revision {
            &cluster.spec
        } else {
            let retained = cluster.spec_history.iter().find(|r| r.revision == revision);
            &retained.ok_or_else(|| no_revision(cluster, revision))?.spec
        };
        let view = self.source.view();
        let observed = view.clusters.get(&name).map(|c| c.observations.clone()).unwrap_or_default();
        Ok(v1::GetSpecResponse {
            cluster: name.to_string(),
            revision,
            spec: Some(convert::spec(spec)),
            current_revision: cluster.spec_revision,
            members: convert::member_settings(cluster, &observed),
            timing_change: convert::timing_change(cluster, Some((&observed, view.now))),
        })
    }

    pub(crate) async fn spec_revisions(
        &self,
        request: v1::SpecHistoryRequest,
    ) -> Result<v1::SpecHistoryResponse, Error> {
        let name = request::cluster(&request.cluster)?;
        let state = self.confirmed_state().await?;
        let cluster = find_cluster(&state, &name)?;
        let mut revisions: Vec<v1::SpecRevision> =
            cluster.spec_history.iter().map(convert::spec_revision).collect();
        if revisions.is_empty() {
            // The spec has never been changed.
            revisions.push(v1::SpecRevision {
                revision: cluster.spec_revision,
                requested_by: "initial configuration".to_owned(),
                spec: Some(convert::spec(&cluster.spec)),
                ..Default::default()
            });
        }
        Ok(v1::SpecHistoryResponse { revisions })
    }

    pub(crate) async fn update_spec(
        &self,
        request: v1::UpdateSpecRequest,
    ) -> Result<v1::UpdateSpecResponse, Error> {
        let name = request::cluster(&request.cluster)?;
        let by = request::requested_by(&request.requested_by)?;
        let requested = request.spec.ok_or_else(|| Error::Field {
            field: "spec",
            value: String::new(),
            problem: "is required: send the complete cluster configuration".to_owned(),
        })?;
        let state = self.confirmed_state().await?;
        let cluster = find_cluster(&state, &name)?;
        let timing_update = convert::timing_update_from(requested.timing);
        let mut spec =
            convert::spec_from(requested, &cluster.spec).map_err(|(field, value, problem)| {
                Error::Field { field, value, problem: problem.to_owned() }
            })?;
        let expect_revision = request.expect_revision;
        // Check the revision first, so that a caller with a stale one gets that error and no other.
        if expect_revision == cluster.spec_revision {
            let (current, node) = (&cluster.spec.timing, self.source.join_settings());
            spec.timing = resolve_timing_update(current, &timing_update, &node.raft, &node.timing)
                .map_err(Error::Spec)?;
        }
        apply::check_spec(cluster, expect_revision, &spec)?;
        if spec.timing != cluster.spec.timing && state.level < FeatureLevel::THIRD {
            return Err(AccessError::OutdatedNodes.into());
        }
        let mut members: BTreeSet<_> = cluster.members.keys().collect();
        members.extend(&cluster.spec.bootstrap_members);
        refuse(validate_spec(&spec, members.len()))?;
        let current_catalog =
            || self.source.view().clusters.get(&name).and_then(|c| c.catalog.clone());
        let needs_catalog =
            !request.no_validate && !changed_parameters(&cluster.spec, &spec).is_empty();
        let catalog = match needs_catalog {
            true => poll_until(POLL_INTERVAL, CATALOG_TIMEOUT, current_catalog).await,
            false => current_catalog(),
        };
        let view = self.source.view();
        if state.level < spec.required_level() {
            return Err(AccessError::OutdatedNodes.into());
        }
        // Until there is data, no server runs that could report whether it supports TLS.
        let has_servers = cluster.phase != ClusterPhase::AwaitingMembers;
        if spec.encryption_required && !cluster.spec.encryption_required && has_servers {
            let observed = view.clusters.get(&name).map(|c| &c.observations);
            observed.map_or(Ok(()), require_tls)?;
        }
        if !request.no_validate {
            check_parameters(&name, &cluster.spec, &spec, catalog.as_deref())?;
            let observed = view.clusters.get(&name).map(|c| &c.observations);
            let missing = observed
                .map(|s| preload_libraries::missing_libraries(&cluster.spec, &spec, s, view.now));
            refuse(missing.iter().flatten().map(missing_library).collect())?;
        }
        let changes = diff_specs(&cluster.spec, &spec);
        let shown = changes.iter().map(|c| convert::spec_change(c, catalog.as_deref()));
        let response = v1::UpdateSpecResponse {
            revision: expect_revision + u64::from(!changes.is_empty()),
            changes: shown.collect(),
        };
        if request.dry_run || changes.is_empty() {
            return Ok(response);
        }
        let change = Change::UpdateSpec { expect_revision, spec, by };
        self.apply(name, change, None).await?;
        Ok(response)
    }
}

fn refuse(problems: Vec<ConfigProblem>) -> Result<(), Error> {
    if problems.is_empty() { Ok(()) } else { Err(Error::Spec(problems)) }
}

fn no_revision(cluster: &ClusterState, revision: u64) -> Error {
    let kept = cluster.spec_history.iter().map(|r| r.revision).collect();
    quorate_domain::Rejection::NoSuchRevision { revision, kept }.into()
}

/// Returns the PostgreSQL parameters whose value differs in the requested cluster configuration,
/// `new`.
fn changed_parameters<'a>(
    old: &ClusterSpec,
    new: &'a ClusterSpec,
) -> Vec<(&'a String, &'a String)> {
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
    catalog: Option<&SettingsCatalog>,
) -> Result<(), Error> {
    let changed = changed_parameters(old, new);
    if changed.is_empty() {
        return Ok(());
    }
    let Some(catalog) = catalog else {
        return Err(Error::NoCatalog { cluster: name.clone() });
    };
    let validate = |&(key, value): &(&String, &String)| {
        let found = catalog.check(key, value).err()?;
        let key = format!("parameters.{key}");
        Some(ConfigProblem::new(key, value, found.problem, found.hint))
    };
    refuse(changed.iter().filter_map(validate).collect())
}

/// Refuses members without TLS, which could neither accept nor make connections once encryption is
/// required. A server that has just started has not been asked yet.
fn require_tls(observed: &Observations) -> Result<(), Error> {
    let (mut plain, mut unknown) = (Vec::new(), Vec::new());
    for (member, received) in &observed.members {
        match &received.report.settings {
            settings if settings.encrypts => {}
            settings if settings.revision == 0 => unknown.push(member.as_str()),
            _ => plain.push(member.as_str()),
        }
    }
    if !plain.is_empty() {
        let problem = format!(
            "cannot be enforced: PostgreSQL on {} does not accept TLS connections",
            plain.join(", ")
        );
        let hint = "install a PostgreSQL build with TLS support there, and keep ssl = on";
        return refuse(vec![ConfigProblem::new("encryption_required", true, problem, hint)]);
    }
    if unknown.is_empty() { Ok(()) } else { Err(Error::TlsUnknown { members: unknown.join(", ") }) }
}

/// Builds the configuration problem for a missing preload library, which would make PostgreSQL's
/// start, or every new session, fail.
fn missing_library(missing: &preload_libraries::MissingLibrary) -> ConfigProblem {
    let members: Vec<_> = missing.members.iter().map(ToString::to_string).collect();
    let key = format!("parameters.{}", missing.setting);
    let problem = format!(
        "names library {:?}, which is not installed on {}",
        missing.library,
        members.join(", ")
    );
    let hint = "install the package that provides it on every member's node and try again after a few \
         seconds, or remove it from the list";
    ConfigProblem::new(key, &missing.value, problem, hint)
}
