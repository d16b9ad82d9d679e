//! Black-box checkers for a run: what clients were told and could read, and what controllers
//! applied.
//!
//! They check durability and ordering of writes, the single-writer rule, agreement on the
//! replicated state, and convergence at the end. [`RunChecker`] combines them. No checker depends on
//! implementation details.

mod agreement;
mod finale;
mod judge;
mod promises;
mod required;
mod rows;
mod violation;
mod writers;

pub use agreement::AgreementChecker;
pub use finale::{Convergence, FinalState, check_convergence};
pub use judge::RunChecker;
pub use promises::{
    HistoryChecker, ReadGuarantees, ReadObservation, SessionId, SyncCoverage, WriteCounts,
    WriteOutcome,
};
pub use rows::{RowId, RowSet};
pub use violation::{CheckRule, Micros, Violation};
pub use writers::{AcknowledgedWrite, SingleWriterChecker};
