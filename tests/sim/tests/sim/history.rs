//! Tests of the reader of the cluster's event history.

use quorate_domain::protocol::sync_config::{SyncConfig, UncoveredConfig};
use quorate_domain::state::event::{DataLossRisk, Event, EventKind};
use quorate_domain::state::{
    CloseReason, ClusterSpec, ClusterState, OperationKind, OperationOutcome, Tenure, TenureStage,
};
use quorate_sim::run::history::{HistoryReader, describe_event};
use quorate_types::{Epoch, GuardId, Lsn, MemberName, WallMillis};
use quorate_world::check::SyncCoverage;

fn m(name: &str) -> MemberName {
    MemberName::new(name).unwrap()
}

fn state() -> ClusterState {
    ClusterState::new(ClusterSpec::new(vec![m("m0"), m("m1"), m("m2")]))
}

fn push_event(state: &mut ClusterState, epoch: u64, kind: EventKind) {
    let (id, at) = (state.next_event, WallMillis(0));
    state.history.push_back(Event::new(id, at, Epoch(epoch), kind));
    state.next_event += 1;
}

fn config(epoch: u64, seq: u64) -> SyncConfig {
    let members = [m("m1"), m("m2")].into();
    SyncConfig { epoch: Epoch(epoch), seq, w: 1, members, order: Vec::new(), private: false }
}

#[test]
fn events_are_returned_once_and_counted() {
    let (mut state, mut reader) = (state(), HistoryReader::default());
    assert_eq!(reader.new_events(&state), vec![]);
    push_event(&mut state, 2, EventKind::Activated { member: m("m0") });
    assert_eq!(reader.new_events(&state).len(), 1);
    assert_eq!(reader.new_events(&state), vec![]);
    // The first primary does not count as a failover.
    assert_eq!(reader.counts().failovers, 0);
    let kind = OperationKind::Switchover { target: m("m1"), requires_slots: false };
    let by = "operator".to_owned();
    push_event(&mut state, 2, EventKind::OperationStarted { operation: 7, kind, by });
    push_event(&mut state, 3, EventKind::Activated { member: m("m1") });
    let outcome = OperationOutcome::Done { primary: m("m1") };
    push_event(&mut state, 3, EventKind::OperationFinished { operation: 7, outcome });
    push_event(&mut state, 4, EventKind::Activated { member: m("m2") });
    let events = reader.new_events(&state);
    assert_eq!(events.len(), 4);
    assert!(
        events.iter().all(|n| n.accepted_loss.is_none() && !describe_event(&n.event).is_empty())
    );
    let counts = reader.counts();
    assert_eq!((counts.failovers, counts.switchovers), (2, 1));
}

#[test]
fn only_a_switchover_must_keep_asynchronous_commits() {
    for (reason, may_lose) in [(CloseReason::Switchover, false), (CloseReason::Crashed, true)] {
        let (mut state, mut reader) = (state(), HistoryReader::new(true));
        let closed =
            EventKind::EpochClosed { closed: Epoch(2), member: m("m1"), reason, stopped: true };
        push_event(&mut state, 2, closed);
        let granted = EventKind::Granted {
            member: m("m0"),
            wal_epoch: Epoch(2),
            lsn: Lsn(100),
            data_loss_accepted: false,
            at_stake: None,
            sync: config(3, 2),
        };
        push_event(&mut state, 3, granted);
        assert_eq!(reader.new_events(&state)[1].accepted_loss.is_some(), may_lose);
    }
}

#[test]
fn forced_grant_reports_accepted_loss() {
    let uncovered = vec![UncoveredConfig {
        config: config(4, 9),
        have: 0,
        need: Some(2),
        missing: vec![m("m2")],
    }];
    let stake = DataLossRisk { by: "operator".to_owned(), uncovered, primary_end: None };
    let granted = |sync| EventKind::Granted {
        member: m("m1"),
        wal_epoch: Epoch(3),
        lsn: Lsn(0x100),
        data_loss_accepted: true,
        at_stake: Some(stake.clone()),
        sync,
    };
    let lost = SyncCoverage { epoch: 4, covered: false };
    let covered = SyncCoverage { epoch: 3, covered: true };
    for (stage, coverage) in [
        (TenureStage::Granted, vec![lost, covered]),
        // Once the epoch is active, covered configurations are no longer known.
        (TenureStage::Active { postmaster_start_us: 1 }, vec![lost]),
    ] {
        let (mut state, mut reader) = (state(), HistoryReader::default());
        state.epoch = Epoch(5);
        state.tenure = Some(Tenure {
            epoch: Epoch(5),
            member: m("m1"),
            guard: GuardId::from_bytes([1; 16]),
            stage,
            closed: None,
            stopped: false,
            failsafe: false,
            failsafe_rule: quorate_domain::protocol::failsafe::FailsafeRule::AllPeers,
            peers: Default::default(),
            waived: false,
        });
        state.syncs = vec![config(3, 5), config(5, 10)];
        push_event(&mut state, 5, granted(config(5, 10)));
        let events = reader.new_events(&state);
        assert_eq!(events[0].accepted_loss, Some((5, coverage)));
        assert!(describe_event(&events[0].event).contains("accepting the loss"));
    }
}
