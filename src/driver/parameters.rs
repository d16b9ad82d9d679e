//! PostgreSQL configuration parameters: writing, validating and repairing them.

pub(crate) mod alter_system;
pub(crate) mod catalog;
pub(crate) mod check;
pub(crate) mod conf;
pub(crate) mod hazards;
pub(crate) mod repair;
pub(crate) mod report;
pub(crate) mod restart_check;
pub(crate) mod spec_settings;
pub(crate) mod validation;
