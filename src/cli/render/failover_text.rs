//! Describes a failover or switchover in text, for reports and the terminal.

use quorate_pb::v1;

/// One phase of a failover or switchover.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FailoverPhase {
    pub(crate) name: &'static str,
    /// Duration of the failover phase, in milliseconds.
    pub(crate) ms: u64,
}

/// Returns the phases of a failover or switchover that have completed so far, in order.
pub(crate) fn failover_phases(failover: &v1::Takeover) -> Vec<FailoverPhase> {
    let before = match failover.reason() {
        v1::CloseReason::LeaseLost => "primary unreachable",
        _ => "stopping the old primary",
    };
    let mut phases: Vec<FailoverPhase> =
        failover.before_ms.map(|ms| FailoverPhase { name: before, ms }).into_iter().collect();
    let selection = if failover.upgrade { "changing the version" } else { "choosing a candidate" };
    let mut at = 0;
    for (name, end) in [
        (selection, failover.granted_ms),
        ("promotion", failover.promoted_ms),
        ("waiting for standbys", failover.active_ms),
    ] {
        let Some(end) = end else { break };
        phases.push(FailoverPhase { name, ms: end.saturating_sub(at) });
        at = end;
    }
    phases
}

/// Says why the member `from` stopped being the primary.
pub(crate) fn close_reason_text(reason: v1::CloseReason, from: &str) -> String {
    match reason {
        v1::CloseReason::Crashed => format!("PostgreSQL on {from} crashed"),
        v1::CloseReason::GivenUp => format!("{from} stepped down"),
        v1::CloseReason::LeaseLost => format!("{from} was unreachable"),
        v1::CloseReason::Switchover => "switchover".to_owned(),
        v1::CloseReason::Failover => "manual failover".to_owned(),
        v1::CloseReason::Unreachable => format!("the standbys could not connect to {from}"),
        v1::CloseReason::Recovered => "control plane recovery".to_owned(),
        v1::CloseReason::Initial | v1::CloseReason::Unspecified => "unknown reason".to_owned(),
    }
}

/// Returns a one-sentence title for a failover or switchover that names the old primary, the new
/// primary and the reason.
pub(crate) fn failover_title(failover: &v1::Takeover) -> String {
    let from = &failover.from;
    let reason = match failover.upgrade {
        true => "change of major version".to_owned(),
        false => close_reason_text(failover.reason(), from),
    };
    let by = match failover.requested_by.as_str() {
        "" => String::new(),
        by => format!(", requested by {by}"),
    };
    let loss = if failover.data_loss_accepted { "; data loss was accepted" } else { "" };
    let epoch = failover.epoch;
    match (failover.to.as_str(), failover.active_ms) {
        ("", _) => {
            format!("no successor to {from} yet after timeline {epoch}: {reason}{by}")
        }
        (to, None) => {
            format!(
                "{to} is replacing {from} as primary after timeline {epoch}: {reason}{by}{loss}"
            )
        }
        (to, Some(_)) if to == from => {
            format!("{to} is primary again after timeline {epoch}: {reason}{by}{loss}")
        }
        (to, Some(_)) => {
            format!("{to} replaced {from} as primary after timeline {epoch}: {reason}{by}{loss}")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_completed_phases_are_listed() {
        let all = |granted_ms, promoted_ms, active_ms| {
            let failover = v1::Takeover {
                before_ms: Some(9),
                granted_ms,
                promoted_ms,
                active_ms,
                ..Default::default()
            };
            failover_phases(&failover).iter().map(|phase| phase.ms).collect::<Vec<_>>()
        };
        assert_eq!(all(Some(100), Some(250), Some(300)), [9, 100, 150, 50]);
        assert_eq!(all(Some(100), None, None), [9, 100]);
        assert_eq!(all(None, None, None), [9]);
    }

    #[test]
    fn title_names_members_and_reason() {
        let mut failover = v1::Takeover {
            epoch: 4,
            from: "a".to_owned(),
            reason: v1::CloseReason::LeaseLost.into(),
            ..Default::default()
        };
        let text = failover_title(&failover);
        assert!(text.starts_with("no successor to a yet"), "{text}");
        (failover.to, failover.active_ms) = ("b".to_owned(), Some(9));
        let text = failover_title(&failover);
        assert_eq!(text, "b replaced a as primary after timeline 4: a was unreachable");
        failover.reason = v1::CloseReason::Switchover.into();
        failover.requested_by = "ada".to_owned();
        let text = failover_title(&failover);
        assert_eq!(text, "b replaced a as primary after timeline 4: switchover, requested by ada");
    }
}
