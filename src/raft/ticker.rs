//! Suspends openraft's tick while the Raft group is healthy.
//!
//! openraft polls its timers five times per heartbeat interval. A follower needs that only once a
//! heartbeat is overdue. A leader needs it only while a member is late or slow. Otherwise this task
//! sends the heartbeats, and every acknowledged append or read barrier counts as one.

use std::pin::pin;

use futures_util::future::select;
use openraft::async_runtime::WatchReceiver;
use openraft::{AsyncRuntime, Instant, RaftMetrics};
use quorate_host::watch;

use crate::health::leader_contact::SharedContact;
use crate::health::slow_peers::Acknowledgements;
use crate::options::Options;
use crate::role::Role;
use crate::transport::service::RaftCore;
use crate::types::TypeConfig;

/// How promptly the other members acknowledge the leader.
enum Followers<I> {
    /// The leader is the only member.
    Absent,
    /// Each has acknowledged a message that was sent at this time or later.
    AcknowledgedSince(I),
    /// One has never responded, or replies more slowly than the heartbeat interval.
    Slow,
}

/// Switches the tick and sends the heartbeats of a healthy leader, until the core terminates.
pub(crate) async fn run<RT: AsyncRuntime>(
    core: RaftCore<RT>,
    mut role: watch::Receiver<Role>,
    contact: SharedContact<RT::Instant>,
    acknowledgements: Acknowledgements,
    options: Options,
) {
    let (mut metrics, mut contacts) = (core.metrics(), contact.subscribe());
    let mut last_heartbeat: Option<RT::Instant> = None;
    loop {
        let Role { is_leader, term, ended, .. } = role.borrow_and_update().clone();
        if ended.is_some() {
            return;
        }
        let now = RT::Instant::now();
        let (needs_tick, deadline) = if is_leader {
            let followers = followers(&metrics.borrow_and_update(), &acknowledgements);
            match followers {
                Followers::Absent => (false, None),
                Followers::Slow => (true, None),
                Followers::AcknowledgedSince(since) => {
                    let due = since + options.idle_heartbeat();
                    let late = due + options.heartbeat;
                    if (due..late).contains(&now) && last_heartbeat.is_none_or(|at| at < due) {
                        last_heartbeat = Some(now);
                        // If proposals fill the core's queue, the tick takes over: it bypasses them.
                        let _ = RT::timeout_at(late, core.trigger().heartbeat()).await;
                    }
                    (now >= late, [due, late].into_iter().find(|at| now < *at))
                }
            }
        } else {
            let contact = *contacts.borrow_and_update();
            let overdue = contact
                .filter(|contact| contact.vote.leader_id.term == term)
                .map(|contact| contact.at + options.heartbeat_overdue())
                .filter(|overdue| now < *overdue);
            (overdue.is_none(), overdue)
        };
        core.runtime_config().tick(needs_tick);
        let progress = async {
            if !is_leader {
                contacts.changed_or_pending().await;
            } else if metrics.changed().await.is_err() {
                // The role reports that the core has terminated.
                std::future::pending::<()>().await;
            }
        };
        let event = async {
            select(pin!(progress), pin!(role.changed_or_pending())).await;
        };
        match deadline {
            Some(deadline) => {
                let _ = RT::timeout_at(deadline, event).await;
            }
            None => event.await,
        }
    }
}

fn followers<RT: AsyncRuntime>(
    m: &RaftMetrics<TypeConfig<RT>>,
    acknowledgements: &Acknowledgements,
) -> Followers<RT::Instant> {
    let Some(acknowledged) = &m.heartbeat else { return Followers::Slow };
    let others = m.membership_config.membership().nodes().filter(|(id, _)| **id != m.id);
    let sent_at = others.map(|(id, _)| {
        let at: Option<RT::Instant> = acknowledged.get(id).and_then(|at| at.as_deref().copied());
        at.filter(|_| !acknowledgements.is_slow(*id))
    });
    match sent_at.min() {
        None => Followers::Absent,
        Some(None) => Followers::Slow,
        Some(Some(oldest)) => Followers::AcknowledgedSince(oldest),
    }
}
