//! The gRPC service for agents. It dispatches to this node's controller or to its own agent.

use std::sync::Arc;

use pb::agent_server::{Agent, AgentServer};
use quorate_agent_rpc::RpcClient;
use quorate_agent_rpc::wire::{MESSAGE_BYTES_MAX, Method, PromiseHandler, decode, encode};
use quorate_controller::Consensus;
use quorate_controller::ControllerService;
use quorate_host::clock::Clock;
use quorate_net::ServiceSlot;
use quorate_pb::internal::v1 as pb;
use tonic::{Request, Response, Status};

use crate::rpc::agent_client::GrpcTransport;
use crate::rpc::gate::{MachineGate, Sender};
use crate::rpc::peer::{self, LocalDatabases};

/// The gRPC service that handles requests from agents.
pub struct GrpcService<R: Consensus, C> {
    gate: Option<Arc<MachineGate>>,
    controller: ServiceSlot<ControllerService<R, C>>,
    promises: Option<PromiseHandler>,
    /// The client with which this node's agent calls the controllers.
    agent_client: ServiceSlot<RpcClient<GrpcTransport>>,
    databases: LocalDatabases,
}

/// Creates the gRPC service for agents, with its message size limits. `promises` is set if the node
/// runs an agent, and answers other agents' requests not to take part in a failover.
pub fn server<R: Consensus, C: Clock>(
    gate: Option<Arc<MachineGate>>,
    controller: ServiceSlot<ControllerService<R, C>>,
    promises: Option<PromiseHandler>,
    agent_client: ServiceSlot<RpcClient<GrpcTransport>>,
    databases: LocalDatabases,
) -> AgentServer<GrpcService<R, C>> {
    AgentServer::new(GrpcService { gate, controller, promises, agent_client, databases })
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

impl<R: Consensus, C: Clock> GrpcService<R, C> {
    /// Passes a promise request to this node's agent and returns the reply. With it, a primary that
    /// reaches no controller asks a member not to take part in a failover. The call needs no
    /// controller and does not block.
    fn promise(&self, body: &[u8]) -> Result<Vec<u8>, Status> {
        let Some(promises) = &self.promises else {
            return Err(Status::unavailable("this node has no agent"));
        };
        let request = decode(body).map_err(|error| Status::invalid_argument(error.to_string()))?;
        encode(&promises(&request)).map_err(|error| Status::internal(error.to_string()))
    }
}

#[tonic::async_trait]
impl<R: Consensus, C: Clock> Agent for GrpcService<R, C> {
    async fn call(
        &self,
        request: Request<pb::AgentRequest>,
    ) -> Result<Response<pb::AgentReply>, Status> {
        let (sender, request) = (Sender::of(&request), request.into_inner());
        let method = match request.method() {
            pb::AgentMethod::Register => Method::Register,
            pb::AgentMethod::Report => Method::Report,
            pb::AgentMethod::Reports => Method::Reports,
            pb::AgentMethod::Poll => Method::Poll,
            pb::AgentMethod::Renew => Method::Renew,
            pb::AgentMethod::Catalogue => Method::Catalog,
            pb::AgentMethod::Drain => Method::Drain,
            pb::AgentMethod::Promise => {
                return Ok(Response::new(pb::AgentReply { body: self.promise(&request.body)? }));
            }
            pb::AgentMethod::Announce => {
                let addresses = decode(&request.body)
                    .map_err(|error| Status::invalid_argument(error.to_string()))?;
                self.agent_client.get()?.add_controllers(addresses);
                return Ok(Response::new(pb::AgentReply::default()));
            }
            pb::AgentMethod::Package => {
                let body = peer::serve_package(&self.databases, &request.body).await?;
                return Ok(Response::new(pb::AgentReply { body }));
            }
            pb::AgentMethod::Prewarm => {
                peer::serve_prewarm(&self.databases, &request.body).await?;
                return Ok(Response::new(pb::AgentReply::default()));
            }
            pb::AgentMethod::Identify => {
                let claim = self.gate.as_ref().map(|gate| &gate.own);
                let body = encode(&claim).map_err(|error| Status::internal(error.to_string()))?;
                return Ok(Response::new(pb::AgentReply { body }));
            }
            pb::AgentMethod::ReportCopy => {
                let change = decode(&request.body)
                    .map_err(|error| Status::invalid_argument(error.to_string()))?;
                self.gate.iter().for_each(|gate| gate.note_copy(&sender, change));
                return Ok(Response::new(pb::AgentReply::default()));
            }
            pb::AgentMethod::Unspecified => {
                return Err(Status::invalid_argument("method: not set"));
            }
        };
        let controller = self.controller.get()?;
        if let Some(gate) = &self.gate {
            gate.admit_agent(&sender, method == Method::Renew).await?;
        }
        let reply = controller.handle(method, &request.body).await;
        let body = reply.map_err(|error| Status::internal(error.to_string()))?;
        Ok(Response::new(pb::AgentReply { body }))
    }
}
