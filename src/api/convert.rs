//! Conversions between domain types and protobuf messages. No other module knows both.
//!
//! Defines the meaning of every `quorate.v1` field that comes from the replicated state or from
//! observations. The functions are pure: time is a parameter.

mod access;
mod connection;
mod forecast;
mod hba;
mod history;
mod initdb;
mod membership;
mod operation;
mod rescue;
mod routes;
mod source;
mod spec;
mod status;
mod summary;
mod timing;
mod upgrade;

use quorate_domain::protocol::sync_config::SyncConfig;
use quorate_domain::state::alarm::Alarm;
use quorate_pb::v1;
use quorate_types::Lsn;
pub use quorate_types::millis;

pub use access::access;
pub use connection::hosts;
pub(crate) use forecast::failover_forecast;
pub use history::event;
pub use initdb::initdb;
pub use membership::{cluster_summary, removed_cluster};
pub use operation::{find_operation, latest_operation, operations};
pub(crate) use routes::{routes, without_replay_lag};
pub(crate) use source::source_config_from;
pub use spec::{member_settings, spec, spec_change, spec_from, spec_revision};
pub use status::{LeaderView, cluster, committed_status_text, status_text};
pub use summary::{committed_summary, diagnosis, live_summary, sort_by_urgency};
pub use timing::{timing_change, timing_update, timing_update_from};
pub use upgrade::{last_upgrade, upgrade_status};

/// Formats an LSN. LSN 0 means unknown and becomes the empty string.
fn lsn(position: Lsn) -> String {
    if position == Lsn(0) { String::new() } else { position.to_string() }
}

fn sync_config(config: &SyncConfig, streaming: Option<u32>) -> v1::SyncConfig {
    v1::SyncConfig {
        epoch: config.epoch.0,
        seq: config.seq,
        w: config.w,
        members: config.in_order().map(ToString::to_string).collect(),
        streaming,
        first: !config.order.is_empty(),
    }
}

fn alarm(alarm: &Alarm) -> v1::Alarm {
    v1::Alarm {
        code: alarm.code.name().to_owned(),
        subject: alarm.subject.clone(),
        text: alarm.text.clone(),
    }
}

/// Converts a zone to its name; empty for none.
pub(crate) fn zone(zone: Option<&quorate_types::ZoneName>) -> String {
    zone.map(ToString::to_string).unwrap_or_default()
}
