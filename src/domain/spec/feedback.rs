//! The parameter `hot_standby_feedback`, which is on unless the operator turns it off.
//!
//! A failover does not depend on it: sealing terminates the queries that block WAL replay.

use std::collections::BTreeMap;

use super::settings_catalog::parse_bool;
use super::{ClusterSpec, ConfigProblem};

pub const HOT_STANDBY_FEEDBACK: &str = "hot_standby_feedback";

fn value<'a>(parameters: &'a BTreeMap<String, String>, name: &str) -> Option<&'a str> {
    let found = parameters.iter().find(|(key, _)| key.eq_ignore_ascii_case(name));
    found.map(|(_, value)| value.as_str())
}

/// Whether standbys send hot standby feedback, given the operator's parameters.
pub fn sends_feedback(parameters: &BTreeMap<String, String>) -> bool {
    value(parameters, HOT_STANDBY_FEEDBACK).and_then(parse_bool).unwrap_or(true)
}

/// Whether the operator has chosen a value for `hot_standby_feedback`.
pub fn sets_feedback(parameters: &BTreeMap<String, String>) -> bool {
    value(parameters, HOT_STANDBY_FEEDBACK).is_some()
}

impl ClusterSpec {
    /// Whether `hot_standby_feedback` is among the parameters, which earlier releases reject.
    pub(crate) fn sets_feedback(&self) -> bool {
        sets_feedback(&self.parameters)
    }
}

/// Returns the problem with the value of `hot_standby_feedback`, if any.
pub(super) fn feedback_problem(spec: &ClusterSpec) -> Option<ConfigProblem> {
    let given = value(&spec.parameters, HOT_STANDBY_FEEDBACK)?;
    let (problem, hint) = match parse_bool(given) {
        None => ("must be \"on\" or \"off\"", "correct the value, or remove the parameter"),
        Some(false) if spec.failover_slots => (
            "cannot be combined with failover_slots = true: the primary would remove catalog rows \
             that the standbys' copies of its logical replication slots need",
            "keep hot_standby_feedback on, or turn failover_slots off",
        ),
        Some(false) if value(&spec.parameters, "wal_level") == Some("logical") => (
            "cannot be combined with wal_level = \"logical\": the synchronization of logical \
             replication slots to the standbys requires it",
            "keep hot_standby_feedback on, or set wal_level = \"replica\"",
        ),
        Some(_) => return None,
    };
    let key = format!("parameters.{HOT_STANDBY_FEEDBACK}");
    Some(ConfigProblem::new(key, format!("{given:?}"), problem, hint))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::validate_entries;
    use crate::state::feature_level::FeatureLevel;

    fn spec(parameters: &[(&str, &str)]) -> ClusterSpec {
        let parameters = parameters.iter().map(|(k, v)| ((*k).into(), (*v).into())).collect();
        ClusterSpec { parameters, ..ClusterSpec::new(Vec::new()) }
    }

    #[test]
    fn feedback_is_on_unless_turned_off() {
        assert!(sends_feedback(&spec(&[]).parameters));
        for (value, expected) in [("on", true), ("OFF", false), ("f", false), ("0", false)] {
            let spec = spec(&[("Hot_Standby_Feedback", value)]);
            assert_eq!(sends_feedback(&spec.parameters), expected, "{value}");
            assert_eq!(validate_entries(&spec, 3), []);
            assert_eq!(spec.required_level(), FeatureLevel::THIRD);
        }
    }

    #[test]
    fn logical_slots_need_feedback() {
        let problems = |value| {
            validate_entries(&spec(&[(HOT_STANDBY_FEEDBACK, value), ("wal_level", "logical")]), 3)
        };
        assert_eq!(problems("on"), []);
        assert!(problems("off")[0].problem.contains("logical replication slots"));
        assert!(problems("maybe")[0].problem.contains("must be"));
        let copied = ClusterSpec { failover_slots: true, ..spec(&[(HOT_STANDBY_FEEDBACK, "off")]) };
        assert!(feedback_problem(&copied).unwrap().problem.contains("failover_slots"));
    }
}
