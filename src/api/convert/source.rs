//! Converts the state and the events of a cluster's source.

use quorate_domain::ClusterState;
use quorate_domain::state::live_status::LiveStatus;
use quorate_domain::state::source::{SourceConfig, SourceEvent, SourceStage};
use quorate_pb::v1;

use super::lsn;

pub(crate) fn source_config_from(config: v1::SourceConfig) -> SourceConfig {
    SourceConfig {
        addresses: config.addresses,
        user: config.user,
        slot_prefix: config.slot_prefix,
        encryption_required: config.encryption_required,
        uses_repository: config.uses_repository,
        manager: config.manager.into_iter().collect(),
    }
}

fn source_config(config: SourceConfig) -> v1::SourceConfig {
    v1::SourceConfig {
        addresses: config.addresses,
        user: config.user,
        slot_prefix: config.slot_prefix,
        encryption_required: config.encryption_required,
        uses_repository: config.uses_repository,
        manager: config.manager.into_iter().collect(),
    }
}

pub(super) fn source(state: &ClusterState, live: Option<LiveStatus<'_>>) -> Option<v1::Source> {
    let source = state.source.as_ref()?;
    let stage = match state.source_stage()? {
        SourceStage::Following => v1::SourceStage::Following,
        SourceStage::Holding(_) => v1::SourceStage::Holding,
        SourceStage::Fenced { .. } => v1::SourceStage::Fenced,
        SourceStage::Promoted => v1::SourceStage::Promoted,
        SourceStage::Demoting { .. } => v1::SourceStage::Demoting,
        SourceStage::Released => v1::SourceStage::Released,
    };
    let seen = live.map(|live| live.source_servers()).unwrap_or_default();
    let server = |address: String| match seen.get(&address) {
        Some(server) => v1::SourceServer {
            is_primary: server.lineage.is_some(),
            timeline: server.end.epoch.0,
            lsn: lsn(server.end.lsn),
            error: String::new(),
            address,
        },
        None => {
            let error = live.and_then(|live| live.source_error(&address));
            let error = error.map_or("no member has reported on it", String::as_str).to_owned();
            v1::SourceServer { address, error, ..Default::default() }
        }
    };
    let end = source.end.filter(|_| stage == v1::SourceStage::Released && source.primary.is_none());
    let withheld = state
        .members
        .keys()
        .filter(|name| state.withholds_reads(name) && !state.awaits_takeover(name));
    Some(v1::Source {
        config: Some(source_config(source.config.clone())),
        stage: stage.into(),
        round: source.round,
        primary: source.primary.clone().unwrap_or_default(),
        end_lsn: end.map(|end| lsn(end.at.lsn)).unwrap_or_default(),
        servers: source.config.addresses.iter().cloned().map(server).collect(),
        taken_over: source.taken_over.iter().map(ToString::to_string).collect(),
        waiting_for: live.and_then(|live| live.source_wait()).unwrap_or_default(),
        permits: source.permits.iter().cloned().collect(),
        withheld_members: withheld.map(ToString::to_string).collect(),
        promoted_from_timeline: source.promoted_from.unwrap_or_default().0,
    })
}

pub(super) fn event(event: &SourceEvent, by: &str) -> v1::SourceChanged {
    let stage = match event {
        SourceEvent::Configured | SourceEvent::Detached => v1::SourceStage::Unspecified,
        SourceEvent::Tracked { .. } | SourceEvent::Aborted { .. } => v1::SourceStage::Following,
        SourceEvent::Holding => v1::SourceStage::Holding,
        SourceEvent::Fenced => v1::SourceStage::Fenced,
        SourceEvent::Promoted { .. } | SourceEvent::DemotionAborted { .. } => {
            v1::SourceStage::Promoted
        }
        SourceEvent::Demoting => v1::SourceStage::Demoting,
        SourceEvent::Released => v1::SourceStage::Released,
    };
    v1::SourceChanged { stage: stage.into(), requested_by: by.to_owned() }
}

pub(super) fn event_text(event: &SourceEvent, by: &str) -> String {
    let text = match event {
        SourceEvent::Configured => "source configured",
        SourceEvent::Tracked { address } => &format!("following the source's primary at {address}"),
        SourceEvent::Holding => "cluster promotion started",
        SourceEvent::Fenced => "source demoted",
        SourceEvent::Aborted { why } => &format!("cluster promotion aborted: {why}"),
        SourceEvent::Promoted { end, forced } => {
            let risk = if *forced { ", accepting data loss" } else { "" };
            &format!("cluster promoted at LSN {} of timeline {}{risk}", end.lsn, end.epoch)
        }
        SourceEvent::Demoting => "cluster demotion started",
        SourceEvent::DemotionAborted { why } => &format!("cluster demotion aborted: {why}"),
        SourceEvent::Released => "cluster demoted, so the source may be promoted",
        SourceEvent::Detached => "source detached",
    };
    if by.is_empty() { text.to_owned() } else { format!("{text}, requested by {by}") }
}
