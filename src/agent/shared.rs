//! What the tasks of one member share.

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

/// One member, as its tasks see it.
pub(super) struct Shared<D, C> {
    pub member: Member,
    pub options: Options,
    pub database: Arc<D>,
    pub tree: watch::Receiver<Tree>,
    /// The newest agreed state that the node has heard of.
    pub known: Known,
    pub clock: Arc<C>,
    inner: Mutex<Inner>,
    /// Wakes the worker.
    pub wake: Notify,
    /// Wakes who sends the catalogue of settings.
    pub catalogue_wanted: Notify,
    /// Wakes the reporter.
    pub news: Notify,
    /// Wakes the renewer of the node.
    pub claims: Notify,
    /// Wakes the survey.
    pub survey: Notify,
    /// Wakes the observer.
    pub look: Notify,
}

/// The state of one member. Only the worker changes the record, and the process, but for what a
/// primary has confirmed: whoever sees that it is not so any more takes it back.
pub(super) struct Inner {
    pub record: MemberRecord,
    pub data: Data,
    pub symptoms: Symptoms,
    pub process: Process,
    pub life: Life,
    pub past: Past,
    /// For how long it takes no part in a grant.
    pub abstention: Abstention,
    /// The member that it should stream from instead of the primary.
    pub upstream: cascade::Watch,
    /// Whether the primary that it follows is there.
    pub lookout: Lookout,
    /// Set while it cannot connect to the primary.
    pub blocked: Option<BlockedReplication>,
    /// What a long action says of itself.
    pub busy: Option<Condition>,
    /// What is wrong, by what it concerns.
    pub problems: BTreeMap<&'static str, String>,
    /// Alarms that hold, by what tells them apart.
    pub alarms: BTreeMap<(AlarmCode, String), Alarm>,
    /// The newest things that happened.
    pub notices: VecDeque<Notice>,
    /// How many things have happened in this run of the agent.
    pub noticed: u64,
    /// Room on the file systems.
    pub disks: Disks,
    /// Data directories kept aside.
    pub aside: Vec<Aside>,
    /// Whether PostgreSQL ended with the words that there was no room.
    pub no_space_said: bool,
    /// Which run of the agent this is, and how many reports it has made.
    pub run: u64,
    pub reports: u64,
    /// Whether the record was read: nothing is reported before.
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

    /// Held for a few assignments only, never across an await.
    pub fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes the state, and lets the leader know.
    pub fn update<R>(&self, change: impl FnOnce(&mut Inner) -> R) -> R {
        let result = change(&mut self.lock());
        self.news.notify_one();
        result
    }

    /// Changes the state, and lets the leader know where that changed something.
    pub fn update_if<R>(&self, change: impl FnOnce(&mut Inner) -> Option<R>) {
        let changed = change(&mut self.lock()).is_some();
        if changed {
            self.news.notify_one();
        }
    }

    /// Says that something is wrong, or is so no more.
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

    /// Makes the alarms of these kinds be exactly `wanted`.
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

    /// Tells of something that happened once.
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

    /// The newest agreed state of its cluster that it knows.
    pub fn state(&self) -> Option<Arc<ClusterState>> {
        self.known.get().clusters.get(&self.member.cluster).cloned()
    }

    /// What the worker decides on.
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

    /// How long a promise still keeps it from saying where its log ends, where it has that to say.
    pub fn silent_for(&self) -> Option<Duration> {
        let (state, now) = (self.state()?, self.clock.now());
        let inner = self.lock();
        let sealed = matches!(inner.process, Process::Sealed { position: Some(_), .. });
        let left = inner.abstention.until(Some(&state)).since(now);
        (sealed && !left.is_zero()).then_some(left)
    }

    /// What the leader is told.
    pub fn report(&self) -> Option<(Report, Generation)> {
        let (state, now) = (self.state(), self.clock.now());
        // Who leads may be of an older version.
        let level = self.known.get().level;
        let mut inner = self.lock();
        // A promise that was given since is seen here, since it ends after `now`.
        let takes_part = now >= inner.abstention.until(state.as_deref());
        inner.reports += 1;
        // Under one lock: what was done before a generation was obeyed says nothing to it.
        let generation = inner.record.generation;
        inner.loaded.then(|| (self.describe(&inner, takes_part, level), generation))
    }

    /// What the node itself shows of it; `None` before its record was read.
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

    /// A member that follows another data centre never counts as one without data: a cluster would be made
    /// beside the one that it follows.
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
    /// A directory that is being made or replaced is not data yet.
    fn own_data(&self) -> Data {
        match (self.record.data, &self.data) {
            (DataMark::Intact | DataMark::Copied { .. } | DataMark::Foreign, data) => data.clone(),
            (DataMark::Initialising, Data::Empty) => Data::Empty,
            (DataMark::Initialising | DataMark::Replacing, _) => Data::Incomplete,
        }
    }

    /// What is known of restored data that is to take over.
    fn restored(&self) -> Option<Restored> {
        let known = self.past.restored.as_ref();
        let Some(own) = self.record.restored() else { return known.cloned() };
        // What went wrong is known to this run alone.
        let failed = |k: &&Restored| k.operation == own.operation && !k.problem.is_empty();
        Some(known.filter(failed).cloned().unwrap_or(own))
    }

    /// How far a standby is that is to be sealed, and does not rest yet.
    fn replaying(&self) -> Option<Lsn> {
        match (&self.process, &self.life.seen) {
            (
                Process::Sealed { position: None, .. },
                Some(Seen::Standby { replay, streaming: None, .. }),
            ) => Some(*replay),
            _ => None,
        }
    }

    /// Without taking part, where its log ends is not said: that is the evidence of a grant.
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

    /// The standby that it follows at this address, where that is not the primary.
    pub fn upstream_at(&self, address: &str) -> Option<&MemberName> {
        self.upstream.upstream().filter(|u| u.address == address).map(|u| &u.member)
    }

    /// Whether it streams from a standby: what that lacks, the primary may have.
    pub fn is_cascaded(&self) -> bool {
        match &self.process {
            Process::Following { address, .. } => self.upstream_at(address).is_some(),
            _ => false,
        }
    }

    /// The epoch that runs here as primary, promoted or not.
    pub fn primary_epoch(&self) -> Option<Epoch> {
        match &self.process {
            Process::Primary { epoch, .. } => Some(*epoch),
            _ => None,
        }
    }

    /// The lease of that epoch, also where it has run out.
    pub fn running_lease(&self) -> Option<HolderLease> {
        self.life.lease.filter(|lease| self.primary_epoch() == Some(lease.epoch))
    }

    /// What runs is to end, or has ended `by_itself`: no renewal of its epoch leaves any more.
    pub fn begin_end(&mut self, by_itself: bool, now: BootTime) {
        if let Some(epoch) = self.primary_epoch() {
            self.life.ending = Some((epoch, by_itself));
            self.past.role_ended = Some(end_of(epoch, self.life.lease, now));
        }
        self.life.claim = None;
        self.process = Process::Ending;
    }

    /// Nothing of what ran is left, by proof: what was known of it ends with it.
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
