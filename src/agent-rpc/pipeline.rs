//! Repeated calls of one kind that may overlap.
//!
//! A single short timeout cannot tell a dead controller from a slow one. Here a call that is
//! overdue sends the client to the next controller, but stays open, and its late reply is still
//! used.

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use quorate_domain::mutant::{Mutant, without};
use quorate_types::BootTime;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::client::{RpcClient, RpcFailure};
use crate::wire::{Method, Transport};

/// The outcome of one pipelined RPC to a controller.
pub struct CompletedCall<K, R> {
    /// The caller's key for this RPC, as passed to [`Pipeline::send`].
    pub key: K,
    /// Clock reading taken just before the RPC was sent.
    pub sent: BootTime,
    /// Whether this RPC is the most recent one sent on its pipeline.
    pub is_newest: bool,
    pub result: Result<R, RpcFailure>,
}

struct OpenCall<'a, K, R> {
    number: u64,
    key: K,
    address: String,
    sent: BootTime,
    /// Time at which this RPC becomes overdue and the next controller is tried; `None` once that
    /// has happened.
    overdue_at: Option<BootTime>,
    reply: Pin<Box<dyn Future<Output = Result<R, RpcFailure>> + Send + 'a>>,
}

/// Overlapping in-flight RPCs of one method to the controllers. They make progress only while
/// [`Self::next`] is awaited.
pub struct Pipeline<'a, T, K, R> {
    client: &'a RpcClient<T>,
    method: Method,
    /// Time after which an unanswered RPC is overdue and the next controller is tried. Extended if
    /// replies are known to be slow.
    expected: Duration,
    latency: Duration,
    calls: Vec<OpenCall<'a, K, R>>,
    newest: u64,
    newest_answered: u64,
}

impl<'a, T: Transport, K, R: DeserializeOwned + 'a> Pipeline<'a, T, K, R> {
    /// Creates a pipeline for overlapping RPCs that normally complete within `expected`.
    pub fn new(client: &'a RpcClient<T>, method: Method, expected: Duration) -> Self {
        let (latency, calls) = (Duration::ZERO, Vec::new());
        Self { client, method, expected, latency, calls, newest: 0, newest_answered: 0 }
    }

    /// Starts an RPC to the current controller, and keeps it open for up to `timeout`.
    pub fn send(&mut self, request: &impl Serialize, key: K, now: BootTime, timeout: Duration) {
        self.send_with_wait(request, key, now, self.usual_wait(timeout), timeout);
    }

    /// Starts an RPC that waits for its turn in the leader's queue, with time for that wait.
    pub fn send_queued(
        &mut self,
        request: &impl Serialize,
        key: K,
        now: BootTime,
        timeout: Duration,
    ) {
        let allowance = self.client.heartbeat_pacing().queue_allowance();
        let wait = self.usual_wait(timeout) + allowance;
        self.send_with_wait(request, key, now, wait, timeout + 2 * allowance);
    }

    /// Returns the time after which an RPC with this timeout is normally overdue. It is bounded, so
    /// that several controllers can still be tried after one slow reply.
    pub(super) fn usual_wait(&self, timeout: Duration) -> Duration {
        (self.expected + 2 * self.latency).min(timeout / 4).max(self.expected)
    }

    pub(super) fn latency(&self) -> Duration {
        self.latency
    }

    /// Withdraws the extra time of the open RPCs to the addresses that `filter` selects.
    pub(super) fn shorten_waits(&mut self, filter: impl Fn(&str) -> bool) {
        for call in self.calls.iter_mut().filter(|call| filter(&call.address)) {
            call.overdue_at = call.overdue_at.map(|at| at.min(call.sent.plus(self.expected)));
        }
    }

    /// Starts an RPC that is overdue after `wait`.
    pub(super) fn send_with_wait(
        &mut self,
        request: &impl Serialize,
        key: K,
        now: BootTime,
        wait: Duration,
        timeout: Duration,
    ) {
        let (wait, timeout) = match without(Mutant::LateReplyDropped) {
            true => (self.expected, self.expected),
            false => (wait, timeout),
        };
        let (client, method) = (self.client, self.method);
        let (address, body) = client.prepare_call(request, timeout);
        let to = address.clone();
        let reply = Box::pin(async move { client.exchange(to, method, body, timeout).await });
        self.newest += 1;
        let (number, overdue_at) = (self.newest, Some(now.plus(wait)));
        self.calls.push(OpenCall { number, key, address, sent: now, overdue_at, reply });
    }

    /// Returns the earliest time at which an unanswered RPC becomes overdue.
    pub fn overdue_at(&self) -> Option<BootTime> {
        self.calls.iter().filter_map(|call| call.overdue_at).min()
    }

    /// Switches the RPC client to the next controller if a call is overdue. Returns whether one is.
    pub fn expire(&mut self, now: BootTime) -> bool {
        if !self.calls.is_empty() && !self.client.detects_failure(self.method) {
            // The heartbeat may have given up on the controller of these calls.
            let target = self.client.target();
            self.shorten_waits(|address| address != target);
        }
        let overdue = self.calls.iter().find(|call| call.overdue_at.is_some_and(|at| at <= now));
        let Some(address) = overdue.map(|call| call.address.clone()) else { return false };
        for call in self.calls.iter_mut().filter(|call| call.address == address) {
            call.overdue_at = None;
        }
        if self.client.detects_failure(self.method) {
            self.client.note_unanswered(&address);
        }
        true
    }

    /// Waits for a reply to an RPC that was sent after all those answered so far, or for the
    /// failure of an RPC that was not yet overdue. Cancel safe.
    pub async fn next(&mut self, now: impl Fn() -> BootTime) -> CompletedCall<K, R> {
        loop {
            let (call, result) = poll_fn(|cx| {
                for i in (0..self.calls.len()).rev() {
                    if let Poll::Ready(result) = self.calls[i].reply.as_mut().poll(cx) {
                        return Poll::Ready((self.calls.remove(i), result));
                    }
                }
                Poll::Pending
            })
            .await;
            let was_overdue = call.overdue_at.is_none();
            if call.number < self.newest_answered || (was_overdue && result.is_err()) {
                continue;
            }
            self.client.note_result(self.method, &call.address, &result);
            if result.is_ok() {
                self.newest_answered = call.number;
                self.latency = self.client.note_latency(self.method, now().since(call.sent));
                if was_overdue && self.client.detects_failure(self.method) {
                    self.client.return_to(&call.address);
                }
                for older in self.calls.iter_mut().filter(|older| older.number < call.number) {
                    older.overdue_at = None;
                }
            }
            let is_newest = call.number == self.newest;
            return CompletedCall { key: call.key, sent: call.sent, is_newest, result };
        }
    }
}
