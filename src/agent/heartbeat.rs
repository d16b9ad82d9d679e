//! State that the node's heartbeat shares with its reporter and its long poll.

use std::sync::{Mutex, MutexGuard};

use quorate_agent_rpc::reports::Outbox;
use quorate_agent_rpc::wire::HeartbeatReply;
use quorate_domain::state::feature_level::FeatureLevel;
use quorate_host::watch;
use quorate_types::BootTime;
use quorate_types::lock::MutexExt;
use tokio::sync::Notify;

use crate::state_poll::StateCache;

/// The node's session with the Raft leader.
pub(super) struct LeaderSession {
    outbox: Mutex<Outbox>,
    /// Wakes the reporter when a new leader needs all reports.
    pub wake_reporter: Notify,
    /// The leader's Raft term as of the last heartbeat; 0 if unknown.
    pub term: watch::Sender<u64>,
    /// The last time at which the leader may not have had the node's long poll.
    pub poll_doubted_at: watch::Sender<BootTime>,
}

impl LeaderSession {
    pub fn new(run: u64) -> Self {
        Self {
            outbox: Mutex::new(Outbox::new(run)),
            wake_reporter: Notify::new(),
            term: watch::Sender::default(),
            poll_doubted_at: watch::Sender::default(),
        }
    }

    pub fn outbox(&self) -> MutexGuard<'_, Outbox> {
        self.outbox.lock_unpoisoned()
    }

    /// Handles the reply to a heartbeat that was sent at `sent`.
    pub fn on_reply(&self, reply: HeartbeatReply, sent: BootTime, cache: &StateCache) {
        if reply.resend {
            self.outbox().resend();
        }
        if self.outbox().observe_term(reply.term) {
            self.wake_reporter.notify_one();
        }
        self.term.send_if_modified(|term| std::mem::replace(term, reply.term) != reply.term);
        match reply.polling {
            true => cache.confirm(),
            false => _ = self.poll_doubted_at.send_replace(sent),
        }
    }
}

/// Checks whether every controller understands heartbeats.
pub(super) fn is_supported(cache: &StateCache) -> bool {
    cache.get().level >= FeatureLevel::THIRD
}
