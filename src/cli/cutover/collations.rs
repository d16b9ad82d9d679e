//! Keeps a cutover from promoting a server whose collation library would misread an index.
//!
//! A library may differ while no database uses it. Clients can start to use it until the old primary
//! stops, so such a cutover checks again afterward.

use std::collections::BTreeSet;

use quorate_postgres::source::SourceSession;
use quorate_types::Lsn;

use super::checks::refuse_any;
use super::servers::{LocalMember, Server, Servers};
use super::side::CutoverSide;
use crate::failure::Failure;
use crate::render::output;

/// The comparison that remains once the old primary has stopped.
pub(super) enum FinalCheck {
    /// The hosts have the same libraries, or the result of comparing them before the stop.
    NewCollations(Option<ComparedCollations>),
    /// An earlier run has stopped the primary.
    AllCollations,
}

impl FinalCheck {
    /// Checks that the `successors` may continue from the `demoted` cluster.
    pub async fn run(
        &self,
        local: &LocalMember,
        demoted: &CutoverSide,
        successors: &[String],
    ) -> Result<(), Failure> {
        match self {
            Self::NewCollations(None) => Ok(()),
            Self::NewCollations(Some(compared)) => {
                let end = demoted.source().end_lsn.parse().ok();
                compared.verify(local, demoted, successors, end).await
            }
            Self::AllCollations => compare_demoted(local, demoted, successors).await,
        }
    }
}

/// The result of comparing hosts whose collation libraries differ.
pub(super) struct ComparedCollations {
    /// The providers of those libraries.
    providers: BTreeSet<String>,
    /// Their collations that were in use, and had the same version everywhere.
    used: BTreeSet<String>,
}

impl ComparedCollations {
    /// Compares the `successors` that respond with `old`. `None` if all have its libraries.
    pub async fn read(
        local: &LocalMember,
        side: &CutoverSide,
        old: &SourceSession,
        successors: &[String],
    ) -> Result<Option<Self>, Failure> {
        let expected = old.collation_libraries().await?;
        let (mut providers, mut differing) = (BTreeSet::new(), Vec::new());
        for Server { session, .. } in Servers::connect(local, side, successors).await?.reached {
            let found = session.collation_libraries().await?;
            let all = expected.keys().chain(found.keys());
            providers.extend(all.filter(|name| expected.get(*name) != found.get(*name)).cloned());
            differing.extend((found != expected).then_some(session));
        }
        if differing.is_empty() {
            return Ok(None);
        }
        let inventory = old.inventory().await?;
        let used = inventory.collations_of(&providers);
        for successor in differing {
            let own = successor.inventory().await?;
            let mut problems = inventory.problems_of(&own);
            if problems.is_empty() {
                problems.extend(used.difference(&own.collations_of(&providers)).map(|name| {
                    format!("the first use of {name} is not replayed yet; run the command again")
                }));
            }
            refuse_any(&located(&successor, &problems))?;
        }
        Ok(Some(Self { providers, used }))
    }

    /// Refuses if another of those collations has come into use. One of the standbys at `addresses`
    /// must have replayed the stopped primary's WAL. Unless its `end` is known, all must respond.
    pub async fn verify(
        &self,
        local: &LocalMember,
        side: &CutoverSide,
        addresses: &[String],
        end: Option<Lsn>,
    ) -> Result<(), Failure> {
        let servers = Servers::connect(local, side, addresses).await?;
        if end.is_none() {
            servers.require_all()?;
        }
        let newest = newest(&servers).filter(|server| Some(server.state.lsn) >= end);
        let inventory = newest.ok_or_else(not_replayed)?.session.inventory().await?;
        let used = inventory.collations_of(&self.providers);
        used.difference(&self.used).next().map_or(Ok(()), |name| {
            let text = format!(
                "{name} has come into use during the cutover, and the hosts have different versions of \
                 its library"
            );
            Err(Failure::refused(text, "run the command again, which compares it"))
        })
    }
}

/// Compares the `successors` with the members of a cluster that an earlier run has demoted.
async fn compare_demoted(
    local: &LocalMember,
    demoted: &CutoverSide,
    successors: &[String],
) -> Result<(), Failure> {
    // Without an end, the other side has run the last primary.
    let Ok(end) = demoted.source().end_lsn.parse::<Lsn>() else { return Ok(()) };
    let members = Servers::connect(local, demoted, &demoted.member_addresses()).await?;
    let Some(newest) = newest(&members) else {
        // Only the successors can then have a primary.
        return output::note("warning: no demoted member responds, so no collations are compared");
    };
    match ComparedCollations::read(local, demoted, &newest.session, successors).await? {
        Some(_) if newest.state.lsn < end => Err(not_replayed()),
        _ => Ok(()),
    }
}

fn newest(servers: &Servers) -> Option<&Server> {
    servers.reached.iter().max_by_key(|server| server.state.lsn)
}

fn not_replayed() -> Failure {
    let text = "no server that responds has replayed the old primary's last WAL record";
    Failure::refused(text, "run the command again")
}

/// Prefixes each of a server's `problems` with its address.
pub(super) fn located(server: &SourceSession, problems: &[String]) -> Vec<String> {
    problems.iter().map(|problem| format!("{}: {problem}", server.address)).collect()
}
