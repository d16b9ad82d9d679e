//! Sends lease renewals over one open gRPC stream per controller.
//!
//! A reply does not name its request, and a lease counts from when its request was sent. So a
//! stream carries one request at a time, and is used again only after the reply has arrived. A
//! call that is canceled or fails takes its stream with it.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use futures_util::stream;
use pb::renewals_client::RenewalsClient;
use quorate_agent_rpc::wire::MESSAGE_BYTES_MAX;
use quorate_host::clock::boot_now;
use quorate_net::{Channel, ChannelId};
use quorate_pb::internal::v1 as pb;
use quorate_types::BootTime;
use quorate_types::lock::MutexExt as _;
use tokio::sync::mpsc;
use tonic::{Code, Status, Streaming};

/// Time after which a controller that has no such service is asked again. It may have been upgraded.
const UNSUPPORTED_TTL: Duration = Duration::from_secs(60);

/// The streams that await their next request, by the controller's address.
#[derive(Default)]
pub(super) struct RenewalStreams(Mutex<BTreeMap<String, Slot>>);

enum Slot {
    Open(Box<RenewalStream>),
    Unsupported { until: BootTime },
}

struct RenewalStream {
    channel: ChannelId,
    requests: mpsc::Sender<pb::RenewalRequest>,
    replies: Streaming<pb::AgentReply>,
}

impl RenewalStreams {
    /// Sends one renewal. Returns `None` if the controller accepts only unary calls.
    pub(super) async fn renew(
        &self,
        address: &str,
        (channel, id): (&Channel, ChannelId),
        body: &[u8],
    ) -> Result<Option<pb::AgentReply>, Status> {
        let slot = self.0.lock_unpoisoned().remove(address);
        let request = || pb::RenewalRequest { body: body.to_vec() };
        match slot {
            Some(Slot::Unsupported { until }) if boot_now() < until => {
                self.put(address, Slot::Unsupported { until });
                return Ok(None);
            }
            // The controller may have closed the stream, so a failure is tried again on a new one.
            Some(Slot::Open(mut stream)) if stream.channel == id => {
                if stream.requests.try_send(request()).is_ok()
                    && let Ok(Some(reply)) = stream.replies.message().await
                {
                    self.put(address, Slot::Open(stream));
                    return Ok(Some(reply));
                }
            }
            _ => {}
        }
        match RenewalStream::open(channel.clone(), id, request()).await {
            Ok((stream, reply)) => {
                self.put(address, Slot::Open(Box::new(stream)));
                Ok(Some(reply))
            }
            Err(status) if status.code() == Code::Unimplemented => {
                self.put(address, Slot::Unsupported { until: boot_now().plus(UNSUPPORTED_TTL) });
                Ok(None)
            }
            Err(status) => Err(status),
        }
    }

    fn put(&self, address: &str, slot: Slot) {
        self.0.lock_unpoisoned().insert(address.to_owned(), slot);
    }
}

impl RenewalStream {
    /// Opens a stream with its first request, and returns it with the reply.
    async fn open(
        channel: Channel,
        id: ChannelId,
        first: pb::RenewalRequest,
    ) -> Result<(Self, pb::AgentReply), Status> {
        let (requests, mut queue) = mpsc::channel(1);
        requests.try_send(first).expect("the queue is empty");
        let mut client = RenewalsClient::new(channel)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        let response = client.exchange(stream::poll_fn(move |cx| queue.poll_recv(cx))).await?;
        let mut replies = response.into_inner();
        let reply = replies.message().await?;
        let reply = reply.ok_or_else(|| Status::unavailable("the controller is shutting down"))?;
        Ok((Self { channel: id, requests, replies }, reply))
    }
}
