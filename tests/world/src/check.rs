//! Black-box checkers for a run: what clients were told and could read, and what controllers
//! applied.
//!
//! They check durability and ordering of writes, the single-writer rule, agreement on the
//! replicated state, and convergence at the end. [`RunChecker`] combines them. No checker depends
//! on implementation details.

mod agreement;
mod convergence;
mod history;
mod required;
mod rows;
mod run_checker;
mod single_writer;
mod violation;

pub use agreement::AgreementChecker;
pub use convergence::{Convergence, FinalState, check_convergence};
pub use history::{
    HistoryChecker, ReadGuarantees, ReadObservation, SessionId, SyncCoverage, WriteCounts,
    WriteOutcome,
};
pub use rows::{RowId, RowSet};
pub use run_checker::RunChecker;
pub use single_writer::{AcknowledgedWrite, SingleWriterChecker};
pub use violation::{CheckRule, Micros, Violation};
