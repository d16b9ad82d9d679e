//! Tests of read quorums: tables for common cluster sizes, and the property that read and write
//! quorums intersect.

use std::collections::BTreeSet;

use proptest::prelude::*;
use quorate_types::{Epoch, MemberName};

use super::{SyncConfig, configs_to_cover, uncovered};
use crate::fixture::{any, holder, sealed};
use crate::state::observation::SealedState;

fn covered(in_force: &[SyncConfig], evidence: &[SealedState]) -> bool {
    uncovered(in_force, &evidence.iter().collect::<Vec<_>>()).is_empty()
}

/// Builds failover participants that have only WAL of an old epoch, so that only their number
/// counts toward a read quorum.
fn sealed_standbys(list: &str) -> Vec<SealedState> {
    list.split_whitespace().map(|n| sealed(n, 9, 1, 100)).collect()
}

#[test]
fn read_quorum_sizes() {
    // (W, N, sealed, covered)
    let table = [
        (1, "b", "b", true),
        (1, "b", "", false),
        (1, "b", "a c", false),
        (1, "b c", "b c", true),
        (1, "b c", "b", false),
        (1, "b c", "a c", false),
        (2, "b c", "b", true),
        (2, "b c", "c", true),
        (2, "b c", "a", false),
        (1, "b c d e", "b c d e", true),
        (1, "b c d e", "b c d", false),
        (2, "b c d e", "b c d", true),
        (2, "b c d e", "b c", false),
        (2, "b c d e", "a b c", false),
        (4, "b c d e", "e", true),
        (0, "", "a b c d e", false),
    ];
    for (w, n, evidence, want) in table {
        assert_eq!(
            covered(&[any(5, w, n)], &sealed_standbys(evidence)),
            want,
            "ANY {w} ({n}), sealed standbys: {evidence}"
        );
    }
}

#[test]
fn stopped_primary_covers_its_epoch_and_older_ones() {
    for (held, want) in [(4, false), (5, true), (6, true)] {
        let evidence = [holder("a", 9, 1, 100, held)];
        assert_eq!(covered(&[any(5, 1, "b c")], &evidence), want, "last primary in epoch {held}");
        assert_eq!(
            covered(&[any(5, 0, "")], &evidence),
            want,
            "asynchronous, last primary in epoch {held}"
        );
    }
    assert!(!covered(&[any(0, 1, "b c")], &[holder("a", 9, 0, 100, 0)]), "0 is not a valid epoch");
}

#[test]
fn a_record_of_a_later_epoch_covers_older_ones() {
    for (wal_epoch, want) in [(4, false), (5, false), (6, true)] {
        let evidence = [sealed("x", 9, wal_epoch, 100)];
        assert_eq!(covered(&[any(5, 1, "b c")], &evidence), want, "WAL of epoch {wal_epoch}");
    }
}

#[test]
fn pending_sync_change_requires_covering_the_weakest_mixture() {
    // ANY 2 (b c) to ANY 1 (c): c's walsender may run with W = 1 while b still has a priority.
    let change = [any(5, 2, "b c"), any(5, 1, "c")];
    assert_eq!(
        configs_to_cover(&change)[2],
        any(5, 1, "b c"),
        "the weakest mixture of both configurations must be covered"
    );
    assert!(
        !covered(&change, &sealed_standbys("c")),
        "c covers each configuration, but not their mixture"
    );
    assert!(covered(&change, &sealed_standbys("b c")));
    // When the old configuration is asynchronous, only the former primary gives coverage, also of
    // the mixture.
    assert!(!covered(&[any(5, 0, ""), any(5, 1, "b")], &sealed_standbys("b")));
}

#[test]
fn configurations_of_different_epochs_are_not_mixed() {
    let both = [any(5, 2, "b c"), any(6, 1, "c")];
    assert_eq!(configs_to_cover(&both), both);
    assert!(covered(&both, &sealed_standbys("c")));
    assert!(!covered(&both, &sealed_standbys("b")), "every configuration must be covered");
}

#[test]
fn uncovered_lists_missing_members() {
    let evidence = sealed_standbys("b");
    let missing = uncovered(&[any(5, 1, "b c d")], &evidence.iter().collect::<Vec<_>>());
    assert_eq!(missing.len(), 1);
    assert_eq!((missing[0].have, missing[0].need), (1, Some(3)));
    let names: Vec<&str> = missing[0].missing.iter().map(MemberName::as_str).collect();
    assert_eq!(names, ["c", "d"]);
}

fn config(epoch: u64) -> impl Strategy<Value = SyncConfig> {
    (0u32..32, 1u32..6).prop_map(move |(bits, w)| {
        let list: Vec<&str> = ["a", "b", "c", "d", "e"]
            .iter()
            .enumerate()
            .filter(|(i, _)| bits & (1 << i) != 0)
            .map(|(_, n)| *n)
            .collect();
        let w = w.min(list.len() as u32);
        any(epoch, w, &list.join(" "))
    })
}

/// Returns the members selected by a bit mask over five names.
fn subset(bits: u32) -> BTreeSet<MemberName> {
    let list = ["a", "b", "c", "d", "e"];
    let chosen = (0..5).filter(|i| bits & (1 << i) != 0).map(|i| list[i]);
    chosen.map(|n| MemberName::new(n).unwrap()).collect()
}

proptest! {
    /// Every accepted read quorum intersects every set of members that could have acknowledged a
    /// commit, under any configuration in force or any mixture of the configurations of one epoch.
    #[test]
    fn read_quorums_intersect_write_quorums(
        first in config(5), second in config(5), third in config(6), n in 1usize..4, bits in 0u32..32,
    ) {
        let in_force = &[first, second, third][..n];
        let read = subset(bits);
        let evidence: Vec<SealedState> = read.iter().map(|x| sealed(x.as_str(), 9, 1, 100)).collect();
        prop_assume!(covered(in_force, &evidence));
        for write in (0u32..32).map(subset) {
            for epoch in [5u64, 6] {
                let of: Vec<&SyncConfig> =
                    in_force.iter().filter(|c| c.epoch == Epoch(epoch)).collect();
                let union: BTreeSet<_> = of.iter().flat_map(|c| c.members.iter()).collect();
                let Some(w) = of.iter().map(|c| c.w).min() else { continue };
                let flushed = write.iter().filter(|x| union.contains(x)).count();
                if flushed >= w as usize {
                    prop_assert!(
                        read.intersection(&write).next().is_some(),
                        "quorums {read:?} and {write:?} are disjoint under {in_force:?}"
                    );
                }
            }
        }
    }

    /// If a newer synchronous configuration implies an older one, every read quorum of the newer is
    /// also one of the older.
    #[test]
    fn implied_config_is_covered(
        older in config(5), newer in config(6), bits in 0u32..32,
        held in 0u64..8, wal_epoch in 1u64..8,
    ) {
        prop_assume!(older.implied_by(&newer));
        let mut evidence: Vec<SealedState> =
            subset(bits).iter().map(|x| sealed(x.as_str(), 9, 1, 100)).collect();
        evidence.push(holder("x", 9, wal_epoch, 100, held));
        if covered(std::slice::from_ref(&newer), &evidence) {
            prop_assert!(
                covered(std::slice::from_ref(&older), &evidence),
                "{newer:?} is covered, but the implied {older:?} is not"
            );
        }
    }

    /// A failover's read quorum that is met stays met when more members report their final LSN.
    #[test]
    fn coverage_is_monotonic(first in config(5), second in config(5), bits in 0u32..32, more in 0u32..32) {
        let in_force = [first, second];
        let plain = |bits| -> Vec<SealedState> {
            subset(bits).iter().map(|x| sealed(x.as_str(), 9, 1, 100)).collect()
        };
        if covered(&in_force, &plain(bits)) {
            prop_assert!(covered(&in_force, &plain(bits | more)));
        }
    }
}
