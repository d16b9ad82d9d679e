//! State shared by the tasks of one member, and the reports built from it.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use quorate_domain::alarm::{Alarm, AlarmCode, NOTICES_MAX, Notice, NoticeCode};
use quorate_domain::cascade;
use quorate_domain::connectivity::{BlockedReplication, Connectivity};
use quorate_domain::failsafe::Abstention;
use quorate_domain::generation::Generation;
use quorate_domain::lease::HolderLease;
use quorate_domain::level::Level;
use quorate_domain::lookout::Lookout;
use quorate_domain::observation::{
    About, Condition, Data, PrimaryView, Progress, Report, Restored, Sequence, Service, StandbyView,
};
use quorate_domain::own::Own;
use quorate_domain::reconcile::{Local, Process};
use quorate_domain::record::{DataMark, MemberRecord};
use quorate_domain::state::{ClusterState, Phase};
use quorate_host::clock::Clock;
use quorate_host::watch;
use quorate_types::space::{Aside, Disks};
use quorate_types::{BootTime, Epoch, Lsn, MemberName};
use tokio::sync::Notify;

use crate::driver::{Database, Seen, Tree};
use crate::hooks::end_of;
use crate::life::{Life, OF_LIFE, Past, Symptoms};
use crate::poll::Known;
use crate::{Member, Options};

/// Context shared by the tasks of one member.
pub(super) struct Shared<D, C> {
    pub member: Member,
    pub options: Options,
    pub database: Arc<D>,
    pub tree: watch::Receiver<Tree>,
    /// The newest committed state that the node has received.
    pub known: Known,
    pub clock: Arc<C>,
    inner: Mutex<Inner>,
    /// Wakes the worker.
    pub wake: Notify,
    /// Wakes the task that sends the settings catalog.
    pub catalogue_wanted: Notify,
    /// Wakes the reporter.
    pub news: Notify,
    /// Wakes the renewer of the node.
    pub claims: Notify,
    /// Wakes the disk scanner.
    pub survey: Notify,
    /// Wakes the observer.
    pub look: Notify,
}

/// Mutable state of one member. Only the worker changes the record and the process state. The
/// exception is a primary's confirmation, which any task clears when it finds it invalid.
pub(super) struct Inner {
    pub record: MemberRecord,
    pub data: Data,
    pub symptoms: Symptoms,
    pub process: Process,
    pub life: Life,
    pub past: Past,
    /// Period during which the member takes no part in a grant.
    pub abstention: Abstention,
    /// The standby to stream from instead of the primary, if any.
    pub upstream: cascade::Watch,
    /// Results of probing the primary's host.
    pub lookout: Lookout,
    /// Set while the member cannot connect to the primary.
    pub blocked: Option<BlockedReplication>,
    /// Condition reported during a long-running action.
    pub busy: Option<Condition>,
    /// Current problems, by topic.
    pub problems: BTreeMap<&'static str, String>,
    /// Active alarms, by code and subject.
    pub alarms: BTreeMap<(AlarmCode, String), Alarm>,
    /// Most recent notices.
    pub notices: VecDeque<Notice>,
    /// Number of notices in this run of the agent.
    pub noticed: u64,
    /// Space on the file systems.
    pub disks: Disks,
    /// Set-aside data directories.
    pub aside: Vec<Aside>,
    /// Whether PostgreSQL exited with a disk-full error.
    pub no_space_said: bool,
    /// ID of this run of the agent, and the number of reports made in it.
    pub run: u64,
    pub reports: u64,
    /// Whether the record has been loaded. Nothing is reported before that.
    pub loaded: bool,
}

impl<D: Database, C: Clock> Shared<D, C> {
    pub fn new(
        member: Member,
        options: Options,
        database: Arc<D>,
        known: Known,
        clock: Arc<C>,
    ) -> Self {
        let tree = database.tree();
        let record = MemberRecord::new(member.cluster.clone(), member.name.clone());
        let inner = Inner {
            record,
            data: Data::Unknown,
            symptoms: Symptoms::default(),
            process: Process::Down,
            life: Life::default(),
            past: Past::default(),
            abstention: Abstention::new(clock.now()),
            upstream: cascade::Watch::default(),
            lookout: Lookout::default(),
            blocked: None,
            busy: None,
            problems: BTreeMap::new(),
            alarms: BTreeMap::new(),
            notices: VecDeque::new(),
            noticed: 0,
            disks: Disks::default(),
            aside: Vec::new(),
            no_space_said: false,
            run: clock.wall().0,
            reports: 0,
            loaded: false,
        };
        Self {
            member,
            options,
            database,
            tree,
            known,
            clock,
            inner: Mutex::new(inner),
            wake: Notify::new(),
            catalogue_wanted: Notify::new(),
            news: Notify::new(),
            claims: Notify::new(),
            survey: Notify::new(),
            look: Notify::new(),
        }
    }

    /// Locks the state. Hold the lock for a few assignments only, never across an await.
    pub fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes the state and triggers a report to the leader.
    pub fn update<R>(&self, change: impl FnOnce(&mut Inner) -> R) -> R {
        let result = change(&mut self.lock());
        self.news.notify_one();
        result
    }

    /// Changes the state, and triggers a report if `change` returns `Some`.
    pub fn update_if<R>(&self, change: impl FnOnce(&mut Inner) -> Option<R>) {
        let changed = change(&mut self.lock()).is_some();
        if changed {
            self.news.notify_one();
        }
    }

    /// Sets or clears the problem for a topic.
    pub fn problem(&self, concern: &'static str, text: Option<String>) {
        let changed = {
            let mut inner = self.lock();
            match text {
                Some(text) => inner.problems.insert(concern, text.clone()) != Some(text),
                None => inner.problems.remove(concern).is_some(),
            }
        };
        if changed {
            self.news.notify_one();
        }
    }

    /// Raises an alarm, or changes its text.
    pub fn raise(&self, alarm: Alarm) {
        let changed = {
            let mut inner = self.lock();
            let key = (alarm.code, alarm.subject.clone());
            match inner.alarms.insert(key, alarm.clone()) {
                None => {
                    tracing::warn!(
                        member = %self.member.name, alarm = alarm.code.name(),
                        subject = %alarm.subject, text = %alarm.text, "alarm"
                    );
                    true
                }
                Some(_) => false,
            }
        };
        if changed {
            self.news.notify_one();
        }
    }

    /// Replaces all alarms with these codes by `wanted`.
    pub fn set_alarms(&self, codes: &[AlarmCode], wanted: Vec<Alarm>) {
        let gone: Vec<(AlarmCode, String)> = {
            let inner = self.lock();
            let is_wanted = |key: &(AlarmCode, String)| {
                wanted.iter().any(|a| (a.code, a.subject.as_str()) == (key.0, key.1.as_str()))
            };
            let held = inner.alarms.keys().filter(|k| codes.contains(&k.0));
            held.filter(|k| !is_wanted(k)).cloned().collect()
        };
        for key in gone {
            self.lock().alarms.remove(&key);
            tracing::info!(
                member = %self.member.name, alarm = key.0.name(), subject = %key.1, "alarm cleared"
            );
            self.news.notify_one();
        }
        for alarm in wanted {
            self.raise(alarm);
        }
    }

    /// Records a one-time event.
    pub fn notice(&self, code: NoticeCode, text: impl Into<String>) {
        let text = text.into();
        tracing::info!(member = %self.member.name, notice = code.name(), %text, "notice");
        {
            let mut inner = self.lock();
            inner.noticed += 1;
            let number = inner.noticed;
            inner.notices.push_back(Notice { number, code, text });
            while inner.notices.len() > NOTICES_MAX {
                inner.notices.pop_front();
            }
        }
        self.news.notify_one();
    }

    /// Returns the newest known committed state of the member's cluster.
    pub fn state(&self) -> Option<Arc<ClusterState>> {
        self.known.get().clusters.get(&self.member.cluster).cloned()
    }

    /// Returns the local state on which the worker bases its decisions.
    pub fn local(&self) -> Local {
        let state = self.state();
        let inner = self.lock();
        Local {
            record: inner.record.clone(),
            data: inner.data.clone(),
            guard: inner.life.guard.clone(),
            process: inner.process.clone(),
            lease: inner.life.lease,
            hung: inner.life.hung,
            rewind_failed: inner.symptoms.rewind_failed,
            source_lacks_wal: inner.symptoms.source_lacks_wal,
            unstartable: inner.symptoms.unstartable,
            consistent: inner.symptoms.consistent,
            upstream_lost: inner.upstream.is_lost(),
            no_part_until: inner.abstention.until(state.as_deref()),
        }
    }

    /// Returns how long a failsafe promise still keeps a sealed member from reporting its end of
    /// WAL.
    pub fn silent_for(&self) -> Option<Duration> {
        let (state, now) = (self.state()?, self.clock.now());
        let inner = self.lock();
        let sealed = matches!(inner.process, Process::Sealed { position: Some(_), .. });
        let left = inner.abstention.until(Some(&state)).since(now);
        (sealed && !left.is_zero()).then_some(left)
    }

    /// Builds the report for the leader.
    pub fn report(&self) -> Option<(Report, Generation)> {
        let (state, now) = (self.state(), self.clock.now());
        // The leader may run an older version.
        let level = self.known.get().level;
        let mut inner = self.lock();
        // A promise given since `now` was read is seen here, because it expires after `now`.
        let takes_part = now >= inner.abstention.until(state.as_deref());
        inner.reports += 1;
        // Read under the same lock: actions from before a generation took effect must not be
        // reported to it.
        let generation = inner.record.generation;
        inner.loaded.then(|| (self.describe(&inner, takes_part, level), generation))
    }

    /// Returns the member's status for local display, or `None` before its record is loaded.
    pub fn own(&self) -> Option<Own> {
        let inner = self.lock();
        let open = match &inner.process {
            Process::Primary { epoch, writes_open: true, .. } => Some(*epoch),
            _ => None,
        };
        inner.loaded.then(|| Own {
            cluster: self.member.cluster.clone(),
            name: self.member.name.clone(),
            address: self.member.address.clone(),
            priority: self.member.priority,
            tags: self.member.tags.clone(),
            report: self.describe(&inner, true, Level::KNOWN),
            ending: inner.process == Process::Ending,
            answers: !matches!(inner.life.seen, None | Some(Seen::Starting)),
            open,
            lease: inner.running_lease(),
            server: self.database.server(),
        })
    }

    /// Returns the data state to report. A member of a standby cluster never counts as empty, or a
    /// new cluster would be initialized next to the one that it follows.
    fn reported_data(&self, inner: &Inner) -> Data {
        let awaits = |cluster: &ClusterState| cluster.phase == Phase::AwaitingMembers;
        match inner.own_data() {
            Data::Empty if self.member.follow && self.state().is_none_or(|s| awaits(&s)) => {
                Data::Incomplete
            }
            data => data,
        }
    }

    fn describe(&self, inner: &Inner, takes_part: bool, level: Level) -> Report {
        Report {
            sequence: Sequence { run: inner.run, number: inner.reports },
            emptied: inner.record.emptied.clone(),
            guard: inner.life.guard.clone(),
            ended: inner.record.ended,
            promised: inner.record.promised,
            crashed: inner.past.crashed,
            data: self.reported_data(inner),
            condition: inner.condition(takes_part),
            fencing: inner.life.fencing,
            problems: inner.problems.values().cloned().collect(),
            alarms: inner.alarms.values().map(|a| a.as_of(level)).collect(),
            notices: inner.notices.iter().map(|n| n.as_of(level)).collect(),
            disks: inner.disks,
            aside: inner.aside.clone(),
            life: inner.record.life,
            copied_for: inner.record.copied_for,
            reloaded: inner.past.reloaded.clone(),
            restored: inner.restored(),
            about: About {
                hanode: env!("CARGO_PKG_VERSION").to_owned(),
                postgresql: self.database.version(),
                wall: self.clock.wall(),
                level: Level::KNOWN,
            },
            settings: inner.life.settings.clone(),
            slots: inner.life.slots.clone(),
            oldest: self.database.server().oldest,
            connectivity: Connectivity {
                agent_refused: inner.lookout.is_refused(),
                blocked: inner.blocked.clone(),
            },
            abandoned_copy: inner.past.abandoned_copy.clone(),
            unlogged_tables: inner.life.unlogged_tables.clone(),
            archived: self.database.archived(),
            backups: self.database.backups(),
            replaying: inner.replaying(),
            service: Service {
                readies: inner.life.service.readies || self.database.is_stopping(),
                ..inner.life.service
            },
        }
    }
}

impl Inner {
    /// Returns the data state. A directory that is being created or replaced is not valid data yet.
    fn own_data(&self) -> Data {
        match (self.record.data, &self.data) {
            (DataMark::Intact | DataMark::Copied { .. } | DataMark::Foreign, data) => data.clone(),
            (DataMark::Initialising, Data::Empty) => Data::Empty,
            (DataMark::Initialising | DataMark::Replacing, _) => Data::Incomplete,
        }
    }

    /// Returns the status of restored data that is to replace the member's.
    fn restored(&self) -> Option<Restored> {
        let known = self.past.restored.as_ref();
        let Some(own) = self.record.restored() else { return known.cloned() };
        // A failure is known only to this run of the agent.
        let failed = |k: &&Restored| k.operation == own.operation && !k.problem.is_empty();
        Some(known.filter(failed).cloned().unwrap_or(own))
    }

    /// Returns the replay LSN of a standby that is being sealed and is still replaying.
    fn replaying(&self) -> Option<Lsn> {
        match (&self.process, &self.life.seen) {
            (
                Process::Sealed { position: None, .. },
                Some(Seen::Standby { replay, streaming: None, .. }),
            ) => Some(*replay),
            _ => None,
        }
    }

    /// Returns the member's condition. An abstaining member withholds its end of WAL, which is the
    /// evidence for a grant.
    fn condition(&self, takes_part: bool) -> Condition {
        if let Some(busy) = &self.busy {
            return busy.clone();
        }
        match &self.process {
            Process::Down => Condition::Down,
            Process::Ending => Condition::Unknown,
            Process::Sealed { position: Some(position), .. } => Condition::Standby(StandbyView {
                streaming: None,
                replay: position.lsn,
                flushed: position.lsn,
                wal_epoch: position.wal_epoch,
                held: self.record.held,
                sealed: takes_part.then(|| position.clone()),
                counts: self.record.data == DataMark::Intact,
                primary_end: self.past.primary_end,
                upstream: None,
                gone: None,
            }),
            Process::Sealed { position: None, .. } => Condition::Starting,
            Process::Following { epoch, address } => match &self.life.seen {
                Some(Seen::Standby { replay, flushed, streaming, .. }) => {
                    let streaming = streaming.filter(|t| t.epoch() == *epoch).map(|_| *epoch);
                    Condition::Standby(StandbyView {
                        streaming,
                        replay: *replay,
                        flushed: *flushed,
                        wal_epoch: streaming.unwrap_or_default(),
                        held: self.record.held,
                        sealed: None,
                        counts: self.record.data == DataMark::Intact,
                        primary_end: self.past.primary_end,
                        upstream: self.upstream_at(address).cloned(),
                        gone: Some(*epoch)
                            .filter(|e| self.lookout.is_gone(*e, streaming.is_some())),
                    })
                }
                Some(Seen::Starting) => Condition::Starting,
                _ => Condition::Unknown,
            },
            Process::Primary { epoch, confirmed, .. } => {
                let (flushed, standbys) = match &self.life.seen {
                    Some(Seen::Primary { flushed, standbys, .. }) => (*flushed, standbys.clone()),
                    _ => (Lsn(0), BTreeMap::new()),
                };
                let progress = match &self.life.lineage {
                    Some(lineage) => Progress::Promoted { lineage: lineage.clone() },
                    None => Progress::Accepted,
                };
                Condition::Primary(PrimaryView {
                    epoch: *epoch,
                    progress,
                    flushed,
                    standbys,
                    confirmed: confirmed.clone(),
                    failsafe: self.life.kept,
                })
            }
        }
    }

    /// Returns the upstream standby at this address, unless the address is the primary's.
    pub fn upstream_at(&self, address: &str) -> Option<&MemberName> {
        self.upstream.upstream().filter(|u| u.address == address).map(|u| &u.member)
    }

    /// Checks whether the member streams from a standby. The primary may have WAL that the standby
    /// lacks.
    pub fn is_cascaded(&self) -> bool {
        match &self.process {
            Process::Following { address, .. } => self.upstream_at(address).is_some(),
            _ => false,
        }
    }

    /// Returns the epoch for which this member is primary or is being promoted.
    pub fn primary_epoch(&self) -> Option<Epoch> {
        match &self.process {
            Process::Primary { epoch, .. } => Some(*epoch),
            _ => None,
        }
    }

    /// Returns the lease of that epoch, even if it has expired.
    pub fn running_lease(&self) -> Option<HolderLease> {
        self.life.lease.filter(|lease| self.primary_epoch() == Some(lease.epoch))
    }

    /// Records that the server must exit, or has exited `by_itself`. Its epoch is no longer
    /// renewed.
    pub fn begin_end(&mut self, by_itself: bool, now: BootTime) {
        if let Some(epoch) = self.primary_epoch() {
            self.life.ending = Some((epoch, by_itself));
            self.past.role_ended = Some(end_of(epoch, self.life.lease, now));
        }
        self.life.claim = None;
        self.process = Process::Ending;
    }

    /// Resets the per-server state after all its processes are proven to have exited.
    pub fn end_life(&mut self) {
        if let Some((_, by_itself)) = std::mem::take(&mut self.life).ending {
            self.past.crashed = by_itself;
        }
        // The next server runs the installed binaries. With a stale alarm it would be restarted again.
        self.alarms.retain(|(code, _), _| *code != AlarmCode::BinariesReplaced);
        self.problems.retain(|concern, _| !OF_LIFE.contains(concern));
        self.process = Process::Down;
    }
}
