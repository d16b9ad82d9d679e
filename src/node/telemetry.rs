//! What a program tells of its work.
//!
//! Owns where the log goes, the last lines of it, which the daemon keeps so that they can be read from
//! anywhere, and traces for OpenTelemetry, which are compiled with the feature `otel` only. Imports the
//! configuration for the format, and the domain for what a trace is made of.

mod journal;
mod journal_file;
#[cfg(any(test, feature = "otel"))]
mod traces;

pub use journal::{Journal, Line, Part};
pub use journal_file::JournalFile;
use quorate_config::LogFormat;
#[cfg(feature = "otel")]
pub use traces::{Collector, trace};
use tracing_subscriber::EnvFilter;

/// What is logged where `HANODE_LOG` does not say it.
const FILTER: &str = "info,openraft=error";

/// From now on everything goes to standard error in this format, and into the journal.
pub fn start(format: LogFormat) -> Journal {
    let journal = Journal::default();
    let filter = EnvFilter::try_from_env("HANODE_LOG").unwrap_or_else(|_| EnvFilter::new(FILTER));
    let log = tracing_subscriber::fmt().with_env_filter(filter).with_writer(journal.clone());
    match format {
        LogFormat::Text => log.with_ansi(false).with_target(false).init(),
        LogFormat::Json => log.json().init(),
    }
    journal
}
