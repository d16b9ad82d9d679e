//! Simulated member without PostgreSQL, which reaches its desired state instantly and reports it.

use quorate_agent_rpc::wire::LeaseClaim;
use quorate_domain::member::desired::{DesiredState, PrimaryDuty, StandbyDuty, desired};
use quorate_domain::protocol::lineage::Lineage;
use quorate_domain::state::feature_level::FeatureLevel;
use quorate_domain::state::observation::{
    ConfirmedSync, DataDirState, MemberCondition, MemberReport, NodeInfo, PrimaryView,
    PromotionProgress, ReportSequence, SealedState, StandbyProgress, StandbyView,
};
use quorate_domain::{ClusterState, fixture};
use quorate_types::{ClusterName, Epoch, GuardId, Lsn, MemberName, SystemId};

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

#[derive(Debug)]
pub struct SimulatedMember {
    pub cluster: ClusterName,
    pub name: MemberName,
    /// Cluster index, member index and the number of times that its processes have exited.
    id: (usize, usize, u8),
    desired: DesiredState,
    has_data: bool,
    promised: Epoch,
    ended: Epoch,
    held: Epoch,
    /// End of the member's WAL.
    wal_end: (Epoch, Lsn),
    lineage: Lineage,
    emptied: Vec<GuardId>,
    /// Accepted epoch, and whether its lease was acknowledged.
    accepted: Option<(Epoch, bool)>,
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
            reports: 0,
        }
    }

    fn guard(&self) -> GuardId {
        let (n, m, incarnation) = self.id;
        let number = ((n as u128) << 16) | ((m as u128) << 8) | u128::from(incarnation);
        GuardId::from_bytes(number.to_be_bytes())
    }

    /// Moves to the state that `state` requires of this member.
    pub fn apply_state(&mut self, state: &ClusterState) {
        self.desired = desired(state, &self.name);
        let own_guard = self.guard();
        let accepted = match &self.desired {
            DesiredState::Primary(duty) if duty.guard == own_guard => Some(duty.epoch),
            _ => None,
        };
        if let Some((epoch, _)) = self.accepted.filter(|(epoch, _)| Some(*epoch) != accepted) {
            (self.ended, self.held, self.accepted) = (epoch, epoch, None);
            self.emptied = vec![own_guard];
            self.id.2 += 1;
        }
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
            DesiredState::Primary(duty) if accepted.is_some() && self.accepted.is_none() => {
                self.accepted = Some((duty.epoch, false));
            }
            _ => {}
        }
    }

    /// Returns the lease that the member wants renewed.
    pub fn claim(&self) -> Option<LeaseClaim> {
        let (epoch, _) = self.accepted?;
        let (cluster, member) = (self.cluster.clone(), self.name.clone());
        Some(LeaseClaim { cluster, member, guard: self.guard(), epoch })
    }

    /// Records an acknowledged lease. Returns `true` for the first of the epoch, which promotes the
    /// member.
    pub fn on_lease_acknowledged(&mut self, lease_epoch: Epoch) -> bool {
        match &mut self.accepted {
            Some((epoch, leased)) if *epoch == lease_epoch && !*leased => {
                *leased = true;
                self.lineage = self.lineage.with(lease_epoch, self.wal_end.1);
                self.wal_end = lineage_wal_end(&self.lineage);
                true
            }
            _ => false,
        }
    }

    /// Returns the member's status report. `others` are its streaming standbys if it is the
    /// primary.
    pub fn report(&mut self, others: impl Iterator<Item = MemberName>) -> MemberReport {
        self.reports += 1;
        let condition = match &self.desired {
            DesiredState::Sealed { .. } if self.has_data => self.standby(None),
            DesiredState::Follow(StandbyDuty { epoch, .. }) => self.standby(Some(*epoch)),
            DesiredState::Primary(duty) if self.accepted.is_some() => self.primary(duty, others),
            _ => MemberCondition::Down,
        };
        let data = match self.has_data {
            true => DataDirState::Present {
                system_id: SystemId(7_000_000_000_000_000_000 + self.id.0 as u64),
            },
            false => DataDirState::Empty,
        };
        MemberReport {
            guard: (condition != MemberCondition::Down).then(|| self.guard()),
            sequence: ReportSequence { run: 1, number: self.reports },
            ended: self.ended,
            emptied: self.emptied.clone(),
            promised: self.promised,
            data,
            about: NodeInfo {
                hanode: env!("CARGO_PKG_VERSION").to_owned(),
                postgresql: "15.0".to_owned(),
                level: FeatureLevel::KNOWN,
                ..NodeInfo::default()
            },
            ..fixture::report(NAMES[0], condition)
        }
    }

    fn standby(&self, streaming: Option<Epoch>) -> MemberCondition {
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
            system_id: None,
        };
        MemberCondition::Standby(StandbyView {
            streaming,
            replay: lsn,
            flushed: lsn,
            wal_epoch,
            held: self.held,
            sealed: streaming.is_none().then_some(sealed),
            counts: true,
            primary_end: streaming.map(|epoch| (epoch, lsn)),
            upstream: None,
            gone: None,
        })
    }

    fn primary(
        &self,
        duty: &PrimaryDuty,
        others: impl Iterator<Item = MemberName>,
    ) -> MemberCondition {
        let promoted = self.accepted.is_some_and(|(_, leased)| leased);
        let lsn = self.wal_end.1;
        let streams = StandbyProgress { streaming: true, flushed: lsn, replayed: lsn };
        MemberCondition::Primary(PrimaryView {
            epoch: duty.epoch,
            progress: match promoted {
                true => PromotionProgress::Promoted { lineage: self.lineage.clone() },
                false => PromotionProgress::Accepted,
            },
            flushed: lsn,
            standbys: others.map(|name| (name, streams.clone())).collect(),
            confirmed: promoted
                .then(|| ConfirmedSync { syncs: duty.syncs.clone(), postmaster_start_us: 1 }),
            failsafe: false,
        })
    }
}

/// Returns the end of the WAL of `lineage`.
fn lineage_wal_end(lineage: &Lineage) -> (Epoch, Lsn) {
    lineage
        .last()
        .map_or_else(Default::default, |last| (last.epoch, Lsn(last.start.0 + WAL_BYTES_PER_EPOCH)))
}
