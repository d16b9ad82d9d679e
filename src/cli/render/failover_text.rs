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
        v1::CloseReason::LeaseLost => "nothing was heard of it",
        _ => "it was on its way out",
    };
    let mut phases: Vec<FailoverPhase> =
        failover.before_ms.map(|ms| FailoverPhase { name: before, ms }).into_iter().collect();
    let mut at = 0;
    for (name, end) in [
        ("the best member was found", failover.granted_ms),
        ("it was promoted", failover.promoted_ms),
        ("enough standbys followed", failover.active_ms),
    ] {
        let Some(end) = end else { break };
        phases.push(FailoverPhase { name, ms: end.saturating_sub(at) });
        at = end;
    }
    phases
}

/// Returns a one-sentence title for a failover or switchover that names the old primary, the new
/// primary and the reason.
pub(crate) fn failover_title(failover: &v1::Takeover) -> String {
    let from = &failover.from;
    let reason = match failover.reason() {
        v1::CloseReason::Crashed => format!("PostgreSQL of {from} ended"),
        v1::CloseReason::GivenUp => format!("{from} gave it up"),
        v1::CloseReason::LeaseLost => format!("{from} was not heard of any more"),
        v1::CloseReason::Switchover => "a switchover".to_owned(),
        v1::CloseReason::Failover => "a failover by hand".to_owned(),
        v1::CloseReason::Unreachable => format!("the standbys could not connect to {from}"),
        v1::CloseReason::Recovered => "a recovery of the control plane".to_owned(),
        v1::CloseReason::Initial | v1::CloseReason::Unspecified => "another reason".to_owned(),
    };
    let by = match failover.requested_by.as_str() {
        "" => String::new(),
        by => format!(", asked for by {by}"),
    };
    let loss = if failover.data_loss_accepted { "; a loss of data was accepted" } else { "" };
    let epoch = failover.epoch;
    match (failover.to.as_str(), failover.active_ms) {
        ("", _) => {
            format!("nobody has taken over from {from} yet, after epoch {epoch}: {reason}{by}")
        }
        (to, None) => {
            format!("{to} takes over from {from} after epoch {epoch}: {reason}{by}{loss}")
        }
        (to, Some(_)) if to == from => {
            format!("{to} is primary again after epoch {epoch}: {reason}{by}{loss}")
        }
        (to, Some(_)) => {
            format!("{to} took over from {from} after epoch {epoch}: {reason}{by}{loss}")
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
        assert!(text.starts_with("nobody has taken over from a yet"), "{text}");
        (failover.to, failover.active_ms) = ("b".to_owned(), Some(9));
        let text = failover_title(&failover);
        assert_eq!(text, "b took over from a after epoch 4: a was not heard of any more");
        failover.reason = v1::CloseReason::Switchover.into();
        failover.requested_by = "ada".to_owned();
        let text = failover_title(&failover);
        assert_eq!(text, "b took over from a after epoch 4: a switchover, asked for by ada");
    }
}
