//! Streaming replication from the primary in another data center to a member of a standby cluster.
//!
//! The repositories still determine which cluster and timeline to follow, and supply any WAL that
//! streaming misses. So no replication slot is needed, and a network outage fills no disk.

use quorate_postgres::data_dir::replay_plan::ReplayPlan;
use quorate_postgres::source::primary_search::{FoundPrimary, NoPrimary, PrimarySearch};
use quorate_types::Timeline;
use quorate_types::lock::MutexExt;
use tokio::task::JoinSet;

use crate::PgDatabase;

/// Number of consecutive failures to find the primary before a problem is reported, so that a
/// remote switchover raises no alarm here.
const FAILURES_MAX: u32 = 2;

/// The running server's connection for `[member.stream]`.
#[derive(Default)]
pub(super) struct StreamingState {
    /// The timeline whose primary is wanted, if any.
    timeline: Option<Timeline>,
    search: JoinSet<Result<FoundPrimary, NoPrimary>>,
    conninfo: String,
    failures: u32,
    last_error: String,
}

impl StreamingState {
    /// Returns the `primary_conninfo` that the last search has found for `plan`; empty for none.
    pub(super) fn conninfo(&mut self, plan: &ReplayPlan) -> String {
        let timeline = plan.may_stream.then_some(plan.timeline);
        if self.timeline != timeline {
            *self = Self { timeline, ..Self::default() };
        }
        match self.search.try_join_next() {
            Some(Ok(Ok(primary))) => (self.conninfo, self.failures) = (primary.conninfo, 0),
            Some(Ok(Err(error))) => {
                (self.conninfo, self.last_error) = (String::new(), error.to_string());
                self.failures = self.failures.saturating_add(1);
            }
            Some(Err(_)) | None => {}
        }
        self.conninfo.clone()
    }

    /// Returns why the server is not streaming, once the failure has persisted.
    pub(super) fn problem(&self) -> Option<String> {
        let Self { failures: misses, last_error: reason, .. } = self;
        (*misses >= FAILURES_MAX).then(|| {
            format!(
                "not streaming from the primary cluster, only replaying WAL from the \
                 repositories: {reason}. Hint: check [member.stream] and the network to the \
                 other data center"
            )
        })
    }
}

impl PgDatabase {
    /// Searches `[member.stream]` for the primary in the background, unless the server is streaming.
    pub(super) fn maintain_stream(&self, plan: &ReplayPlan, is_streaming: bool) {
        let Some(member) = self.settings.streaming_member.as_deref() else { return };
        let state = &mut self.state.lock_unpoisoned().process.replay.stream;
        if is_streaming {
            state.failures = 0;
        } else if let Some(settings) = &member.stream
            && plan.may_stream
            && state.search.is_empty()
        {
            let search = PrimarySearch {
                settings: settings.clone(),
                member: member.clone(),
                binaries: self.binaries.clone(),
                user: self.user.clone(),
                systems: vec![plan.system_id],
                timeline: Some(plan.timeline),
                run_dir: self.settings.layout.run_dir.clone(),
            };
            state.search.spawn(search.run());
        }
    }
}
