//! Keeps a leader working when its peers reply more slowly than the heartbeat interval.
//!
//! openraft abandons a heartbeat after one interval, so it would never see such a peer acknowledge
//! one. [`Heartbeats`] keeps abandoned requests open and returns a late reply for the next
//! identical heartbeat. openraft then dates the acknowledgement too late, which must not confirm a
//! read barrier. [`Acknowledgements`] records the true order, and the barrier checks it.

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Mutex, PoisonError};
use std::task::Poll;
use std::time::Duration;

use futures_util::future::BoxFuture;
use openraft::AsyncRuntime;
use quorate_host::watch;

use crate::transport::network::PeerCallError;
use crate::types::{LogId, Vote};

/// The parts of a heartbeat that determine its reply: the vote and the previous entry.
type HeartbeatKey = (Vote, Option<LogId>);
type Request<R> = BoxFuture<'static, Result<R, PeerCallError>>;

/// The unanswered heartbeats to one peer, oldest first.
pub(crate) struct Heartbeats<R>(
    // Never contended: the mutex only makes the futures `Sync`.
    Mutex<Vec<(HeartbeatKey, Request<R>)>>,
);

impl<R> Default for Heartbeats<R> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<R: Send> Heartbeats<R> {
    /// Waits for a peer's reply to the Raft heartbeat `request`. If that takes longer than `wait`,
    /// returns the reply to an earlier identical heartbeat instead, and `true`. The request stays
    /// open when this future is dropped.
    pub(crate) async fn exchange<RT: AsyncRuntime>(
        &mut self,
        subject: HeartbeatKey,
        request: Request<R>,
        wait: Duration,
    ) -> (Result<R, PeerCallError>, bool) {
        let open = self.0.get_mut().unwrap_or_else(PoisonError::into_inner);
        open.push((subject, request));
        let mut timer = pin!(RT::sleep(wait));
        let (mut overdue, mut late) = (false, None);
        poll_fn(|cx| {
            let newest = open.len() - 1;
            for i in (0..=newest).rev() {
                let Poll::Ready(reply) = open[i].1.as_mut().poll(cx) else { continue };
                let (request_subject, _) = open.remove(i);
                if i == newest {
                    return Poll::Ready((reply, false));
                }
                if request_subject == subject && reply.is_ok() {
                    late = Some(reply);
                }
            }
            overdue = overdue || timer.as_mut().poll(cx).is_ready();
            late.take_if(|_| overdue).map_or(Poll::Pending, |reply| Poll::Ready((reply, true)))
        })
        .await
    }
}

#[derive(Debug, Clone, Default)]
struct AckState {
    /// Number of Raft append requests sent so far.
    sent: u64,
    /// Number of times that a late reply to an earlier Raft heartbeat was returned as the reply to
    /// a newer one.
    substituted: u64,
    /// The term and the number of the newest append that each peer accepted.
    accepted: BTreeMap<u64, (u64, u64)>,
    /// Peers whose last heartbeat was answered late.
    slow: BTreeSet<u64>,
}

/// A position in the sequence of Raft append requests sent, used to tell which were sent later.
#[derive(Debug, Clone, Copy)]
pub(crate) struct AppendMark {
    sent: u64,
    substituted: u64,
}

/// Records which appends the peers accepted. Clones share the record.
#[derive(Debug, Clone, Default)]
pub(crate) struct Acknowledgements(watch::Sender<AckState>);

impl Acknowledgements {
    /// Returns the sequence number for a Raft append request that is about to be sent.
    pub(crate) fn next_number(&self) -> u64 {
        let mut number = 0;
        self.0.send_if_modified(|record| {
            record.sent += 1;
            number = record.sent;
            false
        });
        number
    }

    /// Records that `peer` accepted the leader of `term` in reply to append `number`.
    pub(crate) fn accept(&self, peer: u64, term: u64, number: u64) {
        self.0.send_if_modified(|record| {
            let newest = record.accepted.entry(peer).or_default();
            *newest = (term, number).max(*newest);
            true
        });
    }

    /// Records whether the heartbeat reply from `peer` that openraft is about to get is a late
    /// reply to an earlier heartbeat, substituted for the current one.
    pub(crate) fn note_heartbeat(&self, peer: u64, substituted: bool) {
        self.0.send_if_modified(|record| {
            if substituted {
                record.substituted += 1;
                record.slow.insert(peer);
            } else {
                record.slow.remove(&peer);
            }
            false
        });
    }

    pub(crate) fn is_slow(&self, peer: u64) -> bool {
        self.0.borrow().slow.contains(&peer)
    }

    pub(crate) fn mark(&self) -> AppendMark {
        let record = self.0.borrow();
        AppendMark { sent: record.sent, substituted: record.substituted }
    }

    /// Whether, since `mark` was taken, a peer's late reply to an earlier Raft heartbeat was passed
    /// to openraft as the reply to a newer one.
    pub(crate) fn substituted_since(&self, mark: AppendMark) -> bool {
        self.0.borrow().substituted != mark.substituted
    }

    /// Waits until a majority of every configuration has accepted `leader` in `term`, in reply to
    /// appends that were sent after `mark`.
    pub(crate) async fn majority_after(
        &self,
        mark: AppendMark,
        (leader, term): (u64, u64),
        configs: &[BTreeSet<u64>],
    ) {
        let confirmed = |record: &AckState| {
            let accepted = |id: &&u64| {
                **id == leader
                    || record.accepted.get(*id).is_some_and(|(t, n)| *t == term && *n > mark.sent)
            };
            configs.iter().all(|voters| 2 * voters.iter().filter(accepted).count() > voters.len())
        };
        // The channel stays open because `self` is its sender.
        let _ = self.0.subscribe().wait_for(confirmed).await;
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn only_replies_to_later_appends_of_the_same_term_confirm_a_leader() {
        let acks = Acknowledgements::default();
        let voters = [BTreeSet::from([1, 2, 3])];
        let earlier = acks.next_number();
        let mark = acks.mark();
        let confirmed = || acks.majority_after(mark, (1, 7), &voters).now_or_never().is_some();
        acks.accept(2, 7, earlier);
        acks.accept(3, 6, acks.next_number());
        acks.accept(4, 7, acks.next_number());
        assert!(!confirmed());
        acks.accept(2, 7, acks.next_number());
        acks.accept(2, 7, earlier);
        assert!(confirmed());
    }
}
