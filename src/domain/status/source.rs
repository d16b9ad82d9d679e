//! Describes a cluster that follows a source, and names the command that continues a cutover.

use crate::protocol::source::check_promotion;
use crate::state::ClusterState;
use crate::state::event::EventKind;
use crate::state::live_status::LiveStatus;
use crate::state::source::{SourceEvent, SourceStage};

/// Describes a following cluster's committed state in one clause.
pub fn describe_following(state: &ClusterState) -> String {
    let source = state.source.as_ref().filter(|source| source.stage != SourceStage::Released);
    match source.map(|source| source.primary.as_deref()) {
        None => "demoted, and the source is not promoted yet".to_owned(),
        Some(None) => "looking for the source's primary".to_owned(),
        Some(Some(address)) => format!("standby of {address} on timeline {}", state.epoch),
    }
}

impl<'a> LiveStatus<'a> {
    /// Returns why a member could not query this server of the source.
    pub fn source_error(&self, address: &str) -> Option<&'a String> {
        let mut members = self.state.members.keys();
        members
            .find_map(|name| self.fresh_report(name)?.report.source.as_ref()?.errors.get(address))
    }

    /// Returns what a following cluster is waiting for; `None` while its source has a primary.
    pub fn source_wait(&self) -> Option<String> {
        let source = self.state.followed_source()?;
        Some(match (source.stage, self.source_primary(source)) {
            (_, Err(refusal)) => {
                format!("members keep their data until the source is repaired: {refusal}")
            }
            (SourceStage::Holding(_), _) => {
                "clients are held until the source is demoted; if `hactl cluster promote` \
                 was interrupted, run it again"
                    .to_owned()
            }
            (SourceStage::Fenced { .. }, _) => {
                match check_promotion(self.state, &self.source_evidence(), false) {
                    Ok(_) => "the promotion is starting".to_owned(),
                    Err(refusal) => format!("the promotion waits, because {refusal}"),
                }
            }
            (SourceStage::Released, _) => {
                "the source must be promoted; if `hactl cluster demote` was interrupted, \
                 run it again"
                    .to_owned()
            }
            (_, Ok(Some(_))) => return None,
            _ if self.source_lsn().is_some() => return None,
            _ => {
                let mut addresses = source.primary.iter().chain(&source.config.addresses);
                let error =
                    addresses.find_map(|a| Some(format!(" ({a}: {})", self.source_error(a)?)));
                let cause =
                    last_abort(self.state).map(|why| format!(" (promotion aborted: {why})"));
                format!(
                    "no primary of the source responds{}; if it was demoted, continue with `hactl \
                     cluster promote`, or go back with `hactl cluster demote`",
                    cause.or(error).unwrap_or_default()
                )
            }
        })
    }
}

/// Returns the reason if the last step of a cutover was an abort.
fn last_abort(state: &ClusterState) -> Option<&str> {
    state.history.iter().fold(None, |last, entry| match &entry.kind {
        EventKind::Source { event: SourceEvent::Aborted { why }, .. } => Some(why.as_str()),
        EventKind::Source { .. } => None,
        _ => last,
    })
}
