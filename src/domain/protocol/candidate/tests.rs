//! Tests of choosing the next primary in a failover, and of each reason for rejecting a candidate.

use quorate_types::Epoch;

use super::{CandidateRefusal, GrantProof, choose};
use crate::fixture::{Bench, any, grant, guard, holder, m, register, sealed};
use crate::state::CloseReason;
use crate::state::command::Change;
use crate::state::observation::SealedState;

/// Builds a cluster of three members whose primary `a` of epoch 2, with synchronous standbys `ANY 1
/// (b c)`, has been deposed.
fn closed_cluster() -> Bench {
    let mut bench = Bench::active("a b c", 1);
    bench.close(CloseReason::LeaseLost, false);
    bench
}

fn chosen(
    bench: &Bench,
    evidence: &[SealedState],
    preferred: Option<&str>,
) -> Result<String, &'static str> {
    let preferred = preferred.map(m);
    choose(bench.state(), evidence, preferred.as_ref(), GrantProof::Quorum)
        .map(|s| s.member.to_string())
        .map_err(|refusal| refusal.rule().name)
}

#[test]
fn most_wal_wins_by_epoch_then_lsn() {
    let bench = closed_cluster();
    // (evidence, preferred, expected winner)
    let table = [
        (vec![sealed("b", 3, 2, 300), sealed("c", 3, 2, 200)], None, "b"),
        (vec![sealed("b", 3, 2, 200), sealed("c", 3, 2, 300)], None, "c"),
        (vec![sealed("b", 3, 1, 900), sealed("c", 3, 2, 300)], None, "c"),
        (vec![sealed("b", 3, 2, 300), sealed("c", 3, 2, 300)], None, "b"),
        (vec![sealed("b", 3, 2, 300), sealed("c", 3, 2, 300)], Some("c"), "c"),
        (vec![sealed("b", 3, 2, 301), sealed("c", 3, 2, 300)], Some("c"), "b"),
        (vec![holder("a", 3, 2, 300, 2), sealed("b", 3, 2, 300)], Some("b"), "b"),
        (vec![holder("a", 3, 2, 301, 2), sealed("b", 3, 2, 300)], Some("b"), "a"),
        (vec![holder("a", 3, 2, 300, 2)], None, "a"),
    ];
    for (evidence, preferred, expected) in table {
        assert_eq!(
            chosen(&bench, &evidence, preferred),
            Ok(expected.to_owned()),
            "{evidence:?} {preferred:?}"
        );
        let reversed: Vec<SealedState> = evidence.iter().rev().cloned().collect();
        assert_eq!(
            chosen(&bench, &reversed, preferred),
            Ok(expected.to_owned()),
            "order must not matter"
        );
    }
}

#[test]
fn priority_breaks_ties_only() {
    let mut bench = closed_cluster();
    let mut preferred = register("c", "node-c", None);
    if let Change::RegisterMember { priority, .. } = &mut preferred {
        *priority = 9;
    }
    bench.ok(preferred);
    let tie = [sealed("b", 3, 2, 300), sealed("c", 3, 2, 300)];
    assert_eq!(chosen(&bench, &tie, None), Ok("c".to_owned()));
    let behind = [sealed("b", 3, 2, 301), sealed("c", 3, 2, 300)];
    assert_eq!(chosen(&bench, &behind, None), Ok("b".to_owned()));
}

#[test]
fn no_candidate_without_read_quorum() {
    let bench = closed_cluster();
    for evidence in [vec![], vec![sealed("b", 3, 2, 300)], vec![holder("b", 3, 2, 300, 1)]] {
        assert_eq!(chosen(&bench, &evidence, None), Err("takeover.read-quorum"), "{evidence:?}");
    }
}

#[test]
fn grantee_covers_epoch_it_never_accepted() {
    // The grant was lost in transit, or the guard that it named exited first.
    let bench = closed_cluster();
    assert_eq!(chosen(&bench, &[sealed("a", 3, 2, 300)], None), Ok("a".to_owned()));
    let more = [sealed("a", 3, 2, 300), sealed("b", 3, 2, 301)];
    assert_eq!(
        chosen(&bench, &more, None),
        Ok("b".to_owned()),
        "the member with the most WAL is still chosen"
    );
}

#[test]
fn wal_of_unrecorded_promotion_counts_only_for_its_holder() {
    let mut bench = closed_cluster();
    // b is promoted in epoch 3, which is closed before the promotion is recorded.
    let quorum = vec![sealed("b", 3, 2, 300), sealed("c", 3, 2, 300)];
    bench.ok(grant(&bench, "b", quorum, any(3, 1, "c")));
    bench.close(CloseReason::LeaseLost, false);
    assert_eq!(chosen(&bench, &[holder("b", 4, 3, 310, 3)], None), Ok("b".to_owned()));
    // b accepts epoch 4 and is lost before it is promoted again.
    bench.ok(grant(&bench, "b", vec![holder("b", 4, 3, 310, 3)], any(4, 1, "c")));
    bench.close(CloseReason::LeaseLost, false);
    assert_eq!(chosen(&bench, &[holder("b", 5, 3, 310, 4)], None), Ok("b".to_owned()));
    // Only the holder of that epoch can have such WAL.
    for held in [0, 2] {
        let refusal = chosen(&bench, &[holder("b", 5, 3, 310, held)], None);
        assert!(refusal.is_err(), "{held}: {refusal:?}");
    }
}

#[test]
fn invalid_evidence_is_rejected() {
    let bench = closed_cluster();
    let b = sealed("b", 3, 2, 300);
    let table = [
        (vec![b.clone(), sealed("x", 3, 2, 300)], "it is not a member"),
        (vec![b.clone(), b.clone()], "it is listed twice"),
        (vec![b.clone(), sealed("c", 2, 2, 300)], "has not stopped streaming"),
        (vec![b.clone(), sealed("c", 3, 3, 300)], "never assigned"),
        (vec![b.clone(), holder("c", 3, 2, 300, 3)], "never assigned"),
    ];
    for (evidence, expected_reason) in table {
        match choose(bench.state(), &evidence, None, GrantProof::Quorum) {
            Err(CandidateRefusal::BadEvidence { why: message, .. }) => {
                assert!(message.contains(expected_reason), "{message}")
            }
            other => panic!("{evidence:?}: {other:?}"),
        }
        // Accepting data loss overrides only the read quorum.
        assert!(choose(bench.state(), &evidence, None, GrantProof::Waived).is_err());
    }
    // c was tagged before the primary was lost.
    let mut state = bench.state().clone();
    state.members.get_mut(&m("c")).expect("c is a member").tags.nofailover = true;
    let refusal =
        choose(&state, &[b, sealed("c", 3, 2, 300)], None, GrantProof::Quorum).unwrap_err();
    assert!(refusal.to_string().contains("nofailover"), "{refusal}");
}

#[test]
fn accepted_data_loss_overrides_quorum_and_picks_target() {
    let bench = closed_cluster();
    let evidence = [sealed("b", 3, 2, 300), sealed("c", 3, 2, 200)];
    let one = [sealed("c", 3, 2, 200)];
    let pick = |evidence, preferred: Option<&str>| {
        let preferred = preferred.map(m);
        choose(bench.state(), evidence, preferred.as_ref(), GrantProof::Waived)
            .map(|s| s.member.clone())
    };
    assert_eq!(pick(&one, None), Ok(m("c")));
    assert_eq!(pick(&evidence, None), Ok(m("b")));
    assert_eq!(pick(&evidence, Some("c")), Ok(m("c")));
    assert_eq!(pick(&[], None), Err(CandidateRefusal::NoCandidate { epoch: Epoch(3) }));
}

#[test]
fn seal_for_a_later_epoch_counts_as_evidence() {
    let bench = closed_cluster();
    let evidence = [sealed("b", 9, 2, 300), sealed("c", 3, 2, 200)];
    assert_eq!(chosen(&bench, &evidence, None), Ok("b".to_owned()));
    assert_eq!(evidence[0].guard, guard(b'b'));
}
