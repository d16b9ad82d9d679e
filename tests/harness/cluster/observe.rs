//! Reads a cluster's state through one API client, and waits for conditions on it.
//!
//! Reports, alarms, notices and a standby's data each follow their cause after a delay of their
//! own. Wait for the one that the test asserts: having seen another proves nothing about it.

use std::time::{Duration, Instant};

use quorate_client::{Client, Error};
use quorate_types::lock::MutexExt;
use serde_json::Value;

use super::Cluster;
use crate::config::CLUSTER;
use crate::node::Node;
use crate::status::Status;
use crate::{HEAL_TIMEOUT, STEP_TIMEOUT, disturbance, until};

const CALL_TIMEOUT: Duration = Duration::from_secs(3);
const STATUS_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Number of events that the control plane keeps for a cluster.
const EVENTS_MAX: u32 = 400;

impl Cluster {
    /// Returns a client that shares the connections of the last call.
    fn api_client(&self) -> Client {
        let endpoints = self.api_endpoints();
        let cached = self.api_client.lock_unpoisoned().clone();
        let cached = cached.filter(|client| client.endpoints() == endpoints);
        cached.unwrap_or_else(|| Client::new(&endpoints, CALL_TIMEOUT).expect("valid endpoints"))
    }

    /// Returns the status as `hactl status -o json` prints it, or `None` if no node responds. Call
    /// it only while polling.
    pub async fn status(&self) -> Option<Status> {
        let mut client = self.api_client();
        let status = match client.status(CLUSTER).await {
            Err(Error::NoLeader(_)) => client.status_of_any(CLUSTER).await,
            response => response,
        };
        *self.api_client.lock_unpoisoned() = Some(client);
        Some(Status(serde_json::to_value(status.ok()?).expect("serialize the status")))
    }

    /// Polls the leader's status until `check` accepts it. `check` also receives the time of the
    /// request, and returns the reason for a rejection.
    async fn poll_status<T>(
        &self,
        what: &str,
        mut check: impl FnMut(Status, Instant) -> Result<T, String>,
    ) -> T {
        let started = Instant::now();
        loop {
            let asked = Instant::now();
            let status = self.status().await.filter(Status::is_from_leader);
            let status = status.ok_or_else(|| "the Raft leader does not respond".to_owned());
            match status.and_then(|status| check(status, asked)) {
                Ok(found) => return found,
                Err(reason) => assert!(
                    started.elapsed() < HEAL_TIMEOUT,
                    "{}: timed out after {HEAL_TIMEOUT:?} waiting until {what}: {reason}",
                    self.name
                ),
            }
            tokio::time::sleep(STATUS_POLL_INTERVAL).await;
        }
    }

    /// Waits until `find` returns a value for the leader's status.
    pub async fn eventually<T>(&self, what: &str, mut find: impl FnMut(&Status) -> Option<T>) -> T {
        self.poll_status(what, |status, _| find(&status).ok_or("see the status below".into())).await
    }

    /// Returns the leader's status once every member has either reported since this call or counts
    /// as unreachable. It therefore shows neither earlier reports nor the gaps of a new leader.
    pub async fn leader_status(&self) -> Status {
        let called = Instant::now();
        self.poll_status("the Raft leader has new reports", |status, asked| {
            let outdated = status.members().into_iter().find(|m| match &*m.reachability {
                "reporting" => m.report_age.is_none_or(|age| age >= asked - called),
                other => other == "awaited",
            });
            outdated.map_or(Ok(status), |member| Err(format!("{member:?}")))
        })
        .await
    }

    /// Waits until there is one open primary and every other member streams from it and counts for
    /// quorums. Only reports that arrived after the last fault or daemon start are trusted.
    /// Returns that status.
    pub async fn wait_healthy(&self) -> Status {
        self.poll_status("the cluster is healthy", |status, asked| {
            let stale = || status.report_older_than(disturbance::time_before(asked));
            status.unhealthy_reason(self.members).or_else(stale).map_or(Ok(status), Err)
        })
        .await
    }

    /// Waits until an epoch newer than `epoch` is active. Its primary can be any member with all
    /// commits, including a crashed one that has restarted.
    pub async fn wait_for_new_epoch(&self, epoch: u64) -> Status {
        self.eventually("a newer epoch is active", |status| {
            (status.epoch() > epoch && status.primary().is_some()).then(|| status.clone())
        })
        .await
    }

    /// Waits until a member's alarm is raised, or until the member reports without it.
    pub async fn wait_for_alarm(&self, member: &str, code: &str, raised: bool) {
        let state = if raised { "raised" } else { "cleared" };
        self.eventually(&format!("alarm {code} of {member} is {state}"), |status| {
            let is_known = raised || status.member(member)?.reachability == "reporting";
            (is_known && status.has_alarm(member, code) == raised).then_some(())
        })
        .await;
    }

    /// Waits for an open primary and returns its node.
    pub async fn primary(&self) -> &Node {
        self.node_of(&self.eventually("the cluster has a primary", Status::primary).await)
    }

    /// Returns the nodes of all members except the primary.
    pub async fn standbys(&self) -> Vec<&Node> {
        let primary = self.primary().await.index;
        self.member_nodes().iter().filter(|n| n.index != primary).collect()
    }

    /// Returns the node of the Raft leader, once that has had time to hear from the members.
    pub async fn raft_leader(&self) -> &Node {
        self.eventually("there is a Raft leader", |status| self.leader_in(status)).await
    }

    /// Returns the Raft leader's node once leadership has no reason to move. With
    /// [`Options::shipped_timing`](crate::Options::shipped_timing) it leaves the primary's node.
    pub async fn stable_leader(&self) -> &Node {
        self.eventually("Raft leadership is stable", |status| {
            let (leader, primary) = (self.leader_in(status)?, status.primary()?);
            (leader.member != primary || !self.moves_leadership).then_some(leader)
        })
        .await
    }

    fn leader_in(&self, status: &Status) -> Option<&Node> {
        let has_heard = status.members().iter().all(|m| m.reachability != "awaited");
        let name = status.raft_leader().filter(|_| has_heard)?;
        self.nodes.iter().find(|node| node.name == name)
    }

    /// Returns the events so far, oldest first. Notices and alarms are recorded late; see
    /// [`Cluster::wait_for_event`].
    pub async fn history(&self) -> Vec<Value> {
        let response = until("the Raft leader lists the events", STEP_TIMEOUT, || async {
            let mut client = self.api_client();
            let response = client.history(CLUSTER, EVENTS_MAX).await;
            *self.api_client.lock_unpoisoned() = Some(client);
            response.ok()
        })
        .await;
        let own = response.events.iter().filter(|event| event.id > self.inherited_events);
        own.map(|event| serde_json::to_value(event).expect("serialize an event")).collect()
    }

    /// Returns the details of the events of one kind so far.
    pub async fn events_of_kind(&self, kind: &str) -> Vec<Value> {
        self.history().await.iter().filter_map(|event| event["kind"].get(kind).cloned()).collect()
    }

    /// Waits for an event whose JSON contains all of `parts`.
    pub async fn wait_for_event(&self, parts: &[&str]) {
        until(&format!("the history has an event with {parts:?}"), HEAL_TIMEOUT, || async {
            let mut events = self.history().await.into_iter().map(|event| event.to_string());
            events.any(|text| parts.iter().all(|part| text.contains(part))).then_some(())
        })
        .await;
    }

    /// Waits until `sql` returns `expected` on a node. A standby that streams may still have WAL to
    /// replay, or be about to restart.
    pub async fn wait_for_result(&self, node: &Node, sql: &str, expected: &str) {
        until(&format!("{sql} returns {expected} on {}", node.name), HEAL_TIMEOUT, || async {
            let rows = self.superuser(node.index).await.rows(sql).await.ok()?;
            (rows.first()?.first()? == expected).then_some(())
        })
        .await;
    }
}
