//! Analysis of client SQL for its effects on session state.

pub(crate) mod prepared;
pub(crate) mod setting_names;
pub(crate) mod statement_effects;
