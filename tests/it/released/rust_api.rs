//! Names every released item of `quorate::client` and `quorate::pb`, as a dependent crate would.
//!
//! Most of the checking is done by the compiler. If this file stops compiling, restore the item
//! instead of changing the file.

use std::time::Duration;

use prost::Message;
use quorate::client::{
    self, Client, Connection, Error, Holder, Refusal, RouteStream, RouteUpdate, RouteWatch, Silence,
};
use quorate::pb::text::{self, Text};
use quorate::pb::v1::control_plane_client::ControlPlaneClient;
use quorate::pb::{self, details, v1};
use serde_json::value::Serializer;
use tonic::Code;

const LIMIT: Duration = Duration::from_secs(1);

/// Compiled, but never run.
async fn call_every_method(client: &mut Client) -> Result<(), Error> {
    let _: v1::Status = client.status("main").await?;
    let _: v1::Status = client.status_of_any("main").await?;
    let _: v1::HistoryResponse = client.history("main", 1_u32).await?;
    let _: v1::HistoryResponse = client.history_of_any("main", 1_u32).await?;
    let _: v1::ListNodesResponse = client.list_nodes().await?;
    let _: v1::SwitchoverResponse = client.switchover(v1::SwitchoverRequest::default()).await?;
    let _: v1::FailoverResponse = client.failover(v1::FailoverRequest::default()).await?;
    let _: v1::RestartResponse = client.restart(v1::RestartRequest::default()).await?;
    let _: v1::ReinitialiseResponse =
        client.reinitialise(v1::ReinitialiseRequest::default()).await?;
    let _: v1::RestoreResponse = client.restore(v1::RestoreRequest::default()).await?;
    let _: v1::ReloadResponse = client.reload(v1::ReloadRequest::default()).await?;
    let _: v1::PauseResponse = client.pause(v1::PauseRequest::default()).await?;
    let _: v1::ResumeResponse = client.resume(v1::ResumeRequest::default()).await?;
    let _: v1::RemoveMemberResponse =
        client.remove_member(v1::RemoveMemberRequest::default()).await?;
    let _: v1::PermitMemberResponse =
        client.permit_member(v1::PermitMemberRequest::default()).await?;
    let _: v1::AddNodeResponse = client.add_node(v1::AddNodeRequest::default()).await?;
    let _: v1::RemoveNodeResponse = client.remove_node(v1::RemoveNodeRequest::default()).await?;
    let _: v1::UpdateSpecResponse = client.update_spec(v1::UpdateSpecRequest::default()).await?;
    let _: v1::ListOperationsResponse = client.operations("main", true).await?;
    let _: v1::Operation = client.cancel(v1::CancelOperationRequest::default()).await?;
    let operation: v1::Operation = client.get_operation("main", 1_u64).await?;
    let operation: v1::Operation = client.follow(operation).await?;
    let _: v1::Operation = client.follow_with(operation, |_: &v1::Operation| {}).await?;
    let list = |mut c: Connection| async move { c.list_nodes(v1::ListNodesRequest {}).await };
    let _: v1::ListNodesResponse = client.read(list).await?;
    let get = |mut c: ControlPlaneClient<_>, request: v1::GetStatusRequest| async move {
        c.get_status(request).await
    };
    let _: v1::GetStatusResponse = client.ask(true, &v1::GetStatusRequest::default(), get).await?;
    let _: v1::DrainNodeResponse = client.drain_node(v1::DrainNodeRequest::default()).await?;
    let _: v1::UndrainNodeResponse = client.undrain_node(v1::UndrainNodeRequest::default()).await?;
    let _: v1::GetUpgradeResponse = client.upgrade_status("main").await?;
    let _: v1::StartUpgradeResponse =
        client.start_upgrade(v1::StartUpgradeRequest::default()).await?;
    let _: v1::RevertUpgradeResponse =
        client.revert_upgrade(v1::RevertUpgradeRequest::default()).await?;
    let _: v1::FinishUpgradeResponse =
        client.finish_upgrade(v1::FinishUpgradeRequest::default()).await?;
    client.remember_controllers(std::iter::empty::<String>());
    let mut stream: RouteStream = client.watch_routes(&v1::WatchRoutesRequest::default()).await?;
    let _: Result<Option<v1::WatchRoutesResponse>, tonic::Status> = stream.message().await;
    let owned: Client = client.clone().with_limit(LIMIT).or_holding(|| None::<Holder>);
    let mut watch = RouteWatch::new(owned, v1::WatchRoutesRequest::default());
    let RouteUpdate { changes, new_leader } = watch.next(|_: &str| {}).await;
    let _: (v1::WatchRoutesResponse, Option<Client>) = (changes, new_leader);
    Ok(())
}

#[test]
fn client_keeps_its_methods() {
    let _ = call_every_method;
    // A client connects only when it makes a call.
    let endpoints = ["a.invalid:7400".to_owned()];
    let client: Client = Client::new(&endpoints, LIMIT).unwrap().patient(LIMIT).holding(None);
    assert_eq!((client.endpoints(), client.limit()), (&endpoints[..], LIMIT));
    assert_eq!(client.anew(2 * LIMIT).limit(), 2 * LIMIT);
    assert_eq!(client.of_one("b.invalid:7400", LIMIT).endpoints(), ["b.invalid:7400"]);
    let _: fn(Client, Option<Holder>) -> Client = Client::holding;
    let _: fn(&str, &str) -> Result<Holder, _> = Holder::new;
    let _: fn(&str) -> Result<Holder, _> = Holder::without_key;
}

#[test]
fn client_keeps_its_constants_and_functions() {
    assert_eq!(client::CONNECT_MAX, Duration::from_secs(1));
    assert_eq!(client::NO_ANSWER, "it did not answer in time");
    assert_eq!(client::SOCKET, "unix:");
    let relayed: String = client::beyond("unix:/socket", "b:7400");
    assert_eq!(client::node_of(&relayed), "b:7400");
}

#[test]
fn client_types_keep_their_traits() {
    fn shareable<T: Clone + std::fmt::Debug + Send + Sync>() {}
    fn comparable<T: Eq>() {}
    fn error<T: std::error::Error + Send + Sync + 'static>() {}
    shareable::<(Client, Holder, Refusal, Silence)>();
    fn sendable<T: std::fmt::Debug + Send>() {}
    sendable::<(RouteUpdate, RouteWatch)>();
    comparable::<Silence>();
    error::<Error>();
}

#[test]
fn errors_keep_their_variants_and_fields() {
    let name = || "a:1".to_owned();
    let refusal = Refusal {
        endpoint: name(),
        code: Code::Unavailable,
        message: String::new(),
        infos: Vec::<v1::ErrorInfo>::new(),
    };
    for error in [
        Error::BadEndpoint { endpoint: name() },
        Error::Unreachable(vec![Silence { endpoint: name(), why: String::new() }]),
        Error::NoLeader(refusal.clone()),
        Error::Refused(refusal),
        Error::UnknownOutcome { why: name() },
    ] {
        // No wildcard: a new variant would break callers that match in the same way.
        let found = match error {
            Error::BadEndpoint { endpoint } => endpoint,
            Error::Unreachable(mut silent) => silent.remove(0).endpoint,
            Error::NoLeader(refusal) | Error::Refused(refusal) => refusal.endpoint,
            Error::UnknownOutcome { why } => why,
        };
        assert_eq!(found, name());
    }
}

#[test]
fn generated_messages_and_error_details_keep_their_paths() {
    let infos = [v1::ErrorInfo { rule: "leader.available".into(), ..Default::default() }];
    let bytes: Vec<u8> = details::encode(14, "message", &infos);
    assert_eq!(details::decode(&bytes), infos);
    let details::Status { code, message, details } =
        details::Status::decode(bytes.as_slice()).unwrap();
    assert_eq!((code, message.as_str(), details.len()), (14, "message", 1));
    assert!(!prost_types::FileDescriptorSet::decode(pb::DESCRIPTORS).unwrap().file.is_empty());
    let _: Option<v1::control_plane_server::ControlPlaneServer<()>> = None;
    let _: Option<pb::internal::v1::agent_client::AgentClient<()>> = None;
    let _: Option<pb::internal::v1::raft_client::RaftClient<()>> = None;
}

#[test]
fn enums_keep_their_text_functions() {
    let running = v1::OperationState::Running;
    assert_eq!(<v1::OperationState as Text>::PREFIX, "OPERATION_STATE_");
    assert_eq!(running.proto_name(), "OPERATION_STATE_RUNNING");
    assert_eq!(text::of::<v1::OperationState>(running.into()), "running");
    assert_eq!(text::absent_as_false(&None, Serializer).unwrap(), false);
    type Serialize = fn(&i32, Serializer) -> serde_json::Result<serde_json::Value>;
    let functions: [Serialize; 18] = [
        text::cluster_phase,
        text::tenure_stage,
        text::failsafe,
        text::close_reason,
        text::member_role,
        text::reachability,
        text::fencing,
        text::data_state,
        text::sync_mode,
        text::space_level,
        text::standing,
        text::severity,
        text::access_role,
        text::encryption,
        text::operation_kind,
        text::operation_state,
        text::proxy_action,
        text::proxy_outcome,
    ];
    for serialize in functions {
        assert_eq!(serialize(&999, Serializer).unwrap(), "unknown-999");
    }
}
