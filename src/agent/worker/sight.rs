//! Whether the member's data is to be seen, and is what it had.
//!
//! Owns that data which cannot be seen is neither copied nor made anew: the member waits for it, and
//! looks again. Only the operator's word replaces it, see `domain::place`.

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

/// How long the operator's word is left to members whose data counts without it.
const COUNTED_FIRST: Duration = Duration::from_secs(10);
/// What the problem is about.
const CONCERN: &str = "sight";

/// What a look at the data directory has shown.
pub(super) struct Sight {
    pub data: Data,
    /// Why it is not known what is there, if so.
    why: Option<String>,
    word: Word,
}

/// What the operator's word can do where the data is not to be seen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Word {
    /// Nothing.
    Nothing,
    /// Have it replaced, once nothing rests on it.
    Replace,
    /// Say that it is gone for good: there is none at its place.
    Gone,
    /// Say so of a part of it, without which the rest is worth nothing.
    PartGone,
}

impl Sight {
    /// What is there is known.
    pub(super) fn of(data: Data) -> Self {
        Self { data, why: None, word: Word::Nothing }
    }

    fn unseen(why: String, word: Word) -> Self {
        Self { data: Data::Unknown, why: Some(why), word }
    }
}

/// What a record said of data before it was to be rewound.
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

    /// Nothing was changed: it is what it was.
    pub(super) fn restore(self, record: &mut MemberRecord) {
        (record.data, record.held, record.reached) = (self.data, self.held, self.reached);
    }
}

impl<RT: Runtime, T: Transport, D: Database, C: Clock> Worker<RT, T, D, C> {
    /// Looks at the data directory of a member with this record.
    pub(super) async fn see(&self, record: &MemberRecord) -> Sight {
        let database = &self.shared.database;
        let data = match self.bounded("looking at the data", QUICK, database.inspect()).await {
            Ok(data) => data,
            // What is damaged may be replaced; what was never ours may not.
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

    /// Whether all of the data is there: its WAL and its tablespaces may lie on other disks.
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

    /// How the operator says that data which is not there is gone for good.
    fn way_out(&self, record: &MemberRecord) -> String {
        let text = format!("if it is gone for good, say so: `hactl reinit {}`", record.member);
        match self.shared.database.record_path() {
            path if path.is_empty() => text,
            path => format!("{text}, or, where no primary is open for writes, remove {path}"),
        }
    }

    /// Whether the record is about data of a cluster that is no more: that is not waited for.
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

    /// Looks again where it is not known what is at the data directory, and where nothing was: as long
    /// as nothing is made there, a volume can be mounted, or somebody can put data there.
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

    /// Looks once more right before something is made, copied or started: whether something else is
    /// there than was thought.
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
                    // The rest is there after a restart as well, and looks whole.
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

    /// Whether somebody has removed the member's record: that is a word which needs no primary.
    async fn is_forgotten(&self) -> bool {
        let work = self.shared.database.load_record();
        matches!(self.bounded("reading the member's record", QUICK, work).await, Ok(None))
    }

    /// Brings the record in line with data that is seen again, or for the first time.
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
            // The rewind that was left has changed nothing.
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

    /// Has data started that counts for nothing, where the operator accepts that commits are lost and
    /// nobody leads: it may be whole, and all that is left. What it is then is for the word to decide.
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
            // What was changed half-way is marked beside the directory, and never started.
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

    /// Has data count by that word where a controller may be of an earlier version: that grants nothing
    /// to data that does not. Whoever counts without it, or is named, comes first.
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
