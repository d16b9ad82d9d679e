//! Analysis of client SQL for its effects on session state.

mod common_calls;
pub(crate) mod footprint;
mod function_body;
pub(crate) mod last_statement;
pub(crate) mod mentions;
pub(crate) mod prepared;
pub(crate) mod session_tracker;
pub(crate) mod setting_names;
pub(crate) mod setting_use;
pub(crate) mod statement_effects;
pub(crate) mod statement_kind;
pub(crate) mod stored_settings;
