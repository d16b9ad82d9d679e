//! Delivers commands from the leader to subscribed proxies, and collects their results.
//!
//! A proxy needs only the viewer role, so the broker trusts none: subscriptions with the same name
//! do not replace each other, a result counts only with the ticket that was sent on that
//! subscription, and its size is bounded.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use prost::Message as _;
use quorate_pb::v1;
use quorate_types::BootTime;
use quorate_types::lock::MutexExt;
use tokio::sync::{mpsc, oneshot};

use crate::error::Error;
use crate::handlers::clients::{PROXIES_MAX, sanitize, sanitize_cluster};

/// Maximum number of commands that wait for one proxy to read them.
const QUEUE_MAX: usize = 32;
/// Maximum total size in bytes of the proxies' results for one admin command. API clients accept
/// responses of up to twice that.
const RESULTS_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Cancel requests need no login, so the leader delivers on average one per this interval.
const CANCEL_INTERVAL: Duration = Duration::from_micros(500);
/// How far a burst of cancel requests may run ahead of that rate.
const CANCEL_BURST: Duration = Duration::from_secs(1);

type Ticket = [u8; 16];

/// The subscriptions of proxies, and the commands that await a result.
#[derive(Debug, Default)]
pub(crate) struct CommandBroker {
    state: Mutex<BrokerState>,
}

#[derive(Debug, Default)]
struct BrokerState {
    next_id: u64,
    subscribers: BTreeMap<u64, Subscriber>,
    pending: BTreeMap<Ticket, PendingResult>,
    /// When the cancel requests so far would have been delivered at the permitted rate.
    cancels_until: BootTime,
}

#[derive(Debug)]
struct Subscriber {
    proxy: v1::WatchProxyCommandsRequest,
    commands: mpsc::Sender<v1::WatchProxyCommandsResponse>,
}

#[derive(Debug)]
struct PendingResult {
    subscriber: u64,
    result: v1::ProxyResult,
    next_part: u32,
    bytes_left: usize,
    done: oneshot::Sender<v1::ProxyResult>,
}

/// The stream of admin commands for one proxy. Dropping it unsubscribes the proxy.
pub(crate) struct Subscription {
    broker: Arc<CommandBroker>,
    id: u64,
    pub(crate) commands: mpsc::Receiver<v1::WatchProxyCommandsResponse>,
}

/// Handle for an admin command that was sent to one proxy and awaits its result. Dropping it
/// discards the result.
pub(crate) struct Delivery {
    broker: Arc<CommandBroker>,
    ticket: Ticket,
    pub(crate) proxy: String,
    pub(crate) process: u32,
    /// Receives the proxy's result for the admin command. Fails if the proxy disconnects first.
    pub(crate) result: oneshot::Receiver<v1::ProxyResult>,
}

impl Delivery {
    /// Waits for the result. `None` if the proxy disconnects first.
    pub(crate) async fn wait(mut self) -> Option<v1::ProxyResult> {
        (&mut self.result).await.ok()
    }
}

impl CommandBroker {
    fn lock(&self) -> MutexGuard<'_, BrokerState> {
        self.state.lock_unpoisoned()
    }

    pub(crate) fn subscribe(
        self: &Arc<Self>,
        proxy: v1::WatchProxyCommandsRequest,
    ) -> Result<Subscription, Error> {
        let mut state = self.lock();
        if state.subscribers.len() >= PROXIES_MAX {
            return Err(Error::TooManyProxies { max: PROXIES_MAX });
        }
        let (sender, commands) = mpsc::channel(QUEUE_MAX);
        let id = state.next_id;
        state.next_id += 1;
        state.subscribers.insert(id, Subscriber { proxy, commands: sender });
        Ok(Subscription { broker: self.clone(), id, commands })
    }

    pub(crate) fn is_subscribed(&self, name: &str, process: u32) -> bool {
        self.lock().subscribers.values().any(|s| s.proxy.name == name && s.proxy.process == process)
    }

    /// Sends an admin command to all proxies of the command's cluster, or to those with the name
    /// `only`.
    pub(crate) fn send(
        self: &Arc<Self>,
        command: &v1::ProxyCommand,
        only: Option<&str>,
        requested_by: &str,
    ) -> Result<Vec<Delivery>, Error> {
        let (cluster, requested_by) = (&command.cluster, requested_by.to_owned());
        let command = Some(command.clone());
        let message =
            v1::WatchProxyCommandsResponse { command, requested_by, ..Default::default() };
        self.deliver(cluster, only, &message)
    }

    /// Sends a cancel request to all proxies of its cluster.
    pub(crate) fn send_cancel(
        self: &Arc<Self>,
        now: BootTime,
        request: v1::ForwardCancelRequest,
    ) -> Result<Vec<Delivery>, Error> {
        if self.lock().cancels_until > now.plus(CANCEL_BURST) {
            return Err(Error::Busy);
        }
        let (cluster, cancel) = (request.cluster.clone(), Some(request));
        let message = v1::WatchProxyCommandsResponse { cancel, ..Default::default() };
        let deliveries = self.deliver(&cluster, None, &message)?;
        let count = u32::try_from(deliveries.len().max(1)).unwrap_or(u32::MAX);
        let mut state = self.lock();
        state.cancels_until = state.cancels_until.max(now).plus(CANCEL_INTERVAL * count);
        Ok(deliveries)
    }

    fn deliver(
        self: &Arc<Self>,
        cluster: &String,
        only: Option<&str>,
        message: &v1::WatchProxyCommandsResponse,
    ) -> Result<Vec<Delivery>, Error> {
        // Cancel requests must not crowd out an operator's commands.
        let reserved = if message.cancel.is_some() { QUEUE_MAX / 4 } else { 0 };
        let mut state = self.lock();
        let BrokerState { subscribers, pending, .. } = &mut *state;
        let targets = subscribers.iter().filter(|(_, Subscriber { proxy, .. })| {
            proxy.clusters.contains(cluster) && only.is_none_or(|name| proxy.name == name)
        });
        let mut tickets = vec![Ticket::default(); targets.clone().count()];
        getrandom::fill(tickets.as_flattened_mut()).map_err(|error| Error::Unavailable {
            why: format!("could not generate random bytes: {error}"),
        })?;
        let bytes_left = RESULTS_BYTES_MAX / tickets.len().max(1);
        let deliver = |((id, subscriber), ticket): ((&u64, &Subscriber), Ticket)| {
            let (done, receiver) = oneshot::channel();
            let message =
                v1::WatchProxyCommandsResponse { ticket: ticket.to_vec(), ..message.clone() };
            if subscriber.commands.capacity() > reserved
                && subscriber.commands.try_send(message).is_ok()
            {
                let (subscriber, result) = (*id, v1::ProxyResult::default());
                let entry = PendingResult { subscriber, result, next_part: 0, bytes_left, done };
                pending.insert(ticket, entry);
            }
            let (proxy, process) = (subscriber.proxy.name.clone(), subscriber.proxy.process);
            Delivery { broker: self.clone(), ticket, proxy, process, result: receiver }
        };
        Ok(targets.zip(tickets).map(deliver).collect())
    }

    /// Accepts one part of a proxy's result for an admin command. Duplicate parts and parts that
    /// are no longer awaited are ignored. Returns whether the part was accepted.
    pub(crate) fn receive(&self, report: v1::ReportProxyResultRequest) -> bool {
        let Ok(ticket) = Ticket::try_from(report.ticket) else { return false };
        let mut part = report.result.unwrap_or_default();
        sanitize_result(&mut part);
        let mut state = self.lock();
        let pending = state.pending.get_mut(&ticket);
        let Some(pending) = pending.filter(|pending| pending.next_part == report.part) else {
            return false;
        };
        pending.append(part);
        if !report.more
            && let Some(pending) = state.pending.remove(&ticket)
        {
            // The caller may have timed out a moment ago.
            let _ = pending.done.send(pending.result);
        }
        true
    }
}

impl PendingResult {
    /// Appends the rows of one part of a proxy's command result, and drops those beyond the size
    /// limit. The result's `matched` and `remaining` counters still include the dropped rows.
    fn append(&mut self, mut part: v1::ProxyResult) {
        let bytes_left = &mut self.bytes_left;
        let mut fits = |bytes: usize| {
            // An empty row is small on the wire, but not in memory.
            *bytes_left = bytes_left.saturating_sub(bytes.max(64));
            *bytes_left > 0
        };
        part.paused_databases.retain(|name| fits(name.len()));
        part.pools.retain(|row| fits(row.encoded_len()));
        part.clients.retain(|row| fits(row.encoded_len()));
        part.servers.retain(|row| fits(row.encoded_len()));
        if self.next_part == 0 {
            // A copy has no space for the dropped rows.
            self.result = part.clone();
        } else {
            self.result.pools.append(&mut part.pools);
            self.result.clients.append(&mut part.clients);
            self.result.servers.append(&mut part.servers);
        }
        self.next_part = self.next_part.saturating_add(1);
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let mut state = self.broker.lock();
        state.subscribers.remove(&self.id);
        state.pending.retain(|_, pending| pending.subscriber != self.id);
    }
}

impl Drop for Delivery {
    fn drop(&mut self) {
        self.broker.lock().pending.remove(&self.ticket);
    }
}

/// Sanitizes the client-chosen names in a proxy's command result, so that they are safe to print on
/// a terminal.
fn sanitize_result(result: &mut v1::ProxyResult) {
    result.paused_databases.iter_mut().for_each(sanitize);
    result.summary.iter_mut().for_each(sanitize_cluster);
    for pool in &mut result.pools {
        sanitize(&mut pool.member);
        let usage = pool.usage.get_or_insert_default();
        [&mut usage.cluster, &mut usage.user, &mut usage.database].into_iter().for_each(sanitize);
    }
    for v1::ProxyServer { member, user, database, state, .. } in &mut result.servers {
        [member, user, database, state].into_iter().for_each(sanitize);
    }
    let attached = result.servers.iter_mut().filter_map(|server| server.client.as_mut());
    for client in result.clients.iter_mut().chain(attached) {
        let v1::ProxyClient { id, address, user, database, application, .. } = client;
        [id, address, user, database, application].into_iter().for_each(sanitize);
        let v1::ProxyClient { port, state, reason, member, .. } = client;
        [port, state, reason, member].into_iter().for_each(sanitize);
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot::error::TryRecvError;

    use super::*;

    fn subscribe(broker: &Arc<CommandBroker>, name: &str, cluster: &str) -> Subscription {
        let (name, clusters) = (name.to_owned(), vec![cluster.to_owned()]);
        broker.subscribe(v1::WatchProxyCommandsRequest { name, process: 1, clusters }).unwrap()
    }

    fn send(broker: &Arc<CommandBroker>, only: Option<&str>) -> Vec<Delivery> {
        let command = v1::ProxyCommand { cluster: "main".to_owned(), ..Default::default() };
        broker.send(&command, only, "ann").unwrap()
    }

    fn part(ticket: &[u8], part: u32, more: bool, users: &[&str]) -> v1::ReportProxyResultRequest {
        let client = |user: &&str| v1::ProxyClient { user: (*user).into(), ..Default::default() };
        let clients = users.iter().map(client).collect();
        let result = Some(v1::ProxyResult { clients, ..Default::default() });
        v1::ReportProxyResultRequest { ticket: ticket.to_vec(), result, part, more }
    }

    #[test]
    fn a_result_is_assembled_from_its_parts_and_only_by_its_ticket() {
        let broker = &Arc::default();
        let (mut real, mut twin) =
            (subscribe(broker, "n1", "main"), subscribe(broker, "n1", "main"));
        let mut bystanders = [subscribe(broker, "n1", "other"), subscribe(broker, "n2", "main")];
        let mut sent = send(broker, Some("n1"));
        assert_eq!(sent.len(), 2);
        assert!(bystanders.iter_mut().all(|s| s.commands.try_recv().is_err()));

        broker.receive(part(&twin.commands.try_recv().unwrap().ticket, 0, false, &[]));
        broker.receive(part(&[0; 16], 0, false, &[]));
        let ticket = real.commands.try_recv().unwrap().ticket;
        broker.receive(part(&ticket, 0, true, &["a"]));
        broker.receive(part(&ticket, 0, true, &["a"]));
        assert_eq!(sent[0].result.try_recv(), Err(TryRecvError::Empty));
        broker.receive(part(&ticket, 1, false, &["b\x1b[2J"]));
        let clients = sent[0].result.try_recv().unwrap().clients;
        assert!(clients.iter().map(|client| &client.user).eq(["a", "b [2J"]));
    }

    #[test]
    fn disconnected_proxy_or_caller_leaves_no_state() {
        let broker = &Arc::default();
        let subscription = subscribe(broker, "n1", "main");
        drop(send(broker, None));
        assert!(broker.lock().pending.is_empty());
        let mut sent = send(broker, None);
        drop(subscription);
        assert_eq!(sent[0].result.try_recv(), Err(TryRecvError::Closed));
        assert!(!broker.is_subscribed("n1", 1));
    }

    #[test]
    fn subscriptions_queues_and_results_are_bounded() {
        let broker = &Arc::default();
        let mut all: Vec<_> = (0..PROXIES_MAX).map(|_| subscribe(broker, "n1", "main")).collect();
        assert!(broker.subscribe(Default::default()).is_err());
        let mut sent = send(broker, None);
        let ticket = all[0].commands.try_recv().unwrap().ticket;
        broker.receive(part(&ticket, 0, false, &[&*"x".repeat(200); 1000]));
        let result = sent[0].result.try_recv().unwrap();
        assert!(result.clients.len() > 10);
        assert!(result.encoded_len() < RESULTS_BYTES_MAX / PROXIES_MAX * 11 / 10);

        all.truncate(1);
        (0..QUEUE_MAX).for_each(|_| drop(send(broker, None)));
        assert_eq!(send(broker, None)[0].result.try_recv(), Err(TryRecvError::Closed));
    }
}
