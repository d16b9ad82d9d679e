//! Worker startup: loads the member record and reattaches to a running server.

use std::time::Duration;

use quorate_agent_rpc::Transport;
use quorate_domain::member::member_record::{DataMark, MemberRecord};
use quorate_domain::member::reconcile::ProcessState;
use quorate_domain::protocol::lease::HolderLease;
use quorate_domain::state::observation::DataDirState;
use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime;
use quorate_types::Epoch;
use tracing::{error, info, warn};

use super::Worker;
use super::data_check::DataCheck;
use crate::driver::{Database, Error, ExitProof, RunRole};
use crate::scoped_state::PostmasterState;

impl<RT: Runtime, T: Transport, D: Database, C: Clock> Worker<RT, T, D, C> {
    /// Loads the member record and reattaches to a running PostgreSQL, retrying until that succeeds
    /// or the agent stops.
    pub(super) async fn start_up(&mut self) {
        // At least one attempt: a server that is not reattached cannot be shut down cleanly.
        loop {
            match self.reattach().await {
                Ok(()) => break,
                Err(_) if *self.stop.borrow() => break,
                Err(error) => {
                    error!(
                        member = %self.shared.member.name, %error,
                        "could not start managing the member"
                    );
                    self.shared.set_problem(
                        "start",
                        Some(format!("could not start managing the member: {error}")),
                    );
                    RT::sleep(Duration::from_secs(1)).await;
                }
            }
        }
        self.shared.set_problem("start", None);
        self.shared.wake_renewer.notify_one();
        self.shared.wake_reporter.notify_one();
    }

    async fn load_own_record(&self) -> Result<MemberRecord, Error> {
        let (database, member) = (&self.shared.database, &self.shared.member);
        let record = match database.load_record().await? {
            Some(record) => record,
            None => {
                let mut record = MemberRecord::new(member.cluster.clone(), member.name.clone());
                // A directory that cannot be inspected does not count as empty.
                if !matches!(database.inspect().await, Ok(DataDirState::Empty)) {
                    // Data without a record has unknown promises and history, so it counts in no
                    // quorum until it has caught up with a primary.
                    record.data = DataMark::Copied { source: Epoch(0), until: None };
                }
                record
            }
        };
        if record.cluster != member.cluster || record.member != member.name {
            return Err(Error::Host(format!(
                "the state directory belongs to another member: its record is for member {} of \
                 cluster {}",
                record.member, record.cluster
            )));
        }
        Ok(record)
    }

    pub(super) async fn reattach(&mut self) -> Result<(), Error> {
        let database = self.shared.database.clone();
        let member = &self.shared.member;
        let mut record = self.load_own_record().await?;
        let (mut attached, mut exit_proof) = match database.reattach().await? {
            Ok(attached) => (Some(attached), ExitProof::Assumed),
            Err(exit_proof) => (None, exit_proof),
        };
        let known_run = attached.as_ref().is_some_and(|a| {
            a.run.as_ref().is_some_and(|run| match run.role {
                RunRole::Primary { epoch, .. } => record.ended < epoch && record.held == epoch,
                // A server that was promoted externally must not keep running.
                _ => record.data != DataMark::Foreign,
            })
        });
        if attached.is_some() && !known_run {
            // The server's role was not persisted, or it must not run. Terminate it.
            warn!(
                member = %member.name,
                "killing PostgreSQL processes that do not match the member record"
            );
            database.kill().await?;
            exit_proof = database.prove_empty().await?;
            attached = None;
        }
        if attached.is_none() && (record.held > record.ended || record.running.is_some()) {
            // The previous process tree is gone, so the epoch that it held has ended.
            record.ended = record.ended.max(record.held);
            record.record_exit(exit_proof == ExitProof::Proven);
            database.save_record(&record).await?;
        }
        // A running primary needs lease renewals immediately, so skip the data directory check.
        let check = match (&attached, record.system_id) {
            (Some(_), Some(system_id)) => DataCheck::new(DataDirState::Present { system_id }),
            _ => self.check_data(&record).await,
        };
        let data = check.data.clone();
        // The check is repeated while the data directory is unavailable.
        self.apply_data_check(check);
        let before = record.clone();
        if let DataDirState::Present { system_id } = data {
            record.record_found_data(system_id, attached.is_some() || record.promised > Epoch(0));
        } else if record.data == DataMark::Initialising && data == DataDirState::Empty {
            // Initialization was interrupted before it created anything.
            record.data = DataMark::Intact;
        }
        if record != before {
            database.save_record(&record).await?;
        }
        let copied = matches!(record.data, DataMark::Copied { .. });
        let consistent = match (&attached, &data) {
            (None, DataDirState::Present { .. }) if copied => {
                database.control_info().await.unwrap_or_default().self_contained
            }
            // Determined as soon as the server responds.
            _ => false,
        };
        let mut inner = self.shared.lock();
        inner.record = record;
        inner.data = data;
        inner.findings.consistent = consistent;
        inner.process = ProcessState::Down;
        if let Some(attached) = attached
            && let Some(run) = attached.run
        {
            info!(
                member = %member.name, guard = ?attached.guard,
                "reattached to the running PostgreSQL server"
            );
            self.running.state = Some(run.clone());
            let mut postmaster = PostmasterState {
                guard: Some(attached.guard.clone()),
                fencing: attached.fencing,
                was_ready: run.ready
                    || matches!(run.role, RunRole::Primary { promoted: Some(_), .. }),
                ..PostmasterState::default()
            };
            inner.process = match run.role {
                RunRole::Sealed { promise } => ProcessState::Sealed { promise, position: None },
                RunRole::Following { epoch, address } => ProcessState::Following { epoch, address },
                RunRole::Primary { epoch, promoted, writes_open } => {
                    let kill_at = attached.kill_at;
                    // The kernel timer's deadline is an upper bound. The next renewal refines it.
                    postmaster.lease = kill_at.map(|kill_at| HolderLease {
                        epoch,
                        stop_at: kill_at,
                        kill_at,
                        renewed_at: None,
                    });
                    postmaster.claim = Some((epoch, attached.guard));
                    postmaster.lineage = promoted;
                    let promoted = postmaster.lineage.is_some();
                    ProcessState::Primary { epoch, promoted, confirmed: None, writes_open }
                }
            };
            inner.postmaster = postmaster;
        }
        inner.loaded = true;
        Ok(())
    }
}
