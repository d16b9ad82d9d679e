//! Fuzz target for the control API. Any request in any state gets a response or an error with a
//! reason.

use std::sync::Arc;

use futures_util::StreamExt;
use prost::Message;
use quorate_api::{Api, NodeSource, ProposeError};
use quorate_domain::apply::RaftPosition;
use quorate_domain::state::observation::Observations;
use quorate_domain::status::view::{ClusterView, NodeView, RaftLeadership};
use quorate_domain::{Command, CommandReply};
use quorate_host::watch::{Receiver, Sender};
use quorate_pb::v1::control_plane_server::ControlPlane;
use quorate_pb::{details, v1};
use quorate_types::{BootTime, WallMillis};
use tokio::sync::watch;
use tonic::{Code, Request, Response, Status};

use crate::executor::block_on;
use crate::input::FuzzInput;
use crate::{checked_apply, generate, states};

/// Maximum number of stream messages to check.
const MESSAGES_MAX: usize = 2;

/// The input selects a state, reports and the node's Raft role, followed by the method and its
/// request.
pub fn run(bytes: &[u8]) {
    let mut input = FuzzInput::new(bytes);
    let state = states::state(input.byte());
    let now = BootTime::from_nanos(1_000_000_000_000);
    let mut observations = Observations::default();
    if let Some(cluster) = state.clusters.get(&states::main()) {
        observations.observe_state(cluster, now);
        for number in 0..input.below(6) {
            let member = generate::member(&mut input);
            let report = generate::report(&mut input, cluster, &member, number as u64);
            observations.record(member, report, now);
        }
    }
    let lease_age = input.option(|i| std::time::Duration::from_millis(i.number(100)));
    let clusters = state
        .clusters
        .keys()
        .map(|name| {
            let observations = observations.clone();
            let (findings, catalog) = (Vec::new(), None);
            (name.clone(), ClusterView { observations, findings, lease_age, catalog })
        })
        .collect();
    let is_leader = !input.rarely();
    let leadership = RaftLeadership { is_leader, established: true, ..RaftLeadership::default() };
    let view = NodeView {
        now,
        control_plane: "demo".to_owned(),
        node: "n1".to_owned(),
        node_id: 1,
        state: Arc::new(state),
        index: 7,
        leadership,
        clusters: Arc::new(clusters),
        ..NodeView::default()
    };
    let node = FakeNode(Sender::new(Arc::new(view)));
    let (shutdown, stop) = watch::channel(false);
    let api = Api::new(Arc::new(node), stop);
    let method = input.byte();
    let body = input.rest();
    block_on(call_method(&api, method, body));
    drop(shutdown);
}

async fn call_method(api: &Api, method: u8, body: &[u8]) {
    match method % 11 {
        8 => check_response(api.get_spec(request(body)).await),
        9 => check_response(api.update_spec(request(body)).await),
        10 => check_response(api.spec_history(request(body)).await),
        0 => check_response(api.get_status(request(body)).await),
        1 => check_response(api.switchover(request(body)).await),
        2 => check_response(api.failover(request(body)).await),
        3 => check_response(api.get_operation(request(body)).await),
        4 => check_response(api.history(request(body)).await),
        5 => check_response(api.explain(request(body)).await),
        6 => check_response(api.get_connection(request(body)).await),
        _ => match api.watch_status(request(body)).await {
            Err(status) => check_error(&status),
            Ok(stream) => {
                let mut stream = stream.into_inner().take(MESSAGES_MAX);
                while let Some(message) = stream.next().await {
                    check_response(message.map(Response::new));
                }
            }
        },
    }
}

/// Decodes as much of `body` as possible. Undecodable requests are rejected before they reach the
/// service.
fn request<T: Message + Default>(body: &[u8]) -> Request<T> {
    let mut message = T::default();
    let _ = message.merge(body);
    Request::new(message)
}

fn check_response<T>(result: Result<Response<T>, Status>)
where
    T: Message + Default + PartialEq + std::fmt::Debug + serde::Serialize,
{
    match result {
        Err(status) => check_error(&status),
        Ok(response) => {
            let message = response.into_inner();
            let decoded =
                T::decode(message.encode_to_vec().as_slice()).expect("decode the message");
            assert_eq!(message, decoded);
            serde_json::to_vec(&message).expect("serialize the message as JSON");
        }
    }
}

/// Checks that an error has a message, a machine-readable rule and a specific status code.
fn check_error(status: &Status) {
    assert!(!status.message().is_empty(), "{status:?}");
    assert!(status.message().len() < 4096, "{status:?}");
    assert!(!matches!(status.code(), Code::Unknown | Code::Internal | Code::Ok), "{status:?}");
    let infos: Vec<v1::ErrorInfo> = details::decode(status.details());
    assert!(!infos.is_empty() && infos.iter().all(|i| !i.rule.is_empty()), "{status:?}");
    // The error must fit into HTTP response headers.
    let response = status.clone().into_http::<Vec<u8>>();
    let bytes: usize = response.headers().values().map(|v| v.len()).sum();
    assert!(bytes < 16 * 1024, "{bytes} bytes of headers: {status:?}");
}

/// Fake node that applies proposals immediately.
struct FakeNode(Sender<Arc<NodeView>>);

#[tonic::async_trait]
impl NodeSource for FakeNode {
    fn watch_view(&self) -> Receiver<Arc<NodeView>> {
        self.0.subscribe()
    }

    async fn propose(&self, command: Command) -> Result<CommandReply, ProposeError> {
        let mut reply = CommandReply::Nothing;
        self.0.send_if_modified(|view| {
            let view = Arc::make_mut(view);
            let position = RaftPosition { term: 1, index: 8 };
            (view.index, reply) =
                (8, checked_apply::step(Arc::make_mut(&mut view.state), position, &command));
            true
        });
        Ok(reply)
    }

    async fn read_barrier(&self) -> Result<(), ProposeError> {
        let is_leader = self.view().leadership.is_leader;
        if is_leader { Ok(()) } else { Err(ProposeError::NotLeader { leader: None }) }
    }

    fn wall(&self) -> WallMillis {
        states::BASE_TIME
    }
}
