//! Determines a promotion's [`XidBound`]. It is either right or absent.
//!
//! The bound is written with the settings that the promotion needs anyway. It is verified before
//! the promotion is reported, and so before any client is routed to the server.

use std::time::Duration;

use quorate_agent::driver::RunRole;
use quorate_agent::steps::Driver as _;
use quorate_domain::protocol::lineage::Lineage;
use quorate_postgres::config::conf::MANAGED_FILE;
use quorate_postgres::files;
use quorate_postgres::sql::session::SqlSession;
use quorate_postgres::sql::xid_bound::{self, XidBound};
use quorate_types::lock::MutexExt;
use quorate_types::{Epoch, Lsn};
use tracing::warn;

use crate::error::{self, Result};
use crate::parameters::conf::parse_parameters;
use crate::server::StepDriver;
use crate::{PgDatabase, blocking};

/// Time after which a promotion continues without a bound.
const READ_TIMEOUT: Duration = Duration::from_millis(500);

/// The bound of one run of PostgreSQL.
#[derive(Debug, Default)]
pub(crate) struct XidBoundState {
    pub published: Option<XidBound>,
    /// The replay LSN at which the bound was read.
    read_at: Option<Lsn>,
    /// See [`quorate_agent::driver::PrimaryRole::set_imported_epoch`].
    pub imported_epoch: Option<Epoch>,
}

impl PgDatabase {
    /// Reads the bound on the sealed standby. If an earlier attempt has already ended recovery, its
    /// bound remains.
    pub(super) async fn read_xid_bound(
        &self,
        driver: &StepDriver<'_>,
        session: &mut SqlSession,
        epoch: Epoch,
    ) {
        let read = async {
            let found = xid_bound::next_xid_in_recovery(session).await.map_err(error::sql)?;
            let Some((lsn, next_xid)) = found else { return Ok(()) };
            let parent = driver.timeline_at(lsn).await?;
            let state = &mut self.state.lock_unpoisoned().process.xid_bound;
            let is_own = Some(parent.epoch()) > state.imported_epoch;
            state.published = is_own.then_some(XidBound { epoch, parent, next_xid });
            state.read_at = Some(lsn);
            Result::Ok(())
        };
        let error = match tokio::time::timeout(READ_TIMEOUT, read).await {
            Ok(Ok(())) => return,
            Ok(Err(error)) => error.to_string(),
            Err(elapsed) => elapsed.to_string(),
        };
        warn!(%error, "could not read the next transaction ID; commits in flight stay unresolved");
    }

    /// Discards the bound unless it was read exactly where the new timeline starts. Returns whether
    /// it did, in which case the settings must be written again.
    pub(super) fn discard_early_xid_bound(&self, lineage: &Lineage) -> bool {
        let state = &mut self.state.lock_unpoisoned().process.xid_bound;
        let is_early = state.read_at != lineage.last().map(|last| last.start);
        let is_discarded = is_early && state.published.take().is_some();
        if is_discarded {
            warn!("replay continued during the promotion; commits in flight stay unresolved");
        }
        is_discarded
    }

    /// Stores the verified bound for later primaries.
    pub(super) async fn record_xid_bound(&self, session: &mut SqlSession) {
        let Some(bound) = self.state.lock_unpoisoned().process.xid_bound.published else { return };
        if let Err(error) = xid_bound::record(session, bound).await {
            warn!(
                %error,
                "could not store the next transaction ID; another failover would leave commits unresolved"
            );
        }
    }

    /// Takes over the bound that the previous agent process has verified, before the settings of
    /// the running primary are first rewritten.
    pub(super) async fn recover_xid_bound(&self) {
        {
            let process = &self.state.lock_unpoisoned().process;
            let is_verified = matches!(
                process.role_at_reattach,
                Some(RunRole::Primary { promoted: Some(_), .. })
            );
            if !is_verified || process.installed.is_some() {
                return;
            }
        }
        let path = self.settings.layout.pgdata.join(MANAGED_FILE);
        let Ok(Ok(Some(text))) = blocking(move || files::read_if_exists(&path)).await else {
            return;
        };
        let settings = parse_parameters(&String::from_utf8_lossy(&text));
        let bound = settings.get(xid_bound::SETTING).and_then(|value| XidBound::parse(value));
        self.state.lock_unpoisoned().process.xid_bound.published = bound;
    }
}
