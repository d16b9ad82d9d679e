//! API calls that check, start, show, revert and finish a major version upgrade.

use quorate_domain::Rejection;
use quorate_domain::plan;
use quorate_domain::spec::preload_libraries::check_for_older_data;
use quorate_domain::spec::{MAJOR_MAX, MAJOR_MIN, OBJECTS_MAX, validate_spec};
use quorate_domain::state::ClusterState;
use quorate_domain::state::access::Role;
use quorate_domain::state::alarm::bounded;
use quorate_domain::state::command::Change;
use quorate_domain::state::live_status::LiveStatus;
use quorate_domain::state::operation::DEADLINE_MS_MAX;
use quorate_domain::state::upgrade::{UpgradeChange, UpgradeOptions, UpgradeRequest};
use quorate_pb::v1;
use quorate_types::{ClusterName, MemberName};

use crate::error::Error;
use crate::handlers::operations::Operations;
use crate::handlers::status::find_cluster;
use crate::{auth, convert, request};

/// Maximum length of a name in PostgreSQL.
const NAME_BYTES_MAX: usize = 63;

impl Operations {
    pub(crate) async fn start_upgrade(
        &self,
        request: v1::StartUpgradeRequest,
    ) -> Result<v1::StartUpgradeResponse, Error> {
        let cluster = request::cluster(&request.cluster)?;
        let upgrade = parse_upgrade(&request)?;
        let by = request::requested_by(&request.requested_by)?;
        let wait = request.wait.then_some(request::wait(request.timeout_ms)?);
        if !upgrade.check_only {
            auth::require_role(Role::Admin, "a major version upgrade")?;
        }
        if !upgrade.options.settings.is_empty() {
            // Even the rehearsal's server loads the libraries that parameters name.
            auth::require_role(Role::Admin, "setting parameters for an upgrade")?;
        }
        let fingerprint = v1::StartUpgradeRequest { wait: false, timeout_ms: 0, ..request.clone() };
        let token = request::token(&request.request_id, "upgrade", &fingerprint)?;
        let state = self.confirmed_state().await?;
        let committed = find_cluster(&state, &cluster)?;
        let started = self.replay_request(&cluster, committed, token.as_ref(), wait).await?;
        if started.is_some() {
            return Ok(v1::StartUpgradeResponse { operation: started });
        }
        check_settings(&upgrade.options, committed)?;
        self.await_reports(&cluster, committed.active_primary()).await;
        let (observed, now) = (self.observations_of(&cluster), self.source.view().now);
        let change = plan::check_upgrade(committed, &observed, &upgrade, &by, state.level, now)?;
        let kind = match upgrade.check_only {
            true => v1::OperationKind::UpgradeCheck,
            false => v1::OperationKind::Upgrade,
        };
        let started = v1::Operation {
            kind: kind.into(),
            to_major: upgrade.to,
            requested_by: by,
            epoch: committed.epoch.0,
            ..Default::default()
        };
        let operation = Some(self.start(cluster, change, started, wait, token).await?);
        Ok(v1::StartUpgradeResponse { operation })
    }

    pub(crate) async fn upgrade_status(
        &self,
        request: v1::GetUpgradeRequest,
    ) -> Result<v1::GetUpgradeResponse, Error> {
        let cluster = request::cluster(&request.cluster)?;
        find_cluster(&*self.confirmed_state().await?, &cluster)?;
        // A new leader without reports would claim that there is no way back.
        self.await_reports(&cluster, None).await;
        self.with_live_status(&cluster, |live| convert::upgrade_status(&cluster, live))
    }

    pub(crate) async fn revert_upgrade(
        &self,
        request: v1::RevertUpgradeRequest,
    ) -> Result<v1::RevertUpgradeResponse, Error> {
        let cluster = request::cluster(&request.cluster)?;
        let by = request::requested_by(&request.requested_by)?;
        let wait = request.wait.then_some(request::wait(request.timeout_ms)?);
        check_loss_accepted(&request)?;
        let fingerprint =
            v1::RevertUpgradeRequest { wait: false, timeout_ms: 0, ..request.clone() };
        let token = request::token(&request.request_id, "revert-upgrade", &fingerprint)?;
        let state = self.confirmed_state().await?;
        let committed = find_cluster(&state, &cluster)?;
        let started = self.replay_request(&cluster, committed, token.as_ref(), wait).await?;
        if started.is_some() {
            return Ok(v1::RevertUpgradeResponse { operation: started, ..Default::default() });
        }
        check_same_upgrade(request.expect_upgrade, committed)?;
        check_for_older_data(&committed.spec.parameters).map_err(|p| Error::Spec(vec![p]))?;
        self.await_reports(&cluster, None).await;
        let (observed, now) = (self.observations_of(&cluster), self.source.view().now);
        let live = LiveStatus { state: committed, observations: &observed, lease_age: None, now };
        let mut response = v1::RevertUpgradeResponse {
            upgrade: convert::last_upgrade(committed, Some(live)),
            recloned: live.recloned_by_revert().iter().map(ToString::to_string).collect(),
            ..Default::default()
        };
        match plan::check_revert(committed, &observed, &by, now) {
            Err(rejection) if request.dry_run => response.problems.push(failed_check(&rejection)),
            Err(rejection) => return Err(rejection.into()),
            Ok(_) if request.dry_run => {}
            Ok(change) => {
                let started = v1::Operation {
                    kind: v1::OperationKind::RevertUpgrade.into(),
                    requested_by: by,
                    epoch: committed.epoch.0,
                    ..Default::default()
                };
                response.operation = Some(self.start(cluster, change, started, wait, token).await?);
            }
        }
        Ok(response)
    }

    pub(crate) async fn finish_upgrade(
        &self,
        request: v1::FinishUpgradeRequest,
    ) -> Result<v1::FinishUpgradeResponse, Error> {
        let cluster = request::cluster(&request.cluster)?;
        let by = request::requested_by(&request.requested_by)?;
        let token = request::token(&request.request_id, "finish-upgrade", &request)?;
        let state = self.confirmed_state().await?;
        check_same_upgrade(request.expect_upgrade, find_cluster(&state, &cluster)?)?;
        self.apply(cluster.clone(), Change::Upgrade(UpgradeChange::Finish { by }), token).await?;
        self.with_live_status(&cluster, |live| v1::FinishUpgradeResponse {
            upgrade: convert::last_upgrade(live.state, Some(live)),
        })
    }

    fn with_live_status<T>(
        &self,
        cluster: &ClusterName,
        read: impl FnOnce(LiveStatus<'_>) -> T,
    ) -> Result<T, Error> {
        let (view, observations) = (self.source.view(), &self.observations_of(cluster));
        let state = find_cluster(&view.state, cluster)?;
        let lease_age = view.clusters.get(cluster).and_then(|c| c.lease_age);
        Ok(read(LiveStatus { state, observations, lease_age, now: view.now }))
    }
}

fn parse_upgrade(request: &v1::StartUpgradeRequest) -> Result<UpgradeRequest, Error> {
    let &v1::StartUpgradeRequest {
        to_major: to, check_only, accept_slot_loss, max_pause_ms, ..
    } = request;
    // No supported version is older than the oldest, so that one cannot be a target.
    let oldest = MAJOR_MIN + 1;
    if !(oldest..=MAJOR_MAX).contains(&to) {
        let problem =
            format!("cannot upgrade to PostgreSQL {to}; choose from {oldest} to {MAJOR_MAX}");
        return Err(Error::Field { field: "to_major", value: to.to_string(), problem });
    }
    if max_pause_ms > DEADLINE_MS_MAX {
        let (field, value) = ("max_pause_ms", max_pause_ms.to_string());
        let problem = format!("must be at most {DEADLINE_MS_MAX} (one week)");
        return Err(Error::Field { field, value, problem });
    }
    let keep_back = Some(request.keep_back.as_str()).filter(|name| !name.is_empty());
    let keep_back = keep_back.map(MemberName::new).transpose();
    let keep_back = keep_back.map_err(|error| request::field_error("keep_back", error))?;
    let options = parse_options(request)?;
    Ok(UpgradeRequest {
        to,
        check_only,
        keep_back,
        accept_slot_loss,
        accept_unlogged_loss: request.accept_unlogged_loss,
        accept_commit_timestamp_loss: request.accept_commit_timestamp_loss,
        accept_catalog_loss: request.accept_catalog_loss,
        max_pause_ms,
        options,
    })
}

fn parse_options(request: &v1::StartUpgradeRequest) -> Result<UpgradeOptions, Error> {
    let invalid = |field, value: &str, problem: String| Error::Field {
        field,
        value: bounded(value),
        problem,
    };
    let (settings, skipped) = (&request.settings, &request.skip_extensions);
    for (field, list) in [("settings", settings), ("skip_extensions", skipped)] {
        if list.len() > OBJECTS_MAX {
            let problem = format!("must have at most {OBJECTS_MAX} entries");
            return Err(invalid(field, &list.len().to_string(), problem));
        }
    }
    if let Some(name) = skipped.iter().find(|name| !(1..=NAME_BYTES_MAX).contains(&name.len())) {
        return Err(invalid("skip_extensions", name, "is not the name of an extension".to_owned()));
    }
    let mut options = UpgradeOptions {
        skipped_extensions: skipped.iter().cloned().collect(),
        uses_stale_indexes: request.use_stale_indexes,
        accepts_stale_data: request.accept_stale_data,
        ..UpgradeOptions::default()
    };
    for setting in settings {
        let Some((name, value)) = setting.split_once('=') else {
            return Err(invalid("settings", setting, "must be NAME=VALUE".to_owned()));
        };
        // `hactl config set` takes this prefix, and PostgreSQL would accept it as an extension's.
        let name = name.trim().trim_start_matches("parameters.");
        if options.settings.insert(name.to_ascii_lowercase(), value.to_owned()).is_some() {
            return Err(invalid("settings", name, "is given twice".to_owned()));
        }
    }
    Ok(options)
}

/// Refuses parameters that no version may have in the cluster configuration.
fn check_settings(options: &UpgradeOptions, state: &ClusterState) -> Result<(), Error> {
    let known = validate_spec(&state.spec, state.members.len());
    let mut problems = validate_spec(&options.new_spec(&state.spec), state.members.len());
    problems.retain(|problem| !known.contains(problem));
    if problems.is_empty() { Ok(()) } else { Err(Error::Spec(problems)) }
}

fn check_loss_accepted(request: &v1::RevertUpgradeRequest) -> Result<(), Error> {
    match request.accept_data_loss || request.dry_run {
        true => Ok(()),
        false => Err(Error::Field {
            field: "accept_data_loss",
            value: "false".to_owned(),
            problem: "must be true, because reverting discards all writes since the upgrade"
                .to_owned(),
        }),
    }
}

/// Refuses a request that the operator confirmed for another upgrade than the last one.
fn check_same_upgrade(expected: u64, state: &ClusterState) -> Result<(), Error> {
    match state.upgrade.as_ref().map(|upgrade| upgrade.operation) {
        Some(actual) if expected != 0 && expected != actual => Err(Error::Field {
            field: "expect_upgrade",
            value: expected.to_string(),
            problem: format!("the last upgrade is operation {actual}; see `hactl upgrade`"),
        }),
        _ => Ok(()),
    }
}

fn failed_check(rejection: &Rejection) -> v1::Check {
    v1::Check { rule: rejection.rule().name.to_owned(), message: rejection.to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused_field<T: std::fmt::Debug>(result: Result<T, Error>) -> &'static str {
        match result {
            Err(Error::Field { field, .. }) => field,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn an_upgrade_request_is_validated() {
        let to = |to_major| v1::StartUpgradeRequest { to_major, ..Default::default() };
        assert_eq!(
            parse_upgrade(&to(18)).unwrap(),
            UpgradeRequest { to: 18, ..Default::default() }
        );
        for unsupported in [0, MAJOR_MIN, MAJOR_MAX + 1] {
            assert_eq!(refused_field(parse_upgrade(&to(unsupported))), "to_major");
        }
        let keeping = |name: &str| v1::StartUpgradeRequest { keep_back: name.into(), ..to(18) };
        assert_eq!(parse_upgrade(&keeping("c")).unwrap().keep_back.unwrap().as_str(), "c");
        assert_eq!(refused_field(parse_upgrade(&keeping("c d"))), "keep_back");
        let endless = v1::StartUpgradeRequest { max_pause_ms: u64::MAX, ..to(18) };
        assert_eq!(refused_field(parse_upgrade(&endless)), "max_pause_ms");
    }

    #[test]
    fn only_a_dry_run_of_a_reversal_needs_no_acceptance_of_data_loss() {
        let check = |accept_data_loss, dry_run| {
            let request =
                v1::RevertUpgradeRequest { accept_data_loss, dry_run, ..Default::default() };
            check_loss_accepted(&request)
        };
        assert_eq!(refused_field(check(false, false)), "accept_data_loss");
        assert!(check(true, false).is_ok() && check(false, true).is_ok());
    }
}
