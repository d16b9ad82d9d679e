//! Reports the state of PostgreSQL's settings to the leader, and restarts standbys that need it.

use quorate_agent_rpc::Transport;
use quorate_domain::spec::SettingsReport;
use quorate_domain::state::ClusterState;
use quorate_domain::state::alarm::NoticeCode;
use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime;

use super::{MAINTENANCE_INTERVAL, StepDelay, Worker};
use crate::driver::Database;

impl<RT: Runtime, T: Transport, D: Database, C: Clock> Worker<RT, T, D, C> {
    pub(super) fn report_settings(&self, settings: SettingsReport) {
        let changed = self.shared.lock().postmaster.settings != settings;
        if changed {
            self.shared.update(|inner| inner.postmaster.settings = settings);
        }
    }

    /// Restarts a standby that cannot stream until it runs the installed binaries.
    pub(super) async fn restart_if_due(&mut self, state: &ClusterState) -> Option<StepDelay> {
        let reason = self.shared.lock().postmaster.restart_due.take()?;
        if state.paused.is_some() || self.shared.clock.now() < self.restart_at {
            return None;
        }
        self.restart_at = self.shared.clock.now().plus(MAINTENANCE_INTERVAL);
        self.shared.notice(NoticeCode::Restarted, reason);
        let outcome = self.stop_server().await;
        Some(self.handle_outcome(outcome))
    }

    /// Restarts a standby by stopping it. A later step finds it down and starts it.
    pub(super) async fn restart_standby(&mut self, reason: String) -> StepDelay {
        // Prevents a tight loop if the restart does not help.
        self.restart_at = self.shared.clock.now().plus(MAINTENANCE_INTERVAL);
        self.shared.notice(NoticeCode::SettingsRepaired, format!("restarted: {reason}"));
        let outcome = self.stop_server().await;
        self.handle_outcome(outcome)
    }
}
