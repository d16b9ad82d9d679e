//! Walsenders: one for each replication connection (PostgreSQL's walsender.c).

use std::collections::VecDeque;
use std::sync::Arc;

use quorate_types::{BootTime, Lsn, Timeline};

use super::base::{Conn, Pid};
use super::conf::Settings;
use super::server::{Live, Phase};
use super::stream::{Hello, Start, Wire};
use super::syncrep;

/// State of a walsender, as in `pg_stat_replication`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SenderState {
    /// Waiting for `START_REPLICATION`.
    Startup,
    /// Sending older WAL to catch up.
    Catchup,
    /// Has caught up at least once and keeps streaming.
    Streaming,
    /// Sending the remaining WAL during server shutdown.
    Stopping,
}

/// A simulated walsender process.
#[derive(Debug, Clone)]
pub struct Sender {
    pub conn: Conn,
    /// The client's `application_name`, which is not authenticated.
    pub name: String,
    /// The replication slot that it holds.
    pub slot: Option<String>,
    pub state: SenderState,
    pub begun: BootTime,
    /// Settings as of this process's last reload.
    pub conf: Arc<Settings>,
    /// Synchronous standby priority, published to the other processes.
    pub priority: u32,
    /// LSN up to which WAL was sent.
    pub sent: Lsn,
    /// Write LSN reported by the standby.
    pub write: Lsn,
    /// Flush LSN reported by the standby.
    pub flush: Lsn,
    /// Replay LSN reported by the standby.
    pub apply: Lsn,
    /// Whether the process is frozen. It then reads neither settings nor replies, and its published
    /// state remains.
    pub stuck: bool,
    /// Whether it froze after its check for signals and reloads. It then reads replies first when
    /// it resumes (`WalSndLoop`).
    pub(super) midway: bool,
    pub(super) reload_at: Option<BootTime>,
    pub(super) orphan_ends: Option<BootTime>,
    timeline: Timeline,
    /// Switch point and next timeline, if the timeline being sent is historic.
    historic: Option<(Lsn, Timeline)>,
    cascading: bool,
    greeted: bool,
    done: bool,
    ended: bool,
    lost: bool,
    heard: BootTime,
    asked: bool,
    inbox: VecDeque<Wire>,
}

impl Sender {
    pub(super) fn due(&self) -> Option<BootTime> {
        if self.stuck {
            return None;
        }
        let timeout = self.conf.sender_timeout;
        let patience = if self.asked { timeout } else { timeout / 2 };
        let silent = (!timeout.is_zero()).then(|| self.heard.plus(patience));
        [self.reload_at, self.orphan_ends, silent].into_iter().flatten().min()
    }
}

impl Live<'_> {
    /// Returns the current timeline and the LSN up to which WAL can be sent (`GetFlushRecPtr`,
    /// `GetStandbyFlushRecPtr`).
    fn sendable(&self) -> (Timeline, Lsn) {
        match &self.run.startup {
            Some(startup) => {
                let received = self.run.log.timeline == startup.replay_timeline;
                let flushed = if received { self.run.log.flushed } else { Lsn(0) };
                (startup.replay_timeline, startup.replay.max(flushed))
            }
            None => (self.run.log.timeline, self.run.log.flushed),
        }
    }

    /// Handles a new replication connection.
    pub(super) fn accept(&mut self, conn: Conn, hello: &Hello) {
        let why = match &self.run.phase {
            Phase::Starting { .. } | Phase::Recovering => {
                Some("the database system is starting up")
            }
            Phase::Stopping(_) => Some("the database system is shutting down"),
            Phase::Standby | Phase::Primary => None,
        };
        if let Some(why) = why {
            return self.refuse(conn, why.to_owned());
        }
        let (timeline, _) = self.sendable();
        let mut histories = Vec::new();
        for number in hello.timeline.0.max(2)..=timeline.0 {
            let number = Timeline(number);
            if hello.has.contains(&number) {
                continue;
            }
            match self.dir.histories.file(number) {
                Some(history) => histories.push(history.clone()),
                None => {
                    let why = format!("could not open file \"{:08X}.history\"", number.0);
                    return self.refuse(conn, why);
                }
            }
        }
        let cascading = self.run.startup.is_some();
        let conf = self.run.postmaster.conf.clone();
        let names = conf.synchronous.as_ref().filter(|_| !cascading);
        let sender = Sender {
            conn,
            name: hello.name.clone(),
            slot: None,
            state: SenderState::Startup,
            begun: self.now,
            priority: names.map_or(0, |n| n.priority(&hello.name)),
            conf,
            sent: Lsn(0),
            write: Lsn(0),
            flush: Lsn(0),
            apply: Lsn(0),
            stuck: false,
            midway: false,
            reload_at: None,
            orphan_ends: None,
            timeline: hello.timeline,
            historic: None,
            cascading,
            greeted: false,
            done: false,
            ended: false,
            lost: false,
            heard: self.now,
            asked: false,
            inbox: VecDeque::new(),
        };
        let pid = self.env.pid();
        self.run.senders.insert(pid, sender);
        let system_id = self.dir.control.system_id;
        self.env.send(conn, Wire::Welcome { system_id, timeline, histories });
    }

    pub(super) fn refuse(&mut self, conn: Conn, why: String) {
        self.env.send(conn, Wire::Refused { why });
        self.env.out.push(super::base::Event::Close { conn });
    }

    /// Queues a message in the walsender's socket.
    pub(super) fn sender_hears(&mut self, pid: Pid, wire: Wire) {
        if let Some(sender) = self.run.senders.get_mut(&pid) {
            sender.inbox.push_back(wire);
        }
    }

    /// Removes a walsender. `notify_peer` is whether the standby still has to be told.
    pub(super) fn drop_sender(&mut self, pid: Pid, tell: bool) {
        let Some(sender) = self.run.senders.remove(&pid) else { return };
        if let Some(name) = sender.slot {
            let slot = self.dir.slots.get_mut(&name).filter(|s| s.active == Some(pid));
            if slot.map(|s| (s.active = None, s.temporary).1) == Some(true) {
                self.dir.slots.remove(&name);
            }
        }
        if tell {
            self.env.out.push(super::base::Event::Close { conn: sender.conn });
        }
    }

    /// Handles the loss of a walsender's connection. A frozen walsender notices when it resumes.
    pub(super) fn sender_loses(&mut self, pid: Pid) {
        match self.run.senders.get_mut(&pid) {
            Some(sender) if sender.stuck => sender.lost = true,
            _ => self.drop_sender(pid, false),
        }
    }

    /// `pg_terminate_backend` of a walsender.
    pub(super) fn terminate_sender(&mut self, pid: Pid) -> bool {
        match self.run.senders.get_mut(&pid) {
            Some(sender) => {
                sender.ended = true;
                true
            }
            None => false,
        }
    }

    /// Runs one step of a walsender. Returns whether it made progress.
    pub(super) fn step_sender(&mut self, pid: Pid) -> bool {
        let now = self.now;
        let Some(sender) = self.run.senders.get_mut(&pid) else { return false };
        if sender.stuck {
            return false;
        }
        if sender.lost {
            self.drop_sender(pid, false);
            return true;
        }
        sender.midway &= !sender.inbox.is_empty();
        let looks = !sender.midway;
        if looks && (sender.ended || sender.orphan_ends.is_some_and(|at| at <= now)) {
            self.drop_sender(pid, true);
            return true;
        }
        if looks && sender.reload_at.is_some_and(|at| at <= now) {
            sender.reload_at = None;
            sender.conf = self.run.postmaster.conf.clone();
            let names = sender.conf.synchronous.as_ref().filter(|_| !sender.cascading);
            sender.priority = names.map_or(0, |n| n.priority(&sender.name));
            return true;
        }
        if let Some(wire) = sender.inbox.pop_front() {
            (sender.heard, sender.asked) = (now, false);
            self.sender_handles(pid, wire);
            return true;
        }
        if sender.due().is_some_and(|at| at <= now) {
            if sender.asked {
                self.env.say(format!("a walsender for {} ends: no answer", sender.name));
                self.drop_sender(pid, true);
                return true;
            }
            sender.asked = true;
            let conn = sender.conn;
            let (_, end) = self.sendable();
            self.env.send(conn, Wire::Keepalive { end, reply: true });
            return true;
        }
        self.pump(pid)
    }

    fn sender_handles(&mut self, pid: Pid, wire: Wire) {
        let Some(sender) = self.run.senders.get_mut(&pid) else { return };
        match wire {
            Wire::Start(start) => {
                if let Err(why) = self.begin_sending(pid, &start)
                    && let Some(conn) = self.run.senders.get(&pid).map(|s| s.conn)
                {
                    self.drop_sender(pid, false);
                    self.refuse(conn, why);
                }
            }
            Wire::Reply { write, flush, apply, reply } => {
                (sender.write, sender.flush, sender.apply) = (write, flush, apply);
                let (conn, cascading) = (sender.conn, sender.cascading);
                if let Some(slot) = sender.slot.as_ref().and_then(|s| self.dir.slots.get_mut(s)) {
                    slot.restart = Some(flush);
                }
                if reply {
                    let (_, end) = self.sendable();
                    self.env.send(conn, Wire::Keepalive { end, reply: false });
                }
                if !cascading {
                    let run = &mut *self.run;
                    for session in syncrep::release(&mut run.sync, pid, &run.senders) {
                        self.released(session);
                    }
                }
            }
            Wire::Welcome { .. }
            | Wire::Refused { .. }
            | Wire::Wal { .. }
            | Wire::EndOfTimeline { .. }
            | Wire::Keepalive { .. } => {}
        }
    }

    /// Handles `START_REPLICATION` (`StartReplication`). The request is checked only by timeline ID
    /// and by an LSN rounded down to a segment start. Which server wrote that WAL is not checked.
    fn begin_sending(&mut self, pid: Pid, start: &Start) -> Result<(), String> {
        let (current, flushed) = self.sendable();
        let Some(sender) = self.run.senders.get_mut(&pid) else { return Ok(()) };
        if let Some(name) = &start.slot {
            let Some(slot) = self.dir.slots.get_mut(name) else {
                return Err(format!("replication slot \"{name}\" does not exist"));
            };
            if let Some(holder) = slot.active.filter(|holder| *holder != pid) {
                return Err(format!("replication slot \"{name}\" is active for PID {holder}"));
            }
            slot.active = Some(pid);
            slot.holds_xmin |= start.feedback;
            sender.slot = Some(name.clone());
        }
        let history = self.dir.histories.of(current);
        let mut historic = None;
        if start.timeline != current {
            let Some((switch, next)) = history.switch_point(start.timeline) else {
                let timeline = start.timeline;
                return Err(format!(
                    "requested timeline {timeline} is not in this server's history"
                ));
            };
            if switch < start.from {
                return Err(format!(
                    "requested starting point {} on timeline {} is not in this server's history",
                    start.from, start.timeline
                ));
            }
            historic = Some((switch, next));
        }
        if historic.is_none() && flushed < start.from {
            return Err(format!(
                "requested starting point {} is ahead of the WAL flush position of this server {}",
                start.from, flushed
            ));
        }
        if start.from < self.dir.wal.oldest() {
            return Err("requested WAL segment has already been removed".to_owned());
        }
        let own = self.dir.histories.of(start.timeline);
        let same = |(lsn, chain): &(Lsn, u64)| {
            let owner = own.timeline_of(Lsn(lsn.0.saturating_sub(1)));
            let record = self.dir.wal.log(owner).and_then(|log| log.ending_at(*lsn));
            *lsn >= start.from && record.is_some_and(|r| r.chain == *chain)
        };
        sender.sent = start.have.filter(same).map_or(start.from, |(lsn, _)| lsn);
        sender.timeline = start.timeline;
        sender.historic = historic;
        sender.state = SenderState::Catchup;
        Ok(())
    }

    /// Sends pending WAL. Returns whether it made progress.
    fn pump(&mut self, pid: Pid) -> bool {
        let (current, flushed) = self.sendable();
        let stopping = matches!(self.run.phase, Phase::Stopping(_));
        let Some(sender) = self.run.senders.get_mut(&pid) else { return false };
        if sender.state == SenderState::Startup || sender.done {
            return false;
        }
        if sender.historic.is_none() && sender.timeline != current {
            // The server has switched away from the timeline being sent.
            let Some(left) = self.dir.histories.of(current).switch_point(sender.timeline) else {
                self.drop_sender(pid, true);
                return true;
            };
            sender.historic = Some(left);
        }
        let upto = sender.historic.map_or(flushed, |(switch, _)| switch);
        let mut did = false;
        if sender.sent < upto || !sender.greeted {
            sender.greeted = true;
            did = true;
            if sender.sent < self.dir.wal.oldest() {
                let conn = sender.conn;
                self.drop_sender(pid, false);
                self.refuse(conn, "requested WAL segment has already been removed".to_owned());
                return true;
            }
            let history = self.dir.histories.of(sender.timeline);
            let records = self.dir.wal.along(&history, sender.sent, upto);
            sender.sent = sender.sent.max(upto);
            let wire = Wire::Wal { records, upto: sender.sent, end: flushed };
            self.env.send(sender.conn, wire);
        }
        if sender.sent >= upto {
            if sender.state == SenderState::Catchup {
                sender.state = SenderState::Streaming;
                did = true;
            }
            if let Some((at, next)) = sender.historic {
                sender.done = true;
                did = true;
                self.env.send(sender.conn, Wire::EndOfTimeline { at, next });
            }
        }
        if stopping && sender.state == SenderState::Streaming {
            sender.state = SenderState::Stopping;
            did = true;
        }
        did
    }

    /// Checks whether a walsender is finished during shutdown: all WAL is sent and acknowledged
    /// (`WalSndDone`).
    pub(super) fn is_drained(&self, sender: &Sender) -> bool {
        let (_, flushed) = self.sendable();
        if sender.state == SenderState::Startup || sender.done {
            return true;
        }
        let confirmed = if sender.flush > Lsn(0) { sender.flush } else { sender.write };
        !sender.stuck && sender.sent >= flushed && confirmed == sender.sent
    }
}
