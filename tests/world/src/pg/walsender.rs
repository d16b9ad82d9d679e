//! Walsenders: one for each replication connection (PostgreSQL's walsender.c).

use std::collections::VecDeque;
use std::sync::Arc;

use quorate_types::{BootTime, Lsn, Timeline};

use super::replication_protocol::{ReplicationHello, ReplicationMessage, Start};
use super::server::{RunningServer, ServerPhase};
use super::settings::Settings;
use super::syncrep;
use super::types::{ConnId, Pid};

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
pub struct WalSenderProcess {
    pub conn: ConnId,
    /// The client's `application_name`, which is not authenticated.
    pub name: String,
    /// The replication slot that it holds.
    pub slot: Option<String>,
    pub state: SenderState,
    pub started_at: BootTime,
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
    pub(super) stuck_mid_loop: bool,
    pub(super) reload_at: Option<BootTime>,
    /// Whether it cannot read the configuration files. It then keeps its settings.
    pub(super) fails_reloads: bool,
    pub(super) orphan_exit_at: Option<BootTime>,
    timeline: Timeline,
    /// Switch point and next timeline, if the timeline being sent is historic.
    historic: Option<(Lsn, Timeline)>,
    cascading: bool,
    first_wal_sent: bool,
    end_of_timeline_sent: bool,
    terminate_requested: bool,
    connection_lost: bool,
    last_message_at: BootTime,
    reply_requested: bool,
    inbox: VecDeque<ReplicationMessage>,
}

impl WalSenderProcess {
    pub(super) fn next_due(&self) -> Option<BootTime> {
        if self.stuck {
            return None;
        }
        let timeout = self.conf.sender_timeout;
        let idle_limit = if self.reply_requested { timeout } else { timeout / 2 };
        let timeout_at = (!timeout.is_zero()).then(|| self.last_message_at.plus(idle_limit));
        [self.reload_at, self.orphan_exit_at, timeout_at].into_iter().flatten().min()
    }
}

impl RunningServer<'_> {
    /// Returns the current timeline and the LSN up to which WAL can be sent (`GetFlushRecPtr`,
    /// `GetStandbyFlushRecPtr`).
    fn send_limit(&self) -> (Timeline, Lsn) {
        match &self.run.startup {
            Some(startup) => {
                let received = self.run.wal.timeline == startup.replay_timeline;
                let flushed = if received { self.run.wal.flushed } else { Lsn(0) };
                (startup.replay_timeline, startup.replay.max(flushed))
            }
            None => (self.run.wal.timeline, self.run.wal.flushed),
        }
    }

    /// Handles a new replication connection.
    pub(super) fn accept(&mut self, conn: ConnId, hello: &ReplicationHello) {
        let reason = match &self.run.phase {
            ServerPhase::Starting { .. } | ServerPhase::Recovering => {
                Some("the database system is starting up")
            }
            ServerPhase::Stopping(_) => Some("the database system is shutting down"),
            ServerPhase::Standby | ServerPhase::Primary => None,
        };
        if let Some(reason) = reason {
            return self.refuse(conn, reason.to_owned());
        }
        let (timeline, _) = self.send_limit();
        let mut histories = Vec::new();
        for number in hello.timeline.0.max(2)..=timeline.0 {
            let number = Timeline(number);
            if hello.known_histories.contains(&number) {
                continue;
            }
            match self.dir.histories.file(number) {
                Some(history) => histories.push(history.clone()),
                None => {
                    let reason = format!("could not open file \"{:08X}.history\"", number.0);
                    return self.refuse(conn, reason);
                }
            }
        }
        let cascading = self.run.startup.is_some();
        let conf = self.run.postmaster.conf.clone();
        let names = conf.synchronous.as_ref().filter(|_| !cascading);
        let sender = WalSenderProcess {
            conn,
            name: hello.name.clone(),
            slot: None,
            state: SenderState::Startup,
            started_at: self.now,
            priority: names.map_or(0, |n| n.priority(&hello.name)),
            conf,
            sent: Lsn(0),
            write: Lsn(0),
            flush: Lsn(0),
            apply: Lsn(0),
            stuck: false,
            stuck_mid_loop: false,
            reload_at: None,
            fails_reloads: false,
            orphan_exit_at: None,
            timeline: hello.timeline,
            historic: None,
            cascading,
            first_wal_sent: false,
            end_of_timeline_sent: false,
            terminate_requested: false,
            connection_lost: false,
            last_message_at: self.now,
            reply_requested: false,
            inbox: VecDeque::new(),
        };
        let pid = self.env.next_pid();
        self.run.senders.insert(pid, sender);
        let system_id = self.dir.control.system_id;
        self.env.send(conn, ReplicationMessage::Welcome { system_id, timeline, histories });
    }

    pub(super) fn refuse(&mut self, conn: ConnId, reason: String) {
        self.env.send(conn, ReplicationMessage::Refused { reason });
        self.env.events.push(super::types::ServerEvent::Close { conn });
    }

    /// Queues a message in the walsender's socket.
    pub(super) fn enqueue_sender_message(&mut self, pid: Pid, message: ReplicationMessage) {
        if let Some(sender) = self.run.senders.get_mut(&pid) {
            sender.inbox.push_back(message);
        }
    }

    /// Removes a walsender. `notify_peer` is whether the standby still has to be told.
    pub(super) fn drop_sender(&mut self, pid: Pid, notify_peer: bool) {
        let Some(sender) = self.run.senders.remove(&pid) else { return };
        if let Some(name) = sender.slot {
            let slot = self.dir.slots.get_mut(&name).filter(|s| s.active_pid == Some(pid));
            if slot.map(|s| (s.active_pid = None, s.temporary).1) == Some(true) {
                self.dir.slots.remove(&name);
            }
        }
        if notify_peer {
            self.env.events.push(super::types::ServerEvent::Close { conn: sender.conn });
        }
    }

    /// Handles the loss of a walsender's connection. A frozen walsender notices when it resumes.
    pub(super) fn on_sender_disconnect(&mut self, pid: Pid) {
        match self.run.senders.get_mut(&pid) {
            Some(sender) if sender.stuck => sender.connection_lost = true,
            _ => self.drop_sender(pid, false),
        }
    }

    /// `pg_terminate_backend` of a walsender.
    pub(super) fn terminate_sender(&mut self, pid: Pid) -> bool {
        match self.run.senders.get_mut(&pid) {
            Some(sender) => {
                sender.terminate_requested = true;
                true
            }
            None => false,
        }
    }

    /// Runs one step of a walsender. Returns whether it made progress.
    pub(super) fn step_sender(&mut self, pid: Pid) -> bool {
        let (now, (_, flushed)) = (self.now, self.send_limit());
        let Some(sender) = self.run.senders.get_mut(&pid) else { return false };
        if sender.stuck {
            return false;
        }
        if sender.connection_lost {
            self.drop_sender(pid, false);
            return true;
        }
        sender.stuck_mid_loop &= !sender.inbox.is_empty();
        let checks_signals = !sender.stuck_mid_loop;
        if checks_signals
            && (sender.terminate_requested || sender.orphan_exit_at.is_some_and(|at| at <= now))
        {
            self.drop_sender(pid, true);
            return true;
        }
        // An idle process may be slow to wake up, but `WalSndLoop` reloads before it sends.
        if checks_signals && sender.reload_at.is_some_and(|at| at <= now || sender.sent < flushed) {
            sender.reload_at = None;
            if !sender.fails_reloads {
                sender.conf = self.run.postmaster.conf.clone();
            }
            let names = sender.conf.synchronous.as_ref().filter(|_| !sender.cascading);
            sender.priority = names.map_or(0, |n| n.priority(&sender.name));
            return true;
        }
        if let Some(message) = sender.inbox.pop_front() {
            (sender.last_message_at, sender.reply_requested) = (now, false);
            self.handle_sender_message(pid, message);
            return true;
        }
        if sender.next_due().is_some_and(|at| at <= now) {
            if sender.reply_requested {
                self.env.log(format!(
                    "terminating walsender for {} due to replication timeout",
                    sender.name
                ));
                self.drop_sender(pid, true);
                return true;
            }
            sender.reply_requested = true;
            let conn = sender.conn;
            let (_, end) = self.send_limit();
            self.env.send(conn, ReplicationMessage::Keepalive { end, reply: true });
            return true;
        }
        self.send_pending_wal(pid)
    }

    fn handle_sender_message(&mut self, pid: Pid, message: ReplicationMessage) {
        let Some(sender) = self.run.senders.get_mut(&pid) else { return };
        match message {
            ReplicationMessage::Start(start) => {
                if let Err(reason) = self.start_replication(pid, &start)
                    && let Some(conn) = self.run.senders.get(&pid).map(|s| s.conn)
                {
                    self.drop_sender(pid, false);
                    self.refuse(conn, reason);
                }
            }
            ReplicationMessage::Reply { write, flush, apply, reply } => {
                (sender.write, sender.flush, sender.apply) = (write, flush, apply);
                let (conn, cascading) = (sender.conn, sender.cascading);
                if let Some(slot) = sender.slot.as_ref().and_then(|s| self.dir.slots.get_mut(s)) {
                    slot.restart_lsn = Some(flush);
                }
                if reply {
                    let (_, end) = self.send_limit();
                    self.env.send(conn, ReplicationMessage::Keepalive { end, reply: false });
                }
                if !cascading {
                    let run = &mut *self.run;
                    for session in syncrep::release_waiters(&mut run.sync, pid, &run.senders) {
                        self.complete_commit(session);
                    }
                }
            }
            ReplicationMessage::Welcome { .. }
            | ReplicationMessage::Refused { .. }
            | ReplicationMessage::Wal { .. }
            | ReplicationMessage::EndOfTimeline { .. }
            | ReplicationMessage::Keepalive { .. } => {}
        }
    }

    /// Handles `START_REPLICATION` (`StartReplication`). The request is checked only by timeline ID
    /// and by an LSN rounded down to a segment start. Which server wrote that WAL is not checked.
    fn start_replication(&mut self, pid: Pid, start: &Start) -> Result<(), String> {
        let (current, flushed) = self.send_limit();
        let Some(sender) = self.run.senders.get_mut(&pid) else { return Ok(()) };
        if let Some(name) = &start.slot {
            let Some(slot) = self.dir.slots.get_mut(name) else {
                return Err(format!("replication slot \"{name}\" does not exist"));
            };
            if let Some(holder) = slot.active_pid.filter(|holder| *holder != pid) {
                return Err(format!("replication slot \"{name}\" is active for PID {holder}"));
            }
            slot.active_pid = Some(pid);
            slot.holds_xmin |= start.feedback;
            sender.slot = Some(name.clone());
        }
        let history = self.dir.histories.history_of(current);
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
        let own = self.dir.histories.history_of(start.timeline);
        let same = |(lsn, chain): &(Lsn, u64)| {
            let owner = own.timeline_of(Lsn(lsn.0.saturating_sub(1)));
            let record = self.dir.wal.on_timeline(owner).and_then(|log| log.ending_at(*lsn));
            *lsn >= start.from && record.is_some_and(|r| r.chain == *chain)
        };
        sender.sent = start.own_wal_end.filter(same).map_or(start.from, |(lsn, _)| lsn);
        sender.timeline = start.timeline;
        sender.historic = historic;
        sender.state = SenderState::Catchup;
        Ok(())
    }

    /// Sends pending WAL. Returns whether it made progress.
    fn send_pending_wal(&mut self, pid: Pid) -> bool {
        let (current, flushed) = self.send_limit();
        let stopping = matches!(self.run.phase, ServerPhase::Stopping(_));
        let Some(sender) = self.run.senders.get_mut(&pid) else { return false };
        if sender.state == SenderState::Startup || sender.end_of_timeline_sent {
            return false;
        }
        if sender.historic.is_none() && sender.timeline != current {
            // The server has switched away from the timeline being sent.
            let Some(left) = self.dir.histories.history_of(current).switch_point(sender.timeline)
            else {
                self.drop_sender(pid, true);
                return true;
            };
            sender.historic = Some(left);
        }
        let upto = sender.historic.map_or(flushed, |(switch, _)| switch);
        let mut progressed = false;
        if sender.sent < upto || !sender.first_wal_sent {
            sender.first_wal_sent = true;
            progressed = true;
            if sender.sent < self.dir.wal.oldest() {
                let conn = sender.conn;
                self.drop_sender(pid, false);
                self.refuse(conn, "requested WAL segment has already been removed".to_owned());
                return true;
            }
            let history = self.dir.histories.history_of(sender.timeline);
            let records = self.dir.wal.records_along(&history, sender.sent, upto);
            sender.sent = sender.sent.max(upto);
            let message = ReplicationMessage::Wal { records, upto: sender.sent, end: flushed };
            self.env.send(sender.conn, message);
        }
        if sender.sent >= upto {
            if sender.state == SenderState::Catchup {
                sender.state = SenderState::Streaming;
                progressed = true;
            }
            if let Some((at, next)) = sender.historic {
                sender.end_of_timeline_sent = true;
                progressed = true;
                self.env.send(sender.conn, ReplicationMessage::EndOfTimeline { at, next });
            }
        }
        if stopping && sender.state == SenderState::Streaming {
            sender.state = SenderState::Stopping;
            progressed = true;
        }
        progressed
    }

    /// Checks whether a walsender is finished during shutdown: all WAL is sent and acknowledged
    /// (`WalSndDone`).
    pub(super) fn is_drained(&self, sender: &WalSenderProcess) -> bool {
        let (_, flushed) = self.send_limit();
        if sender.state == SenderState::Startup || sender.end_of_timeline_sent {
            return true;
        }
        let acknowledged = if sender.flush > Lsn(0) { sender.flush } else { sender.write };
        !sender.stuck && sender.sent >= flushed && acknowledged == sender.sent
    }
}
