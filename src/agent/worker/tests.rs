//! Unit tests that span several modules of the agent's reconciliation worker.

mod forget;
mod mock;
mod promotion;
