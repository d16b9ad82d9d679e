//! Polls PostgreSQL for its role and replication status.
//!
//! These queries run constantly, so they are few and cheap: normally one statement on a persistent
//! connection.

use std::collections::BTreeMap;

use quorate_agent::driver::Seen;
use quorate_agent::steps::following::{self, ASK};
use quorate_domain::observation::StandbyProgress;
use quorate_domain::own::{Server, Stream};
use quorate_postgres::connect;
use quorate_postgres::names::{self, Names};
use quorate_postgres::sql::Session;
use quorate_postgres::status::{PrimaryStatus, StandbyStatus, Walsender};
use quorate_types::{MemberName, OpenTransaction};

use crate::error::{self, Result};
use crate::{PgDatabase, awake, lock};

/// Wait events of a startup process that has replayed all local WAL (PostgreSQL manual, table
/// 28.11).
const AWAITS_WAL: [&str; 2] = ["RecoveryRetrieveRetryInterval", "RecoveryWalStream"];

/// Cached facts about the running server.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Known {
    /// Whether the server has ever responded.
    pub answered: bool,
    /// Whether the server was a primary at the last query.
    pub primary: bool,
}

impl PgDatabase {
    pub(super) async fn observe(&self) -> Result<Seen> {
        self.running()?;
        let known = lock(&self.memory).life.known;
        let mut session = self.observer.take(|| self.target());
        let mut asked = ask(&mut session, known.primary).await;
        if matches!(asked, Err(connect::Error::Lost(_))) && known.answered {
            // A terminated connection says nothing about the server.
            asked = ask(&mut session, known.primary).await;
        }
        if let Ok(Answer::Primary(status, _)) = &asked {
            Box::pin(self.end_impostors(&mut session, status)).await;
        }
        let answer = match asked {
            Ok(answer) => answer,
            Err(error) if starts(&error, known) => {
                self.be_let_in().await;
                return Ok(self.seen_starting());
            }
            Err(e) => return Err(error::sql(e)),
        };
        self.observer.put(session);
        let primary = matches!(answer, Answer::Primary(..));
        {
            let mut memory = lock(&self.memory);
            memory.life.known = Known { answered: true, primary };
            memory.life.server = answer.server();
        }
        match answer {
            Answer::Primary(status, _) => {
                let (confirmed, doubted) = {
                    let known = &lock(&self.memory).life.walsenders;
                    (known.names().map(str::to_owned), known.doubted().map(str::to_owned))
                };
                let names = &self.settings.keyring.names;
                Ok(seen_primary(&status, names, confirmed.as_deref(), doubted))
            }
            Answer::Standby(status) => self.seen_standby(&status).await,
        }
    }

    /// Finds out which password the primary accepts. A starting standby may need WAL from the
    /// primary, and the passwords cannot be tested locally yet.
    async fn be_let_in(&self) {
        let address =
            lock(&self.memory).life.following.as_mut().and_then(|f| f.whom_to_ask(awake()));
        if let Some(address) = address
            && let Ok(remote) = self.remote(&address)
        {
            // Only the login matters. The result is useless until the local server responds.
            let _ = self.heard(&remote, remote.place(ASK).await).await;
        }
    }

    fn seen_starting(&self) -> Seen {
        lock(&self.memory).life.starting.starts();
        Seen::Starting
    }

    async fn seen_standby(&self, status: &StandbyStatus) -> Result<Seen> {
        let Some(replay) = status.replay else { return Ok(self.seen_starting()) };
        let flushed = status.receive.map_or(replay, |receive| receive.max(replay));
        let streams = status.receiver_status.as_deref() == Some("streaming");
        let streaming = status.received_timeline.filter(|_| streams);
        let awaits = status.startup_wait.as_deref().is_some_and(|w| AWAITS_WAL.contains(&w));
        let lacks_wal =
            following::lacks_wal(self, streaming.is_some(), awaits, replay, flushed).await;
        let primary_end = status.primary_end;
        Ok(Seen::Standby { replay, flushed, streaming, lacks_wal, primary_end })
    }
}

/// Checks whether this error means that the server is still starting.
fn starts(error: &connect::Error, known: Known) -> bool {
    match error {
        connect::Error::CannotConnectNow(_) => true,
        connect::Error::Lost(_) => !known.answered,
        _ => false,
    }
}

enum Answer {
    /// Includes the oldest client transaction.
    Primary(PrimaryStatus, Option<OpenTransaction>),
    Standby(StandbyStatus),
}

impl Answer {
    /// Extracts the details that are only displayed.
    fn server(&self) -> Server {
        let (status, oldest) = match self {
            Self::Standby(status) => {
                return Server {
                    started_us: status.postmaster_start_us,
                    received: status.receive,
                    paused: status.replay_paused,
                    replayed_us: status.replayed_us,
                    ..Server::default()
                };
            }
            Self::Primary(status, oldest) => (status, oldest.clone()),
        };
        let stream = |w: &Walsender| Stream {
            name: w.application_name.clone(),
            address: w.client_address.clone().unwrap_or_default(),
            state: w.state.clone(),
            sync_state: w.sync_state.clone(),
            sync_priority: w.sync_priority,
        };
        let streams = status.walsenders.iter().map(stream).collect();
        Server { started_us: status.postmaster_start_us, streams, oldest, ..Server::default() }
    }
}

/// Queries the status, trying the last known role first because it rarely changes.
async fn ask(session: &mut Session, primary: bool) -> std::result::Result<Answer, connect::Error> {
    if primary {
        let status = session.primary_status().await?;
        if !status.in_recovery {
            return Ok(Answer::Primary(status, session.oldest_transaction().await?));
        }
    }
    let status = session.standby_status().await?;
    if status.in_recovery || primary {
        return Ok(Answer::Standby(status));
    }
    Ok(Answer::Primary(session.primary_status().await?, session.oldest_transaction().await?))
}

/// Builds a primary's status. Standbys are identified by the slots that they hold, because
/// `application_name` proves nothing.
fn seen_primary(
    status: &PrimaryStatus,
    names: &Names,
    confirmed: Option<&str>,
    doubted: Option<String>,
) -> Seen {
    let listed: BTreeMap<MemberName, &str> = names::listed(&status.synchronous_standby_names)
        .filter_map(|name| Some((names.member(name)?, name)))
        .collect();
    let mut standbys = BTreeMap::new();
    for walsender in &status.walsenders {
        if let Some(member) = names.served(walsender) {
            // A standby that is listed under its other name acknowledges nothing yet.
            let counts = listed.get(&member).is_none_or(|n| *n == walsender.application_name);
            standbys.insert(
                member,
                StandbyProgress {
                    streaming: walsender.state == "streaming" && counts,
                    flushed: walsender.flush.unwrap_or_default(),
                    replayed: walsender.replay.unwrap_or_default(),
                },
            );
        }
    }
    let found = &status.synchronous_standby_names;
    let drift = confirmed.filter(|names| names != found).map(|names| {
        format!("synchronous_standby_names is {found:?} and has to be {names:?}: it is put right")
    });
    let drift = drift.or(doubted);
    Seen::Primary { flushed: status.flush.unwrap_or_default(), standbys, drift }
}
