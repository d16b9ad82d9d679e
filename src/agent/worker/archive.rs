//! Shares the progress of WAL archiving (`archive_command`) among the members.

use quorate_agent_rpc::Transport;
use quorate_domain::state::ClusterState;
use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime;

use super::{SHORT_OP_TIMEOUT, Worker};
use crate::driver::Database;
use crate::state_poll::AgentSnapshot;

impl<RT: Runtime, T: Transport, D: Database, C: Clock> Worker<RT, T, D, C> {
    /// Runs the periodic maintenance of the WAL archive. `primary` tells whether PostgreSQL runs as
    /// a primary.
    pub(super) async fn maintain_archive(
        &self,
        state: &ClusterState,
        snapshot: &AgentSnapshot,
        primary: bool,
    ) {
        // Wait until the epoch is committed as active: WAL that is handed to the archiver must be
        // final.
        let is_active_primary = primary && state.active_primary() == Some(&self.shared.member.name);
        if primary && !is_active_primary {
            return;
        }
        let presence = snapshot.presence.get(&self.shared.member.cluster);
        // The archive progress of another major version says nothing about this one's WAL.
        let is_current = |epoch| {
            state.upgrade.as_ref().is_none_or(|upgrade| match upgrade.reverted_after {
                Some(_) => !upgrade.is_discarded(epoch),
                None => epoch > upgrade.package.checkpoint.epoch,
            })
        };
        let reports = presence.into_iter().flat_map(|p| p.values()).filter_map(|p| p.archived);
        let archived = reports.filter(|progress| is_current(progress.epoch)).max();
        let database = &self.shared.database;
        let work =
            database.maintain_archive(state.epoch, is_active_primary, archived, snapshot.level);
        if let Err(error) =
            self.interruptible("maintaining WAL archiving", SHORT_OP_TIMEOUT, work).await
        {
            tracing::debug!(%error, "could not maintain WAL archiving");
        }
    }
}
