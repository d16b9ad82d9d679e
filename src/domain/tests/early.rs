//! Tests of early failover, which does not wait for the previous primary's lease to expire.

use quorate_types::{Epoch, Lsn};

use crate::command::{Basis, Change, Grant};
use crate::fixture::{
    Bench, Leader, TERM, any, grant, holder, m, numbered, rules, sealed, sealed_report, standby,
};
use crate::level::Level;
use crate::observation::{Condition, Sealed};
use crate::plan::tests::settled;
use crate::state::CloseReason;

/// Enables or disables early failover.
fn choose(bench: &mut Bench, early: bool) {
    let (expect_revision, mut spec) = (bench.state().spec_revision, bench.state().spec.clone());
    spec.early_takeover = early;
    bench.ok(Change::UpdateSpec { expect_revision, spec, by: "operator".to_owned() });
}

fn on(basis: Basis, bench: &Bench, evidence: Vec<Sealed>) -> Change {
    let Change::Grant(made) = grant(bench, "b", evidence, any(3, 1, "c")) else { panic!() };
    Change::Grant(Grant { basis, ..made })
}

#[test]
fn an_early_grant_needs_silence_and_no_less() {
    let b = || sealed("b", 3, 2, 500);
    let stale = Sealed { promised: Epoch(2), ..sealed("c", 3, 2, 400) };
    // The holder has all WAL of its epoch, but that does not prove that its standbys have stopped
    // acknowledging.
    let stopped = holder("a", 3, 2, 400, 2);
    let table = [
        (false, vec![b(), sealed("c", 3, 2, 400)], Err("epoch.stop-proven")),
        (true, vec![b()], Err("takeover.read-quorum")),
        (true, vec![b(), stale], Err("takeover.evidence")),
        (true, vec![b(), stopped.clone()], Err("takeover.read-quorum")),
        (true, vec![b(), sealed("c", 3, 2, 400)], Ok(())),
    ];
    for (early, evidence, want) in table {
        let mut bench = Bench::active("a b c", 1);
        if early {
            choose(&mut bench, true);
        }
        bench.close(CloseReason::LeaseLost, false);
        let text = format!("{early}, {evidence:?}");
        let change = on(Basis::Sealed, &bench, evidence);
        match want {
            Ok(()) => bench.ok(change),
            Err(rule) => assert_eq!(bench.refused(change).rule().name, rule, "{text}"),
        }
    }
    let mut bench = Bench::active("a b c", 1);
    bench.close(CloseReason::LeaseLost, false);
    bench.ok(on(Basis::Expired { term: TERM }, &bench, vec![b(), stopped]));
}

#[test]
fn every_configuration_in_force_has_to_be_silent() {
    let mut bench = Bench::active("a b c", 1);
    choose(&mut bench, true);
    let to = numbered(&bench, any(2, 1, "b"));
    let expect_syncs = bench.state().syncs.clone();
    bench.ok(Change::BeginSyncChange { expect_epoch: Epoch(2), expect_syncs, to });
    bench.close(CloseReason::LeaseLost, false);
    let one = on(Basis::Sealed, &bench, vec![sealed("b", 3, 2, 500)]);
    assert_eq!(bench.refused(one).rule().name, "takeover.read-quorum");
}

#[test]
fn what_allows_a_loss_allows_no_early_grant() {
    // An asynchronous primary acknowledges commits for as long as it runs.
    let mut bench = Bench::active("a b", 1);
    choose(&mut bench, true);
    let (expect_epoch, to) = (Epoch(2), numbered(&bench, any(2, 0, "")));
    let expect_syncs = bench.state().syncs.clone();
    bench.ok(Change::BeginSyncChange { expect_epoch, expect_syncs, to });
    let expect_syncs = bench.state().syncs.clone();
    bench.ok(Change::FinishSyncChange { expect_epoch, expect_syncs });
    bench.close(CloseReason::LeaseLost, false);
    let change = on(Basis::Sealed, &bench, vec![sealed("b", 3, 2, 500)]);
    let Change::Grant(made) = change else { panic!() };
    let sync = numbered(&bench, any(3, 0, ""));
    let made = Grant { within_lag_of: Some(Lsn(500)), sync, ..made };
    assert_eq!(bench.refused(Change::Grant(made)).rule().name, "takeover.read-quorum");
}

#[test]
fn a_leader_does_not_wait_where_nobody_can_acknowledge() {
    let table = [
        (true, Level::SECOND, "b c", Some(Basis::Sealed)),
        // An older version would not understand the basis of the grant.
        (true, Level::FIRST, "b c", None),
        (false, Level::SECOND, "b c", None),
        (true, Level::SECOND, "b", None),
    ];
    for (early, level, who, want) in table {
        let (mut bench, mut leader): (Bench, Leader) = settled("a b c", 1);
        if early {
            choose(&mut bench, true);
        }
        leader.observed.level = level;
        leader.pass_ms(2_200);
        leader.hears("b", standby("b", 2, 500)).hears("c", standby("c", 2, 500));
        bench.ok(leader.plan(&bench).proposal.unwrap());
        for name in who.split_whitespace() {
            leader.hears(name, sealed_report(&sealed(name, 3, 2, 500)));
        }
        let plan = leader.plan(&bench);
        match (plan.proposal.clone(), want) {
            (Some(Change::Grant(grant)), Some(basis)) => {
                assert_eq!((grant.basis, grant.member.clone()), (basis, m("b")));
                bench.ok(Change::Grant(grant));
            }
            (None, None) => {
                let waits = ["takeover.expiry", "takeover.read-quorum"];
                assert!(rules(&plan).iter().any(|rule| waits.contains(rule)), "{plan:?}");
            }
            (proposal, _) => panic!("{early} {level} {who}: {proposal:?}"),
        }
    }
}

#[test]
fn a_holder_that_is_gone_is_not_waited_for() {
    // (standbys that find the primary gone, early failover enabled, leader has heard from the
    // primary, ms until the epoch is closed)
    let table = [
        ("b c", true, true, 750),
        ("b", true, true, 2_200),
        ("", true, true, 2_200),
        ("b c", false, true, 2_200),
        ("b c", true, false, 250),
        ("b", true, false, 2_200),
        ("b c", false, false, 2_200),
    ];
    for (who, early, heard, after_ms) in table {
        let (mut bench, mut leader) = settled("a b c", 1);
        if !heard {
            leader.ledger = Leader::new().ledger;
        }
        if early {
            choose(&mut bench, true);
        }
        leader.observed.level = Level::SECOND;
        leader.pass_ms(after_ms - 1);
        for name in ["b", "c"] {
            let mut report = standby(name, 2, 500);
            if who.contains(name)
                && let Condition::Standby(view) = &mut report.condition
            {
                view.gone = Some(Epoch(2));
            }
            leader.hears(name, report);
        }
        assert_eq!(leader.plan(&bench).proposal, None, "{who}, {early}");
        leader.pass_ms(1);
        let want = Change::Close {
            expect_epoch: Epoch(2),
            reason: CloseReason::LeaseLost,
            stopped: false,
        };
        assert_eq!(leader.plan(&bench).proposal, Some(want), "{who}, {early}");
    }
}
