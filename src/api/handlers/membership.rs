//! API calls that remove and permit members, and create, adopt, list and remove clusters.

use quorate_domain::state::clusters::ClustersChange;
use quorate_domain::state::command::Change;
use quorate_domain::state::membership::MembershipChange;
use quorate_domain::state::observation::Observations;
use quorate_domain::state::request_token::RequestToken;
use quorate_domain::status::view::NodeView;
use quorate_domain::{Command, CommandReply, ControlState, RaftPosition, Rejection, apply, plan};
use quorate_pb::v1;
use quorate_types::ClusterName;

use crate::error::Error;
use crate::handlers::access::AccessError;
use crate::handlers::operations::Operations;
use crate::handlers::status::find_cluster;
use crate::{convert, request};

mod adoption;
mod source;

/// Placeholder Raft log position for dry runs. No real entry has it.
const DRY_RUN_POSITION: RaftPosition = RaftPosition { term: 0, index: 0 };

fn observations(view: &NodeView, cluster: &ClusterName) -> Observations {
    view.clusters.get(cluster).map(|c| c.observations.clone()).unwrap_or_default()
}

/// Applies a command to a copy of the committed state and returns the result.
fn simulate(state: &ControlState, command: &Command) -> Result<(), Rejection> {
    match apply(&mut state.clone(), DRY_RUN_POSITION, command) {
        CommandReply::Rejected(rejection) => Err(rejection),
        CommandReply::Applied { .. } | CommandReply::Nothing => Ok(()),
    }
}

fn check(rejection: &Rejection) -> v1::Check {
    v1::Check { rule: rejection.rule().name.to_owned(), message: rejection.to_string() }
}

impl Operations {
    pub(crate) async fn remove_member(
        &self,
        request: v1::RemoveMemberRequest,
    ) -> Result<v1::RemoveMemberResponse, Error> {
        let cluster = request::cluster(&request.cluster)?;
        let member = request::member(&request.member)?;
        let by = request::requested_by(&request.requested_by)?;
        let token = request::token(&request.request_id, "remove member", &request)?;
        let state = self.confirmed_state().await?;
        let committed = find_cluster(&state, &cluster)?;
        if committed.completed_request(token.as_ref())?.is_some() {
            return Ok(v1::RemoveMemberResponse::default());
        }
        self.await_reports(&cluster, None).await;
        let view = self.source.view();
        let observed = observations(&view, &cluster);
        let change = Change::Membership(MembershipChange::BeginRemoval {
            expect_epoch: committed.epoch,
            member: member.clone(),
            by,
        });
        let command = Command { cluster, at: self.source.wall(), change };
        let outcome = simulate(&state, &command).and_then(|()| {
            plan::check_member_removal(committed, &observed, &member, view.now)
                .map_err(Rejection::from)
        });
        let problems = self.propose_checked(command, outcome, request.dry_run, token).await?;
        Ok(v1::RemoveMemberResponse { problems })
    }

    pub(crate) async fn permit_member(
        &self,
        request: v1::PermitMemberRequest,
    ) -> Result<v1::PermitMemberResponse, Error> {
        let cluster = request::cluster(&request.cluster)?;
        let member = request::member(&request.member)?;
        let by = request::requested_by(&request.requested_by)?;
        let state = self.confirmed_state().await?;
        find_cluster(&state, &cluster)?;
        let token = request::token(&request.request_id, "permit member", &request)?;
        let change = Change::Membership(MembershipChange::Permit { member, by });
        self.apply(cluster, change, token).await?;
        Ok(v1::PermitMemberResponse {})
    }

    pub(crate) async fn create_cluster(
        &self,
        request: v1::CreateClusterRequest,
    ) -> Result<v1::CreateClusterResponse, Error> {
        let cluster = request::cluster(&request.cluster)?;
        let by = request::requested_by(&request.requested_by)?;
        let state = self.confirmed_state().await?;
        if request.specification.trim().is_empty()
            && let Some(spec) = state.former_spec(&cluster)
        {
            let change = Change::Clusters(ClustersChange::Create { spec: spec.clone(), by });
            self.apply(cluster, change, None).await?;
            return Ok(v1::CreateClusterResponse {});
        }
        let read = quorate_config::parse_cluster_definition(&cluster, &request.specification);
        let spec = read.map_err(|problems| Error::Field {
            field: "specification",
            value: String::new(),
            problem: problems.iter().map(ToString::to_string).collect::<Vec<_>>().join(" "),
        })?;
        if state.level < spec.required_level() {
            return Err(AccessError::OutdatedNodes.into());
        }
        let change = Change::Clusters(ClustersChange::Create { spec, by });
        self.apply(cluster, change, None).await?;
        Ok(v1::CreateClusterResponse {})
    }

    pub(crate) async fn remove_cluster(
        &self,
        request: v1::RemoveClusterRequest,
    ) -> Result<v1::RemoveClusterResponse, Error> {
        let cluster = request::cluster(&request.cluster)?;
        let by = request::requested_by(&request.requested_by)?;
        let state = self.confirmed_state().await?;
        let committed = find_cluster(&state, &cluster)?;
        request::check_epoch(request.expect_epoch, committed)?;
        let system_id = committed.system_id.map(|id| id.to_string()).unwrap_or_default();
        request::check_expected(
            "expect_system_id",
            request.expect_system_id.as_deref(),
            &system_id,
        )?;
        self.await_reports(&cluster, None).await;
        let view = self.source.view();
        let not_down = plan::members_not_down(committed, &observations(&view, &cluster), view.now);
        let change = Change::Clusters(ClustersChange::Remove {
            expect_epoch: committed.epoch,
            forced: request.force,
            by,
        });
        let command = Command { cluster, at: self.source.wall(), change };
        let known_down = if request.force { Ok(()) } else { not_down.check() };
        let outcome = known_down.map_err(Rejection::from).and_then(|()| simulate(&state, &command));
        let problems = self.propose_checked(command, outcome, request.dry_run, None).await?;
        Ok(v1::RemoveClusterResponse { problems })
    }

    pub(crate) async fn list_clusters(&self) -> Result<v1::ListClustersResponse, Error> {
        let state = self.confirmed_state().await?;
        let clusters = state.clusters.iter().map(|(n, c)| convert::cluster_summary(n, c));
        Ok(v1::ListClustersResponse {
            clusters: clusters.collect(),
            removed: state.removed_clusters.iter().map(convert::removed_cluster).collect(),
        })
    }

    /// Proposes a membership command through Raft if its checks found no problems. A dry run only
    /// returns the problems.
    async fn propose_checked(
        &self,
        command: Command,
        outcome: Result<(), Rejection>,
        dry_run: bool,
        token: Option<RequestToken>,
    ) -> Result<Vec<v1::Check>, Error> {
        match outcome {
            Err(rejection) if dry_run => return Ok(vec![check(&rejection)]),
            Err(rejection) => return Err(rejection.into()),
            Ok(()) if dry_run => {}
            Ok(()) => drop(self.apply(command.cluster, command.change, token).await?),
        }
        Ok(Vec::new())
    }
}
