//! Adoption of an existing data directory: inspects it until the operator adopts the cluster, then
//! prepares it.

use std::sync::Arc;
use std::time::Duration;

use quorate_agent_rpc::Transport;
use quorate_domain::adoption::{Adoptable, Adopted};
use quorate_domain::alarm::{Alarm, AlarmCode, NoticeCode};
use quorate_domain::observation::{Condition, Data};
use quorate_domain::reconcile::Process;
use quorate_domain::record::DataMark;
use quorate_domain::state::{ClusterState, Phase};
use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime;
use quorate_types::{Epoch, SystemId};
use tracing::{error, info};

use super::course::new_life;
use super::{BACKOFF_MAX, Pause, QUICK, SLOW, TICK, Worker};
use crate::driver::{Database, Error};

const LOOK: Duration = Duration::from_secs(1);

impl<RT: Runtime, T: Transport, D: Database, C: Clock> Worker<RT, T, D, C> {
    /// Raises an alarm and waits while a server that Quorate did not start runs on the data
    /// directory. That server is not killed, and the directory is not modified.
    pub(super) async fn look_for_stranger(&mut self) -> Option<Pause> {
        if self.shared.lock().process != Process::Down {
            return None;
        }
        let found = self
            .bounded("looking for another server", QUICK, self.shared.database.stranger())
            .await;
        let pid = match found {
            Ok(found) => found,
            Err(error) => return Some(self.after(Err(error))),
        };
        // The server of a standby cluster is expected here. `look_at_adoptable` inspects its data.
        let cluster = &self.shared.member.cluster;
        let awaits = |s: &Arc<ClusterState>| s.phase == Phase::AwaitingMembers;
        let follows = self.shared.member.follow
            && self.news.borrow().clusters.get(cluster).is_none_or(awaits);
        let alarm = pid.filter(|_| !follows).map(|pid| {
            let text = format!(
                "a PostgreSQL that Quorate did not start runs on this member's data directory \
                 (process {pid}): it is left alone, and the member waits until it is stopped, with \
                 pg_ctl stop or kill -INT {pid}"
            );
            Alarm::about(AlarmCode::ForeignServer, String::new(), text)
        });
        self.shared.set_alarms(&[AlarmCode::ForeignServer], alarm.into_iter().collect());
        pid.map(|_| Pause::For(LOOK))
    }

    /// Reports the replication problems of a standby cluster, whose data the backup process creates
    /// and maintains. Once the data is present, it is inspected like any adoptable data.
    pub(super) async fn let_follow(&mut self, state: &ClusterState) -> Option<Pause> {
        const CONCERN: &str = "follow";
        if !self.shared.member.follow || state.phase != Phase::AwaitingMembers {
            self.shared.problem(CONCERN, None);
            return None;
        }
        let database = self.shared.database.clone();
        let said = self.bounded("asking how the data follows", QUICK, database.follows()).await;
        let problems = said.unwrap_or_else(|error| vec![error.to_string()]);
        let problem = (!problems.is_empty()).then(|| problems.join("; "));
        self.shared.problem(CONCERN, problem);
        // A restore in progress has no control file.
        match self.bounded("looking at the data", QUICK, database.inspect()).await {
            Ok(Data::Present { .. }) => None,
            _ => {
                self.shared.update_if(|inner| inner.busy.take());
                Some(Pause::For(LOOK))
            }
        }
    }

    /// Inspects data that awaits adoption.
    pub(super) async fn look_at_adoptable(&mut self, state: &ClusterState) -> Option<Pause> {
        let waits = state.phase == Phase::AwaitingMembers
            && state.members.contains_key(&self.shared.member.name);
        if !self.shared.member.adopt || !waits {
            self.shared.update_if(|inner| {
                let stale = matches!(inner.busy, Some(Condition::Adoptable(_)))
                    && !matches!(state.phase, Phase::Adopting { .. });
                stale.then(|| inner.busy = None)
            });
            return None;
        }
        let database = self.shared.database.clone();
        let data = match self.bounded("looking at the data", QUICK, database.inspect()).await {
            Ok(data) => data,
            Err(error) => return Some(self.after(Err(error))),
        };
        self.shared.lock().data = data.clone();
        if !matches!(data, Data::Present { .. }) {
            self.shared.update_if(|inner| inner.busy.take());
            return Some(Pause::For(LOOK));
        }
        let looked = self.bounded("looking at the data", QUICK, database.adoptable()).await;
        let found = match looked {
            Ok(found) => found,
            Err(error) => return Some(self.after(Err(error))),
        };
        self.shared.problem("action", None);
        let found = {
            let record = &self.shared.lock().record;
            let known = record.promised.max(record.held).max(record.ended);
            Adoptable { known, life: record.life, ..found }
        };
        self.shared.update_if(|inner| {
            let busy = Some(Condition::Adoptable(found));
            (inner.busy != busy).then(|| inner.busy = busy)
        });
        Some(Pause::For(LOOK))
    }

    /// Resets the member for an adopted cluster before any other action. Earlier promises and held
    /// epochs belong to another incarnation, which uses the same epoch numbers. Local data is
    /// reused only if it is a prefix of the adopted WAL; otherwise it is re-cloned.
    pub(super) async fn enter_life(&mut self, state: &ClusterState) -> Option<Pause> {
        let adopted = {
            let inner = self.shared.lock();
            new_life(state, &self.shared.member.name, &inner.record)?
        };
        match self.begin_in(adopted).await {
            Ok(()) => None,
            Err(error) => Some(self.after(Err(error))),
        }
    }

    async fn begin_in(&mut self, adopted: &Adopted) -> Result<(), Error> {
        let database = self.shared.database.clone();
        let data = self.bounded("looking at the data", QUICK, database.inspect()).await?;
        let system_id = match &data {
            Data::Present { system_id } => Some(*system_id),
            Data::Unknown => return Err(Error::Failed("the data cannot be read".to_owned())),
            Data::Empty | Data::Incomplete => None,
        };
        // Data of another cluster is left unchanged and reported.
        if self.shared.member.adopt && system_id == Some(adopted.system_id) {
            let work = database.keep_configuration();
            self.bounded("keeping the configuration aside", QUICK, work).await?;
            self.turn_off_starters().await?;
        }
        let first = adopted.base.next();
        let unfinished = |mark| matches!(mark, DataMark::Replacing | DataMark::Initialising);
        let mark = match self.shared.lock().record.data {
            mark if unfinished(mark) => Some(mark),
            _ => None,
        };
        let mark = match (mark, system_id) {
            (Some(mark), _) => mark,
            (None, None) => DataMark::Intact,
            // Quorate's roles arrive with the WAL of the first epoch, so this data can only start
            // as a standby of that epoch. Like a copy, it counts in no quorum until it has caught
            // up.
            (None, Some(_)) if self.shared.member.adopt && self.is_part_of(adopted).await? => {
                DataMark::Copied { source: first, until: None }
            }
            (None, Some(_)) => DataMark::Copied { source: Epoch(0), until: None },
        };
        let life = adopted.life;
        self.begin_anew(system_id, |r| {
            (r.data, r.life) = (mark, life);
            if mark == (DataMark::Copied { source: first, until: None }) {
                r.users_from = first;
            }
        })
        .await?;
        info!(member = %self.shared.member.name, ?mark, "it begins anew in an adopted cluster");
        self.shared.lock().data = data;
        Ok(())
    }

    /// Disables other ways of starting a server on the data directory.
    async fn turn_off_starters(&mut self) -> Result<(), Error> {
        let work = self.shared.database.turn_off_starters();
        let done = self.bounded("turning off what would start the server", SLOW, work).await?;
        if let Some(done) = done {
            self.shared.notice(NoticeCode::StartTurnedOff, done);
        }
        Ok(())
    }

    /// Checks whether the local standby's WAL is a prefix of the adopted WAL.
    async fn is_part_of(&mut self, adopted: &Adopted) -> Result<bool, Error> {
        let database = self.shared.database.clone();
        let own = self.bounded("looking at the data", QUICK, database.adoptable()).await?;
        let Some(until) = adopted.shared_until(own.epoch).filter(|_| adopted.contains(&own)) else {
            return Ok(false);
        };
        let work = database.holds_wal_from(own.epoch, until);
        Ok(!self.bounded("looking at the WAL", SLOW, work).await?)
    }

    /// Checks, from the record and the data directory, whether the data was adopted before an agent
    /// restart.
    async fn has_taken(&self, state: &ClusterState) -> bool {
        let Some(adopted) = &state.adopted else { return false };
        if !self.shared.lock().record.has_taken(adopted) {
            return false;
        }
        let found =
            self.bounded("looking at the data", QUICK, self.shared.database.inspect()).await;
        found.is_ok_and(|data| data == Data::Present { system_id: adopted.system_id })
    }

    async fn take_data(
        &mut self,
        system_id: SystemId,
        epoch: Epoch,
        (base, life): (Epoch, u64),
    ) -> Result<(), Error> {
        if !self.shared.member.adopt {
            let why = "its data is not to be taken over: set adopt = true in its [[member]] again, \
                       or remove the cluster";
            return Err(Error::Failed(why.to_owned()));
        }
        // Check first, so that nothing is changed for data that would be refused.
        let database = self.shared.database.clone();
        let found = self.bounded("looking at the data", QUICK, database.adoptable()).await?;
        if let Some(why) = found.refusal(system_id, epoch) {
            return Err(Error::Failed(why));
        }
        self.turn_off_starters().await?;
        let work = database.adopt(system_id, epoch);
        self.bounded("taking over the data", SLOW.saturating_mul(6), work).await?;
        self.begin_anew(Some(system_id), |r| {
            // This timeline had no primary under this control plane, and all its WAL is here.
            (r.held, r.ended, r.life) = (base, base, life);
        })
        .await
    }

    pub(super) async fn adopt(
        &mut self,
        system_id: SystemId,
        epoch: Epoch,
        state: &ClusterState,
    ) -> Pause {
        let (base, life) = state.adopted.as_ref().map_or((epoch, 0), |a| (a.base, a.life));
        if self.adopted == Some((system_id, life)) {
            return Pause::For(TICK);
        }
        if !self.has_taken(state).await {
            self.shared.update(|inner| inner.busy = Some(Condition::Initialising));
            if let Err(error) = self.take_data(system_id, epoch, (base, life)).await {
                error!(member = %self.shared.member.name, %error, "the data was not taken over");
                let why = error.to_string();
                self.shared.update(|inner| inner.busy = Some(Condition::BootstrapFailed { why }));
                return Pause::Firmly(BACKOFF_MAX);
            }
        }
        info!(member = %self.shared.member.name, %system_id, "the data is taken over");
        self.adopted = Some((system_id, life));
        self.shared.update(|inner| {
            inner.data = Data::Present { system_id };
            inner.busy = None;
        });
        Pause::None
    }
}
