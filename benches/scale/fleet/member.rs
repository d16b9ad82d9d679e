//! Simulated member without PostgreSQL, which reaches its desired state instantly and reports it.

use quorate_agent_rpc::wire::LeaseClaim;
use quorate_domain::member::desired::{DesiredState, PrimaryDuty, desired};
use quorate_domain::member::failsafe_episode::FailsafeEpisode;
use quorate_domain::protocol::failsafe::{PromiseQuorum, extendable_tenure, next_request_time};
use quorate_domain::protocol::lease::{HolderLease, LeaseTiming};
use quorate_domain::protocol::lineage::Lineage;
use quorate_domain::state::TenureStage;
use quorate_domain::state::alarm::{Alarm, AlarmCode, NOTICES_MAX, Notice, NoticeCode};
use quorate_domain::state::feature_level::FeatureLevel;
use quorate_domain::state::observation::{
    ConfirmedSync, DataDirState, MemberCondition, MemberReport, NodeInfo, PrimaryView,
    PromotionProgress, ReportSequence, SealedState, StandbyProgress, StandbyView,
};
use quorate_domain::{ClusterState, fixture};
use quorate_host::clock::{BootClock, Clock};
use quorate_types::{BootTime, ClusterName, Epoch, GuardId, Lsn, MemberName, SystemId};

/// Member names within each cluster.
pub const NAMES: [&str; 3] = ["a", "b", "c"];
/// Bytes of WAL written in each epoch.
const WAL_BYTES_PER_EPOCH: u64 = 100;

pub fn cluster_name(n: usize) -> ClusterName {
    ClusterName::new(format!("c{n:05}")).expect("a valid name")
}

pub fn member_name(m: usize) -> MemberName {
    MemberName::new(NAMES[m]).expect("a valid name")
}

/// What a member sees of the other members of its cluster.
pub struct PeerView {
    /// The standbys that stream from it, if it is the primary.
    pub standbys: Vec<MemberName>,
    /// Whether it streams from the primary, if it is a standby.
    pub streams: bool,
    /// Whether its probes find the primary's host down.
    pub is_primary_gone: bool,
}

#[derive(Debug)]
pub struct SimulatedMember {
    pub cluster: ClusterName,
    pub name: MemberName,
    /// Cluster index, member index and the number of times that its processes have exited.
    id: (usize, usize, u32),
    desired: DesiredState,
    has_data: bool,
    promised: Epoch,
    ended: Epoch,
    held: Epoch,
    /// End of the member's WAL.
    wal_end: (Epoch, Lsn),
    lineage: Lineage,
    emptied: Vec<GuardId>,
    /// The epoch whose grant the member has accepted.
    accepted: Option<Epoch>,
    /// The lease of that epoch. The member is promoted once it has one.
    lease: Option<HolderLease>,
    /// The members whose promises can extend the lease, and how many of them are needed.
    promise_quorum: Option<(Vec<MemberName>, usize)>,
    in_failsafe: bool,
    episode: FailsafeEpisode,
    notices: Vec<Notice>,
    reports: u64,
}

impl SimulatedMember {
    /// Creates member `m` of cluster `n`, without data.
    pub fn new(n: usize, m: usize) -> Self {
        Self {
            cluster: cluster_name(n),
            name: member_name(m),
            id: (n, m, 0),
            desired: DesiredState::Register,
            has_data: false,
            promised: Epoch(0),
            ended: Epoch(0),
            held: Epoch(0),
            wal_end: (Epoch(0), Lsn(0)),
            lineage: Lineage::default(),
            emptied: Vec::new(),
            accepted: None,
            lease: None,
            promise_quorum: None,
            in_failsafe: false,
            episode: FailsafeEpisode::default(),
            notices: Vec::new(),
            reports: 0,
        }
    }

    fn guard(&self) -> GuardId {
        let (n, m, incarnation) = self.id;
        let number = ((n as u128) << 40) | ((m as u128) << 32) | u128::from(incarnation);
        GuardId::from_bytes(number.to_be_bytes())
    }

    pub fn system_id(&self) -> Option<SystemId> {
        self.has_data.then_some(SystemId(7_000_000_000_000_000_000 + self.id.0 as u64))
    }

    pub fn lease(&self) -> Option<HolderLease> {
        self.lease
    }

    /// Checks whether the member's last known state lists it.
    pub fn is_listed(&self) -> bool {
        self.desired != DesiredState::Register
    }

    /// Returns the epoch in which the member accepts writes.
    pub fn writable_epoch(&self) -> Option<Epoch> {
        let DesiredState::Primary(duty) = &self.desired else { return None };
        let is_active = matches!(duty.stage, TenureStage::Active { .. });
        (is_active && self.lease.is_some()).then_some(duty.epoch)
    }

    /// Checks whether the member is a primary whose other members are all synchronous standbys.
    pub fn has_all_synchronous(&self) -> bool {
        let DesiredState::Primary(duty) = &self.desired else { return false };
        matches!(&duty.syncs[..], [sync] if sync.w > 0 && sync.members.len() == NAMES.len() - 1)
    }

    /// Returns the epoch that the member follows as a standby.
    pub fn followed_epoch(&self) -> Option<Epoch> {
        match &self.desired {
            DesiredState::Follow(duty) => Some(duty.epoch),
            _ => None,
        }
    }

    /// Moves to the state that `state` requires of this member.
    pub fn apply_state(&mut self, state: &ClusterState) {
        self.desired = desired(state, &self.name);
        let granted = match &self.desired {
            DesiredState::Primary(duty) if duty.guard == self.guard() => Some(duty.epoch),
            _ => None,
        };
        if self.accepted.is_some() && self.accepted != granted {
            self.stop();
        } else {
            self.accepted = granted;
        }
        self.promise_quorum = self.accepted.and_then(|epoch| {
            let tenure = extendable_tenure(state, &self.name, epoch, &self.guard())?;
            let quorum = PromiseQuorum::for_round(state, tenure)?;
            Some((quorum.members.iter().cloned().collect(), quorum.needed))
        });
        match &self.desired {
            DesiredState::Bootstrap => {
                (self.has_data, self.ended, self.held) = (true, Epoch(1), Epoch(1));
                (self.wal_end, self.lineage) =
                    ((Epoch(1), Lsn(WAL_BYTES_PER_EPOCH)), Lineage::root(Epoch(1)));
            }
            DesiredState::Sealed { promise } if self.has_data => {
                self.promised = self.promised.max(*promise);
            }
            DesiredState::Follow(duty) => {
                self.has_data = true;
                self.lineage.clone_from(&duty.lineage);
                self.wal_end = lineage_wal_end(&duty.lineage);
            }
            _ => {}
        }
    }

    /// Stops the member's processes, which ends its epoch if it has one.
    pub fn stop(&mut self) {
        if let Some(epoch) = self.accepted.take() {
            (self.ended, self.held, self.lease) = (epoch, epoch, None);
        }
        self.in_failsafe = false;
        if self.episode.end() {
            self.add_notice(NoticeCode::FailsafeEnded);
        }
        self.emptied = vec![self.guard()];
        self.id.2 += 1;
    }

    /// Stops the member and discards what its agent knew of the cluster.
    pub fn power_off(&mut self) {
        self.stop();
        self.desired = DesiredState::Register;
        self.notices.clear();
    }

    /// Checks whether enough of `peers` would give a failsafe promise.
    pub fn gets_promises(&self, peers: &[Self]) -> bool {
        let Some((lease, (asked, needed))) = self.lease.zip(self.promise_quorum.as_ref()) else {
            return false;
        };
        let promises =
            |peer: &&Self| asked.contains(&peer.name) && peer.followed_epoch() == Some(lease.epoch);
        peers.iter().filter(promises).count() >= *needed
    }

    pub fn is_in_failsafe(&self) -> bool {
        self.in_failsafe
    }

    pub fn next_failsafe_round(&self) -> Option<BootTime> {
        Some(next_request_time(&self.lease?, self.in_failsafe, &LeaseTiming::default()))
    }

    /// Extends the lease through the standbys. Returns whether the member's report changes.
    pub fn run_failsafe_round(&mut self, clusters: u32, now: BootTime) -> bool {
        self.extend_lease(now);
        self.in_failsafe = true;
        let announces = self.episode.record_round(clusters, now);
        announces.then(|| self.add_notice(NoticeCode::FailsafeBegan)).is_some()
    }

    /// Records an answered renewal. Returns whether the member's report changes.
    pub fn leave_failsafe(&mut self, clusters: u32, now: BootTime) -> bool {
        self.in_failsafe = false;
        let ends = self.episode.record_renewed(clusters, now);
        ends.then(|| self.add_notice(NoticeCode::FailsafeEnded)).is_some()
    }

    fn add_notice(&mut self, code: NoticeCode) {
        let number = self.notices.last().map_or(1, |last| last.number + 1);
        self.notices.push(Notice { number, code, text: code.name().to_owned() });
        self.notices.drain(..self.notices.len().saturating_sub(NOTICES_MAX));
    }

    /// Returns the lease that the member wants renewed.
    pub fn claim(&self) -> Option<LeaseClaim> {
        let epoch = self.accepted?;
        let (cluster, member) = (self.cluster.clone(), self.name.clone());
        Some(LeaseClaim { cluster, member, guard: self.guard(), epoch })
    }

    /// Checks whether the member has accepted the grant of `epoch` and not stopped since.
    pub fn holds(&self, epoch: Epoch) -> bool {
        self.accepted == Some(epoch)
    }

    /// Records the acknowledgment of a renewal that was sent at `sent`. The first of an epoch
    /// promotes the member.
    pub fn extend_lease(&mut self, sent: BootTime) {
        let Some(epoch) = self.accepted else { return };
        if self.lease.is_none() {
            self.lineage = self.lineage.with(epoch, self.wal_end.1);
            self.wal_end = lineage_wal_end(&self.lineage);
        }
        let lease = HolderLease::from_renewal(epoch, sent, &LeaseTiming::default());
        self.lease = Some(self.lease.map_or(lease, |older| older.extend(lease)));
    }

    /// Returns the member's next status report in this `run` of its agent.
    pub fn report(&mut self, run: u64, peers: PeerView) -> MemberReport {
        self.reports += 1;
        let condition = match &self.desired {
            DesiredState::Sealed { .. } if self.has_data => self.standby(None, &peers),
            DesiredState::Follow(duty) => self.standby(Some(duty.epoch), &peers),
            DesiredState::Primary(duty) if self.accepted.is_some() => self.primary(duty, peers),
            _ => MemberCondition::Down,
        };
        let alarm = || Alarm::new(AlarmCode::Failsafe, "no controller is renewing the lease");
        let present = |system_id| DataDirState::Present { system_id };
        MemberReport {
            guard: (condition != MemberCondition::Down).then(|| self.guard()),
            sequence: ReportSequence { run, number: self.reports },
            ended: self.ended,
            emptied: self.emptied.clone(),
            promised: self.promised,
            data: self.system_id().map_or(DataDirState::Empty, present),
            alarms: self.episode.is_announced().then(alarm).into_iter().collect(),
            notices: self.notices.clone(),
            settings: super::catalog::settings_report(),
            about: NodeInfo {
                hanode: env!("CARGO_PKG_VERSION").to_owned(),
                postgresql: "15.0".to_owned(),
                postgresql_vendor: String::new(),
                wall: BootClock.wall(),
                level: FeatureLevel::KNOWN,
                zone: None,
            },
            ..fixture::report(NAMES[0], condition)
        }
    }

    fn standby(&self, followed: Option<Epoch>, peers: &PeerView) -> MemberCondition {
        let (wal_epoch, lsn) = self.wal_end;
        let sealed = SealedState {
            member: self.name.clone(),
            guard: self.guard(),
            promised: self.promised,
            wal_epoch,
            lsn,
            held: self.held,
            lineage: self.lineage.clone(),
            no_room: false,
            replaying: false,
            system_id: None,
        };
        MemberCondition::Standby(StandbyView {
            streaming: followed.filter(|_| peers.streams),
            replay: lsn,
            flushed: lsn,
            wal_epoch,
            held: self.held,
            sealed: followed.is_none().then_some(sealed),
            counts: true,
            primary_end: followed.map(|epoch| (epoch, lsn)),
            upstream: None,
            gone: followed.filter(|_| peers.is_primary_gone),
        })
    }

    fn primary(&self, duty: &PrimaryDuty, peers: PeerView) -> MemberCondition {
        let promoted = self.lease.is_some();
        let lsn = self.wal_end.1;
        let streams = StandbyProgress { streaming: true, flushed: lsn, replayed: lsn };
        MemberCondition::Primary(PrimaryView {
            epoch: duty.epoch,
            progress: match promoted {
                true => PromotionProgress::Promoted { lineage: self.lineage.clone() },
                false => PromotionProgress::Accepted,
            },
            flushed: Some(lsn),
            standbys: peers.standbys.into_iter().map(|name| (name, streams.clone())).collect(),
            confirmed: promoted
                .then(|| ConfirmedSync { syncs: duty.syncs.clone(), postmaster_start_us: 1 }),
            failsafe: self.episode.is_announced(),
            commits: Default::default(),
        })
    }
}

/// Returns the end of the WAL of `lineage`.
fn lineage_wal_end(lineage: &Lineage) -> (Epoch, Lsn) {
    lineage
        .last()
        .map_or_else(Default::default, |last| (last.epoch, Lsn(last.start.0 + WAL_BYTES_PER_EPOCH)))
}
