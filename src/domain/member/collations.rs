//! Whether a standby sorts text like its primary. If it does not, its index scans miss rows.

use serde::{Deserialize, Serialize};

/// Subject of the readiness alarm about a mismatch.
pub const COLLATIONS_SUBJECT: &str = "collations";

/// The result of comparing a running standby's collation libraries with its primary's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CollationVerdict {
    /// No database uses a library that differs.
    Equal,
    Mismatch,
    /// The comparison has not finished, or has failed.
    #[serde(other)]
    Unknown,
}
