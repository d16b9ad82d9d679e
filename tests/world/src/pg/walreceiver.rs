//! The walreceiver of a standby (PostgreSQL's walreceiver.c).

use std::sync::Arc;
use std::time::Duration;

use quorate_types::{BootTime, Lsn, Timeline};

use super::replication_protocol::{ReplicationHello, ReplicationMessage, Start};
use super::server::RunningServer;
use super::settings::{Settings, Upstream};
use super::types::{ConnId, ServerEvent};
use super::wal::segment_start;

/// The `connect_timeout` that Quorate sets in `primary_conninfo`.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Connection state of a walreceiver.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReceiverState {
    /// Not connected yet.
    Connecting,
    /// Connected. From here on, the server reports it as streaming.
    Connected,
}

/// A simulated walreceiver process.
#[derive(Debug, Clone)]
pub struct WalReceiverProcess {
    pub conn: ConnId,
    /// The upstream server that it was started for.
    pub upstream: Upstream,
    pub state: ReceiverState,
    /// The requested timeline.
    pub timeline: Timeline,
    /// LSN up to which WAL is written.
    pub write: Lsn,
    /// LSN up to which WAL is flushed. Starts at the replay LSN, regardless of where streaming
    /// starts.
    pub flush: Lsn,
    /// End of WAL last reported by the upstream server.
    pub primary_end: Option<Lsn>,
    conf: Arc<Settings>,
    reported: Option<(Lsn, Lsn, Lsn)>,
    last_message_at: BootTime,
    pinged: bool,
    status_at: BootTime,
    /// Whether it was told to exit while stopped. The process that asked waits for the exit.
    pub(super) exit_requested: bool,
}

impl WalReceiverProcess {
    pub(super) fn next_due(&self) -> BootTime {
        if self.state == ReceiverState::Connecting {
            return self.last_message_at.plus(CONNECT_TIMEOUT);
        }
        let timeout = self.conf.receiver_timeout;
        let timeout_at = self.last_message_at.plus(if self.pinged { timeout } else { timeout / 2 });
        timeout_at.min(self.status_at)
    }
}

impl RunningServer<'_> {
    /// Starts a walreceiver for the WAL from `replay` on (`RequestXLogStreaming`).
    pub(super) fn start_receiver(&mut self, upstream: &Upstream, timeline: Timeline, replay: Lsn) {
        let conn = self.env.next_conn();
        let conf = self.run.postmaster.conf.clone();
        let hello = ReplicationHello {
            name: upstream.name.clone(),
            timeline,
            known_histories: self.dir.histories.iter().map(|h| h.timeline).collect(),
        };
        if self.run.received.is_none_or(|(received, _)| received != timeline) {
            self.run.received = Some((timeline, segment_start(replay)));
        }
        self.run.receiver = Some(WalReceiverProcess {
            conn,
            upstream: upstream.clone(),
            state: ReceiverState::Connecting,
            timeline,
            write: replay,
            flush: replay,
            primary_end: None,
            status_at: self.now.plus(conf.status_interval),
            conf,
            reported: None,
            last_message_at: self.now,
            pinged: false,
            exit_requested: false,
        });
        let address = upstream.address.clone();
        self.env.events.push(ServerEvent::Connect { conn, address, hello });
    }

    /// Checks whether the walreceiver must exit but cannot because it is stopped. The caller then
    /// has to wait for it (`ShutdownWalRcv`).
    pub(super) fn awaits_receiver(&mut self) -> bool {
        let stopped = self.stopped_processes().receiver;
        match self.run.receiver.as_mut().filter(|_| stopped) {
            Some(receiver) => {
                receiver.exit_requested = true;
                true
            }
            None => false,
        }
    }

    /// Terminates the walreceiver, flushing what it has written. `notify_peer` is whether the
    /// upstream server still has to be told.
    pub(super) fn terminate_receiver(&mut self, notify_peer: bool) {
        let Some(receiver) = self.run.receiver.take() else { return };
        if notify_peer {
            self.env.events.push(ServerEvent::Close { conn: receiver.conn });
        }
        self.request_flush(self.run.wal.written);
    }

    /// Runs one step of the walreceiver. Returns whether it made progress.
    pub(super) fn step_receiver(&mut self) -> bool {
        let now = self.now;
        let Some(receiver) = &mut self.run.receiver else { return false };
        if receiver.next_due() > now {
            return false;
        }
        if receiver.state == ReceiverState::Connecting {
            self.terminate_receiver(true);
            return true;
        }
        let timeout = receiver.conf.receiver_timeout;
        if receiver.last_message_at.plus(timeout) <= now {
            self.env.log("terminating walreceiver due to timeout");
            self.terminate_receiver(true);
            return true;
        }
        let ping = receiver.last_message_at.plus(timeout / 2) <= now;
        receiver.pinged |= ping;
        receiver.status_at = now.plus(receiver.conf.status_interval);
        self.send_status_update(true, ping);
        true
    }

    /// Sends a status update upstream if the write or flush LSN has changed, or if `force` is set
    /// (`XLogWalRcvSendReply`).
    pub(super) fn send_status_update(&mut self, force: bool, reply: bool) {
        let apply = self.run.startup.as_ref().map_or(Lsn(0), |s| s.replay);
        let now = self.now;
        let Some(receiver) = &mut self.run.receiver else { return };
        if receiver.state != ReceiverState::Connected {
            return;
        }
        let (write, flush) = (receiver.write, receiver.flush);
        let unchanged = receiver.reported.map(|(w, f, _)| (w, f)) == Some((write, flush));
        if unchanged && !force {
            return;
        }
        receiver.reported = Some((write, flush, apply));
        receiver.status_at = now.plus(receiver.conf.status_interval);
        self.env.send(receiver.conn, ReplicationMessage::Reply { write, flush, apply, reply });
    }

    /// Handles a message from the upstream server.
    pub(super) fn handle_receiver_message(&mut self, message: ReplicationMessage) {
        let last = self.run.startup.as_ref().and_then(|s| s.last);
        let replay = self.run.startup.as_ref().map_or(Lsn(0), |s| s.replay);
        let Some(receiver) = &mut self.run.receiver else { return };
        (receiver.last_message_at, receiver.pinged) = (self.now, false);
        match message {
            ReplicationMessage::Welcome { system_id, timeline, histories } => {
                let own = self.dir.control.system_id;
                if system_id != own {
                    self.env.log(format!("system identifier {system_id} differs from {own}"));
                    return self.terminate_receiver(true);
                }
                if timeline < receiver.timeline {
                    let wanted = receiver.timeline;
                    let reason = format!(
                        "highest timeline {timeline} of the primary is behind recovery timeline \
                         {wanted}"
                    );
                    self.env.log(reason);
                    return self.terminate_receiver(true);
                }
                for history in histories {
                    self.dir.histories.put(history);
                }
                receiver.state = ReceiverState::Connected;
                self.env.events.push(ServerEvent::StreamingStarted { timeline: receiver.timeline });
                let start = Start {
                    slot: receiver.upstream.slot.clone(),
                    timeline: receiver.timeline,
                    from: segment_start(replay),
                    own_wal_end: last.filter(|r| r.end == replay).map(|r| (r.end, r.chain)),
                    feedback: true,
                };
                self.env.send(receiver.conn, ReplicationMessage::Start(start));
            }
            ReplicationMessage::Wal { records, upto, end } => {
                let timeline = receiver.timeline;
                receiver.primary_end = Some(end);
                receiver.write = upto;
                let more = receiver.write > receiver.flush;
                let log = &mut self.run.wal;
                if log.timeline != timeline {
                    log.timeline = timeline;
                    log.written = replay;
                    log.flushed = replay;
                }
                for record in records {
                    self.dir.wal.put(record);
                }
                log.written = log.written.max(upto);
                if self.env.disk.hung || !self.env.disk.extra_flush_time.is_zero() || !more {
                    self.send_status_update(false, false);
                }
                if more {
                    self.request_flush(upto);
                }
            }
            ReplicationMessage::Keepalive { end, reply } => {
                receiver.primary_end = Some(end);
                if reply {
                    self.send_status_update(true, false);
                }
            }
            ReplicationMessage::EndOfTimeline { .. } => {
                self.run.end_of_timeline = true;
                self.terminate_receiver(true);
            }
            ReplicationMessage::Refused { reason } => {
                self.env.log(format!("could not start WAL streaming: {reason}"));
                self.terminate_receiver(true);
            }
            ReplicationMessage::Start(_) | ReplicationMessage::Reply { .. } => {}
        }
    }

    /// Handles a completed flush up to `upto`: reports it upstream and lets replay continue.
    pub(super) fn on_receiver_flush(&mut self, upto: Lsn) {
        let Some(receiver) = &mut self.run.receiver else { return };
        if receiver.write > receiver.flush {
            receiver.flush = receiver.flush.max(upto.min(receiver.write));
            let timeline = receiver.timeline;
            let flush = receiver.flush;
            self.run.received = Some((timeline, flush));
            self.send_status_update(false, false);
            self.schedule_replay(flush);
        }
    }
}
