//! The gRPC service implementation: one method per call, on top of [`NodeSource`].

use std::sync::Arc;

use quorate_domain::status::doctor::{Causality, last_resort};
use quorate_domain::status::explain;
use quorate_pb::v1;
use tokio::sync::Semaphore;
use tokio::sync::watch::Receiver;
use tonic::{Request, Response, Status};
use v1::control_plane_server::ControlPlane;

use crate::error::Error;
use crate::handlers::doctor::{self, DoctorSnapshot};
use crate::handlers::operations::Operations;
use crate::handlers::status::{find_cluster, status};
use crate::handlers::watch::{self, ResponseStream, StatusQuery, StreamContext};
use crate::handlers::{activity, describe_node, logs};
use crate::proxy::limits;
use crate::proxy::route_publisher::RoutePublisher;
use crate::source::NodeSource;
use crate::work_queue::WorkQueues;
use crate::{WATCHES_MAX, convert, request};

/// The service `quorate.v1.ControlPlane`.
pub struct Api {
    source: Arc<dyn NodeSource>,
    operations: Operations,
    watches: Arc<Semaphore>,
    routes: RoutePublisher,
    queues: WorkQueues,
    shutdown: Receiver<bool>,
}

impl Api {
    /// Creates the gRPC control service. Its streaming calls end once `shutdown` is true.
    pub fn new(source: Arc<dyn NodeSource>, shutdown: Receiver<bool>) -> Self {
        let operations = Operations { source: source.clone(), shutdown: shutdown.clone() };
        let routes = RoutePublisher::new(source.clone(), shutdown.clone());
        let watches = Arc::new(Semaphore::new(WATCHES_MAX));
        let queues = WorkQueues::new(&source);
        Self { source, operations, watches, routes, queues, shutdown }
    }

    fn stream_context(&self) -> Result<StreamContext, Error> {
        let permit = self
            .watches
            .clone()
            .try_acquire_owned()
            .map_err(|_| Error::TooManyWatches { max: WATCHES_MAX })?;
        Ok(StreamContext {
            source: self.source.clone(),
            shutdown: self.shutdown.clone(),
            _permit: permit,
        })
    }

    async fn status(&self, request: v1::GetStatusRequest) -> Result<v1::Status, Error> {
        let cluster = request::cluster_or_all(&request.cluster)?;
        let call = self.queues.admit(cluster.as_ref())?;
        if request.linearizable {
            self.operations.confirmed_state().await?;
        }
        let glance = request.glance;
        call.queue.run(move |node| status(&node.view(), cluster.as_ref(), glance)).await
    }

    async fn events(&self, request: &v1::HistoryRequest) -> Result<v1::HistoryResponse, Error> {
        let name = request::cluster(&request.cluster)?;
        let limit = request::limit(request.limit)?;
        let state = match request.linearizable {
            true => self.operations.confirmed_state().await?,
            false => self.source.view().state.clone(),
        };
        let history = &find_cluster(&state, &name)?.history;
        let wanted = history.iter().filter(|e| e.id > request.after_event);
        let skip = if request.after_event == 0 { history.len().saturating_sub(limit) } else { 0 };
        Ok(v1::HistoryResponse {
            events: wanted.skip(skip).take(limit).map(convert::event).collect(),
            oldest_event: history.front().map_or(0, |e| e.id),
        })
    }

    async fn explanation(&self, request: v1::ExplainRequest) -> Result<v1::ExplainResponse, Error> {
        let name = request::cluster(&request.cluster)?;
        let _call = self.queues.admit(Some(&name))?;
        let state = self.operations.confirmed_state().await?;
        let cluster = find_cluster(&state, &name)?;
        let snapshot = DoctorSnapshot::new(self.source.view());
        let input = snapshot.input_for(&name, cluster);
        let reasons = explain::explain(&input, snapshot.findings(&name));
        let findings = reasons.into_iter().map(|reason| v1::Finding {
            rule: reason.rule.name.to_owned(),
            text: reason.text,
            root_cause: reason.causality == Causality::RootCause,
            consequence: reason.causality == Causality::Consequence,
            last_resort: last_resort(&reason.hint).to_owned(),
            todo: reason.hint,
            member: reason.member.map(|m| m.to_string()).unwrap_or_default(),
            epoch: cluster.epoch.0,
        });
        let view = self.source.view();
        let machines = doctor::machine_findings(&view).map(|finding| v1::Finding {
            rule: finding.check.to_owned(),
            text: finding.message,
            todo: finding.hint,
            epoch: cluster.epoch.0,
            ..Default::default()
        });
        Ok(v1::ExplainResponse {
            cluster: name.to_string(),
            epoch: cluster.epoch.0,
            summary: convert::status_text(cluster, Some(input.live_status())),
            findings: findings.chain(machines).collect(),
            leader: view.node.clone(),
        })
    }

    async fn diagnosis(
        &self,
        request: &v1::DiagnoseRequest,
    ) -> Result<v1::DiagnoseResponse, Error> {
        let cluster = request::cluster_or_all(&request.cluster)?;
        let call = self.queues.admit(cluster.as_ref())?;
        let state = self.operations.confirmed_state().await?;
        let versions = doctor::controller_versions(&*self.operations.source, &state).await;
        let diagnosis = call.queue.run(move |node| {
            let view = node.view();
            let proxies = node.proxies().recent(view.now);
            doctor::diagnose(view, &state, &proxies, &versions, cluster.as_ref())
        });
        diagnosis.await
    }

    fn connection(
        &self,
        request: &v1::GetConnectionRequest,
    ) -> Result<v1::GetConnectionResponse, Error> {
        let name = request::cluster(&request.cluster)?;
        let view = self.source.view();
        let cluster = find_cluster(&view.state, &name)?;
        Ok(v1::GetConnectionResponse {
            cluster: name.to_string(),
            hosts: convert::hosts(cluster),
            authority: self.source.authority(),
        })
    }
}

#[tonic::async_trait]
impl ControlPlane for Api {
    async fn get_status(
        &self,
        request: Request<v1::GetStatusRequest>,
    ) -> Result<Response<v1::GetStatusResponse>, Status> {
        let status = Some(self.status(request.into_inner()).await?);
        Ok(Response::new(v1::GetStatusResponse { status }))
    }

    type WatchStatusStream = ResponseStream<v1::WatchStatusResponse>;

    async fn watch_status(
        &self,
        request: Request<v1::WatchStatusRequest>,
    ) -> Result<Response<Self::WatchStatusStream>, Status> {
        let request = request.into_inner();
        let cluster = request::cluster_or_all(&request.cluster)?;
        let heartbeat = request::heartbeat(request.heartbeat_ms)?;
        // Refuse before the stream starts, so that the client moves on to the leader immediately.
        let query =
            StatusQuery { cluster, from_leader: request.from_leader, with_summary: request.glance };
        query.check(&self.source.view())?;
        let context = self.stream_context()?;
        let queue = self.queues.for_watch(query.cluster.as_ref());
        let stream = watch::statuses(context, queue, query, heartbeat);
        Ok(Response::new(stream))
    }

    async fn switchover(
        &self,
        request: Request<v1::SwitchoverRequest>,
    ) -> Result<Response<v1::SwitchoverResponse>, Status> {
        Ok(Response::new(self.operations.switchover(request.into_inner()).await?))
    }

    async fn failover(
        &self,
        request: Request<v1::FailoverRequest>,
    ) -> Result<Response<v1::FailoverResponse>, Status> {
        Ok(Response::new(self.operations.failover(request.into_inner()).await?))
    }

    async fn restart(
        &self,
        request: Request<v1::RestartRequest>,
    ) -> Result<Response<v1::RestartResponse>, Status> {
        Ok(Response::new(self.operations.restart(request.into_inner()).await?))
    }

    async fn reload(
        &self,
        request: Request<v1::ReloadRequest>,
    ) -> Result<Response<v1::ReloadResponse>, Status> {
        Ok(Response::new(self.operations.reload(request.into_inner()).await?))
    }

    async fn reinitialise(
        &self,
        request: Request<v1::ReinitialiseRequest>,
    ) -> Result<Response<v1::ReinitialiseResponse>, Status> {
        Ok(Response::new(self.operations.reinitialize(request.into_inner()).await?))
    }

    async fn restore(
        &self,
        request: Request<v1::RestoreRequest>,
    ) -> Result<Response<v1::RestoreResponse>, Status> {
        Ok(Response::new(self.operations.restore(request.into_inner()).await?))
    }

    async fn start_upgrade(
        &self,
        request: Request<v1::StartUpgradeRequest>,
    ) -> Result<Response<v1::StartUpgradeResponse>, Status> {
        Ok(Response::new(self.operations.start_upgrade(request.into_inner()).await?))
    }

    async fn get_upgrade(
        &self,
        request: Request<v1::GetUpgradeRequest>,
    ) -> Result<Response<v1::GetUpgradeResponse>, Status> {
        Ok(Response::new(self.operations.upgrade_status(request.into_inner()).await?))
    }

    async fn revert_upgrade(
        &self,
        request: Request<v1::RevertUpgradeRequest>,
    ) -> Result<Response<v1::RevertUpgradeResponse>, Status> {
        Ok(Response::new(self.operations.revert_upgrade(request.into_inner()).await?))
    }

    async fn finish_upgrade(
        &self,
        request: Request<v1::FinishUpgradeRequest>,
    ) -> Result<Response<v1::FinishUpgradeResponse>, Status> {
        Ok(Response::new(self.operations.finish_upgrade(request.into_inner()).await?))
    }

    async fn pause(
        &self,
        request: Request<v1::PauseRequest>,
    ) -> Result<Response<v1::PauseResponse>, Status> {
        self.operations.pause(request.into_inner()).await?;
        Ok(Response::new(v1::PauseResponse {}))
    }

    async fn resume(
        &self,
        request: Request<v1::ResumeRequest>,
    ) -> Result<Response<v1::ResumeResponse>, Status> {
        self.operations.resume(request.into_inner()).await?;
        Ok(Response::new(v1::ResumeResponse {}))
    }

    async fn list_operations(
        &self,
        request: Request<v1::ListOperationsRequest>,
    ) -> Result<Response<v1::ListOperationsResponse>, Status> {
        Ok(Response::new(self.operations.operations(request.into_inner()).await?))
    }

    async fn cancel_operation(
        &self,
        request: Request<v1::CancelOperationRequest>,
    ) -> Result<Response<v1::CancelOperationResponse>, Status> {
        let operation = Some(self.operations.cancel(request.into_inner()).await?);
        Ok(Response::new(v1::CancelOperationResponse { operation }))
    }

    async fn get_operation(
        &self,
        request: Request<v1::GetOperationRequest>,
    ) -> Result<Response<v1::GetOperationResponse>, Status> {
        let operation = Some(self.operations.operation(request.into_inner()).await?);
        Ok(Response::new(v1::GetOperationResponse { operation }))
    }

    async fn history(
        &self,
        request: Request<v1::HistoryRequest>,
    ) -> Result<Response<v1::HistoryResponse>, Status> {
        Ok(Response::new(self.events(request.get_ref()).await?))
    }

    type WatchHistoryStream = ResponseStream<v1::WatchHistoryResponse>;

    async fn watch_history(
        &self,
        request: Request<v1::WatchHistoryRequest>,
    ) -> Result<Response<Self::WatchHistoryStream>, Status> {
        let request = request.into_inner();
        let cluster = request::cluster(&request.cluster)?;
        find_cluster(&self.source.view().state, &cluster)?;
        let context = self.stream_context()?;
        Ok(Response::new(watch::events(context, cluster, request.after_event)))
    }

    async fn explain(
        &self,
        request: Request<v1::ExplainRequest>,
    ) -> Result<Response<v1::ExplainResponse>, Status> {
        Ok(Response::new(self.explanation(request.into_inner()).await?))
    }

    async fn get_snapshot(
        &self,
        request: Request<v1::GetSnapshotRequest>,
    ) -> Result<Response<v1::GetSnapshotResponse>, Status> {
        let call = self.queues.admit(None)?;
        if !request.get_ref().stale {
            self.operations.confirmed_state().await?;
        }
        let file = call.queue.run(|node| node.snapshot().map_err(Error::from)).await?;
        Ok(Response::new(v1::GetSnapshotResponse { file }))
    }

    async fn diagnose(
        &self,
        request: Request<v1::DiagnoseRequest>,
    ) -> Result<Response<v1::DiagnoseResponse>, Status> {
        Ok(Response::new(self.diagnosis(request.get_ref()).await?))
    }

    async fn get_access(
        &self,
        _: Request<v1::GetAccessRequest>,
    ) -> Result<Response<v1::GetAccessResponse>, Status> {
        Ok(Response::new(self.operations.access().await?))
    }

    async fn add_key(
        &self,
        request: Request<v1::AddKeyRequest>,
    ) -> Result<Response<v1::AddKeyResponse>, Status> {
        Ok(Response::new(self.operations.add_key(request.into_inner()).await?))
    }

    async fn remove_key(
        &self,
        request: Request<v1::RemoveKeyRequest>,
    ) -> Result<Response<v1::RemoveKeyResponse>, Status> {
        self.operations.remove_key(request.into_inner()).await?;
        Ok(Response::new(v1::RemoveKeyResponse {}))
    }

    async fn set_access(
        &self,
        request: Request<v1::SetAccessRequest>,
    ) -> Result<Response<v1::SetAccessResponse>, Status> {
        self.operations.set_access(request.into_inner()).await?;
        Ok(Response::new(v1::SetAccessResponse {}))
    }

    async fn list_nodes(
        &self,
        _: Request<v1::ListNodesRequest>,
    ) -> Result<Response<v1::ListNodesResponse>, Status> {
        Ok(Response::new(self.operations.list_nodes().await?))
    }

    async fn add_node(
        &self,
        request: Request<v1::AddNodeRequest>,
    ) -> Result<Response<v1::AddNodeResponse>, Status> {
        Ok(Response::new(self.operations.add_node(request.into_inner()).await?))
    }

    async fn join_node(
        &self,
        request: Request<v1::JoinNodeRequest>,
    ) -> Result<Response<v1::JoinNodeResponse>, Status> {
        Ok(Response::new(self.operations.join_node(request.into_inner()).await?))
    }

    async fn remove_node(
        &self,
        request: Request<v1::RemoveNodeRequest>,
    ) -> Result<Response<v1::RemoveNodeResponse>, Status> {
        Ok(Response::new(self.operations.remove_node(request.into_inner()).await?))
    }

    async fn move_node(
        &self,
        request: Request<v1::MoveNodeRequest>,
    ) -> Result<Response<v1::MoveNodeResponse>, Status> {
        Ok(Response::new(self.operations.move_node(request.into_inner()).await?))
    }

    async fn drain_node(
        &self,
        request: Request<v1::DrainNodeRequest>,
    ) -> Result<Response<v1::DrainNodeResponse>, Status> {
        Ok(Response::new(self.operations.drain_node(request.into_inner()).await?))
    }

    async fn undrain_node(
        &self,
        request: Request<v1::UndrainNodeRequest>,
    ) -> Result<Response<v1::UndrainNodeResponse>, Status> {
        Ok(Response::new(self.operations.undrain_node(request.into_inner()).await?))
    }

    async fn get_spec(
        &self,
        request: Request<v1::GetSpecRequest>,
    ) -> Result<Response<v1::GetSpecResponse>, Status> {
        Ok(Response::new(self.operations.spec(request.into_inner()).await?))
    }

    async fn update_spec(
        &self,
        mut request: Request<v1::UpdateSpecRequest>,
    ) -> Result<Response<v1::UpdateSpecResponse>, Status> {
        crate::handlers::spec_presence::restore_omitted_flags(&mut request);
        Ok(Response::new(self.operations.update_spec(request.into_inner()).await?))
    }

    async fn spec_history(
        &self,
        request: Request<v1::SpecHistoryRequest>,
    ) -> Result<Response<v1::SpecHistoryResponse>, Status> {
        Ok(Response::new(self.operations.spec_revisions(request.into_inner()).await?))
    }

    type ReadLogsStream = ResponseStream<v1::ReadLogsResponse>;

    async fn read_logs(
        &self,
        request: Request<v1::ReadLogsRequest>,
    ) -> Result<Response<Self::ReadLogsStream>, Status> {
        Ok(Response::new(logs::read(self.stream_context()?, request).await?))
    }

    async fn describe_node(
        &self,
        request: Request<v1::DescribeNodeRequest>,
    ) -> Result<Response<v1::DescribeNodeResponse>, Status> {
        Ok(Response::new(describe_node::describe(&self.source, request).await?))
    }

    async fn get_activity(
        &self,
        request: Request<v1::GetActivityRequest>,
    ) -> Result<Response<v1::GetActivityResponse>, Status> {
        let (call, request) = (self.queues.admit(None)?, request.into_inner());
        let activity =
            call.queue.run(move |node| activity::activity(&node.view(), &node.proxies(), &request));
        Ok(Response::new(activity.await?))
    }

    async fn list_clients(
        &self,
        request: Request<v1::ListClientsRequest>,
    ) -> Result<Response<v1::ListClientsResponse>, Status> {
        Ok(Response::new(self.operations.clients(request.into_inner()).await?))
    }

    type WatchRoutesStream = ResponseStream<v1::WatchRoutesResponse>;

    async fn watch_routes(
        &self,
        request: Request<v1::WatchRoutesRequest>,
    ) -> Result<Response<Self::WatchRoutesStream>, Status> {
        Ok(Response::new(self.routes.watch(request.get_ref())?))
    }

    async fn report_clients(
        &self,
        request: Request<v1::ReportClientsRequest>,
    ) -> Result<Response<v1::ReportClientsResponse>, Status> {
        Ok(Response::new(self.operations.receive_proxy_report(request.into_inner())?))
    }

    async fn run_proxy_command(
        &self,
        request: Request<v1::RunProxyCommandRequest>,
    ) -> Result<Response<v1::RunProxyCommandResponse>, Status> {
        Ok(Response::new(self.operations.run_proxy_command(request.into_inner()).await?))
    }

    type WatchProxyCommandsStream = ResponseStream<v1::WatchProxyCommandsResponse>;

    async fn watch_proxy_commands(
        &self,
        request: Request<v1::WatchProxyCommandsRequest>,
    ) -> Result<Response<Self::WatchProxyCommandsStream>, Status> {
        Ok(Response::new(self.operations.proxy_commands(request.into_inner(), &self.routes)?))
    }

    async fn report_proxy_result(
        &self,
        request: Request<v1::ReportProxyResultRequest>,
    ) -> Result<Response<v1::ReportProxyResultResponse>, Status> {
        request.get_ref().result.iter().try_for_each(limits::check_result)?;
        let awaited = self.source.proxies().broker.receive(request.into_inner());
        Ok(Response::new(v1::ReportProxyResultResponse { awaited }))
    }

    async fn forward_cancel(
        &self,
        request: Request<v1::ForwardCancelRequest>,
    ) -> Result<Response<v1::ForwardCancelResponse>, Status> {
        Ok(Response::new(self.operations.forward_cancel(request.into_inner()).await?))
    }

    async fn get_connection(
        &self,
        request: Request<v1::GetConnectionRequest>,
    ) -> Result<Response<v1::GetConnectionResponse>, Status> {
        Ok(Response::new(self.connection(request.get_ref())?))
    }

    async fn remove_member(
        &self,
        request: Request<v1::RemoveMemberRequest>,
    ) -> Result<Response<v1::RemoveMemberResponse>, Status> {
        Ok(Response::new(self.operations.remove_member(request.into_inner()).await?))
    }

    async fn permit_member(
        &self,
        request: Request<v1::PermitMemberRequest>,
    ) -> Result<Response<v1::PermitMemberResponse>, Status> {
        Ok(Response::new(self.operations.permit_member(request.into_inner()).await?))
    }

    async fn create_cluster(
        &self,
        request: Request<v1::CreateClusterRequest>,
    ) -> Result<Response<v1::CreateClusterResponse>, Status> {
        Ok(Response::new(self.operations.create_cluster(request.into_inner()).await?))
    }

    async fn remove_cluster(
        &self,
        request: Request<v1::RemoveClusterRequest>,
    ) -> Result<Response<v1::RemoveClusterResponse>, Status> {
        Ok(Response::new(self.operations.remove_cluster(request.into_inner()).await?))
    }

    async fn change_source(
        &self,
        request: Request<v1::ChangeSourceRequest>,
    ) -> Result<Response<v1::ChangeSourceResponse>, Status> {
        Ok(Response::new(self.operations.change_source(request.into_inner()).await?))
    }

    async fn adopt_cluster(
        &self,
        request: Request<v1::AdoptClusterRequest>,
    ) -> Result<Response<v1::AdoptClusterResponse>, Status> {
        Ok(Response::new(self.operations.adopt_cluster(request.into_inner()).await?))
    }

    async fn list_clusters(
        &self,
        _: Request<v1::ListClustersRequest>,
    ) -> Result<Response<v1::ListClustersResponse>, Status> {
        let _call = self.queues.admit(None)?;
        Ok(Response::new(self.operations.list_clusters().await?))
    }
}
