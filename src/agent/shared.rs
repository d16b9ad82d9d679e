//! State shared by the tasks of one member, and the reports built from it.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use quorate_domain::member::cascade;
use quorate_domain::member::collations::{COLLATIONS_SUBJECT, CollationVerdict};
use quorate_domain::member::failsafe_episode::FailsafeEpisode;
use quorate_domain::member::member_record::{DataMark, MemberRecord};
use quorate_domain::member::reconcile::{LocalState, ProcessState};
use quorate_domain::protocol::connectivity::{Connectivity, WalWait};
use quorate_domain::protocol::failsafe::Abstention;
use quorate_domain::protocol::lease::HolderLease;
use quorate_domain::protocol::primary_probe::PrimaryProbe;
use quorate_domain::spec::SettingsReport;
use quorate_domain::spec::initdb::InitdbSupport;
use quorate_domain::state::Tags;
use quorate_domain::state::alarm::{Alarm, AlarmCode, NOTICES_MAX, Notice, NoticeCode};
use quorate_domain::state::cause::CauseKind;
use quorate_domain::state::feature_level::FeatureLevel;
use quorate_domain::state::generation::Generation;
use quorate_domain::state::observation::{
    ClientAvailability, DataContinuity, DataDirState, MemberCondition, MemberReport, NodeInfo,
    PrimaryView, PromotionProgress, ReportSequence, RestoredData, SealedState, StandbyView,
};
use quorate_domain::state::source::SourceReport;
use quorate_domain::state::{ClusterPhase, ClusterState};
use quorate_domain::status::local_member::LocalMember;
use quorate_host::clock::Clock;
use quorate_host::watch;
use quorate_types::custom_tags::CustomTags;
use quorate_types::disk_space::{Disks, SetAsideDir};
use quorate_types::lock::MutexExt;
use quorate_types::{BootTime, Epoch, MemberName};
use tokio::sync::Notify;

use crate::custom_tags::ReadTagsFn;
use crate::driver::{Database, ProcessTree, ServerStatus};
use crate::hooks::final_role;
use crate::problem_topic;
use crate::scoped_state::{DataFindings, EpochMemory, POSTMASTER_PROBLEM_KEYS, PostmasterState};
use crate::state_poll::StateCache;
use crate::{ManagedMember, Options};

/// Context shared by the tasks of one member.
pub(super) struct MemberContext<D, C> {
    pub member: ManagedMember,
    pub options: Options,
    pub database: Arc<D>,
    pub tree: watch::Receiver<ProcessTree>,
    /// The newest committed state that the node has received.
    pub state_cache: StateCache,
    pub clock: Arc<C>,
    inner: Mutex<MemberRuntime>,
    /// Wakes the member's reconciliation loop.
    pub wake: Notify,
    /// Wakes the task that sends the settings catalog.
    pub catalog_wanted: Notify,
    /// Wakes the task that reports the member's status to the leader.
    pub wake_reporter: Notify,
    /// Wakes the task that renews the leases of the node's members.
    pub wake_renewer: Notify,
    /// Wakes the task that scans disk usage.
    pub wake_disk_scanner: Notify,
    /// Wakes the task that polls PostgreSQL's role and replication status.
    pub wake_observer: Notify,
    /// Wakes the task that compares collations, for which the reads of a new standby wait.
    pub wake_collations: Notify,
    /// Reads the custom tags for a reload operation, if the node has a configuration file.
    pub read_tags: OnceLock<ReadTagsFn>,
}

/// Mutable state of one member. Only the reconciliation worker changes the member record and the
/// process state. The exception is the mark that a primary's synchronous replication configuration
/// is confirmed, which any task clears when it finds it invalid.
pub(super) struct MemberRuntime {
    pub record: MemberRecord,
    pub data: DataDirState,
    /// Set once the node has begun to shut down.
    pub handover: Option<crate::handover::Handover>,
    pub findings: DataFindings,
    pub process: ProcessState,
    pub postmaster: PostmasterState,
    pub epoch_memory: EpochMemory,
    /// Period during which the member takes no part in choosing a new primary, because it promised
    /// so to a primary that cannot reach any controller (failsafe).
    pub abstention: Abstention,
    pub failsafe_episode: FailsafeEpisode,
    /// The standby to stream from instead of the primary, if any.
    pub upstream: cascade::UpstreamHealth,
    /// Results of probing the primary's host.
    pub primary_probe: PrimaryProbe,
    /// A following standby's wait for more WAL.
    pub wal_wait: Option<WalWait>,
    /// The result of the last queries of the cluster's source.
    pub source: Option<SourceReport>,
    /// Member condition that is reported to the leader during a long-running action.
    pub busy: Option<MemberCondition>,
    /// Completed inspections of the data directory while the cluster awaits an adoption.
    pub inspections: Option<u64>,
    /// Descriptions of the member's current problems, by topic.
    pub problems: BTreeMap<&'static str, String>,
    /// Active alarms, by code and subject.
    pub alarms: BTreeMap<(AlarmCode, String), Alarm>,
    /// The member's most recent notices (one-time events).
    pub notices: VecDeque<Notice>,
    /// Number of notices in this run of the agent.
    pub notice_count: u64,
    /// Free and total space on the member's file systems.
    pub disks: Disks,
    /// Old data directories that were set aside when the member's data was replaced.
    pub aside: Vec<SetAsideDir>,
    /// Whether PostgreSQL exited with a disk-full error.
    pub exited_disk_full: bool,
    /// ID of this run of the agent, and the number of reports made in it.
    pub run: u64,
    pub reports: u64,
    /// Whether the member record has been loaded from disk. Nothing is reported to the leader
    /// before that.
    pub loaded: bool,
    /// The custom tags as of the last reload.
    pub custom_tags: CustomTags,
    /// Whether this node supports the cluster's `initdb` options.
    pub initdb_support: Option<InitdbSupport>,
}

impl<D: Database, C: Clock> MemberContext<D, C> {
    pub fn new(
        member: ManagedMember,
        options: Options,
        database: Arc<D>,
        state_cache: StateCache,
        clock: Arc<C>,
    ) -> Self {
        let tree = database.tree();
        let record = MemberRecord::new(member.cluster.clone(), member.name.clone());
        let inner = MemberRuntime {
            record,
            data: DataDirState::Unknown,
            handover: None,
            findings: DataFindings::default(),
            process: ProcessState::Down,
            postmaster: PostmasterState::default(),
            epoch_memory: EpochMemory::default(),
            abstention: Abstention::new(clock.now()),
            upstream: cascade::UpstreamHealth::default(),
            primary_probe: PrimaryProbe::default(),
            wal_wait: None,
            source: None,
            busy: None,
            inspections: None,
            problems: BTreeMap::new(),
            alarms: BTreeMap::new(),
            notices: VecDeque::new(),
            notice_count: 0,
            disks: Disks::default(),
            aside: Vec::new(),
            exited_disk_full: false,
            run: clock.wall().0,
            reports: 0,
            loaded: false,
            custom_tags: member.tags.custom.clone(),
            initdb_support: None,
            failsafe_episode: FailsafeEpisode::default(),
        };
        Self {
            member,
            options,
            database,
            tree,
            state_cache,
            clock,
            inner: Mutex::new(inner),
            wake: Notify::new(),
            catalog_wanted: Notify::new(),
            wake_reporter: Notify::new(),
            wake_renewer: Notify::new(),
            wake_disk_scanner: Notify::new(),
            wake_observer: Notify::new(),
            wake_collations: Notify::new(),
            read_tags: OnceLock::new(),
        }
    }

    /// Locks the member's mutable state. Hold the lock for a few assignments only, never across an
    /// await.
    pub fn lock(&self) -> MutexGuard<'_, MemberRuntime> {
        self.inner.lock_unpoisoned()
    }

    /// Changes the member's mutable state and triggers a report to the leader.
    pub fn update<R>(&self, change: impl FnOnce(&mut MemberRuntime) -> R) -> R {
        let result = change(&mut self.lock());
        self.wake_reporter.notify_one();
        result
    }

    /// Changes the member's mutable state, and triggers a report to the leader if `change` returns
    /// `Some`.
    pub fn update_if<R>(&self, change: impl FnOnce(&mut MemberRuntime) -> Option<R>) {
        let changed = change(&mut self.lock()).is_some();
        if changed {
            self.wake_reporter.notify_one();
        }
    }

    /// Sets or clears the member's problem description for a topic.
    pub fn set_problem(&self, topic: &'static str, text: Option<String>) {
        let changed = {
            let mut inner = self.lock();
            match text {
                Some(text) => inner.problems.insert(topic, text.clone()) != Some(text),
                None => inner.problems.remove(topic).is_some(),
            }
        };
        if changed {
            self.wake_reporter.notify_one();
        }
    }

    /// Raises an alarm, or changes its text.
    pub fn raise_alarm(&self, alarm: Alarm) {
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
            self.wake_reporter.notify_one();
        }
    }

    /// Replaces all alarms with these codes by `wanted`, which must have no other codes.
    pub fn set_alarms(&self, codes: &[AlarmCode], wanted: Vec<Alarm>) {
        debug_assert!(
            wanted.iter().all(|alarm| codes.contains(&alarm.code)),
            "an alarm outside {codes:?} would never be cleared: {wanted:?}"
        );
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
            self.wake_reporter.notify_one();
        }
        for alarm in wanted {
            self.raise_alarm(alarm);
        }
    }

    /// Records a notice: a one-time event of the member, for the operator.
    pub fn notice(&self, code: NoticeCode, text: impl Into<String>) {
        let text = text.into();
        tracing::info!(member = %self.member.name, notice = code.name(), %text, "notice");
        {
            let mut inner = self.lock();
            inner.notice_count += 1;
            let number = inner.notice_count;
            inner.notices.push_back(Notice { number, code, text });
            while inner.notices.len() > NOTICES_MAX {
                inner.notices.pop_front();
            }
        }
        self.wake_reporter.notify_one();
    }

    /// Returns the newest known committed state of the member's cluster.
    pub fn state(&self) -> Option<Arc<ClusterState>> {
        self.state_cache.get().clusters.get(&self.member.cluster).cloned()
    }

    /// Returns a snapshot of the member's local state, from which the reconciliation loop chooses
    /// its next action.
    pub fn local(&self) -> LocalState {
        let state = self.state();
        let inner = self.lock();
        LocalState {
            record: inner.record.clone(),
            data: inner.data.clone(),
            guard: inner.postmaster.guard.clone(),
            process: inner.process.clone(),
            lease: inner.postmaster.lease,
            hung: inner.postmaster.hung,
            rewind_failed: inner.findings.rewind_failed,
            source_lacks_wal: inner.findings.source_lacks_wal,
            unstartable: inner.findings.unstartable,
            consistent: inner.findings.consistent,
            upstream_lost: inner.upstream.is_lost(),
            failsafe_promise_until: inner.abstention.until(state.as_deref()),
        }
    }

    /// Returns how much longer a standby that has stopped streaming for a failover (is sealed) must
    /// withhold its end of WAL from the leader, because it promised the old primary not to help
    /// replace it (failsafe).
    pub fn seal_withheld_for(&self) -> Option<Duration> {
        let (state, now) = (self.state()?, self.clock.now());
        let inner = self.lock();
        let sealed = matches!(inner.process, ProcessState::Sealed { position: Some(_), .. })
            || inner.early_seal().is_some();
        let left = inner.abstention.until(Some(&state)).since(now);
        (sealed && !left.is_zero()).then_some(left)
    }

    /// Builds the member's status report for the control plane leader.
    pub fn report(&self) -> Option<(MemberReport, Generation)> {
        let (state, now) = (self.state(), self.clock.now());
        // The leader may run an older version.
        let level = self.state_cache.get().level;
        let mut inner = self.lock();
        // A promise given since `now` was read is seen here, because it expires after `now`.
        let participates = now >= inner.abstention.until(state.as_deref());
        inner.reports += 1;
        // Read under the same lock: actions from before a generation took effect must not be
        // reported to it.
        let generation = inner.record.generation;
        let mut report = inner.loaded.then(|| self.build_report(&inner, participates, level))?;
        if let MemberCondition::Primary(view) = &mut report.condition {
            view.failsafe &= inner.failsafe_episode.is_announced();
            view.commits = self.database.commit_evidence();
        }
        Some((report, generation))
    }

    /// Returns the member's status for local display, or `None` before its record is loaded.
    pub fn local_status(&self) -> Option<LocalMember> {
        let inner = self.lock();
        let open = match &inner.process {
            ProcessState::Primary { epoch, writes_open: true, .. } => Some(*epoch),
            _ => None,
        };
        inner.loaded.then(|| LocalMember {
            cluster: self.member.cluster.clone(),
            name: self.member.name.clone(),
            address: self.member.address.clone(),
            priority: self.member.priority,
            tags: Tags { custom: inner.custom_tags.clone(), ..self.member.tags.clone() },
            report: self.build_report(&inner, true, FeatureLevel::KNOWN),
            stopping: inner.process == ProcessState::Exiting,
            responsive: matches!(
                inner.postmaster.status,
                Some(ServerStatus::Standby { .. } | ServerStatus::Primary { .. })
            ),
            writable_epoch: open,
            lease: inner.running_lease(),
            server: self.database.server(),
        })
    }

    /// Returns the data directory state to report to the leader. A member of a standby cluster is
    /// never reported as empty, or the leader would initialize a new database instead of
    /// replicating the primary cluster.
    fn reported_data(&self, inner: &MemberRuntime) -> DataDirState {
        let awaits = |cluster: &ClusterState| cluster.phase == ClusterPhase::AwaitingMembers;
        match inner.own_data() {
            DataDirState::Empty
                if self.member.standby_cluster && self.state().is_none_or(|s| awaits(&s)) =>
            {
                DataDirState::Incomplete
            }
            data => data,
        }
    }

    fn availability(&self, inner: &MemberRuntime) -> ClientAvailability {
        let is_standby = crate::observe::is_standby(&inner.process);
        let collations = inner.postmaster.collations.unwrap_or(CollationVerdict::Unknown);
        ClientAvailability {
            readies: inner.postmaster.service.readies || self.database.is_stopping(),
            shutdown_ms: inner.handover.as_ref().map(|h| h.age_ms(self.clock.now())),
            opening: matches!(inner.process, ProcessState::Primary { writes_open: false, .. }),
            collations: (is_standby && self.options.checks_readiness).then_some(collations),
            ahead_of_source: is_standby && inner.record.ahead_of_source.is_some(),
            ..inner.postmaster.service
        }
    }

    fn build_report(
        &self,
        inner: &MemberRuntime,
        participates: bool,
        level: FeatureLevel,
    ) -> MemberReport {
        let (server, service) = (self.database.server(), self.availability(inner));
        let mut backups = self.database.backups();
        if let Some(following) = backups.as_mut().and_then(|backups| backups.following.as_mut()) {
            following.serves_reads &= !service.withholds_reads();
        }
        // Unlike other readiness alarms, this one also appears during a failover.
        let collations = (inner.problems.get(problem_topic::COLLATIONS)).map(|text| {
            Alarm::with_subject(AlarmCode::ReadinessCheck, COLLATIONS_SUBJECT, text.clone())
        });
        MemberReport {
            sequence: ReportSequence { run: inner.run, number: inner.reports },
            emptied: inner.record.emptied.clone(),
            guard: inner.postmaster.guard.clone(),
            ended: inner.record.ended,
            promised: inner.record.promised,
            crashed: inner.epoch_memory.crashed,
            data: self.reported_data(inner),
            condition: inner.condition(participates),
            fencing: inner.postmaster.fencing,
            problems: inner.problems.values().cloned().collect(),
            problem_causes: inner
                .problems
                .iter()
                .map(|(topic, text)| problem_topic::cause(topic, text))
                .collect(),
            alarms: inner
                .alarms
                .values()
                .chain(&collations)
                .map(|a| a.for_level(level).or_caused_by(CauseKind::Other))
                .collect(),
            notices: inner.notices.iter().map(|n| n.for_level(level)).collect(),
            disks: inner.disks,
            aside: inner.aside.clone(),
            life: inner.record.life,
            copied_for: inner.record.copied_for,
            reloaded: inner.epoch_memory.reloaded.clone(),
            restored: inner.restored(),
            upgrade: inner.epoch_memory.upgrade.clone(),
            known_members: match inner.record.generation > Generation::FIRST {
                true => inner.record.known_members.clone(),
                false => Vec::new(),
            },
            old_data: inner.record.old_data.filter(|_| inner.epoch_memory.old_data_found),
            about: NodeInfo {
                hanode: quorate_types::version::get().to_owned(),
                postgresql: self.database.version(),
                postgresql_vendor: self.database.vendor(),
                wall: self.clock.wall(),
                level: FeatureLevel::KNOWN,
                zone: self.options.zone.clone(),
            },
            settings: SettingsReport {
                initdb: inner.initdb_support.clone(),
                catalog_digest: inner.postmaster.catalog_digest,
                ..inner.postmaster.settings.clone()
            },
            slots: inner.postmaster.slots.clone(),
            has_unlisted_slots: inner.postmaster.has_unlisted(&server.client_slots),
            oldest: server.oldest,
            load: server.load,
            connectivity: Connectivity {
                agent_refused: inner.primary_probe.is_refused(),
                blocked: inner.blocked_replication(level),
                unacknowledged_ms: self
                    .state()
                    .map(|state| inner.postmaster.ack_timer.stalled(&state))
                    .unwrap_or_default(),
            },
            abandoned_copy: inner.record.abandoned_copy.clone(),
            declined: inner.epoch_memory.declined.clone(),
            unlogged_tables: inner.postmaster.unlogged_tables.clone(),
            keeps_unlogged: inner.postmaster.keeps_unlogged,
            unlogged_epoch: inner.epoch_memory.unlogged_epoch,
            last_commit: inner.epoch_memory.last_commit,
            uncopied: inner.epoch_memory.uncopied,
            source: inner.source.clone(),
            upgrade_losses: inner.postmaster.upgrade_losses.clone(),
            archived: self.database.archived(),
            backups,
            inspections: inner.inspections,
            early_seal: inner.early_seal().filter(|_| participates).cloned(),
            continuity: inner.continuity(),
            wal_time: (inner.postmaster.wal_time)
                .filter(|_| matches!(inner.process, ProcessState::Sealed { .. })),
            replay: inner.replay_status(),
            service,
        }
    }
}

impl MemberRuntime {
    /// Returns the state of the member's data directory. A directory that is being created or
    /// replaced does not count as valid data yet.
    fn own_data(&self) -> DataDirState {
        match (self.record.data, &self.data) {
            (DataMark::Intact | DataMark::Copied { .. } | DataMark::Foreign, data) => data.clone(),
            (DataMark::Initialising, DataDirState::Empty) => DataDirState::Empty,
            (DataMark::Initialising | DataMark::Replacing, _) => DataDirState::Incomplete,
        }
    }

    fn continuity(&self) -> DataContinuity {
        let has_caught_up = self.epoch_memory.has_caught_up || self.primary_epoch().is_some();
        match (self.record.data, has_caught_up) {
            (DataMark::Intact, true) => DataContinuity::Continuous,
            (DataMark::Intact, false) => DataContinuity::Restarted,
            _ => DataContinuity::Incomplete,
        }
    }

    /// Returns the status of data that was restored from a backup and is to replace the member's
    /// data directory.
    fn restored(&self) -> Option<RestoredData> {
        let known = self.epoch_memory.restored.as_ref();
        let Some(own) = self.record.restore_status() else { return known.cloned() };
        // A failure is known only to this run of the agent.
        let failed = |k: &&RestoredData| k.operation == own.operation && !k.problem.is_empty();
        Some(known.filter(failed).cloned().unwrap_or(own))
    }

    /// Returns the seal of a standby that is still replaying, if its data counts in quorums.
    pub fn early_seal(&self) -> Option<&SealedState> {
        self.postmaster.early_seal.as_ref().filter(|sealed| {
            matches!(self.process, ProcessState::Sealed { position: None, .. })
                && sealed.promised == self.record.promised
                && self.record.data == DataMark::Intact
        })
    }

    /// Returns the member's condition for its status report. A member that has promised the primary
    /// not to help replace it (failsafe) withholds its end of WAL, which the leader needs to choose
    /// a new primary.
    fn condition(&self, participates: bool) -> MemberCondition {
        if let Some(busy) = &self.busy {
            return busy.clone();
        }
        match &self.process {
            ProcessState::Down => MemberCondition::Down,
            ProcessState::Exiting => MemberCondition::Unknown,
            ProcessState::Sealed { position: Some(position), .. } => {
                MemberCondition::Standby(StandbyView {
                    streaming: None,
                    replay: position.lsn,
                    flushed: position.lsn,
                    wal_epoch: position.wal_epoch,
                    held: self.record.held,
                    sealed: participates.then(|| position.clone()),
                    counts: self.record.data == DataMark::Intact,
                    primary_end: self.epoch_memory.primary_end,
                    upstream: None,
                    gone: None,
                })
            }
            ProcessState::Sealed { position: None, .. } => MemberCondition::Starting,
            ProcessState::Following { epoch, address } => {
                let (replay, flushed, streaming) = match self.postmaster.status {
                    Some(ServerStatus::Standby { replay, flushed, streaming, .. }) => {
                        (replay, flushed, streaming)
                    }
                    Some(ServerStatus::Locked { wal_end }) => (wal_end, wal_end, None),
                    Some(ServerStatus::Starting) => return MemberCondition::Starting,
                    _ => return MemberCondition::Unknown,
                };
                let streaming = streaming.filter(|t| t.epoch() == *epoch).map(|_| *epoch);
                MemberCondition::Standby(StandbyView {
                    streaming,
                    replay,
                    flushed,
                    wal_epoch: streaming.unwrap_or_default(),
                    held: self.record.held,
                    sealed: None,
                    counts: self.record.data == DataMark::Intact,
                    primary_end: self.epoch_memory.primary_end,
                    upstream: self.upstream_at(address).cloned(),
                    gone: Some(*epoch)
                        .filter(|e| self.primary_probe.is_gone(*e, streaming.is_some())),
                })
            }
            ProcessState::Primary { epoch, confirmed, .. } => {
                let (flushed, standbys) = match &self.postmaster.status {
                    Some(ServerStatus::Primary { flushed, standbys, .. }) => {
                        (Some(*flushed), standbys.clone())
                    }
                    _ => (None, BTreeMap::new()),
                };
                let progress = match &self.postmaster.lineage {
                    Some(lineage) => PromotionProgress::Promoted { lineage: lineage.clone() },
                    None => PromotionProgress::Accepted,
                };
                MemberCondition::Primary(PrimaryView {
                    epoch: *epoch,
                    progress,
                    flushed,
                    standbys,
                    confirmed: confirmed.clone(),
                    failsafe: self.postmaster.in_failsafe,
                    commits: Default::default(),
                })
            }
        }
    }

    /// Returns the name of the cascading upstream standby if `address` is its address, or `None`
    /// otherwise, as for the primary's address.
    pub fn upstream_at(&self, address: &str) -> Option<&MemberName> {
        self.upstream.upstream().filter(|u| u.address == address).map(|u| &u.member)
    }

    /// Checks whether the member streams from a standby. The primary may have WAL that the standby
    /// lacks.
    pub fn is_cascaded(&self) -> bool {
        match &self.process {
            ProcessState::Following { address, .. } => self.upstream_at(address).is_some(),
            _ => false,
        }
    }

    /// Returns the epoch for which this member is primary or is being promoted.
    pub fn primary_epoch(&self) -> Option<Epoch> {
        match &self.process {
            ProcessState::Primary { epoch, .. } => Some(*epoch),
            _ => None,
        }
    }

    /// Returns the lease of the epoch for which this member is primary or is being promoted, even
    /// if it has expired.
    pub fn running_lease(&self) -> Option<HolderLease> {
        self.postmaster.lease.filter(|lease| self.primary_epoch() == Some(lease.epoch))
    }

    /// Records that PostgreSQL must exit, or has exited on its own (`by_itself`). If it is the
    /// primary, its lease is no longer renewed.
    pub fn begin_exit(&mut self, by_itself: bool, now: BootTime) {
        if let Some(epoch) = self.primary_epoch() {
            self.postmaster.ending = Some((epoch, by_itself));
            self.epoch_memory.role_ended = Some(final_role(epoch, self.postmaster.lease, now));
        }
        self.postmaster.claim = None;
        self.process = ProcessState::Exiting;
    }

    /// Resets the agent's in-memory state about a PostgreSQL server after all its processes are
    /// proven to have exited.
    pub fn finish_exit(&mut self) {
        if let Some((_, by_itself)) = std::mem::take(&mut self.postmaster).ending {
            self.epoch_memory.crashed = by_itself;
        }
        // The next server runs the installed binaries. With a stale alarm it would be restarted
        // again.
        self.alarms.retain(|(code, _), _| *code != AlarmCode::BinariesReplaced);
        self.problems.retain(|topic, _| !POSTMASTER_PROBLEM_KEYS.contains(topic));
        self.process = ProcessState::Down;
    }
}
