//! Logging and tracing.
//!
//! Sets up log output, keeps the most recent lines so that they can be read remotely, and exports
//! OpenTelemetry traces (only with the `otel` feature).

mod journal;
mod journal_file;
#[cfg(feature = "otel")]
pub(crate) mod trace_export;
#[cfg(any(test, feature = "otel"))]
mod traces;

pub use journal::{Journal, LogLine, LogPage};
pub use journal_file::JournalFile;
use quorate_config::LogFormat;
#[cfg(feature = "otel")]
pub use traces::{Collector, trace};
use tracing_subscriber::EnvFilter;

/// Log filter used if `HANODE_LOG` is not set.
const DEFAULT_FILTER: &str = "info,openraft=error";

/// Initializes logging to standard error in the given format, and to the returned in-memory buffer
/// of recent log lines.
pub fn start(format: LogFormat) -> Journal {
    let journal = Journal::default();
    let filter =
        EnvFilter::try_from_env("HANODE_LOG").unwrap_or_else(|_| EnvFilter::new(DEFAULT_FILTER));
    let log = tracing_subscriber::fmt().with_env_filter(filter).with_writer(journal.clone());
    match format {
        LogFormat::Text => log.with_ansi(false).with_target(false).init(),
        LogFormat::Json => log.json().init(),
    }
    journal
}
