//! Text format of plans: JSON with one fault per line, so that it is easy to read and edit.
//!
//! Plans that once failed are saved as files and run as regression tests, independently of the
//! generator that made them.

use serde::Serialize;

use super::plan::{FaultPlan, Topology};

/// Error in reading a plan.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    #[error("could not parse the plan: {0}")]
    Syntax(#[from] serde_json::Error),
    #[error("invalid plan: {0}")]
    Invalid(String),
}

fn line<T: Serialize>(value: &T) -> String {
    serde_json::to_string(value)
        .unwrap_or_else(|e| unreachable!("a plan is always serializable: {e}"))
}

fn list<T: Serialize>(values: &[T]) -> String {
    if values.is_empty() {
        return "[]".to_owned();
    }
    let lines: Vec<String> = values.iter().map(|v| format!("    {}", line(v))).collect();
    format!("[\n{}\n  ]", lines.join(",\n"))
}

/// Formats a further field of an object, unless it is empty.
fn field<T: Serialize>(name: &str, values: &[T]) -> String {
    if values.is_empty() { String::new() } else { format!(", \"{name}\": {}", line(&values)) }
}

/// Serializes a plan.
pub fn write(plan: &FaultPlan) -> String {
    let FaultPlan { seed, horizon_ms, heal_ms, topology, settings, faults, operations } = plan;
    let Topology { nodes, zones, file_clones, source } = topology;
    let topology = list(nodes)
        + &field("zones", zones)
        + &field("file_clones", file_clones)
        + &field("source", source);
    format!(
        "{{\n  \"seed\": {seed},\n  \"horizon_ms\": {horizon_ms},\n  \"heal_ms\": {heal_ms},\n  \
         \"topology\": {{\"nodes\": {topology}}},\n  \"settings\": {},\n  \"faults\": {},\n  \
         \"operations\": {}\n}}\n",
        line(settings),
        list(faults),
        list(operations)
    )
}

/// Parses and validates a plan.
pub fn read(text: &str) -> Result<FaultPlan, ReadError> {
    let plan: FaultPlan = serde_json::from_str(text)?;
    match plan.validation_error() {
        Some(reason) => Err(ReadError::Invalid(reason)),
        None => Ok(plan),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schedule::{Profile, generate};

    #[test]
    fn plan_round_trips_through_text() {
        let others = (0..300).zip(Profile::ALL.iter().map(|(_, profile)| *profile).cycle());
        for (seed, profile) in (0..300).map(|seed| (seed, Profile::All)).chain(others) {
            let plan = generate(seed, profile);
            let text = write(&plan);
            assert_eq!(read(&text).unwrap(), plan, "{text}");
            let faults = text.lines().filter(|l| l.starts_with("    {\"at_ms\"")).count();
            assert_eq!(faults, plan.faults.len() + plan.operations.len());
        }
    }

    #[test]
    fn invalid_plans_are_rejected() {
        let good = write(&generate(1, Profile::All));
        assert!(matches!(read("{}"), Err(ReadError::Syntax(_))));
        let misspelled = good.replacen("\"heal_ms\"", "\"heals_ms\"", 1);
        assert!(matches!(read(&misspelled), Err(ReadError::Syntax(_))));
        let mut plan = generate(1, Profile::All);
        plan.horizon_ms = 0;
        assert!(
            plan.faults.is_empty() || matches!(read(&write(&plan)), Err(ReadError::Invalid(_)))
        );
    }
}
