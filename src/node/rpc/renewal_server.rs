//! The gRPC service that answers an agent's lease renewals on one stream.

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, BoxStream, StreamExt as _};
use pb::renewals_server::{Renewals, RenewalsServer};
use quorate_agent_rpc::wire::{MESSAGE_BYTES_MAX, Method};
use quorate_controller::{Consensus, ControllerService};
use quorate_host::clock::Clock;
use quorate_net::{NodeIdentity, OpenCall, ServiceSlot};
use quorate_pb::internal::v1 as pb;
use tokio::sync::watch;
use tonic::{Request, Response, Status, Streaming};

use crate::lifecycle::shutdown::wait_for_shutdown;
use crate::rpc::gate::{MachineGate, Sender};

/// Time after which a stream without requests is closed. Its agent has moved to another controller.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// The gRPC service for streams of lease renewals.
pub struct RenewalService<R: Consensus, C> {
    gate: Arc<MachineGate>,
    controller: ServiceSlot<ControllerService<R, C>>,
    identity: NodeIdentity,
    shutdown: watch::Receiver<bool>,
}

/// Creates the service. Its streams end when `shutdown` becomes true.
pub fn server<R: Consensus, C: Clock>(
    gate: Arc<MachineGate>,
    controller: ServiceSlot<ControllerService<R, C>>,
    identity: NodeIdentity,
    shutdown: watch::Receiver<bool>,
) -> RenewalsServer<RenewalService<R, C>> {
    RenewalsServer::new(RenewalService { gate, controller, identity, shutdown })
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

/// The controller's end of one stream.
struct Session<R: Consensus, C> {
    gate: Arc<MachineGate>,
    controller: ServiceSlot<ControllerService<R, C>>,
    call: OpenCall,
    sender: Sender,
    requests: Streaming<pb::RenewalRequest>,
}

impl<R: Consensus, C: Clock> Session<R, C> {
    /// Answers the next request. Returns `None` if no more will come.
    #[allow(clippy::disallowed_methods, reason = "no simulation has this transport")]
    async fn next_reply(&mut self) -> Result<Option<pb::AgentReply>, Status> {
        let Ok(request) = tokio::time::timeout(IDLE_TIMEOUT, self.requests.message()).await else {
            return Ok(None);
        };
        let Some(request) = request? else { return Ok(None) };
        self.call.authorize()?;
        let controller = self.controller.get()?;
        self.gate.admit_agent(&self.sender, true).await?;
        let reply = controller.handle(Method::Renew, &request.body).await;
        let body = reply.map_err(|error| Status::internal(error.to_string()))?;
        Ok(Some(pb::AgentReply { body }))
    }
}

#[tonic::async_trait]
impl<R: Consensus, C: Clock> Renewals for RenewalService<R, C> {
    type ExchangeStream = BoxStream<'static, Result<pb::AgentReply, Status>>;

    async fn exchange(
        &self,
        request: Request<Streaming<pb::RenewalRequest>>,
    ) -> Result<Response<Self::ExchangeStream>, Status> {
        let call = OpenCall::internal(self.identity.clone(), &request);
        let controller = self.controller.clone();
        let (gate, sender) = (self.gate.clone(), Sender::of(&request));
        let session = Session { gate, controller, call, sender, requests: request.into_inner() };
        let replies = stream::try_unfold(session, |mut session| async move {
            Ok(session.next_reply().await?.map(|reply| (reply, session)))
        });
        Ok(Response::new(replies.take_until(wait_for_shutdown(self.shutdown.clone())).boxed()))
    }
}
