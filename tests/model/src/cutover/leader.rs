//! The control plane of the cutover model: turns requests into production's commands.

use std::collections::BTreeMap;

use quorate_domain::ClusterState;
use quorate_domain::fixture::{self, Bench, TestLeader};
use quorate_domain::member::data_identity::DurableLsn;
use quorate_domain::protocol::candidate::{self, GrantProof};
use quorate_domain::state::command::Change;
use quorate_domain::state::feature_level::FeatureLevel;
use quorate_domain::state::observation::{MemberReport, SealedState};
use quorate_domain::state::source::{
    CUTOVER_TIMEOUT_MS, FollowerWal, SourceChange, SourceConfig, SourceNote, SourceReport,
    SourceServerState, SourceStage, SourceStep,
};
use quorate_domain::state::{CloseReason, OperationOutcome, SynchronousMode};
use quorate_types::WallMillis;

use super::source::{Role, Server};
use super::wal::Wal;
use crate::search::{Id, Table, Violation, applied};

pub const MEMBERS: [&str; 2] = ["a", "b"];
pub const ADDRESSES: [&str; 2] = ["first:5432", "second:5432"];

/// The WAL of each member that the leader hears from.
pub type Members = [Option<Wal>; 2];

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Request {
    /// Whatever the planner proposes for a following cluster, if these servers answer.
    Plan(Members, [Option<Server>; 2]),
    ForcePromote(Members),
    Hold {
        after: Option<DurableLsn>,
    },
    ConfirmFenced {
        round: u64,
        stated_end: Option<DurableLsn>,
    },
    Abort,
    Demote,
    AbortDemotion,
    FailRestart,
    TakePermit(usize),
    ReturnPermit(usize),
    Release(Members, Option<DurableLsn>),
    Close {
        stopped: bool,
    },
    Grant(Members),
    RecordPromotion(Wal),
    Activate,
}

/// Numbers the control states, and computes each transition once.
pub struct Leader {
    states: Table<Bench>,
    transitions: BTreeMap<(Id, Request), Option<Result<Id, Violation>>>,
}

fn source_change(expect_round: u64, step: SourceStep) -> Change {
    Change::Source(Box::new(SourceChange { expect_round, step, by: String::new() }))
}

pub fn round(state: &ClusterState) -> u64 {
    state.source.as_ref().map_or(0, |source| source.round)
}

impl Leader {
    /// State 0 follows the first server, which has `wal`.
    pub fn new(servers: usize, wal: Wal) -> Self {
        let mut bench = Bench::registered("a b", SynchronousMode::Quorum, 1);
        (bench.control.level, bench.wall) = (FeatureLevel::FOURTH, WallMillis(0));
        let addresses = ADDRESSES[..servers].iter().map(ToString::to_string).collect();
        let config =
            SourceConfig { addresses, user: "follower".to_owned(), ..SourceConfig::default() };
        let system_id = fixture::SYSTEM;
        bench.ok(source_change(
            0,
            SourceStep::Configure { config, system_id, take_over: [].into(), life: 0 },
        ));
        bench.ok(source_change(
            round(bench.state()),
            SourceStep::Track { address: ADDRESSES[0].to_owned(), lineage: wal.lineage() },
        ));
        let mut states = Table::new();
        states.id(bench);
        Self { states, transitions: BTreeMap::new() }
    }

    pub fn state(&self, id: Id) -> &ClusterState {
        self.states.get(id).state()
    }

    /// Returns the next state, or `None` if the request is refused.
    pub fn handle(&mut self, id: Id, request: Request) -> Option<Result<Id, Violation>> {
        *self.transitions.entry((id, request)).or_insert_with(|| {
            let bench = self.states.get(id);
            let (result, at, wall) =
                (applied(&bench.control, change(bench, request)?)?, bench.at, bench.wall);
            Some(result.map(|control| self.states.id(Bench { control, at, wall })))
        })
    }
}

fn named(members: Members) -> impl Iterator<Item = (&'static str, Wal)> {
    MEMBERS.into_iter().zip(members).filter_map(|(name, wal)| Some((name, wal?)))
}

fn report(round: u64, own: Wal, servers: [Option<Server>; 2]) -> SourceReport {
    let servers = ADDRESSES.into_iter().zip(servers).filter_map(|(address, server)| {
        let Server { role, wal } = server?;
        let lineage = (role == Role::Primary).then(|| wal.lineage());
        Some((
            address.to_owned(),
            SourceServerState {
                end: wal.end(),
                highest: wal.epoch(),
                lineage,
                is_unassigned: false,
            },
        ))
    });
    let own = FollowerWal {
        replayed: own.end(),
        flushed: own.end().lsn,
        is_shutdown: own.is_shut_down(),
        highest: own.epoch(),
    };
    SourceReport { round, servers: servers.collect(), own: Some(own), ..SourceReport::default() }
}

fn seals(state: &ClusterState, members: Members) -> Vec<SealedState> {
    let seal = |(name, wal): (&str, Wal)| SealedState {
        lineage: wal.lineage(),
        ..fixture::sealed(name, state.epoch.next().0, wal.epoch().0, wal.end().lsn.0)
    };
    named(members).map(seal).collect()
}

/// Proposes the best member without any check, so that only `apply` can refuse it.
fn grant(bench: &Bench, members: Members) -> Option<Change> {
    let (state, evidence) = (bench.state(), seals(bench.state(), members));
    let best = candidate::choose(state, &evidence, None, GrantProof::Waived).ok()?.member.clone();
    let other = MEMBERS.into_iter().find(|name| *name != best.as_str())?;
    Some(fixture::grant(
        bench,
        best.as_str(),
        evidence,
        fixture::any(state.epoch.next().0, 1, other),
    ))
}

fn change(bench: &Bench, request: Request) -> Option<Change> {
    let state = bench.state();
    let (expect_epoch, timeout_ms) = (state.epoch, CUTOVER_TIMEOUT_MS);
    let step = |step| source_change(round(state), step);
    Some(match request {
        Request::Plan(members, servers) => {
            let mut leader = TestLeader::new();
            for (name, wal) in named(members) {
                let source = Some(report(round(state), wal, servers));
                leader.receive(
                    name,
                    MemberReport {
                        source,
                        ..fixture::standby(name, wal.epoch().0, wal.end().lsn.0)
                    },
                );
            }
            leader.plan(bench).proposal?
        }
        Request::ForcePromote(members) => {
            let reports = named(members)
                .map(|(name, wal)| (fixture::m(name), report(round(state), wal, [None; 2])));
            step(SourceStep::Promote { evidence: reports.collect(), forced: true })
        }
        Request::Hold { after } => step(SourceStep::Hold { after, timeout_ms }),
        Request::ConfirmFenced { round, stated_end } => {
            source_change(round, SourceStep::ConfirmFenced { stated_end })
        }
        Request::Abort => step(SourceStep::Abort { why: String::new() }),
        Request::Demote => step(SourceStep::Demote {
            expect_epoch,
            timeout_ms,
            unconfirmed: false,
            protected: Default::default(),
        }),
        Request::TakePermit(run) => {
            step(SourceStep::Note(SourceNote::TakePermit { holder: run.to_string() }))
        }
        Request::ReturnPermit(run) => {
            step(SourceStep::Note(SourceNote::ReturnPermit { holder: run.to_string() }))
        }
        Request::AbortDemotion => {
            matches!(state.source_stage()?, SourceStage::Demoting { .. }).then_some(())?;
            step(SourceStep::Abort { why: String::new() })
        }
        Request::FailRestart => {
            let outcome = OperationOutcome::Failed { why: String::new() };
            Change::FinishOperation { operation: state.operation.as_ref()?.id, outcome }
        }
        Request::Release(members, replayed) => {
            step(SourceStep::Release { evidence: seals(state, members), replayed })
        }
        Request::Close { stopped } => {
            let reason = if stopped { CloseReason::Switchover } else { CloseReason::LeaseLost };
            Change::Close { expect_epoch, reason, stopped }
        }
        Request::Grant(members) => grant(bench, members)?,
        Request::RecordPromotion(wal) => {
            let guard = state.open_tenure()?.guard.clone();
            Change::RecordPromotion { expect_epoch, guard, lineage: wal.lineage() }
        }
        Request::Activate => fixture::activation(bench),
    })
}
