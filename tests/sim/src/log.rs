//! `tracing` subscriber that writes production log events to the simulation trace.
//!
//! The output contains no real time. Events from openraft are omitted because they print wall-clock
//! times and occur thousands of times per second.

use std::fmt::{self, Write as _};
use std::sync::Once;

use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::subscriber::Interest;
use tracing::{Event, Level, Metadata, Subscriber};

/// Production crates that the simulator runs. Events in a crate root have the bare name as target.
const PRODUCTION_TARGETS: [&str; 4] =
    ["quorate_agent", "quorate_controller", "quorate_raft", "quorate_agent_rpc"];
/// Module paths of the simulated node and database.
const SIMULATED_TARGETS: [&str; 2] = ["quorate_sim::node", "quorate_sim::database"];

struct TraceSubscriber;

fn is_traced(metadata: &Metadata<'_>) -> bool {
    let ours = |prefix: &&str| metadata.target().starts_with(prefix);
    metadata.is_event()
        && *metadata.level() <= Level::INFO
        && (PRODUCTION_TARGETS.iter().any(&ours) || SIMULATED_TARGETS.iter().any(ours))
}

/// Installs the subscriber for this process. Later calls do nothing.
pub fn install() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        // Fails only if a test has installed its own subscriber, which then takes precedence.
        drop(tracing::subscriber::set_global_default(TraceSubscriber));
    });
}

#[derive(Default)]
struct LogLine {
    message: String,
    fields: String,
}

impl Visit for LogLine {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        // Writing to a `String` cannot fail.
        let _ = match field.name() {
            "message" => write!(self.message, "{value:?}"),
            name => write!(self.fields, " {name}={value:?}"),
        };
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        let _ = match field.name() {
            "message" => write!(self.message, "{value}"),
            name => write!(self.fields, " {name}={value:?}"),
        };
    }
}

impl Subscriber for TraceSubscriber {
    fn register_callsite(&self, metadata: &'static Metadata<'static>) -> Interest {
        if is_traced(metadata) { Interest::always() } else { Interest::never() }
    }

    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        is_traced(metadata)
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::INFO)
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        // Never called: `is_traced` disables all spans.
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn event(&self, event: &Event<'_>) {
        let mut line = LogLine::default();
        event.record(&mut line);
        let target = event.metadata().target();
        let module = target.trim_start_matches("quorate_sim::").trim_start_matches("quorate_");
        let level = match *event.metadata().level() {
            Level::ERROR => "ERROR ",
            Level::WARN => "WARN ",
            _ => "",
        };
        crate::trace(|| format!("log {level}{module}: {}{}", line.message, line.fields));
    }

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}
