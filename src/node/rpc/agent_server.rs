//! The answers to agents over gRPC: those of the node's controller, and those of its own agent.

use tonic::{Request, Response, Status};

use super::Service;
use crate::clock::Clock;
use crate::net::Place;
use crate::pb::internal::v1 as pb;
use crate::runtime::Runtime;
use crate::session::wire::{MESSAGE_BYTES_MAX, Method, Promises, decode, encode};
use pb::agent_server::{Agent, AgentServer};

/// Serves agents by gRPC.
pub struct GrpcService<RT: Runtime, C> {
    controller: Place<Service<RT, C>>,
    promises: Option<Promises>,
}

/// The service with its bounds, as a server takes it. `promises` are those of the node's agent, where
/// it has one.
pub fn server<RT: Runtime, C: Clock>(
    controller: Place<Service<RT, C>>,
    promises: Option<Promises>,
) -> AgentServer<GrpcService<RT, C>> {
    AgentServer::new(GrpcService { controller, promises })
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

impl<RT: Runtime, C: Clock> GrpcService<RT, C> {
    /// The agent's own answer: it needs no controller, and waits for nothing.
    fn promise(&self, body: &[u8]) -> Result<Vec<u8>, Status> {
        let Some(promises) = &self.promises else {
            return Err(Status::unavailable("this node has no agent"));
        };
        let question = decode(body).map_err(|error| Status::invalid_argument(error.to_string()))?;
        encode(&promises(&question)).map_err(|error| Status::internal(error.to_string()))
    }
}

#[tonic::async_trait]
impl<RT: Runtime, C: Clock> Agent for GrpcService<RT, C> {
    async fn call(
        &self,
        request: Request<pb::AgentRequest>,
    ) -> Result<Response<pb::AgentReply>, Status> {
        let request = request.into_inner();
        let method = match request.method() {
            pb::AgentMethod::Register => Method::Register,
            pb::AgentMethod::Report => Method::Report,
            pb::AgentMethod::Poll => Method::Poll,
            pb::AgentMethod::Renew => Method::Renew,
            pb::AgentMethod::Catalogue => Method::Catalogue,
            pb::AgentMethod::Drain => Method::Drain,
            pb::AgentMethod::Promise => {
                return Ok(Response::new(pb::AgentReply { body: self.promise(&request.body)? }));
            }
            pb::AgentMethod::Unspecified => {
                return Err(Status::invalid_argument("method: not set"));
            }
        };
        let answer = self.controller.get()?.handle(method, &request.body).await;
        let body = answer.map_err(|error| Status::internal(error.to_string()))?;
        Ok(Response::new(pb::AgentReply { body }))
    }
}
