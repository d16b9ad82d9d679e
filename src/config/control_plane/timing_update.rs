//! Reads and validates a change to the lease timing of an existing cluster.

use std::collections::BTreeMap;

use quorate_domain::protocol::lease::LeaseTiming;
use quorate_domain::protocol::timing_change::TimingUpdate;
use toml::{Table, Value};

use super::timing::{self, REPORT_MS};
use crate::ConfigProblem;
use crate::parse::section::Section;

/// Parses the `[timing]` section of a cluster configuration document.
///
/// # Errors
/// Every problem that was found.
pub fn parse_timing_update(value: Value) -> Result<TimingUpdate, Vec<ConfigProblem>> {
    let Value::Table(mut table) = value else {
        let hint = "set one of its options, such as timing.ttl_ms";
        return Err(vec![ConfigProblem::new("timing", value, "must be a table", hint)]);
    };
    let mut problems = Vec::new();
    if let Some(value) = table.remove("report_ms") {
        let (problem, hint) = ("is an option of each node", "set it in the node's own file");
        problems.push(ConfigProblem::new("timing.report_ms", value, problem, hint));
    }
    let mut section = Section::new("timing", table);
    let update = timing::read_lease_options(&mut section);
    section.finish(&mut problems);
    if problems.is_empty() { Ok(update) } else { Err(problems) }
}

/// Converts lease timing to the `[timing]` section of a cluster configuration document.
pub fn timing_to_document(timing: &LeaseTiming) -> Table {
    to_table(timing.options())
}

fn to_table<'a>(options: impl IntoIterator<Item = (&'a str, u64)>) -> Table {
    let number = |n: u64| Value::Integer(i64::try_from(n).unwrap_or(i64::MAX));
    options.into_iter().map(|(name, n)| (name.to_owned(), number(n))).collect()
}

/// Returns the timing that results from `update`, checked by the rules of a configuration file.
/// `raft` and `node_timing` are the `[raft]` and `[timing]` options of the Raft leader's node.
///
/// If the update changes the lease and has no `suspect_ms`, that keeps its distance from the end of
/// the lease. Otherwise a longer lease would only make failovers slower, and no less frequent.
///
/// # Errors
/// Every rule that the new timing violates. The current timing is accepted as it is.
pub fn resolve_timing_update(
    current: &LeaseTiming,
    update: &TimingUpdate,
    raft: &BTreeMap<String, u64>,
    node_timing: &BTreeMap<String, u64>,
) -> Result<LeaseTiming, Vec<ConfigProblem>> {
    let mut new = update.applied_to(current);
    if new == *current {
        return Ok(new);
    }
    // Values that come through the API have not passed the parser's range checks.
    parse_timing_update(timing_to_document(&new).into())?;
    let mut problems = Vec::new();
    let raft = to_table(raft.iter().map(|(name, n)| (name.as_str(), *n)));
    let Some(raft) = timing::read_raft(Section::new("raft", raft), &mut problems) else {
        return Err(problems);
    };
    if update.suspect_ms.is_none() && new.ttl_ms != current.ttl_ms {
        let shifted = (current.suspect_ms + new.ttl_ms).saturating_sub(current.ttl_ms);
        let latest = new.ttl_ms.saturating_sub(new.fence_margin_ms + 1);
        let earliest = timing::reelection_ms(&raft).max(2 * new.renew_ms + 1);
        new.suspect_ms = shifted.min(latest).max(earliest);
    }
    let report_ms = node_timing.get("report_ms").copied().unwrap_or(REPORT_MS);
    timing::check_timing(&raft, &new, report_ms, &mut problems);
    if problems.is_empty() { Ok(new) } else { Err(problems) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolve(
        current: LeaseTiming,
        text: &str,
        election_max_ms: u64,
    ) -> Result<LeaseTiming, String> {
        let raft = [("election_max_ms".to_owned(), election_max_ms)].into();
        parse_timing_update(text.parse::<Table>().unwrap().into())
            .and_then(|update| resolve_timing_update(&current, &update, &raft, &BTreeMap::new()))
            .map_err(|all| all.iter().map(ToString::to_string).collect())
    }

    #[test]
    fn suspicion_follows_the_lease_unless_it_is_given() {
        let default = LeaseTiming::default();
        let long = resolve(default, "ttl_ms = '10s'", 1000).unwrap();
        assert_eq!(long, LeaseTiming { ttl_ms: 10_000, suspect_ms: 9200, ..default });
        assert_eq!(resolve(long, "ttl_ms = 3000", 1000), Ok(default));
        let eager = resolve(default, "ttl_ms = 10000\nsuspect_ms = 2200", 1000).unwrap();
        assert_eq!(eager.suspect_ms, 2200);
        assert_eq!(resolve(eager, "ttl_ms = 3000", 1000), Ok(default));
        assert_eq!(resolve(eager, "renew_ms = 250", 1000).unwrap().suspect_ms, 2200);
    }

    #[test]
    fn unsafe_timing_is_refused_with_its_reason() {
        for (text, election_max_ms, reason) in [
            ("ttl_ms = 2000", 1000, "raise it to 3000 or more"),
            ("ttl_ms = 4000", 3000, "2 * 3000"),
            ("ttl_ms = 0", 1000, "must be between 500"),
            ("suspect_ms = 2700", 1000, "3000 - 300 = 2700 ms"),
            ("renew_ms = 1100", 1000, "one lost lease renewal"),
            ("kill_margin_ms = 10", 1000, "must be at least 50 ms"),
            ("fence_margin_ms = 100", 1000, "before the agent does"),
            ("clock_error_ppm = 0", 1000, "must be between 1000"),
            ("report_ms = 100", 1000, "option of each node"),
            ("tll_ms = 5000", 1000, "unknown option"),
        ] {
            let error = resolve(LeaseTiming::default(), text, election_max_ms).unwrap_err();
            assert!(error.contains(reason), "{text}: {error}");
        }
    }

    #[test]
    fn values_from_the_api_have_the_same_ranges() {
        let (current, none) = (LeaseTiming::default(), BTreeMap::new());
        for ttl_ms in [600_001, u64::MAX] {
            let update = TimingUpdate { ttl_ms: Some(ttl_ms), ..TimingUpdate::default() };
            let problems = resolve_timing_update(&current, &update, &none, &none).unwrap_err();
            assert_eq!(problems[0].key, "timing.ttl_ms");
        }
    }

    #[test]
    fn an_unchanged_timing_never_blocks_other_changes() {
        let current = LeaseTiming::default();
        assert_eq!(resolve(current, "ttl_ms = 3000", 3000), Ok(current));
    }
}
