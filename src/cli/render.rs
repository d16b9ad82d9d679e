//! Formatting of output: tables, progress lines and redaction.

pub(crate) mod event_kinds;
pub(crate) mod failover_text;
pub(crate) mod output;
pub(crate) mod progress;
pub(crate) mod redact;
pub(crate) mod table;
