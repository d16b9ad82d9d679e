//! The status reports of a node's members, which are sent only when they change.
//!
//! The node's heartbeat confirms the unchanged ones. For the leader, a confirmation is the same as
//! receiving the report again.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_domain::mutant::{Mutant, without};
use quorate_domain::state::observation::REPORT_TTL;
use quorate_types::{BootTime, ClusterName, MemberName, millis};

use crate::wire::{Heartbeat, ReportRequest, ReportsReply, ReportsRequest};

/// Maximum number of reports in one call, so that no call occupies the leader for long.
const BATCH_MAX: usize = 32;
/// Step of the node's wall clock, in milliseconds, that counts as a change.
const CLOCK_STEP_MS_MIN: u64 = 250;

/// Identifies a member of the node.
pub type MemberKey = (ClusterName, MemberName);

/// Tracks which reports of a node the leader has.
#[derive(Debug, Default)]
pub struct Outbox {
    run: u64,
    heartbeats: u64,
    /// The Raft term of the leader that has the delivered reports; 0 if unknown.
    term: u64,
    members: BTreeMap<MemberKey, Entry>,
}

#[derive(Debug)]
struct Entry {
    /// The newest report that differed from its predecessor, and when it was built.
    request: ReportRequest,
    built_at: BootTime,
    delivery: Delivery,
    sent_at: BootTime,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Delivery {
    Done,
    /// The report is to be sent at `due`. The previous one is confirmed until `stale_at`.
    Pending {
        due: BootTime,
        stale_at: BootTime,
    },
}

impl Outbox {
    /// Creates an empty outbox. `run` must differ from that of the node's previous agent.
    pub fn new(run: u64) -> Self {
        Self { run, ..Self::default() }
    }

    /// Takes a member's current report. If it has changed, it is due `interval` after the previous
    /// one was sent. A zero interval marks an event, which outdates the previous report at once.
    pub fn offer(&mut self, request: ReportRequest, now: BootTime, interval: Duration) {
        let key = (request.cluster.clone(), request.member.clone());
        let Some(entry) = self.members.get_mut(&key) else {
            let delivery = Delivery::Pending { due: now, stale_at: now };
            self.members.insert(key, Entry { request, built_at: now, delivery, sent_at: now });
            return;
        };
        let mut request = request;
        if entry.is_same(&mut request, now) {
            return;
        }
        let due = entry.sent_at.plus(interval).max(now);
        let stale_at = if interval.is_zero() { now } else { due.plus(REPORT_TTL / 2) };
        entry.postpone_at_most(due, stale_at);
        (entry.request, entry.built_at) = (request, now);
    }

    /// Forgets what the leader has of a member, so that its next report is sent even if unchanged.
    pub fn forget(&mut self, key: &MemberKey) {
        self.members.remove(key);
    }

    /// Returns the reports that are due, if any. They stay due until [`Self::delivered`].
    pub fn due(&mut self, now: BootTime) -> Option<ReportsRequest> {
        let is_due =
            |e: &&mut Entry| matches!(e.delivery, Delivery::Pending { due, .. } if due <= now);
        let mut due: Vec<&mut Entry> = self.members.values_mut().filter(is_due).collect();
        due.sort_by_key(|entry| entry.sent_at);
        let take = |entry: &mut Entry| {
            entry.sent_at = now;
            let mut request = entry.request.clone();
            request.report.about.wall.0 += millis(now.since(entry.built_at));
            request
        };
        let reports: Vec<_> = due.into_iter().take(BATCH_MAX).map(take).collect();
        (!reports.is_empty()).then_some(ReportsRequest { run: self.run, reports })
    }

    /// Records the leader's reply to `request`. A report that was refused, or whose reply asks for
    /// more, is due again at `retry_at`.
    pub fn delivered(
        &mut self,
        request: &ReportsRequest,
        reply: &ReportsReply,
        retry_at: BootTime,
    ) {
        self.observe_term(reply.term);
        for (sent, outcome) in request.reports.iter().zip(&reply.replies) {
            let key = (sent.cluster.clone(), sent.member.clone());
            let Some(entry) = self.members.get_mut(&key) else { continue };
            if entry.request.report.sequence != sent.report.sequence {
                continue;
            }
            entry.delivery = match outcome {
                Ok(reply) if !reply.wants_catalogue => Delivery::Done,
                Ok(_) => Delivery::Pending { due: retry_at, stale_at: retry_at.plus(REPORT_TTL) },
                Err(_) => Delivery::Pending { due: retry_at, stale_at: BootTime::default() },
            };
        }
    }

    /// Records the Raft term of a reply. Returns `true` if it is another leader's, which has none
    /// of the reports.
    pub fn observe_term(&mut self, term: u64) -> bool {
        let changed = std::mem::replace(&mut self.term, term) != term;
        if changed {
            self.resend();
        }
        changed
    }

    /// Makes every report due at once.
    pub fn resend(&mut self) {
        for entry in self.members.values_mut() {
            entry.postpone_at_most(BootTime::default(), BootTime::default());
        }
    }

    /// Returns the next heartbeat of a node that sends one every `interval`.
    pub fn heartbeat(&mut self, now: BootTime, interval: Duration) -> Heartbeat {
        self.heartbeats += 1;
        let is_stale = |entry: &Entry| {
            matches!(entry.delivery, Delivery::Pending { stale_at, .. } if stale_at <= now)
                && !without(Mutant::ChangedReportConfirmed)
        };
        let stale = self.members.iter().filter(|(_, entry)| is_stale(entry));
        Heartbeat {
            run: self.run,
            number: self.heartbeats,
            term: self.term,
            interval_ms: millis(interval),
            unconfirmed: stale.map(|((cluster, _), _)| cluster.clone()).collect(),
        }
    }
}

impl Entry {
    /// Checks whether `request`, built at `now`, differs only in its number and the passage of time.
    fn is_same(&self, request: &mut ReportRequest, now: BootTime) -> bool {
        let (old, new) = (&self.request.report, &mut request.report);
        let (sequence, wall) = (new.sequence, new.about.wall);
        (new.sequence.number, new.about.wall) = (old.sequence.number, old.about.wall);
        let expected_wall = old.about.wall.0.saturating_add(millis(now.since(self.built_at)));
        let same = *request == self.request && wall.0.abs_diff(expected_wall) < CLOCK_STEP_MS_MIN;
        (request.report.sequence, request.report.about.wall) = (sequence, wall);
        same
    }

    fn postpone_at_most(&mut self, due: BootTime, stale_at: BootTime) {
        self.delivery = match self.delivery {
            Delivery::Done => Delivery::Pending { due, stale_at },
            Delivery::Pending { due: earlier, stale_at: stale_earlier } => {
                Delivery::Pending { due: due.min(earlier), stale_at: stale_at.min(stale_earlier) }
            }
        };
    }
}

#[cfg(test)]
mod tests {
    use quorate_domain::fixture::{at_ms, cluster, m, standby};
    use quorate_types::{NodeName, WallMillis};

    use super::*;
    use crate::wire::{ReportReply, RpcError};

    const SECOND: Duration = Duration::from_secs(1);

    fn offer(outbox: &mut Outbox, ms: u64, lsn: u64, interval: Duration) {
        let mut report = standby("b", 2, lsn);
        (report.sequence.number, report.about.wall) = (ms, WallMillis(1_000_000 + ms));
        let node = NodeName::new("n").unwrap();
        let generation = Default::default();
        let request =
            ReportRequest { cluster: cluster(), member: m("b"), node, report, generation };
        outbox.offer(request, at_ms(ms), interval);
    }

    fn deliver(outbox: &mut Outbox, ms: u64, outcome: Result<ReportReply, RpcError>) {
        let request = outbox.due(at_ms(ms)).expect("a report is due");
        outbox.delivered(
            &request,
            &ReportsReply { term: 7, replies: vec![outcome] },
            at_ms(ms + 500),
        );
    }

    fn delivered() -> Outbox {
        let mut outbox = Outbox::new(1);
        offer(&mut outbox, 0, 100, SECOND);
        assert!(!is_confirmed(&mut outbox, 0));
        deliver(&mut outbox, 0, Ok(ReportReply { wants_catalogue: false, shutdown: None }));
        outbox
    }

    fn is_confirmed(outbox: &mut Outbox, ms: u64) -> bool {
        outbox.heartbeat(at_ms(ms), SECOND).unconfirmed.is_empty()
    }

    #[test]
    fn unchanged_report_is_confirmed_and_sent_again_only_to_a_new_leader() {
        let mut outbox = delivered();
        offer(&mut outbox, 60_000, 100, Duration::ZERO);
        assert!(outbox.due(at_ms(60_000)).is_none() && is_confirmed(&mut outbox, 60_000));
        assert!(!outbox.observe_term(7) && outbox.observe_term(8));
        assert!(!is_confirmed(&mut outbox, 60_000));
        let again = outbox.due(at_ms(60_000)).unwrap();
        assert_eq!(again.reports[0].report.about.wall, WallMillis(1_060_000));
    }

    #[test]
    fn progress_is_paced_and_is_not_confirmed_once_overdue() {
        let mut outbox = delivered();
        offer(&mut outbox, 500, 200, SECOND);
        assert!(outbox.due(at_ms(999)).is_none() && outbox.due(at_ms(1000)).is_some());
        offer(&mut outbox, 1500, 300, SECOND);
        assert!(is_confirmed(&mut outbox, 1999) && !is_confirmed(&mut outbox, 2000));
    }

    #[test]
    fn event_is_not_confirmed_until_the_leader_accepts_it() {
        let mut outbox = delivered();
        offer(&mut outbox, 10, 200, Duration::ZERO);
        assert!(!is_confirmed(&mut outbox, 10));
        deliver(&mut outbox, 10, Err(RpcError::Busy));
        assert!(!is_confirmed(&mut outbox, 20) && outbox.due(at_ms(20)).is_none());
        deliver(&mut outbox, 510, Ok(ReportReply { wants_catalogue: false, shutdown: None }));
        assert!(is_confirmed(&mut outbox, 520));
    }
}
