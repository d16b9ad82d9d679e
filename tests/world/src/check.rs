//! Black-box checkers for a run: what clients were told and could read, and what controllers
//! applied.
//!
//! They check durability and ordering of writes, the single-writer rule, agreement on the
//! replicated state, and convergence at the end. [`Judge`] combines them. No checker depends on
//! implementation details.

mod agreement;
mod finale;
mod judge;
mod promises;
mod required;
mod rows;
mod violation;
mod writers;

pub use agreement::Agreement;
pub use finale::{Final, Health, finale};
pub use judge::Judge;
pub use promises::{Asked, Counts, Guard, Outcome, Promises, Read, Session};
pub use rows::{Rows, Value};
pub use violation::{Micros, Rule, Violation};
pub use writers::{Acknowledged, Writers};
