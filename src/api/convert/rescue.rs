//! Converts the events of a control plane recovery to typed messages and sentences.

use quorate_domain::state::event::EventKind;
use quorate_domain::state::recovery::RecoverySource;
use quorate_pb::v1;
use quorate_types::MemberName;
use v1::event::Kind;

fn source_name(source: RecoverySource) -> &'static str {
    match source {
        RecoverySource::Survivor => "survivor",
        RecoverySource::Snapshot => "snapshot",
    }
}

/// Converts a control plane recovery event to its typed protobuf form. Returns `None` for other
/// events.
pub(super) fn kind(kind: &EventKind) -> Option<Kind> {
    Some(match kind {
        EventKind::ControlPlaneRecovered {
            generation,
            source,
            node,
            by,
            lost,
            retired,
            proven,
            members_complete,
        } => Kind::ControlPlaneRecovered(v1::ControlPlaneRecovered {
            generation: generation.0,
            source: source_name(*source).to_owned(),
            node: node.clone(),
            by: by.clone(),
            lost: lost.clone(),
            retired: retired.clone(),
            proven: *proven,
            members_complete: *members_complete,
        }),
        EventKind::EpochRaised { from, known, unheard } => Kind::EpochRaised(v1::EpochRaised {
            from: from.0,
            known: known.0,
            unheard: unheard.iter().map(MemberName::to_string).collect(),
        }),
        _ => return None,
    })
}

/// Describes an event of a control plane recovery in one sentence.
pub(super) fn text(kind: &EventKind) -> String {
    match kind {
        EventKind::ControlPlaneRecovered {
            generation,
            source,
            node,
            by,
            lost,
            retired,
            proven,
            members_complete,
        } => {
            let from = match source {
                RecoverySource::Survivor => format!("from the Raft store of {node}"),
                RecoverySource::Snapshot => format!("from a snapshot on {node}"),
            };
            let each = |what: &str, names: &[String]| match names {
                [] => String::new(),
                names => format!("; {what}: {}", names.join(", ")),
            };
            let complete = match members_complete {
                true => "; its member list was declared complete",
                false => "",
            };
            let proven = match proven {
                true => "its state is verified to be the latest",
                false => "its state may not be the latest",
            };
            format!(
                "control plane recovered by {by} as generation {generation} {from}; \
                 {proven}{complete}{}{}",
                each("retired", retired),
                each("declared permanently lost", lost)
            )
        }
        EventKind::EpochRaised { from, known, unheard } => {
            let names: Vec<&str> = unheard.iter().map(MemberName::as_str).collect();
            let unheard = match names.as_slice() {
                [] => String::new(),
                names => format!("; unreachable: {}", names.join(", ")),
            };
            format!(
                "timeline raised from {from} because members have seen timeline {known}{unheard}"
            )
        }
        _ => String::new(),
    }
}
