//! Tests that the mutant tables are complete.

use std::collections::BTreeSet;

use quorate_sim::mutants::{CASES, DETECTED_ELSEWHERE, REDUNDANT_RULES};

/// A mutant that is in no table would never be tested, and the omission would go unnoticed.
#[test]
fn every_mutant_is_tested_or_listed_as_redundant() {
    // An enum cannot list its variants, so parse its source.
    let source = include_str!("../../../../src/domain/mutant.rs");
    let lines = source.lines().skip_while(|line| *line != "pub enum Mutant {");
    let variants = lines.take_while(|line| *line != "}").map(str::trim);
    let all: BTreeSet<String> = variants
        .filter(|line| !line.starts_with("//"))
        .filter_map(|line| Some(line.strip_suffix(',')?.to_owned()))
        .collect();
    let elsewhere = DETECTED_ELSEWHERE.iter().map(|(mutant, _)| *mutant);
    let found: BTreeSet<_> = CASES.iter().map(|case| case.mutant).chain(elsewhere).collect();
    let redundant: BTreeSet<_> = REDUNDANT_RULES.iter().map(|(mutant, _)| *mutant).collect();
    assert!(found.is_disjoint(&redundant), "a mutant is listed as both detectable and redundant");
    let listed: BTreeSet<String> = found.union(&redundant).map(|m| format!("{m:?}")).collect();
    assert_eq!(all.symmetric_difference(&listed).collect::<Vec<_>>(), Vec::<&String>::new());
}
