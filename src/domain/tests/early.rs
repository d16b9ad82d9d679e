//! Tests of early failover, which does not wait for the previous primary's lease to expire.

use quorate_types::{Epoch, Lsn};

use crate::fixture::{
    Bench, TERM, TestLeader, any, grant, holder, m, numbered, rules, sealed, sealed_report, standby,
};
use crate::plan::tests::healthy_cluster;
use crate::state::CloseReason;
use crate::state::command::{Change, Grant, GrantBasis};
use crate::state::feature_level::FeatureLevel;
use crate::state::observation::{MemberCondition, SealedState};

/// Enables or disables early failover, which promotes before the old lease has expired.
fn set_early_failover(bench: &mut Bench, early: bool) {
    let (expect_revision, mut spec) = (bench.state().spec_revision, bench.state().spec.clone());
    spec.early_takeover = early;
    bench.ok(Change::UpdateSpec { expect_revision, spec, by: "operator".to_owned() });
}

fn grant_with_basis(basis: GrantBasis, bench: &Bench, evidence: Vec<SealedState>) -> Change {
    let Change::Grant(base) = grant(bench, "b", evidence, any(3, 1, "c")) else { panic!() };
    Change::Grant(Grant { basis, ..base })
}

#[test]
fn early_grant_requires_that_no_commit_can_be_acknowledged() {
    let b = || sealed("b", 3, 2, 500);
    let stale = SealedState { promised: Epoch(2), ..sealed("c", 3, 2, 400) };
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
            set_early_failover(&mut bench, true);
        }
        bench.close(CloseReason::LeaseLost, false);
        let text = format!("{early}, {evidence:?}");
        let change = grant_with_basis(GrantBasis::Sealed, &bench, evidence);
        match want {
            Ok(()) => bench.ok(change),
            Err(rule) => assert_eq!(bench.rejected(change).rule().name, rule, "{text}"),
        }
    }
    let mut bench = Bench::active("a b c", 1);
    bench.close(CloseReason::LeaseLost, false);
    bench.ok(grant_with_basis(GrantBasis::Expired { term: TERM }, &bench, vec![b(), stopped]));
}

#[test]
fn early_grant_must_block_every_sync_config() {
    let mut bench = Bench::active("a b c", 1);
    set_early_failover(&mut bench, true);
    let to = numbered(&bench, any(2, 1, "b"));
    let expect_syncs = bench.state().syncs.clone();
    bench.ok(Change::BeginSyncChange { expect_epoch: Epoch(2), expect_syncs, to });
    bench.close(CloseReason::LeaseLost, false);
    let one = grant_with_basis(GrantBasis::Sealed, &bench, vec![sealed("b", 3, 2, 500)]);
    assert_eq!(bench.rejected(one).rule().name, "takeover.read-quorum");
}

#[test]
fn max_lag_does_not_allow_early_grant() {
    // An asynchronous primary acknowledges commits for as long as it runs.
    let mut bench = Bench::active("a b", 1);
    set_early_failover(&mut bench, true);
    let (expect_epoch, to) = (Epoch(2), numbered(&bench, any(2, 0, "")));
    let expect_syncs = bench.state().syncs.clone();
    bench.ok(Change::BeginSyncChange { expect_epoch, expect_syncs, to });
    let expect_syncs = bench.state().syncs.clone();
    bench.ok(Change::FinishSyncChange { expect_epoch, expect_syncs });
    bench.close(CloseReason::LeaseLost, false);
    let change = grant_with_basis(GrantBasis::Sealed, &bench, vec![sealed("b", 3, 2, 500)]);
    let Change::Grant(base) = change else { panic!() };
    let sync = numbered(&bench, any(3, 0, ""));
    let base = Grant { within_lag_of: Some(Lsn(500)), sync, ..base };
    assert_eq!(bench.rejected(Change::Grant(base)).rule().name, "takeover.read-quorum");
}

#[test]
fn leader_skips_lease_wait_when_no_commit_can_be_acknowledged() {
    let table = [
        (true, FeatureLevel::SECOND, "b c", Some(GrantBasis::Sealed)),
        // An older version would not understand the basis of the grant.
        (true, FeatureLevel::FIRST, "b c", None),
        (false, FeatureLevel::SECOND, "b c", None),
        (true, FeatureLevel::SECOND, "b", None),
    ];
    for (early, level, names, want) in table {
        let (mut bench, mut leader): (Bench, TestLeader) = healthy_cluster("a b c", 1);
        if early {
            set_early_failover(&mut bench, true);
        }
        leader.observed.level = level;
        leader.advance_ms(2_200);
        leader.receive("b", standby("b", 2, 500)).receive("c", standby("c", 2, 500));
        bench.ok(leader.plan(&bench).proposal.unwrap());
        for name in names.split_whitespace() {
            leader.receive(name, sealed_report(&sealed(name, 3, 2, 500)));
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
            (proposal, _) => panic!("{early} {level} {names}: {proposal:?}"),
        }
    }
}

#[test]
fn epoch_closes_early_when_standbys_find_primary_gone() {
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
    for (names, early, heard, after_ms) in table {
        let (mut bench, mut leader) = healthy_cluster("a b c", 1);
        if !heard {
            leader.ledger = TestLeader::new().ledger;
        }
        if early {
            set_early_failover(&mut bench, true);
        }
        leader.observed.level = FeatureLevel::SECOND;
        leader.advance_ms(after_ms - 1);
        for name in ["b", "c"] {
            let mut report = standby(name, 2, 500);
            if names.contains(name)
                && let MemberCondition::Standby(view) = &mut report.condition
            {
                view.gone = Some(Epoch(2));
            }
            leader.receive(name, report);
        }
        assert_eq!(leader.plan(&bench).proposal, None, "{names}, {early}");
        leader.advance_ms(1);
        let want = Change::Close {
            expect_epoch: Epoch(2),
            reason: CloseReason::LeaseLost,
            stopped: false,
        };
        assert_eq!(leader.plan(&bench).proposal, Some(want), "{names}, {early}");
    }
}
