//! Simulated member without PostgreSQL, which reaches its desired state instantly and reports it.

use quorate_agent_rpc::wire::Claim;
use quorate_domain::desired::{Desired, FollowDuty, PrimaryDuty, desired};
use quorate_domain::level::Level;
use quorate_domain::lineage::Lineage;
use quorate_domain::observation::{
    About, Condition, Confirmed, Data, PrimaryView, Progress, Report, Sealed, Sequence,
    StandbyProgress, StandbyView,
};
use quorate_domain::{ClusterState, fixture};
use quorate_types::{ClusterName, Epoch, GuardId, Lsn, MemberName, SystemId};

/// Member names within each cluster.
pub const NAMES: [&str; 3] = ["a", "b", "c"];
/// Bytes of WAL written in each epoch.
const WRITTEN: u64 = 100;

pub fn cluster_name(n: usize) -> ClusterName {
    ClusterName::new(format!("c{n:05}")).expect("a name")
}

pub fn member_name(m: usize) -> MemberName {
    MemberName::new(NAMES[m]).expect("a name")
}

#[derive(Debug)]
pub struct Member {
    pub cluster: ClusterName,
    pub name: MemberName,
    /// Cluster index, member index and the number of times that its processes have exited.
    id: (usize, usize, u8),
    wanted: Desired,
    has_data: bool,
    promised: Epoch,
    ended: Epoch,
    held: Epoch,
    /// End of the member's WAL.
    end: (Epoch, Lsn),
    lineage: Lineage,
    emptied: Vec<GuardId>,
    /// Accepted epoch, and whether its lease was acknowledged.
    leads: Option<(Epoch, bool)>,
    reports: u64,
}

impl Member {
    /// Creates member `m` of cluster `n`, without data.
    pub fn new(n: usize, m: usize) -> Self {
        Self {
            cluster: cluster_name(n),
            name: member_name(m),
            id: (n, m, 0),
            wanted: Desired::Register,
            has_data: false,
            promised: Epoch(0),
            ended: Epoch(0),
            held: Epoch(0),
            end: (Epoch(0), Lsn(0)),
            lineage: Lineage::default(),
            emptied: Vec::new(),
            leads: None,
            reports: 0,
        }
    }

    fn guard(&self) -> GuardId {
        let (n, m, life) = self.id;
        let number = ((n as u128) << 16) | ((m as u128) << 8) | u128::from(life);
        GuardId::from_bytes(number.to_be_bytes())
    }

    /// Moves to the state that `state` requires of this member.
    pub fn obey(&mut self, state: &ClusterState) {
        self.wanted = desired(state, &self.name);
        let own = self.guard();
        let accepted = match &self.wanted {
            Desired::Primary(duty) if duty.guard == own => Some(duty.epoch),
            _ => None,
        };
        if let Some((epoch, _)) = self.leads.filter(|(epoch, _)| Some(*epoch) != accepted) {
            (self.ended, self.held, self.leads) = (epoch, epoch, None);
            self.emptied = vec![own];
            self.id.2 += 1;
        }
        match &self.wanted {
            Desired::Bootstrap => {
                (self.has_data, self.ended, self.held) = (true, Epoch(1), Epoch(1));
                (self.end, self.lineage) = ((Epoch(1), Lsn(WRITTEN)), Lineage::root(Epoch(1)));
            }
            Desired::Sealed { promise } if self.has_data => {
                self.promised = self.promised.max(*promise);
            }
            Desired::Follow(duty) => {
                self.has_data = true;
                self.lineage.clone_from(&duty.lineage);
                self.end = end_of(&duty.lineage);
            }
            Desired::Primary(duty) if accepted.is_some() && self.leads.is_none() => {
                self.leads = Some((duty.epoch, false));
            }
            _ => {}
        }
    }

    /// Returns the lease that the member wants renewed.
    pub fn claim(&self) -> Option<Claim> {
        let (epoch, _) = self.leads?;
        let (cluster, member) = (self.cluster.clone(), self.name.clone());
        Some(Claim { cluster, member, guard: self.guard(), epoch })
    }

    /// Records an acknowledged lease. Returns `true` for the first of the epoch, which promotes the
    /// member.
    pub fn leased(&mut self, of: Epoch) -> bool {
        match &mut self.leads {
            Some((epoch, leased)) if *epoch == of && !*leased => {
                *leased = true;
                self.lineage = self.lineage.with(of, self.end.1);
                self.end = end_of(&self.lineage);
                true
            }
            _ => false,
        }
    }

    /// Returns the member's status report. `others` are its streaming standbys if it is the
    /// primary.
    pub fn report(&mut self, others: impl Iterator<Item = MemberName>) -> Report {
        self.reports += 1;
        let condition = match &self.wanted {
            Desired::Sealed { .. } if self.has_data => self.standby(None),
            Desired::Follow(FollowDuty { epoch, .. }) => self.standby(Some(*epoch)),
            Desired::Primary(duty) if self.leads.is_some() => self.primary(duty, others),
            _ => Condition::Down,
        };
        let data = match self.has_data {
            true => {
                Data::Present { system_id: SystemId(7_000_000_000_000_000_000 + self.id.0 as u64) }
            }
            false => Data::Empty,
        };
        Report {
            guard: (condition != Condition::Down).then(|| self.guard()),
            sequence: Sequence { run: 1, number: self.reports },
            ended: self.ended,
            emptied: self.emptied.clone(),
            promised: self.promised,
            data,
            about: About {
                hanode: env!("CARGO_PKG_VERSION").to_owned(),
                postgresql: "15.0".to_owned(),
                level: Level::KNOWN,
                ..About::default()
            },
            ..fixture::report(NAMES[0], condition)
        }
    }

    fn standby(&self, streaming: Option<Epoch>) -> Condition {
        let (wal_epoch, lsn) = self.end;
        let sealed = Sealed {
            member: self.name.clone(),
            guard: self.guard(),
            promised: self.promised,
            wal_epoch,
            lsn,
            held: self.held,
            lineage: self.lineage.clone(),
            no_room: false,
        };
        Condition::Standby(StandbyView {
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

    fn primary(&self, duty: &PrimaryDuty, others: impl Iterator<Item = MemberName>) -> Condition {
        let promoted = self.leads.is_some_and(|(_, leased)| leased);
        let at = self.end.1;
        let streams = StandbyProgress { streaming: true, flushed: at, replayed: at };
        Condition::Primary(PrimaryView {
            epoch: duty.epoch,
            progress: match promoted {
                true => Progress::Promoted { lineage: self.lineage.clone() },
                false => Progress::Accepted,
            },
            flushed: at,
            standbys: others.map(|name| (name, streams.clone())).collect(),
            confirmed: promoted
                .then(|| Confirmed { syncs: duty.syncs.clone(), postmaster_start_us: 1 }),
            failsafe: false,
        })
    }
}

/// Returns the end of the WAL of `lineage`.
fn end_of(lineage: &Lineage) -> (Epoch, Lsn) {
    lineage.last().map_or_else(Default::default, |last| (last.epoch, Lsn(last.start.0 + WRITTEN)))
}
