//! Worker startup: loads the member record and reattaches to a running server.

use std::time::Duration;

use quorate_agent_rpc::Transport;
use quorate_domain::lease::HolderLease;
use quorate_domain::observation::Data;
use quorate_domain::reconcile::Process;
use quorate_domain::record::{DataMark, MemberRecord};
use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime;
use quorate_types::Epoch;
use tracing::{error, info, warn};

use super::Worker;
use super::sight::Sight;
use crate::driver::{Database, Emptiness, Error, RunRole};
use crate::life::Life;

impl<RT: Runtime, T: Transport, D: Database, C: Clock> Worker<RT, T, D, C> {
    /// Loads the record and reattaches, retrying until that succeeds or the agent stops.
    pub(super) async fn begin(&mut self) {
        // At least one attempt: a server that is not reattached cannot be shut down cleanly.
        loop {
            match self.reattach().await {
                Ok(()) => break,
                Err(_) if *self.stop.borrow() => break,
                Err(error) => {
                    error!(member = %self.shared.member.name, %error, "the member cannot be taken on");
                    self.shared
                        .problem("start", Some(format!("the member cannot be taken on: {error}")));
                    RT::sleep(Duration::from_secs(1)).await;
                }
            }
        }
        self.shared.problem("start", None);
        self.shared.claims.notify_one();
        self.shared.news.notify_one();
    }

    pub(super) async fn reattach(&mut self) -> Result<(), Error> {
        let database = self.shared.database.clone();
        let member = &self.shared.member;
        let fresh = || MemberRecord::new(member.cluster.clone(), member.name.clone());
        let mut record = match database.load_record().await? {
            Some(record) => record,
            None => {
                let mut record = fresh();
                // A directory that cannot be inspected does not count as empty.
                if !matches!(database.inspect().await, Ok(Data::Empty)) {
                    // Data without a record has unknown promises and history, so it counts in no
                    // quorum until it has caught up with a primary.
                    record.data = DataMark::Copied { source: Epoch(0), until: None };
                }
                record
            }
        };
        if record.cluster != member.cluster || record.member != member.name {
            return Err(Error::Machine(format!(
                "the record in this member's directory belongs to member {} of cluster {}: this \
                 directory is another member's",
                record.member, record.cluster
            )));
        }
        let (mut attached, mut emptiness) = match database.reattach().await? {
            Ok(attached) => (Some(attached), Emptiness::Assumed),
            Err(emptiness) => (None, emptiness),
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
            warn!(member = %member.name, "a process tree that is not known is ended");
            database.kill().await?;
            emptiness = database.prove_empty().await?;
            attached = None;
        }
        if attached.is_none() && (record.held > record.ended || record.running.is_some()) {
            // The previous process tree is gone, so the epoch that it held has ended.
            record.ended = record.ended.max(record.held);
            record.note_ended(emptiness == Emptiness::Proven);
            database.save_record(&record).await?;
        }
        // A running primary needs lease renewals immediately, so skip the data directory check.
        let sight = match (&attached, record.system_id) {
            (Some(_), Some(system_id)) => Sight::of(Data::Present { system_id }),
            _ => self.see(&record).await,
        };
        let data = sight.data.clone();
        // The check is repeated while the data directory is unavailable.
        self.take_sight(sight);
        let before = record.clone();
        if let Data::Present { system_id } = data {
            record.meet(system_id, attached.is_some() || record.promised > Epoch(0));
        } else if record.data == DataMark::Initialising && data == Data::Empty {
            // Initialization was interrupted before it created anything.
            record.data = DataMark::Intact;
        }
        if record != before {
            database.save_record(&record).await?;
        }
        let copied = matches!(record.data, DataMark::Copied { .. });
        let consistent = match (&attached, &data) {
            (None, Data::Present { .. }) if copied => {
                database.examine().await.unwrap_or_default().self_contained
            }
            // Determined as soon as the server responds.
            _ => false,
        };
        let mut inner = self.shared.lock();
        inner.record = record;
        inner.data = data;
        inner.symptoms.consistent = consistent;
        inner.process = Process::Down;
        if let Some(attached) = attached
            && let Some(run) = attached.run
        {
            info!(member = %member.name, guard = ?attached.guard, "took over the running PostgreSQL");
            self.running.state = Some(run.clone());
            let mut life = Life {
                guard: Some(attached.guard.clone()),
                fencing: attached.fencing,
                was_ready: run.ready
                    || matches!(run.role, RunRole::Primary { promoted: Some(_), .. }),
                ..Life::default()
            };
            inner.process = match run.role {
                RunRole::Sealed { promise } => Process::Sealed { promise, position: None },
                RunRole::Following { epoch, address } => Process::Following { epoch, address },
                RunRole::Primary { epoch, promoted, writes_open } => {
                    let kill_at = attached.kill_at;
                    // The kernel timer's deadline is an upper bound. The next renewal refines it.
                    life.lease =
                        kill_at.map(|kill_at| HolderLease { epoch, stop_at: kill_at, kill_at });
                    life.claim = Some((epoch, attached.guard));
                    life.lineage = promoted;
                    let promoted = life.lineage.is_some();
                    Process::Primary { epoch, promoted, confirmed: None, writes_open }
                }
            };
            inner.life = life;
        }
        inner.loaded = true;
        Ok(())
    }
}
