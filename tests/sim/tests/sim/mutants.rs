//! Tests that the mutant tables are complete.

use std::collections::BTreeSet;

use quorate_sim::mutants::{CASES, FOUND_ELSEWHERE, KEPT_TWICE};

/// A mutant that is in no table would never be tested, and the omission would go unnoticed.
#[test]
fn every_mutant_is_looked_for_or_is_known_to_be_kept_twice() {
    // An enum cannot list its variants, so parse its source.
    let source = include_str!("../../../../src/domain/mutant.rs");
    let lines = source.lines().skip_while(|line| *line != "pub enum Mutant {");
    let variants = lines.take_while(|line| *line != "}").map(str::trim);
    let all: BTreeSet<String> = variants
        .filter(|line| !line.starts_with("//"))
        .filter_map(|line| Some(line.strip_suffix(',')?.to_owned()))
        .collect();
    let elsewhere = FOUND_ELSEWHERE.iter().map(|(mutant, _)| *mutant);
    let found: BTreeSet<_> = CASES.iter().map(|case| case.mutant).chain(elsewhere).collect();
    let twice: BTreeSet<_> = KEPT_TWICE.iter().map(|(mutant, _)| *mutant).collect();
    assert!(found.is_disjoint(&twice), "what is kept twice cannot be found");
    let listed: BTreeSet<String> = found.union(&twice).map(|m| format!("{m:?}")).collect();
    assert_eq!(all.symmetric_difference(&listed).collect::<Vec<_>>(), Vec::<&String>::new());
}
