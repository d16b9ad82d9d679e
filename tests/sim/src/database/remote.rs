//! Queries to another member's server over the simulated network.
//!
//! Covers production's remote queries and the data that `pg_basebackup` and `pg_rewind` fetch. A
//! suspended server does not respond. A server that is not running refuses the connection.

use std::sync::Arc;
use std::time::Duration;

use quorate_agent::driver::Error;
use quorate_agent::steps::Awake;
use quorate_agent::steps::following::Following;
use quorate_agent::steps::source::Asker;
use quorate_types::shown::{Place, Standing, Writes};
use quorate_types::{BootTime, Lsn, SystemId, Timeline};
use quorate_world::exec::{MachineId, ScopeId};
use quorate_world::net::{self, Failure};
use quorate_world::pg::tools::{Backup, Source};
use quorate_world::pg::{DataDir, Refused};
use serde::{Deserialize, Serialize};

use super::SimDatabase;
use super::machine::{Inner, Machine, QUESTIONS, refused, timed_out};

/// A request to a remote server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Question {
    /// Gets the server's system identifier, timeline and flush LSN.
    Place,
    /// Gets the server's role, epoch and WAL receiver state.
    Standing,
    /// Gets the state of a replication slot.
    Slot { name: String },
    /// Checks whether the server has the WAL segment that contains an LSN.
    HasWal { lsn: Lsn },
    /// Creates a replication slot if it does not exist.
    MakeSlot { name: String },
    /// Starts a base backup. A primary runs a checkpoint first.
    BeginBackup,
    /// Transfers one chunk of a data directory.
    Send,
    /// Ends the base backup and transfers the rest.
    EndBackup { backup: u64 },
    /// Gets everything that a rewind reads from its source.
    RewindSource,
}

/// A response from a remote server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Reply {
    Place(Place),
    Standing(Standing),
    Slot(Option<Slot>),
    HasWal(bool),
    Done,
    /// ID of a value in the registry.
    Value(u64),
    /// The server is not accepting connections.
    NotNow(String),
    /// The server rejected the request.
    Refused(String),
}

/// State of a member's replication slot on a remote server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Slot {
    pub active: bool,
    pub lost: bool,
}

/// Serves remote queries on a machine.
pub(super) fn serve(machine: &Machine, scope: ScopeId) {
    let machine = machine.clone();
    net::serve(
        scope,
        QUESTIONS,
        Arc::new(move |_, bytes| {
            let machine = machine.clone();
            Box::pin(async move {
                let question: Question = serde_json::from_slice(&bytes).ok()?;
                machine.lag((100, 1_500)).await;
                let reply = answer(&machine, question).await?;
                serde_json::to_vec(&reply).ok()
            })
        }),
    );
}

async fn answer(machine: &Machine, question: Question) -> Option<Reply> {
    if question == Question::BeginBackup {
        return begin_backup(machine).await;
    }
    let answered = machine.with(|inner, now| reply(machine, inner, now, question));
    match answered {
        Ok(reply) => Some(reply),
        Err(Refused::Silent) => None,
        Err(why @ (Refused::NotRunning | Refused::Starting | Refused::ShuttingDown)) => {
            Some(Reply::NotNow(why.to_string()))
        }
        Err(why) => Some(Reply::Refused(why.to_string())),
    }
}

fn reply(
    machine: &Machine,
    inner: &mut Inner,
    now: BootTime,
    question: Question,
) -> Result<Reply, Refused> {
    let server = &mut inner.host.server;
    let stopped = server.stopped();
    if stopped.all || stopped.postmaster {
        // Each query opens a new connection.
        return Err(Refused::Silent);
    }
    let status = server.status()?;
    let dir = server.dir().ok_or(Refused::NotRunning)?;
    let system_id = dir.control.system_id;
    Ok(match question {
        Question::Place => Reply::Place(Place {
            system_id,
            writes: (!status.in_recovery)
                .then_some(Writes { timeline: status.timeline, flush: status.flushed }),
            checkpoint_timeline: dir.control.timeline,
        }),
        Question::Standing => Reply::Standing(Standing {
            system_id,
            in_recovery: status.in_recovery,
            role: Some(status.role),
            epoch: Some(status.epoch),
            receives: status.has_receiver,
            end: status.in_recovery.then_some(status.flushed),
        }),
        Question::Slot { name } => Reply::Slot(dir.slots.get(&name).map(|slot| Slot {
            active: slot.active.is_some(),
            lost: slot.restart.is_some_and(|restart| restart < dir.wal.oldest()),
        })),
        Question::HasWal { lsn } => Reply::HasWal(dir.wal.has_segment(lsn)),
        Question::MakeSlot { name } => match server.create_slot(&name, true) {
            Ok(()) | Err(Refused::Exists) => Reply::Done,
            Err(why) => return Err(why),
        },
        Question::Send | Question::BeginBackup => Reply::Done,
        Question::EndBackup { backup } => {
            let Some(backup) = machine.registry().take::<Backup>(backup) else {
                return Ok(Reply::Refused("there is no such backup".to_owned()));
            };
            match server.end_backup(now, &backup) {
                Ok(dir) => Reply::Value(machine.registry().put(dir)),
                Err(why) => Reply::Refused(why),
            }
        }
        Question::RewindSource => {
            let source = server.rewind_source()?;
            Reply::Value(machine.registry().put(source))
        }
    })
}

async fn begin_backup(machine: &Machine) -> Option<Reply> {
    let checkpoint = machine.with(|inner, now| {
        let primary = inner.host.server.status().is_ok_and(|s| !s.in_recovery);
        primary.then(|| {
            let (ticket, done) = Machine::ticket(inner);
            inner.host.server.checkpoint(now, ticket).map(|()| done)
        })
    });
    if let Some(asked) = checkpoint {
        match asked {
            Ok(done) => drop(done.await),
            Err(why) => return Some(Reply::NotNow(why.to_string())),
        }
    }
    Some(match machine.lock().host.server.begin_backup() {
        Ok(backup) => Reply::Value(machine.registry().put(backup)),
        Err(Refused::Silent) => return None,
        Err(why) => Reply::NotNow(why.to_string()),
    })
}

/// Client for another member's server.
pub(super) struct Remote<'a> {
    machine: &'a Machine,
    to: Option<MachineId>,
    pub address: String,
}

impl<'a> Remote<'a> {
    pub fn new(machine: &'a Machine, address: &str) -> Self {
        let to = machine.registry().find(address);
        Self { machine, to, address: address.to_owned() }
    }

    async fn ask(&self, question: Question, deadline: Duration) -> Result<Reply, Error> {
        let Some(to) = self.to else {
            return Err(Error::NotReady(format!("{} is not known", self.address)));
        };
        let bytes = serde_json::to_vec(&question).map_err(|e| Error::Failed(e.to_string()))?;
        let reply = match net::call(to, QUESTIONS, bytes, deadline).await {
            Ok(reply) => reply,
            Err(Failure::TimedOut) => return Err(timed_out("a statement", deadline)),
            Err(Failure::Refused) => return Err(refused(Refused::NotRunning)),
        };
        match serde_json::from_slice(&reply) {
            Ok(Reply::NotNow(why)) => Err(Error::NotReady(why)),
            Ok(Reply::Refused(why)) => Err(Error::Failed(why)),
            Ok(reply) => Ok(reply),
            Err(e) => Err(Error::Failed(e.to_string())),
        }
    }

    fn wrong<T>() -> Result<T, Error> {
        Err(Error::Failed("another question was answered".to_owned()))
    }

    pub async fn place(&self, deadline: Duration) -> Result<Place, Error> {
        match self.ask(Question::Place, deadline).await? {
            Reply::Place(place) => Ok(place),
            _ => Self::wrong(),
        }
    }

    pub async fn standing(&self, deadline: Duration) -> Result<Standing, Error> {
        match self.ask(Question::Standing, deadline).await? {
            Reply::Standing(standing) => Ok(standing),
            _ => Self::wrong(),
        }
    }

    pub async fn slot(&self, name: &str, deadline: Duration) -> Result<Option<Slot>, Error> {
        match self.ask(Question::Slot { name: name.to_owned() }, deadline).await? {
            Reply::Slot(slot) => Ok(slot),
            _ => Self::wrong(),
        }
    }

    pub async fn has_wal(&self, lsn: Lsn, deadline: Duration) -> Result<bool, Error> {
        match self.ask(Question::HasWal { lsn }, deadline).await? {
            Reply::HasWal(has) => Ok(has),
            _ => Self::wrong(),
        }
    }

    pub async fn make_slot(&self, name: &str, deadline: Duration) -> Result<(), Error> {
        self.ask(Question::MakeSlot { name: name.to_owned() }, deadline).await.map(drop)
    }

    /// Starts a base backup and returns its ID.
    pub async fn begin_backup(&self, deadline: Duration) -> Result<u64, Error> {
        match self.ask(Question::BeginBackup, deadline).await? {
            Reply::Value(backup) => Ok(backup),
            _ => Self::wrong(),
        }
    }

    /// Fetches one chunk of a copy, retrying lost messages until `deadline`.
    pub async fn fetch_part(&self, deadline: Duration) -> Result<(), Error> {
        let end = self.machine.now().plus(deadline);
        loop {
            match self.ask(Question::Send, Duration::from_secs(1)).await {
                Err(Error::TimedOut { .. }) if self.machine.now() < end => {}
                done => return done.map(drop),
            }
        }
    }

    /// Ends a base backup and fetches the copy.
    pub async fn end_backup(&self, backup: u64, deadline: Duration) -> Result<DataDir, Error> {
        match self.ask(Question::EndBackup { backup }, deadline).await? {
            Reply::Value(number) => self.value(number),
            _ => Self::wrong(),
        }
    }

    /// Fetches the data that a rewind reads from its source.
    pub async fn rewind_source(&self, deadline: Duration) -> Result<Source, Error> {
        match self.ask(Question::RewindSource, deadline).await? {
            Reply::Value(number) => self.value(number),
            _ => Self::wrong(),
        }
    }

    fn value<T: std::any::Any + Send>(&self, number: u64) -> Result<T, Error> {
        let value = self.machine.registry().take(number);
        // The reply was duplicated, and the first copy took the value.
        value.ok_or_else(|| Error::Failed("the connection is lost".to_owned()))
    }
}

impl Asker for SimDatabase {
    /// The remote server's address.
    type Remote = String;

    fn now(&self) -> Awake {
        self.machine.awake_for()
    }

    fn remote(&self, address: &str) -> Result<String, Error> {
        Ok(address.to_owned())
    }

    async fn place(&self, remote: &String, deadline: Duration) -> Result<Place, Error> {
        Remote::new(&self.machine, remote).place(deadline).await
    }

    async fn standing(&self, remote: &String, deadline: Duration) -> Result<Standing, Error> {
        Remote::new(&self.machine, remote).standing(deadline).await
    }

    async fn has_wal(&self, remote: &String, lsn: Lsn, deadline: Duration) -> Result<bool, Error> {
        Remote::new(&self.machine, remote).has_wal(lsn, deadline).await
    }

    async fn system_id(&self) -> Result<Option<SystemId>, Error> {
        Ok(self.machine.lock().files.record().and_then(|record| record.system_id))
    }

    async fn segment_bytes(&self) -> Result<u64, Error> {
        Ok(quorate_world::pg::wal::SEGMENT)
    }

    async fn newest_timeline_at(&self, lsn: Lsn) -> Result<Option<Timeline>, Error> {
        Ok(self.machine.lock().host.server.dir().and_then(|dir| dir.wal.newest_timeline_at(lsn)))
    }

    fn following<T>(&self, look: impl FnOnce(&mut Following) -> T) -> Option<T> {
        self.memory().following.as_mut().map(look)
    }
}
