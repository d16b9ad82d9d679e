//! The walreceiver of a standby (PostgreSQL's walreceiver.c).

use std::sync::Arc;
use std::time::Duration;

use quorate_types::{BootTime, Lsn, Timeline};

use super::base::{Conn, Event};
use super::conf::{Settings, Upstream};
use super::server::Live;
use super::stream::{Hello, Start, Wire};
use super::wal::segment_start;

/// The `connect_timeout` that Quorate sets in `primary_conninfo`.
const CONNECT: Duration = Duration::from_secs(2);

/// Connection state of a walreceiver.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReceiverState {
    /// Not connected yet.
    Dialling,
    /// Connected. From here on, the server reports it as streaming.
    Connected,
}

/// A simulated walreceiver process.
#[derive(Debug, Clone)]
pub struct Receiver {
    pub conn: Conn,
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
    heard: BootTime,
    pinged: bool,
    status_at: BootTime,
    /// Whether it was told to exit while stopped. The process that asked waits for the exit.
    pub(super) told_to_end: bool,
}

impl Receiver {
    pub(super) fn due(&self) -> BootTime {
        if self.state == ReceiverState::Dialling {
            return self.heard.plus(CONNECT);
        }
        let timeout = self.conf.receiver_timeout;
        let silent = self.heard.plus(if self.pinged { timeout } else { timeout / 2 });
        silent.min(self.status_at)
    }
}

impl Live<'_> {
    /// Starts a walreceiver for the WAL from `replay` on (`RequestXLogStreaming`).
    pub(super) fn start_receiver(&mut self, upstream: &Upstream, timeline: Timeline, replay: Lsn) {
        let conn = self.env.conn();
        let conf = self.run.postmaster.conf.clone();
        let hello = Hello {
            name: upstream.name.clone(),
            timeline,
            has: self.dir.histories.iter().map(|h| h.timeline).collect(),
        };
        if self.run.received.is_none_or(|(received, _)| received != timeline) {
            self.run.received = Some((timeline, segment_start(replay)));
        }
        self.run.receiver = Some(Receiver {
            conn,
            upstream: upstream.clone(),
            state: ReceiverState::Dialling,
            timeline,
            write: replay,
            flush: replay,
            primary_end: None,
            status_at: self.now.plus(conf.status_interval),
            conf,
            reported: None,
            heard: self.now,
            pinged: false,
            told_to_end: false,
        });
        let address = upstream.address.clone();
        self.env.out.push(Event::Dial { conn, address, hello });
    }

    /// Checks whether the walreceiver must exit but cannot because it is stopped. The caller then
    /// has to wait for it (`ShutdownWalRcv`).
    pub(super) fn awaits_receiver(&mut self) -> bool {
        let stopped = self.env_stopped().receiver;
        match self.run.receiver.as_mut().filter(|_| stopped) {
            Some(receiver) => {
                receiver.told_to_end = true;
                true
            }
            None => false,
        }
    }

    /// Terminates the walreceiver, flushing what it has written. `notify_peer` is whether the
    /// upstream server still has to be told.
    pub(super) fn end_receiver(&mut self, tell: bool) {
        let Some(receiver) = self.run.receiver.take() else { return };
        if tell {
            self.env.out.push(Event::Close { conn: receiver.conn });
        }
        self.want_flush(self.run.log.written);
    }

    /// Runs one step of the walreceiver. Returns whether it made progress.
    pub(super) fn step_receiver(&mut self) -> bool {
        let now = self.now;
        let Some(receiver) = &mut self.run.receiver else { return false };
        if receiver.due() > now {
            return false;
        }
        if receiver.state == ReceiverState::Dialling {
            self.end_receiver(true);
            return true;
        }
        let timeout = receiver.conf.receiver_timeout;
        if receiver.heard.plus(timeout) <= now {
            self.env.say("the walreceiver ends: nothing was heard of the primary");
            self.end_receiver(true);
            return true;
        }
        let ping = receiver.heard.plus(timeout / 2) <= now;
        receiver.pinged |= ping;
        receiver.status_at = now.plus(receiver.conf.status_interval);
        self.report(true, ping);
        true
    }

    /// Sends a status update upstream if the write or flush LSN has changed, or if `force` is set
    /// (`XLogWalRcvSendReply`).
    pub(super) fn report(&mut self, force: bool, reply: bool) {
        let apply = self.run.startup.as_ref().map_or(Lsn(0), |s| s.replay);
        let now = self.now;
        let Some(receiver) = &mut self.run.receiver else { return };
        if receiver.state != ReceiverState::Connected {
            return;
        }
        let (write, flush) = (receiver.write, receiver.flush);
        let known = receiver.reported.map(|(w, f, _)| (w, f)) == Some((write, flush));
        if known && !force {
            return;
        }
        receiver.reported = Some((write, flush, apply));
        receiver.status_at = now.plus(receiver.conf.status_interval);
        self.env.send(receiver.conn, Wire::Reply { write, flush, apply, reply });
    }

    /// Handles a message from the upstream server.
    pub(super) fn receiver_hears(&mut self, wire: Wire) {
        let last = self.run.startup.as_ref().and_then(|s| s.last);
        let replay = self.run.startup.as_ref().map_or(Lsn(0), |s| s.replay);
        let Some(receiver) = &mut self.run.receiver else { return };
        (receiver.heard, receiver.pinged) = (self.now, false);
        match wire {
            Wire::Welcome { system_id, timeline, histories } => {
                let own = self.dir.control.system_id;
                if system_id != own {
                    self.env.say(format!("the primary's identifier {system_id} is not {own}"));
                    return self.end_receiver(true);
                }
                if timeline < receiver.timeline {
                    let wanted = receiver.timeline;
                    let why = format!(
                        "highest timeline {timeline} of the primary is behind recovery timeline \
                         {wanted}"
                    );
                    self.env.say(why);
                    return self.end_receiver(true);
                }
                for history in histories {
                    self.dir.histories.put(history);
                }
                receiver.state = ReceiverState::Connected;
                self.env.out.push(Event::Streams { timeline: receiver.timeline });
                let start = Start {
                    slot: receiver.upstream.slot.clone(),
                    timeline: receiver.timeline,
                    from: segment_start(replay),
                    have: last.filter(|r| r.end == replay).map(|r| (r.end, r.chain)),
                    feedback: true,
                };
                self.env.send(receiver.conn, Wire::Start(start));
            }
            Wire::Wal { records, upto, end } => {
                let timeline = receiver.timeline;
                receiver.primary_end = Some(end);
                receiver.write = upto;
                let more = receiver.write > receiver.flush;
                let log = &mut self.run.log;
                if log.timeline != timeline {
                    log.timeline = timeline;
                    log.written = replay;
                    log.flushed = replay;
                }
                for record in records {
                    self.dir.wal.put(record);
                }
                log.written = log.written.max(upto);
                if self.env.disk.hung || !self.env.disk.slower.is_zero() || !more {
                    self.report(false, false);
                }
                if more {
                    self.want_flush(upto);
                }
            }
            Wire::Keepalive { end, reply } => {
                receiver.primary_end = Some(end);
                if reply {
                    self.report(true, false);
                }
            }
            Wire::EndOfTimeline { .. } => {
                self.run.end_of_timeline = true;
                self.end_receiver(true);
            }
            Wire::Refused { why } => {
                self.env.say(format!("the primary refuses to send WAL: {why}"));
                self.end_receiver(true);
            }
            Wire::Start(_) | Wire::Reply { .. } => {}
        }
    }

    /// Handles a completed flush up to `upto`: reports it upstream and lets replay continue.
    pub(super) fn receiver_flushed(&mut self, upto: Lsn) {
        let Some(receiver) = &mut self.run.receiver else { return };
        if receiver.write > receiver.flush {
            receiver.flush = receiver.flush.max(upto.min(receiver.write));
            let timeline = receiver.timeline;
            let flush = receiver.flush;
            self.run.received = Some((timeline, flush));
            self.report(false, false);
            self.arrived(flush);
        }
    }
}
