//! Interned Raft logs, each with the committed state that production's `apply` derives from it.
//!
//! A log is referred to by index, which keeps model states small. The logs form a tree: each is its
//! parent plus one entry.

use std::sync::{Mutex, OnceLock, RwLock};

use quorate_domain::apply::{RaftPosition, apply};
use quorate_domain::member::desired::{DesiredState, desired};
use quorate_domain::protocol::lease::LeaseTiming;
use quorate_domain::protocol::sync_config::SyncConfig;
use quorate_domain::state::command::{Change, Command, Grant, GrantBasis};
use quorate_domain::state::observation::SealedState;
use quorate_domain::state::{
    CloseReason, ClusterSpec, ClusterState, ControlState, SynchronousMode, Tags, invariants,
};
use quorate_types::lock::{MutexExt, RwLockExt};
use quorate_types::{ClusterName, Epoch, GuardId, Lsn, MemberName, NodeName, SystemId, WallMillis};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

/// Index of a Raft log.
pub type LogId = u16;

/// Placeholder for an agent that has not received any state.
pub const UNKNOWN: LogId = 0;
/// The initial Raft log.
pub const ROOT: LogId = 1;
/// Epoch that the initial log grants to the first member, in its first guard incarnation.
pub const FIRST_EPOCH: u8 = 2;

/// One entry of a Raft log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Entry {
    /// The term of the leader that appended it.
    pub term: u8,
    pub cmd: Cmd,
}

/// A Raft command. Each names the epoch that it expects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Cmd {
    /// The first entry of a leader.
    Noop,
    /// Closes an epoch.
    Close { epoch: u8, stopped: bool },
    /// Records the stop of a closed epoch.
    RecordStop { epoch: u8 },
    /// Grants the epoch after `epoch`. `expired_in` is the term of the ledger that shows the lease
    /// as expired, or 0 if the stop is proven.
    Grant { epoch: u8, member: u8, guard: u8, expired_in: u8 },
}

/// Current epoch and its holder, according to one Raft log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Tenure {
    /// The highest granted epoch.
    pub epoch: u8,
    /// Index of the member that holds the epoch.
    pub member: u8,
    /// Incarnation of the holder's guard.
    pub guard: u8,
    /// Whether the epoch is closed.
    pub closed: bool,
    /// Whether the holder's stop is recorded.
    pub stopped: bool,
}

/// A Raft log and the state derived from it.
#[derive(Debug)]
pub struct RaftLog {
    pub id: LogId,
    /// The log without its last entry.
    pub parent: LogId,
    /// Number of entries after the root.
    pub depth: u16,
    /// Last entry of the log.
    pub entry: Entry,
    /// State after applying the log.
    pub state: ControlState,
    pub tenure: Tenure,
    /// Desired state of each member.
    pub desired: Vec<DesiredState>,
    /// For each member, the shortest prefix of this log with the same desired state.
    pub views: Vec<LogId>,
    /// First violation of the production invariants, if any.
    pub violation: Option<String>,
    /// The logs with one entry more.
    children: RwLock<Vec<(Entry, LogId)>>,
}

/// All Raft logs of one exploration.
#[derive(Debug)]
pub struct RaftLogs {
    members: u8,
    // Read constantly, so it has no lock.
    all: Vec<OnceLock<RaftLog>>,
    next: Mutex<LogId>,
}

/// Maximum number of Raft logs per exploration.
const LOGS_MAX: LogId = 60_000;

/// Builds a production value from the fields that matter here. The others take their defaults.
pub fn from_json<T: DeserializeOwned>(value: Value) -> T {
    serde_json::from_value(value).expect("deserialize the JSON value")
}

/// Returns the name of the only cluster.
pub fn cluster() -> ClusterName {
    ClusterName::new("main").expect("a valid cluster name")
}

pub fn member_name(member: u8) -> MemberName {
    let letter = char::from(b'a' + member);
    MemberName::new(letter.to_string()).expect("a valid member name")
}

/// Returns the ID of one incarnation of a member's guard.
pub fn guard_id(member: u8, guard: u8) -> GuardId {
    GuardId::from_bytes([(member + 1) * 16 + guard; 16])
}

/// Returns seal evidence of a member that has all WAL. Data loss belongs to the data model.
pub fn evidence(state: &ClusterState, member: u8, guard: u8, promised: u64) -> SealedState {
    SealedState {
        no_room: false,
        replaying: false,
        system_id: None,
        member: member_name(member),
        guard: guard_id(member, guard),
        promised: Epoch(promised),
        wal_epoch: state.epoch,
        lsn: Lsn(1000),
        held: state.epoch,
        lineage: state.lineage.clone(),
    }
}

impl RaftLogs {
    /// Creates the logs of a cluster with `members` members, the first of which is granted
    /// [`FIRST_EPOCH`].
    pub fn new(members: u8, timing: LeaseTiming) -> Self {
        let all = (0..LOGS_MAX).map(|_| OnceLock::new()).collect();
        let logs = Self { members, all, next: Mutex::new(ROOT + 1) };
        let mut state = ControlState::default();
        let names: Vec<MemberName> = (0..members).map(member_name).collect();
        // The omitted settings do not affect leases.
        let spec: ClusterSpec = from_json(json!({
            "timing": timing,
            "bootstrap_members": names,
            "synchronous": SynchronousMode::Async,
            "write_quorum": 1,
            "crash_failovers_max": 100,
            "crash_window_ms": 1,
        }));
        let first = member_name(0);
        let system_id = SystemId(7);
        let mut changes = vec![Change::CreateCluster { spec }];
        changes.extend(names.iter().map(|name| Change::RegisterMember {
            member: name.clone(),
            node: NodeName::new(format!("node-{name}")).expect("a valid node name"),
            address: format!("{name}.example:5432"),
            agent_address: None,
            priority: 0,
            tags: Tags::default(),
            system_id: None,
        }));
        changes.push(Change::BeginBootstrap { member: first.clone() });
        changes.push(Change::FinishBootstrap { member: first, system_id, epoch: Epoch(1) });
        for change in changes {
            apply_change(&mut state, 1, change);
        }
        let grant = Cmd::Grant { epoch: FIRST_EPOCH - 1, member: 0, guard: 1, expired_in: 0 };
        let entry = Entry { term: 1, cmd: grant };
        logs.put(logs.derive(UNKNOWN, None, entry, state.clone()));
        let change = logs.change(&state, grant).expect("the grant yields a change");
        apply_change(&mut state, 1, change);
        logs.put(logs.derive(ROOT, None, entry, state));
        logs
    }

    fn put(&self, log: RaftLog) {
        let slot = self.all.get(usize::from(log.id)).expect("the Raft log table has a free slot");
        assert!(slot.set(log).is_ok(), "a Raft log ID was assigned twice");
    }

    pub fn get(&self, id: LogId) -> &RaftLog {
        self.all.get(usize::from(id)).and_then(OnceLock::get).expect("a known Raft log ID")
    }

    /// Returns the log that extends `id` by `entry`.
    pub fn append(&self, id: LogId, entry: Entry) -> LogId {
        let parent = self.get(id);
        let find_child = |children: &[(Entry, LogId)]| {
            children.iter().find(|(e, _)| *e == entry).map(|(_, id)| *id)
        };
        let children = parent.children.read_unpoisoned();
        if let Some(child) = find_child(&children) {
            return child;
        }
        drop(children);
        let mut children = parent.children.write_unpoisoned();
        // Another thread may have been faster.
        if let Some(child) = find_child(&children) {
            return child;
        }
        let mut state = parent.state.clone();
        if let Some(change) = self.change(&state, entry.cmd) {
            apply_change(&mut state, entry.term, change);
        }
        let child = {
            let mut next = self.next.lock_unpoisoned();
            *next += 1;
            *next - 1
        };
        self.put(self.derive(child, Some(parent), entry, state));
        children.push((entry, child));
        child
    }

    /// Returns the longest common prefix of two logs.
    pub fn common_prefix(&self, a: LogId, b: LogId) -> LogId {
        let (mut a, mut b) = (a, b);
        while a != b {
            let (la, lb) = (self.get(a), self.get(b));
            if la.depth >= lb.depth {
                a = la.parent;
            }
            if lb.depth >= la.depth {
                b = lb.parent;
            }
        }
        a
    }

    /// Checks whether one log is a prefix of the other.
    pub fn agree(&self, a: LogId, b: LogId) -> bool {
        let common = self.common_prefix(a, b);
        common == a || common == b
    }

    fn change(&self, state: &ControlState, cmd: Cmd) -> Option<Change> {
        let cluster_state = state.cluster(&cluster())?;
        Some(match cmd {
            Cmd::Noop => return None,
            Cmd::Close { epoch, stopped } => Change::Close {
                expect_epoch: Epoch(u64::from(epoch)),
                reason: if stopped { CloseReason::GivenUp } else { CloseReason::LeaseLost },
                stopped,
            },
            Cmd::RecordStop { epoch } => {
                Change::RecordStop { expect_epoch: Epoch(u64::from(epoch)) }
            }
            Cmd::Grant { epoch, member, guard, expired_in } => {
                let expect_epoch = Epoch(u64::from(epoch));
                Change::Grant(Grant {
                    expect_epoch,
                    expect_syncs: cluster_state.syncs.clone(),
                    member: member_name(member),
                    guard: guard_id(member, guard),
                    basis: match expired_in {
                        0 => GrantBasis::Stopped,
                        term => GrantBasis::Expired { term: u64::from(term) },
                    },
                    evidence: vec![evidence(cluster_state, member, guard, u64::from(epoch) + 1)],
                    sync: SyncConfig::asynchronous(expect_epoch.next(), cluster_state.next_sync),
                    accept_data_loss: None,
                    witnesses: Default::default(),
                    within_lag_of: None,
                    uncounted: Default::default(),
                })
            }
        })
    }

    fn derive(
        &self,
        id: LogId,
        parent: Option<&RaftLog>,
        entry: Entry,
        state: ControlState,
    ) -> RaftLog {
        let mut violations: Vec<String> =
            invariants::check(&state).iter().map(|v| v.to_string()).collect();
        if let Some(parent) = parent {
            let step = invariants::check_step(&parent.state, &state);
            violations.extend(step.iter().map(|v| v.to_string()));
            violations.extend(parent.violation.clone());
        }
        let desired: Vec<DesiredState> = match state.cluster(&cluster()) {
            Some(cluster_state) => {
                (0..self.members).map(|m| desired(cluster_state, &member_name(m))).collect()
            }
            None => Vec::new(),
        };
        let views = desired.iter().enumerate().map(|(member, wanted)| match parent {
            Some(parent) if parent.desired.get(member) == Some(wanted) => {
                parent.views.get(member).copied().unwrap_or(id)
            }
            _ => id,
        });
        RaftLog {
            id,
            parent: parent.map_or(id, |p| p.id),
            depth: parent.map_or(0, |p| p.depth + 1),
            entry,
            tenure: self.tenure(&state),
            views: views.collect(),
            desired,
            violation: violations.into_iter().next(),
            children: RwLock::default(),
            state,
        }
    }

    fn tenure(&self, state: &ControlState) -> Tenure {
        let tenure = state.cluster(&cluster()).and_then(|c| c.tenure.as_ref());
        let tenure = tenure.expect("the cluster has had a primary");
        let small = |epoch: Epoch| u8::try_from(epoch.0).expect("the epoch fits in a u8");
        let members = 0..self.members;
        let guards = 0..16;
        Tenure {
            epoch: small(tenure.epoch),
            member: members.clone().find(|m| member_name(*m) == tenure.member).unwrap_or(0),
            guard: guards
                .into_iter()
                .find(|g| members.clone().any(|m| guard_id(m, *g) == tenure.guard))
                .unwrap_or(0),
            closed: tenure.closed.is_some(),
            stopped: tenure.stopped,
        }
    }
}

fn apply_change(state: &mut ControlState, term: u8, change: Change) {
    let command = Command { cluster: cluster(), at: WallMillis(0), change };
    // A rejection is a normal result: the entry stays in the log and changes nothing.
    let _ = apply(state, RaftPosition { term: u64::from(term), index: 0 }, &command);
}
