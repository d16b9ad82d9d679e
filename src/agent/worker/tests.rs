//! Unit tests that span several modules of the agent's reconciliation worker.

pub(crate) mod forget;
