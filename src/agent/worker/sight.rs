//! Checks that the member's data directory is available and is the one that it had before.
//!
//! Unavailable data, for example on an unmounted volume, is never re-cloned or reinitialized
//! automatically. The member waits and checks again. Only an operator override replaces it; see
//! `domain::place`.

use std::time::Duration;

use quorate_agent_rpc::Transport;
use quorate_domain::desired::Desired;
use quorate_domain::level::Level;
use quorate_domain::observation::Data;
use quorate_domain::operation::wished;
use quorate_domain::place::{Absence, Place, Reached, absence, is_given_up, missing};
use quorate_domain::reconcile::{Action, Process};
use quorate_domain::record::{DataMark, MemberRecord};
use quorate_domain::state::{ClusterState, Operation};
use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime;
use quorate_types::{Epoch, SystemId};
use tracing::{info, warn};

use super::{QUICK, Worker};
use crate::driver::{Database, Error};

/// Head start that members with trusted data get after the operator accepts data loss.
const COUNTED_FIRST: Duration = Duration::from_secs(10);
/// Key of this check's entry in the member's problems.
const CONCERN: &str = "sight";

/// Result of inspecting the data directory.
pub(super) struct Sight {
    pub data: Data,
    /// Reason why the state of the data is unknown, if it is.
    why: Option<String>,
    word: Word,
}

/// The override that an operator can apply to unavailable data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Word {
    /// No override applies.
    Nothing,
    /// Replace the data, once nothing depends on it.
    Replace,
    /// Declare the missing data permanently lost.
    Gone,
    /// Declare a missing WAL or tablespace directory permanently lost, which invalidates the rest.
    PartGone,
}

impl Sight {
    pub(super) fn of(data: Data) -> Self {
        Self { data, why: None, word: Word::Nothing }
    }

    fn unseen(why: String, word: Word) -> Self {
        Self { data: Data::Unknown, why: Some(why), word }
    }
}

/// The member record's data state before a rewind.
#[derive(Debug, Clone, Copy)]
pub(super) struct Before {
    data: DataMark,
    held: Epoch,
    reached: Option<Reached>,
}

impl Before {
    pub(super) fn of(record: &MemberRecord) -> Self {
        Self { data: record.data, held: record.held, reached: record.reached }
    }

    /// Restores the record after a rewind that changed nothing.
    pub(super) fn restore(self, record: &mut MemberRecord) {
        (record.data, record.held, record.reached) = (self.data, self.held, self.reached);
    }
}

impl<RT: Runtime, T: Transport, D: Database, C: Clock> Worker<RT, T, D, C> {
    /// Inspects the data directory and compares it with `record`.
    pub(super) async fn see(&self, record: &MemberRecord) -> Sight {
        let database = &self.shared.database;
        let data = match self.bounded("looking at the data", QUICK, database.inspect()).await {
            Ok(data) => data,
            // Damaged data may be replaced, but data that Quorate never owned may not.
            Err(Error::Failed(why)) => return Sight::unseen(why, Word::Replace),
            Err(error) => return Sight::unseen(error.to_string(), Word::Nothing),
        };
        if matches!(data, Data::Present { .. }) {
            return self.see_parts(record, data).await;
        }
        if data == Data::Unknown || record.system_id.is_none() || self.is_former(record) {
            return Sight::of(data);
        }
        match self.bounded("looking where the data lies", QUICK, database.place()).await {
            Ok((_, true)) => Sight::of(data),
            Ok((place, false)) if absence(record, &place) == Absence::Gone => Sight::of(data),
            Ok((place, false)) => {
                let known = record.place.as_ref().filter(|known| !known.source.is_empty());
                let was = known.map_or(String::new(), |known| {
                    let at = |place: &Place| format!("{} of {}", place.path, place.source);
                    format!(" (it was at {}, and this is {})", at(known), at(&place))
                });
                Sight::unseen(
                    format!(
                        "it has had data, and there is none at its data directory{was}: is a file \
                         system not mounted? Nothing is copied or made in its place, and the member \
                         goes on by itself once the data is there; {}",
                        self.way_out(record)
                    ),
                    Word::Gone,
                )
            }
            Err(error) => Sight::unseen(error.to_string(), Word::Replace),
        }
    }

    /// Checks that the WAL and tablespace directories, which may be on other volumes, are present.
    async fn see_parts(&self, record: &MemberRecord, data: Data) -> Sight {
        let work = self.shared.database.parts();
        let parts = match self.bounded("looking where parts of the data lie", QUICK, work).await {
            Ok(parts) => parts,
            Err(error) => return Sight::unseen(error.to_string(), Word::Nothing),
        };
        let Some(part) = missing(record, &parts) else { return Sight::of(data) };
        let what = if part.wal { "its WAL" } else { "a tablespace" };
        let why = format!(
            "{what} lies in {}, and nothing is there: is a file system not mounted? PostgreSQL is \
             started once it is there; {}",
            part.dir,
            self.way_out(record)
        );
        Sight::unseen(why, Word::PartGone)
    }

    /// Returns the hint on how to declare missing data permanently lost.
    fn way_out(&self, record: &MemberRecord) -> String {
        let text = format!("if it is gone for good, say so: `hactl reinit {}`", record.member);
        match self.shared.database.record_path() {
            path if path.is_empty() => text,
            path => format!("{text}, or, where no primary is open for writes, remove {path}"),
        }
    }

    /// Checks whether the record describes data of a removed cluster. Such data is not waited for.
    fn is_former(&self, record: &MemberRecord) -> bool {
        let Some(id) = record.system_id.filter(|_| !self.shared.member.adopt) else { return false };
        let snapshot = self.news.borrow();
        let cluster = &self.shared.member.cluster;
        match snapshot.clusters.get(cluster).map(|state| state.system_id) {
            Some(Some(own)) => own != id,
            Some(None) => snapshot.former.get(cluster).is_some_and(|ids| ids.contains(&id)),
            None => false,
        }
    }

    /// Inspects the data directory again if its state is unknown or it was empty. Until the member
    /// creates data there, a volume can be mounted or data can be copied in.
    pub(super) async fn look_for_data(&mut self, wanted: &Desired) {
        let looks = {
            let inner = self.shared.lock();
            let made = |id: &SystemId| inner.record.has_made(*id);
            let open = match &inner.data {
                Data::Unknown => true,
                Data::Empty => matches!(wanted, Desired::Wait { .. } | Desired::Bootstrap),
                Data::Present { system_id } => *wanted == Desired::Bootstrap && !made(system_id),
                Data::Incomplete => false,
            };
            open && inner.process == Process::Down
        };
        if looks {
            self.look_again(wanted).await;
        }
    }

    /// Checks right before a clone or a start whether the data directory has changed.
    pub(super) async fn sees_otherwise(&mut self, action: &Action, wanted: &Desired) -> bool {
        let (record, before) = {
            let inner = self.shared.lock();
            (inner.record.clone(), inner.data.clone())
        };
        match action {
            Action::Clone(_) if before == Data::Empty => self.look_again(wanted).await,
            Action::StartSealed { .. } | Action::StartFollowing(_) => {
                let sight = self.see_parts(&record, before.clone()).await;
                if sight.data != before {
                    self.take_sight(sight);
                }
            }
            _ => return false,
        }
        self.shared.lock().data != before
    }

    pub(super) async fn look_again(&mut self, wanted: &Desired) {
        let record = self.shared.lock().record.clone();
        let mut sight = self.see(&record).await;
        let absent = matches!(sight.word, Word::Gone | Word::PartGone);
        if sight.word != Word::Nothing && is_given_up(wanted, &record, absent) {
            info!(member = %record.member, "its data is replaced, as the operator asked");
            sight = Sight::of(Data::Incomplete);
        } else if absent && self.is_forgotten().await {
            info!(member = %record.member, "its record was removed: it begins anew");
            let part_gone = sight.word == Word::PartGone;
            let renewed = self.begin_anew(None, |r| {
                if part_gone {
                    // After a restart the remaining data would look complete, so mark it.
                    r.data = DataMark::Replacing;
                }
            });
            if let Err(error) = renewed.await {
                return warn!(%error, "the new record is not written yet");
            }
            sight = Sight::of(if part_gone { Data::Incomplete } else { Data::Empty });
        }
        if let Err(error) = self.know_again(&mut sight, &record, wanted).await {
            warn!(%error, "what is known of the data is not written down yet");
            sight = Sight::unseen(error.to_string(), Word::Nothing);
        }
        self.take_sight(sight);
    }

    /// Checks whether the operator deleted the member record. This override needs no primary.
    async fn is_forgotten(&self) -> bool {
        let work = self.shared.database.load_record();
        matches!(self.bounded("reading the member's record", QUICK, work).await, Ok(None))
    }

    /// Updates the record for data that has reappeared or is found for the first time.
    async fn know_again(
        &mut self,
        sight: &mut Sight,
        record: &MemberRecord,
        wanted: &Desired,
    ) -> Result<(), Error> {
        if sight.data == Data::Unknown {
            return Ok(());
        }
        let before = self.before_rewind.take();
        let Data::Present { system_id } = sight.data else { return Ok(()) };
        if let Some(before) = before {
            // The interrupted rewind changed nothing.
            let restored = self.record(|r| before.restore(r)).await;
            if restored.is_err() {
                self.before_rewind = Some(before);
            }
            return restored;
        }
        let begun = record.data == DataMark::Initialising;
        if *wanted == Desired::Bootstrap && !begun && !record.has_made(system_id) {
            let why = "it is to make the data of a new cluster, and there is data now that it has not \
                       made: move that away, or set adopt = true in its [[member]] and have it adopted";
            *sight = Sight::unseen(why.to_owned(), Word::Nothing);
            return Ok(());
        }
        self.record(|r| r.meet(system_id, false)).await
    }

    /// Allows untrusted data to be started when there is no primary and the operator accepts data
    /// loss. The data may be complete and may be the only copy left. The operator's failover
    /// decides whether it is used.
    pub(super) async fn offer_data(
        &mut self,
        state: &ClusterState,
        wanted: &Desired,
    ) -> Result<(), Error> {
        let word = state.operation.as_ref().filter(|op| op.accepts_loss());
        let Some(word) = word.filter(|_| matches!(wanted, Desired::Sealed { .. })) else {
            return Ok(());
        };
        self.count_by_word(word).await?;
        let (record, down) = {
            let inner = self.shared.lock();
            (inner.record.clone(), inner.process == Process::Down)
        };
        if record.offered || !record.may_be_whole() {
            return Ok(());
        }
        if down {
            // Partially modified data has a marker next to the directory and is never started.
            let sight = self.see(&record).await;
            let whole = matches!(sight.data, Data::Present { .. });
            self.take_sight(sight);
            if !whole {
                return Ok(());
            }
        }
        info!(member = %self.shared.member.name, "its data is started for the operator to choose from");
        self.record(|r| r.offered = true).await
    }

    /// Marks the data as trusted after the operator accepts data loss, if a controller may run an
    /// older version that grants no epoch to untrusted data. Members with trusted data, or the
    /// named target, come first.
    async fn count_by_word(&mut self, word: &Operation) -> Result<(), Error> {
        if self.news.borrow().level >= Level::SECOND {
            return Ok(());
        }
        let now = self.shared.clock.now();
        let since = {
            let known = &mut self.shared.lock().past.word;
            known
                .filter(|(id, _)| *id == word.id)
                .unwrap_or_else(|| *known.insert((word.id, now)))
                .1
        };
        let due = match wished(word) {
            Some(named) => named == self.shared.member.name,
            None => now.since(since) >= COUNTED_FIRST,
        };
        let (data, sealed) = {
            let inner = self.shared.lock();
            let sealed = matches!(inner.process, Process::Sealed { position: Some(_), .. });
            let copied = matches!(inner.record.data, DataMark::Copied { .. });
            (inner.data.clone(), sealed && copied)
        };
        if !due || !sealed {
            return Ok(());
        }
        warn!(member = %self.shared.member.name, "its data counts, since the operator accepts loss");
        self.record(|r| r.trust(&data)).await
    }

    pub(super) fn take_sight(&self, sight: Sight) {
        let told = self.shared.lock().problems.get(CONCERN) == sight.why.as_ref();
        if let (Some(why), false) = (&sight.why, told) {
            warn!(member = %self.shared.member.name, %why, "the data is not to be seen");
        }
        self.shared.problem(CONCERN, sight.why);
        self.shared.update_if(|inner| (inner.data != sight.data).then(|| inner.data = sight.data));
    }
}

#[cfg(test)]
mod tests;
