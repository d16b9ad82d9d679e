//! Request/reply calls over the simulated network.
//!
//! A handler is a task of the serving scope and dies with it. It is also dropped when the caller's
//! cancellation arrives, as in a gRPC server.

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use openraft_rt::AsyncRuntime;

use super::{Port, RETRANSMIT_TIMEOUT, Route, net, with_payload};
use crate::exec::{self, JoinHandle, MachineId, ScopeId, SimRuntime, nanos};

/// Handles one request from a machine. `None` sends no reply.
pub type Handler = Arc<
    dyn Fn(MachineId, Vec<u8>) -> Pin<Box<dyn Future<Output = Option<Vec<u8>>> + Send>>
        + Send
        + Sync,
>;

/// Reason why no reply arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// The deadline passed. The request may have been executed.
    #[error("no reply within the deadline")]
    TimedOut,
    /// The machine is up, but nothing listens or the serving process has exited. The request may
    /// have been executed.
    #[error("connection refused or reset")]
    Refused,
}

type CallResult = Result<Vec<u8>, RequestError>;

/// A call whose caller is waiting.
#[derive(Default)]
struct PendingCall {
    outcome: Option<CallResult>,
    waker: Option<Waker>,
}

/// The handler registered at a port.
#[derive(Clone)]
struct Service {
    scope: ScopeId,
    handler: Handler,
}

/// All pending calls and registered handlers.
#[derive(Default)]
pub(super) struct Calls {
    services: BTreeMap<(MachineId, Port), Service>,
    last: u64,
    pending: BTreeMap<u64, PendingCall>,
    /// Running handlers, keyed by call ID and a sequence number, because a request may arrive
    /// twice.
    running: BTreeMap<(u64, u64), JoinHandle<()>>,
}

/// Serves requests at a port of the scope's machine with tasks of that scope, until another handler
/// replaces it or the scope ends.
pub fn serve(scope: ScopeId, port: Port, handler: Handler) {
    let machine = exec::machine_of(scope);
    let before =
        net().borrow_mut().calls.services.insert((machine, port), Service { scope, handler });
    drop(before);
    // A handler's captured state is process memory, so drop it when the process exits.
    exec::on_exit(scope, move || {
        let ended = {
            let state = net();
            let served = &mut state.borrow_mut().calls.services;
            let ours = served.get(&(machine, port)).is_some_and(|s| s.scope == scope);
            if ours { served.remove(&(machine, port)) } else { None }
        };
        drop(ended);
    });
}

/// Stops serving a port.
pub fn close(machine: MachineId, port: Port) {
    let ended = net().borrow_mut().calls.services.remove(&(machine, port));
    drop(ended);
}

/// Sends a request from the running scope's machine and waits for the first reply. Every copy that
/// arrives is executed. `deadline` is measured on the caller's clock.
pub async fn call(
    to: MachineId,
    port: Port,
    payload: Vec<u8>,
    deadline: Duration,
) -> Result<Vec<u8>, RequestError> {
    let from = exec::machine_of(exec::current_scope());
    let route = Route { from, to, port };
    let (id, copies) = {
        let state = net();
        let mut state = state.borrow_mut();
        state.calls.last += 1;
        let id = state.calls.last;
        state.calls.pending.insert(id, PendingCall::default());
        (id, state.delivery_delays(route, payload.len()))
    };
    let waiting = CallFuture { route, id, done: false };
    for (delay, payload) in with_payload(copies, payload) {
        exec::at(exec::now() + delay, move || deliver_request(route, id, payload));
    }
    SimRuntime::timeout(deadline, waiting).await.unwrap_or(Err(RequestError::TimedOut))
}

/// Future for the result of a call. Dropping it early cancels the call.
struct CallFuture {
    route: Route,
    id: u64,
    done: bool,
}

impl Future for CallFuture {
    type Output = CallResult;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<CallResult> {
        let state = net();
        let pending = &mut state.borrow_mut().calls.pending;
        let Some(call) = pending.get_mut(&self.id) else { return Poll::Pending };
        match call.outcome.take() {
            Some(outcome) => {
                pending.remove(&self.id);
                self.done = true;
                Poll::Ready(outcome)
            }
            None => {
                call.waker = Some(cx.waker().clone());
                Poll::Pending
            }
        }
    }
}

impl Drop for CallFuture {
    fn drop(&mut self) {
        if self.done || !exec::in_world() {
            return;
        }
        let (state, id, route) = (net(), self.id, self.route);
        let delay = {
            let mut state = state.borrow_mut();
            let answered = state.calls.pending.remove(&id).is_some_and(|c| c.outcome.is_some());
            if answered { None } else { state.packet_delay(route) }
        };
        if let Some(delay) = delay {
            exec::at(exec::now() + delay, move || deliver_cancellation(route, id));
        }
    }
}

/// Delivers a cancellation and aborts the call's handlers.
fn deliver_cancellation(route: Route, id: u64) {
    let handlers: Vec<_> = {
        let state = net();
        let mut state = state.borrow_mut();
        if state.is_blocked(route) {
            return;
        }
        let running = &mut state.calls.running;
        let keys: Vec<_> = running.range((id, 0)..=(id, u64::MAX)).map(|(key, _)| *key).collect();
        keys.iter().filter_map(|key| running.remove(key)).collect()
    };
    handlers.iter().for_each(JoinHandle::abort);
}

/// Delivers a request.
fn deliver_request(route: Route, id: u64, payload: Vec<u8>) {
    let served = {
        let state = net();
        let state = state.borrow();
        if state.is_blocked(route) {
            return;
        }
        state.calls.services.get(&(route.to, route.port)).cloned()
    };
    if exec::is_suspended(route.to) {
        // A suspended kernel receives nothing, so the transport retransmits.
        exec::at(exec::now() + nanos(RETRANSMIT_TIMEOUT), move || {
            deliver_request(route, id, payload)
        });
        return;
    }
    let Some(Service { scope, handler }) = served.filter(|s| exec::is_alive(s.scope)) else {
        return send_reply(route, id, Err(RequestError::Refused));
    };
    let key = {
        let state = net();
        let mut state = state.borrow_mut();
        state.calls.last += 1;
        (id, state.calls.last)
    };
    let serving = HandlerGuard { route, key, answered: false };
    let task = exec::spawn_on(scope, async move {
        let mut serving = serving;
        let reply = handler(route.from, payload).await;
        serving.answered = true;
        if let Some(reply) = reply {
            send_reply(route, id, Ok(reply));
        }
    });
    net().borrow_mut().calls.running.insert(key, task);
}

/// Guard of a running handler. If its process dies, the machine resets the connection.
struct HandlerGuard {
    route: Route,
    key: (u64, u64),
    answered: bool,
}

impl Drop for HandlerGuard {
    fn drop(&mut self) {
        if !exec::in_world() {
            return;
        }
        if !self.answered {
            send_reply(self.route, self.key.0, Err(RequestError::Refused));
        }
        let finished = net().borrow_mut().calls.running.remove(&self.key);
        drop(finished);
    }
}

/// Sends a result back. The caller uses the first one that arrives.
fn send_reply(route: Route, id: u64, outcome: CallResult) {
    let back = route.reversed();
    let copies = net().borrow_mut().delivery_delays(back, outcome.as_ref().map_or(0, Vec::len));
    if let Some(delay) = copies.into_iter().flatten().min() {
        exec::at(exec::now() + delay, move || {
            let waker = {
                let state = net();
                let mut state = state.borrow_mut();
                if state.is_blocked(back) {
                    return;
                }
                let Some(call) = state.calls.pending.get_mut(&id) else { return };
                call.outcome.get_or_insert(outcome);
                call.waker.take()
            };
            if let Some(waker) = waker {
                waker.wake();
            }
        });
    }
}
