//! Text format of plans: JSON with one fault per line, so that it is easy to read and edit.
//!
//! Plans that once failed are saved as files and run as regression tests, independently of the
//! generator that made them.

use serde::Serialize;

use super::plan::FaultPlan;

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

/// Serializes a plan.
pub fn write(plan: &FaultPlan) -> String {
    let FaultPlan { seed, horizon_ms, heal_ms, topology, settings, faults, operations } = plan;
    format!(
        "{{\n  \"seed\": {seed},\n  \"horizon_ms\": {horizon_ms},\n  \"heal_ms\": {heal_ms},\n  \
         \"topology\": {{\"nodes\": {}}},\n  \"settings\": {},\n  \"faults\": {},\n  \
         \"operations\": {}\n}}\n",
        list(&topology.nodes),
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
        for seed in 0..300 {
            let plan = generate(seed, Profile::All);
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
