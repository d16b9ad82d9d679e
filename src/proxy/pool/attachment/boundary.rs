//! Handling of transaction boundaries: session inspection, connection release, and routing between
//! primary and standby.

use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_config::Consistency;
use quorate_pgwire::error_response::{ErrorResponse, sqlstate};
use quorate_pgwire::protocol::transaction_status;
use tokio::time::{Instant, timeout};
use tracing::debug;

use super::failure::{NOT_CAPTURED, QUERY_CANCELED, cannot_migrate};
use super::{Attachment, AttachmentEnd, ClientPhase};
use crate::auth::login::{LoginFailure, server_lost};
use crate::backend::cancel::{Unconfirmed, cancel};
use crate::frontend::startup::CancelKey;
use crate::pool::cached_types::{self, SearchPath};
use crate::pool::catalog::{self, PendingVerdict};
use crate::pool::client::ResumeTransaction;
use crate::pool::inspect::Inspection;
use crate::pool::internal::{self, BatchResults, Error, InternalBatch, InternalStatement};
use crate::pool::library::{self, flag};
use crate::pool::placeholders;
use crate::pool::reset;
use crate::pool::routing::{self, Route};
use crate::pool::server::timed_out;
use crate::pool::session_state::{Mobility, SessionState};
use crate::pool::slot::SlotUsage;
use crate::reasons::PinReason;
use crate::recovery::{CommitProbe, LostTransaction};
use crate::routing::read_consistency::wait_for_catch_up;
use crate::session::registry::signals;
use crate::session::relay::{enter_failed_transaction, transaction_lost_response};
use crate::session::{ProxyPort, wait_for_epoch_end};
use crate::sql::footprint::LeftoverState;
use crate::sql::setting_use::contains;
use crate::sql::stored_settings::Effect;

/// The proxy's own statements are canceled after this time, and the connection counts as lost after
/// twice as long.
const INTERNAL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a client keeps its pooled connection after an INSERT, if clients are known to call
/// `lastval` next, which must run on the same connection.
const LASTVAL_LINGER: Duration = Duration::from_millis(50);

/// Identifies the backend on which the proxy's own statements run.
struct BackendRef {
    address: std::sync::Arc<str>,
    key: Option<CancelKey>,
    epoch: Option<u64>,
}

impl BackendRef {
    /// Runs the proxy's own queries on a server connection, and aborts them after
    /// [`INTERNAL_TIMEOUT`] or when the server's epoch ends.
    async fn with_timeout<T>(
        self,
        port: &ProxyPort,
        work: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        tokio::pin!(work);
        let bounded = async {
            if let Ok(result) = timeout(INTERNAL_TIMEOUT, &mut work).await {
                return result;
            }
            // These statements write nothing, so there is no commit to interrupt. The work must not
            // complete meanwhile, or the request could hit a client's statement.
            if let Some(key) = &self.key {
                let sent = Box::pin(cancel(&port.connector, &self.address, key)).await;
                sent.map_err(|Unconfirmed| Error::Connection(timed_out()))?;
            }
            let result = timeout(INTERNAL_TIMEOUT, &mut work).await;
            result.unwrap_or_else(|_| Err(Error::Connection(timed_out())))
        };
        tokio::select! {
            biased;
            result = bounded => result,
            () = wait_for_epoch_end(&port.cluster, self.epoch) => Err(Error::Connection(LoginFailure::ClientClosed)),
        }
    }
}

impl Attachment<'_> {
    fn backend(&self) -> BackendRef {
        let address = self.server.slot.pool.address.clone();
        BackendRef { address, key: self.server.cancel_key.clone(), epoch: self.server.epoch }
    }

    /// Runs a batch of the proxy's own statements on the client's server connection.
    pub(super) async fn run_internal(&mut self, batch: InternalBatch) -> Result<(), Error> {
        self.query_internal(batch).await.map(drop)
    }

    pub(super) async fn query_once(&mut self, sql: &str) -> Result<BatchResults, Error> {
        let mut batch = InternalBatch::default();
        batch.execute(&mut self.server.backend.internal, InternalStatement::Once, sql, &[]);
        self.query_internal(batch).await
    }

    async fn query_internal(&mut self, batch: InternalBatch) -> Result<BatchResults, Error> {
        let (backend, server, mut notifications) = (self.backend(), &mut *self.server, Vec::new());
        let run = internal::run(&mut server.wire, &mut server.backend, batch, &mut notifications);
        let result = backend.with_timeout(self.port, run).await;
        self.after_internal(notifications, result)
    }

    fn after_internal<T>(
        &mut self,
        notifications: Vec<u8>,
        result: Result<T, Error>,
    ) -> Result<T, Error> {
        if !notifications.is_empty() && !self.client.guard.intercept(&notifications) {
            self.client.to_client.bytes.extend(notifications);
        }
        self.has_replies = !self.server.wire.unread.is_empty();
        self.is_broken |= matches!(result, Err(Error::Connection(_)));
        result
    }

    /// Rolls back the client's transaction.
    pub(super) async fn roll_back(&mut self) -> Result<(), Error> {
        let mut batch = InternalBatch::default();
        batch.execute(
            &mut self.server.backend.internal,
            InternalStatement::Rollback,
            "ROLLBACK",
            &[],
        );
        self.exchange.status = transaction_status::IDLE;
        match self.run_internal(batch).await {
            // The transaction was rolled back after the error.
            Err(Error::Statement(_)) => Ok(()),
            result => result,
        }
    }

    /// Brings the record of the session's state up to date.
    pub(super) async fn inspect(&mut self, is_final: bool) -> Result<(), Error> {
        let pending = self.take_verdict();
        let earlier_path = SearchPath::of(&self.client.session);
        let session = &mut self.client.session;
        // An older build of the server library does not report a seed.
        if let Some(scan) = self.server.catalog.latest()
            && scan.settings.had_recently(&Effect::Seeds, &session.trace.names.mentions)
        {
            session.trace.is_seeded = true;
        }
        if session.trace.pin_reason.is_some()
            && self.server.backend.library.is_uneventful()
            && self.server.backend.custom_names().is_some()
        {
            session.forget_unknown_names();
        }
        let is_unchanged = match &pending {
            Some(pending) => self.prove_unchanged(pending).await?,
            None => {
                session.mobility == Mobility::Free
                    && !session.may_be_pinned()
                    && self.is_reported_unchanged()
            }
        };
        // The inspection then shows the client's last statement in `pg_stat_activity` again.
        let is_version_due = !is_final && self.is_code_version_due();
        if is_version_due {
            Box::pin(self.read_code_version()).await?;
        }
        let is_unchanged = is_unchanged && !is_version_due;
        if is_unchanged {
            self.server.slot.pool.counters.count_skipped_inspection();
            let SessionState { trace, statements, custom_settings, .. } = &mut self.client.session;
            trace.names.drop_unset_guesses(|name| {
                custom_settings.iter().any(|(set, _)| set == name.as_bytes())
            });
            trace.retain_statements(|name| statements.get(name).is_some());
        } else {
            // Boxed, so that an attachment stays cheap to create.
            Box::pin(self.query_state(is_final, pending)).await?;
            if !is_final {
                Box::pin(self.restore_startup_values()).await?;
            }
        }
        self.server.backend.activity.clear();
        self.server.backend.is_uninspected = is_unchanged;
        let ran_ddl = self.exchange.observed.ddl;
        cached_types::record(&mut self.server, self.client, &earlier_path, ran_ddl);
        let session = &mut self.client.session;
        let names = &mut session.trace.names;
        if let Some(scan) = self.server.catalog.latest()
            && scan.settings.had_recently(&Effect::ChangesParsing, &names.mentions)
        {
            (names.changes_parsing, self.server.backend.has_mixed_plans) = (true, true);
        }
        session.trace.mark_captured();
        session.was_inspected = !is_unchanged;
        session.trace.set_dirty(false);
        self.exchange.observed = Default::default();
        (self.uninspected_since, self.is_inspection_due) = (None, false);
        self.server.slot.pool.counters.count_transactions(std::mem::take(&mut self.transactions));
        Ok(())
    }

    /// Sets `application_name` again if code has reset it. With any other startup value, statements
    /// may have run with the server's default instead, so the session ends.
    async fn restore_startup_values(&mut self) -> Result<(), Error> {
        let stored = self.server.catalog.latest().map(|scan| scan.settings.clone());
        if let Some(name) = self.client.session.lost_startup_value(stored.as_deref()) {
            let message = format!(
                "a function may have reset \"{name}\" to the server's default instead of its startup value"
            );
            let hint = "Reconnect, and check the results of the latest transactions.".to_owned();
            let error = ErrorResponse { code: "55000", message, hint };
            return Err(Error::Connection(LoginFailure::ServerError(error.encode())));
        }
        for (name, value) in self.client.session.apply_startup_values() {
            let restore = reset::set(&mut self.server.backend, &name, value.as_bytes());
            self.run_internal(restore).await?;
        }
        Ok(())
    }

    /// Ends a session that has lost its connection at `lost`, if code that the pool had not scanned
    /// by then may have changed its state.
    pub(super) async fn verify_after_loss(&mut self, lost: Instant) -> Result<(), AttachmentEnd> {
        let (backend, mut ignored) = (self.backend(), Vec::new());
        let scan = catalog::scan_since(&mut self.server, lost, &mut ignored);
        let scan = backend.with_timeout(self.port, scan).await;
        let scan = self.after_internal(Vec::new(), scan);
        let session = &mut self.client.session;
        let is_known = !self.client.connector.group.scans.unseen_code.existed_after(lost);
        match scan {
            Ok(scan)
                if is_known
                    && !scan.settings.has_changed_since_capture(&session.trace.names.mentions) =>
            {
                session.lost_uninspected = None;
                Ok(())
            }
            Err(Error::Connection(_)) => Err(AttachmentEnd::Discard),
            Ok(_) | Err(Error::Statement(_)) => {
                self.is_broken = true;
                Err(cannot_migrate(NOT_CAPTURED))
            }
        }
    }

    fn is_code_version_due(&self) -> bool {
        self.server.slot.pool.group.scans.code_version.is_due(self.server.epoch.is_some())
    }

    async fn read_code_version(&mut self) -> Result<(), Error> {
        let (backend, server, mut notifications) = (self.backend(), &mut *self.server, Vec::new());
        let scans = &server.slot.pool.group.scans;
        let read = scans.read_code_version(
            &mut server.wire,
            &mut server.backend,
            server.epoch.is_some(),
            &mut notifications,
        );
        let result = backend.with_timeout(self.port, read).await;
        self.after_internal(notifications, result)
    }

    pub(super) async fn prepare_unused_backend(&mut self) -> Result<(), AttachmentEnd> {
        if self.client.session.probe.is_some() && self.server.epoch.is_some() {
            match self.query_once(CommitProbe::TIMELINE_QUERY).await {
                Ok(results) => {
                    self.server.backend.timeline = CommitProbe::parse_timeline(results.rows(0))
                }
                Err(Error::Statement(_)) => {}
                Err(Error::Connection(_)) => return Err(AttachmentEnd::Discard),
            }
        }
        let backend = self.backend();
        let read = async {
            library::load(&mut self.server).await?;
            placeholders::read_initial(&mut self.server, &self.client.connector.group).await
        };
        let result = backend.with_timeout(self.port, read).await;
        match self.after_internal(Vec::new(), result) {
            Ok(()) | Err(Error::Statement(_)) => {}
            Err(Error::Connection(_)) => return Err(AttachmentEnd::Discard),
        }
        if self.is_code_version_due() {
            self.read_code_version().await.map_err(|_| AttachmentEnd::Discard)?;
        }
        Ok(())
    }

    /// Returns what the allow-list says about the requests since the session's state was recorded.
    fn take_verdict(&mut self) -> Option<PendingVerdict> {
        let footprint = std::mem::take(&mut self.exchange.footprint);
        if self.server.backend.library.is_active() {
            return None;
        }
        let (session, slot) = (&self.client.session, &self.server.slot);
        // Two of its views refill a cache entry that the check for DDL relies on.
        let has_name = |name: &str| footprint.names.contains_key(name.as_bytes());
        let is_in_path =
            || session.settings.iter().any(|(_, value)| contains(value, "information_schema"));
        let is_used_by_code = self.server.catalog.latest().is_some_and(|scan| {
            scan.settings.had_recently(&Effect::UsesWatchedDomain, &session.trace.names.mentions)
        });
        if has_name("information_schema")
            || is_used_by_code
            || (has_name("routines") || has_name("triggers")) && is_in_path()
        {
            self.server.backend.changes = None;
        }
        // A cached plan keeps calling the function of a dropped cast.
        if self.server.catalog.proofs.was_cast_dropped_since(slot.status.created) {
            if !self.server.keys.are_outdated() {
                slot.status.retire();
            }
            return None;
        }
        // Only an inspection shows what a login has left, and that a pin has ended.
        if self.server.backend.changes.is_none() || self.client.session.mobility != Mobility::Free {
            return None;
        }
        let ended = self.finished_at.unwrap_or_else(Instant::now);
        self.server.catalog.proofs.verdict_for(footprint, self.uninspected_since?, ended)
    }

    /// Checks whether an inspection would find the session as it is recorded, and free to move.
    async fn prove_unchanged(&mut self, pending: &PendingVerdict) -> Result<bool, Error> {
        let (session, catalog) = (&self.client.session, self.server.catalog.clone());
        let (proofs, isolation) = (&catalog.proofs, session.isolation);
        if pending.leftover() != LeftoverState::Nothing
            || session.may_be_pinned()
            // Its default isolation level may have changed.
            || proofs.has_reloaded_since(self.client.inspected_at)
        {
            return Ok(false);
        }
        if proofs.holds(pending) {
            return Ok(true);
        }
        // Otherwise another client's statement follows at once.
        if self.server.slot.status.usage() != SlotUsage::Releasing {
            self.server.backend.activity = session.trace.last_statement.messages();
        }
        let backend = self.backend();
        let confirm = proofs.confirm(pending, &mut self.server, isolation);
        let started = Instant::now();
        let result = Box::pin(backend.with_timeout(self.port, confirm)).await;
        self.client.note_check(started);
        match self.after_internal(Vec::new(), result) {
            Err(Error::Statement(_)) => Ok(false),
            result => result,
        }
    }

    /// Queries the backend for the session state. If that fails, the state is unknown and the
    /// session is pinned.
    async fn query_state(
        &mut self,
        is_final: bool,
        pending: Option<PendingVerdict>,
    ) -> Result<(), Error> {
        let (client, started) = (&mut *self.client, Instant::now());
        let observed = self.exchange.observed;
        if observed.ddl {
            client.connector.group.note_ddl();
        }
        self.server.backend.activity = client.session.trace.last_statement.messages();
        let (backend, client, mut notifications) = (self.backend(), &mut *self.client, Vec::new());
        let mut inspection = Inspection {
            server: &mut self.server,
            session: &mut client.session,
            pending,
            idle_since: self.finished_at.unwrap_or(started),
            used_since: self.uninspected_since.unwrap_or(started),
            is_final,
            is_movable: self.is_movable,
            for_client: &mut notifications,
        };
        let attempts = async {
            match inspection.run().await {
                // A function may have deallocated the proxy's statements.
                Err(Error::Statement(error)) if sqlstate(&error) != QUERY_CANCELED => {
                    inspection.run().await
                }
                result => result,
            }
        };
        let result = backend.with_timeout(self.port, attempts).await;
        let result = self.after_internal(notifications, result);
        let session = &mut self.client.session;
        match result {
            Ok(()) => self.server.backend.library.mark_inspected(),
            // Only plain reads have run there, and a pinned client could not write.
            Err(Error::Statement(_)) if self.is_movable => {
                return Err(Error::Connection(LoginFailure::ClientClosed));
            }
            Err(Error::Statement(error)) => {
                let error = LoginFailure::ServerError(error);
                debug!(%error, "could not inspect a pooled session; pinning it to its server connection");
                session.mobility = Mobility::Pinned(
                    PinReason::UnknownState,
                    format!("the query for its session state failed: {error}"),
                );
                session.digests.clear();
            }
            Err(error) => return Err(error),
        }
        self.client.inspected_at = Instant::now();
        self.client.note_check(started);
        Ok(())
    }

    /// Queries the backend's session state unless it is unused since the last query, and publishes
    /// whether the session can migrate.
    async fn update_mobility(&mut self) -> Result<(), AttachmentEnd> {
        if self.uninspected_since.is_some()
            && let Err(error) = self.inspect(false).await
        {
            return Err(Box::pin(self.on_internal_error(error)).await);
        }
        let (client, slot) = (&*self.client, &self.server.slot);
        let is_pinned = client.session.mobility != Mobility::Free;
        if is_pinned != (slot.status.usage() == SlotUsage::Pinned) {
            client.connector.pools.set_pinned(slot, is_pinned);
        }
        let status = &client.open.control.status;
        status.unmovable_reason(if let Mobility::Pinned(_, reason) = &client.session.mobility {
            Some(reason)
        } else {
            None
        });
        status.pinned(match client.session.mobility {
            Mobility::Free => None,
            Mobility::Sticky(reason) | Mobility::Pinned(reason, _) => Some(reason),
        });
        status.listens(client.session.mobility == Mobility::Sticky(PinReason::Listen));
        status.needs_primary(false);
        Ok(())
    }

    /// Queries the session state of a client that keeps its server connection, unless the allocator
    /// asks for the connection in the meantime.
    pub(super) async fn inspect_in_place(&mut self) -> Result<(), AttachmentEnd> {
        if !self.claim() {
            return self.release().await;
        }
        self.update_mobility().await?;
        self.offer();
        Ok(())
    }

    pub(super) async fn finish_transaction(&mut self) -> Result<(), AttachmentEnd> {
        if self.is_epoch_over() {
            return Err(Box::pin(self.on_server_lost(Vec::new())).await);
        }
        let (session, observed) = (&mut self.client.session, self.exchange.observed);
        if std::mem::take(&mut session.trace.read_earlier_sequence) {
            self.client.connector.group.note_lastval();
            session.needs_sequences = true;
        }
        self.lingers_until = None;
        if self.is_held || !self.claim() {
            return self.release().await;
        }
        self.update_mobility().await?;
        self.exchange.observed.insert = observed.insert;
        if self.needs_new_plans() {
            if self.may_leave_for_new_plans() {
                return self.release().await;
            }
            Box::pin(self.discard_plans()).await?;
        }
        self.linger_or_offer();
        Ok(())
    }

    /// Whether the plans that earlier clients made under other settings should be discarded now.
    pub(super) fn needs_new_plans(&self) -> bool {
        let backend = &self.server.backend;
        backend.has_mixed_plans && backend.has_inherited_plans && self.may_close_statements()
    }

    /// Whether the session can lose the statements on its backend. One that cannot move relies on
    /// them: a function may execute them, and settings such as `transform_null_equals` would change
    /// their meaning at the next Parse.
    fn may_close_statements(&self) -> bool {
        let session = &self.client.session;
        match session.mobility {
            Mobility::Free => true,
            // A cursor is reported instead of a statement whose text is unknown.
            Mobility::Pinned(
                PinReason::PreparedStatement | PinReason::UnknownState | PinReason::Cursor,
                _,
            ) => false,
            Mobility::Sticky(_) | Mobility::Pinned(..) => {
                session.trace.pin_reason.is_none() && session.statements.names().next().is_none()
            }
        }
    }

    /// Discards the cached plans between two transactions, without a handoff.
    ///
    /// A cancel request or the client's `statement_timeout` can interrupt that. If the retry fails
    /// too, the next attempt follows the client's next transaction.
    async fn discard_plans(&mut self) -> Result<(), AttachmentEnd> {
        for _ in 0..2 {
            let (session, backend) = (&self.client.session, &mut self.server.backend);
            let batch = reset::discard_plans(session, backend);
            backend.activity = session.trace.last_statement.messages();
            self.exchange.forget_unnamed();
            let result = self.run_internal(batch).await;
            self.server.backend.activity.clear();
            match result {
                Ok(()) => {
                    self.server.backend.has_inherited_plans = false;
                    break;
                }
                Err(Error::Statement(_)) => {}
                Err(error) => return Err(self.on_internal_error(error).await),
            }
        }
        Ok(())
    }

    /// Whether a handoff can discard the plans, which saves a round trip.
    fn may_leave_for_new_plans(&self) -> bool {
        let (backend, session) = (&self.server.backend, &self.client.session);
        session.mobility == Mobility::Free
            // A call of `lastval` may follow.
            && !self.exchange.observed.insert
            && !(backend.library.is_active() && backend.library.may_have(flag::USED_SEQUENCE))
    }

    /// Returns the server connection to the pool, unless the client's session state pins it.
    pub(super) async fn release(&mut self) -> Result<(), AttachmentEnd> {
        self.lingers_until = None;
        self.update_mobility().await?;
        match self.client.session.mobility {
            Mobility::Free => Err(AttachmentEnd::Release),
            Mobility::Sticky(_) | Mobility::Pinned(..) => Ok(()),
        }
    }

    /// After a transaction, keeps the connection for a moment if the client is about to use it
    /// again.
    pub(super) fn linger_or_offer(&mut self) {
        let (client, slot, now) = (&*self.client, &self.server.slot, self.client.idle_since);
        let has_inserted = std::mem::take(&mut self.exchange.observed.insert);
        if client.session.mobility != Mobility::Free {
            return;
        }
        let is_in_slice = client.is_eager
            && self.is_in_slice(now)
            && slot.pool.is_wanted.load(Ordering::Relaxed)
            && !slot.pool.is_urgent.load(Ordering::Relaxed)
            && !slot.status.is_retired();
        let pause = match has_inserted
            && client.connector.group.uses_lastval()
            && !slot.status.is_retired()
        {
            // A client that inserts all the time still takes turns.
            true if now < self.slice_end + LASTVAL_LINGER
                || !slot.pool.is_urgent.load(Ordering::Relaxed) =>
            {
                LASTVAL_LINGER
            }
            _ if is_in_slice => 2 * client.handoff_cost,
            _ if self.releases_at_once() => {
                slot.status.change(SlotUsage::Active, SlotUsage::Releasing);
                return;
            }
            _ => return self.offer(),
        };
        self.lingers_until = Some(now + pause);
        self.arm(now + pause);
    }

    /// Whether the connection should return to the pool before anyone asks for it. The next client
    /// then gets a backend whose memory is still in the CPU's caches.
    fn releases_at_once(&self) -> bool {
        let (server, pool) = (&self.server, &self.server.slot.pool);
        self.is_cheap_to_move()
            && server.epoch.is_some()
            // Otherwise a Bind or a call of `lastval` may follow.
            && self.exchange.has_executed
            && !server.backend.library.may_have(flag::USED_SEQUENCE)
            && pool.group.clients() > pool.limits.size
    }

    /// Marks the connection as idle, so that the allocator may reclaim it.
    pub(super) fn offer(&mut self) {
        let slot = &self.server.slot;
        if !slot.status.change(SlotUsage::Active, SlotUsage::Idle) {
            return;
        }
        if slot.status.is_retired() {
            slot.status.request_release();
        } else if slot.pool.is_wanted.load(Ordering::SeqCst) {
            self.client.connector.pools.update(|_, _| ());
        }
    }

    /// Runs a barrier on the client's idle server connection, if the proxy needs one and cannot
    /// open a separate connection for it.
    pub(super) async fn offer_barrier(&mut self) -> Result<(), AttachmentEnd> {
        // The client may be waiting for this very barrier. It would lose notifications that arrive
        // during it.
        let is_spare = self.exchange.is_settled()
            && self.exchange.status == transaction_status::IDLE
            && self.to_server.is_empty()
            && self.server.wire.unread.is_empty()
            && self.client.session.channels.is_empty();
        let Some(barrier) = is_spare.then(|| self.client.guard.take_barrier()).flatten() else {
            return Ok(());
        };
        self.server.backend.library.forget_report();
        let is_done = tokio::select! {
            done = timeout(self.port.wait_timeout, barrier.run(&mut self.server.wire)) => matches!(done, Ok(Ok(()))),
            () = wait_for_epoch_end(&self.port.cluster, self.server.epoch) => false,
        };
        self.has_replies = !self.server.wire.unread.is_empty();
        if is_done { Ok(()) } else { Err(self.on_server_lost(Vec::new()).await) }
    }

    /// Decides whether the client's next batch of messages runs on this server connection or on
    /// another member.
    pub(super) async fn route(&mut self) -> Result<(), AttachmentEnd> {
        let (port, is_standby) = (self.port, self.server.epoch.is_none());
        self.client.request_lsn_polling(port);
        if self.client.session.mobility != Mobility::Free {
            return self.stay_pinned().await;
        }
        let stays = match self.client.route(port, self.phase == ClientPhase::InTransaction) {
            Route::Primary => !is_standby,
            Route::Anywhere => true,
            Route::Standby(_) if self.exchange.status == transaction_status::FAILED => true,
            Route::Standby(unchecked) => {
                let lagging = self.client.lagging_standbys(port).await;
                let (routes, here) = (port.cluster.snapshot(), &*self.server.slot.pool.address);
                // Prefer the standby that the client is already on.
                let load = |address: &str| usize::from(address != here);
                let best = lagging.and_then(|lagging| {
                    routes.cluster.choose_read_server(&port.cluster.settings, load, &lagging)
                });
                let stays = best.map_or(!is_standby, |best| best.address == here);
                if stays && is_standby && !unchecked.is_empty() {
                    return self.check_names().await;
                }
                stays
            }
        };
        if stays {
            self.admit_batch(is_standby);
            return Ok(());
        }
        self.move_to_other_member().await
    }

    /// Checks in a standby's catalog whether the names in the client's next statements allow
    /// running them there. If so, admits the statements; otherwise routes them to the primary.
    pub(super) async fn check_names(&mut self) -> Result<(), AttachmentEnd> {
        let in_transaction = self.phase == ClientPhase::InTransaction;
        let unchecked = match self.client.route(self.port, in_transaction) {
            Route::Primary => return self.move_to_other_member().await,
            Route::Anywhere => Vec::new(),
            Route::Standby(unchecked) => unchecked,
        };
        if !unchecked.is_empty() {
            // At READ COMMITTED the client cannot tell that its transaction starts again.
            if in_transaction && let Err(error) = self.suspend_transaction().await {
                return Err(self.on_internal_error(error).await);
            }
            let check = self.backend().with_timeout(
                self.port,
                routing::check(&mut self.server, &self.client.connector.group, &unchecked),
            );
            let checked = check.await;
            match self.after_internal(Vec::new(), checked) {
                Ok(true) => {}
                Ok(false) => self.client.needs_primary = true,
                Err(Error::Statement(_)) => self.client.note_standby_failure(),
                Err(error) => return Err(self.on_internal_error(error).await),
            }
            if self.client.needs_primary {
                return self.move_to_other_member().await;
            }
            if let Some(resume) = self.client.resume {
                self.resume_transaction(resume).await?;
            }
        }
        self.admit_batch(true);
        Ok(())
    }

    /// Ends the client's read-only transaction on a standby, so that the proxy can resume it later.
    async fn suspend_transaction(&mut self) -> Result<(), Error> {
        self.client.resume = Some(if self.exchange.status == transaction_status::FAILED {
            ResumeTransaction::Failed
        } else {
            ResumeTransaction::ReadOnly
        });
        self.phase = ClientPhase::Idle;
        self.roll_back().await
    }

    /// Releases the server connection so that the client can use another member, unless its session
    /// state turns out to pin it.
    async fn move_to_other_member(&mut self) -> Result<(), AttachmentEnd> {
        if self.phase == ClientPhase::InTransaction
            && let Err(error) = self.suspend_transaction().await
        {
            return Err(self.on_internal_error(error).await);
        }
        self.release().await?;
        self.mark_uninspected();
        if let Some(resume) = self.client.resume {
            self.resume_transaction(resume).await?;
        }
        self.stay_pinned().await
    }

    /// Lets the next batch of messages run on the server connection that the session is pinned to.
    /// With per-user read consistency, first waits until a standby has replayed the WAL that the
    /// session's user has already seen.
    async fn stay_pinned(&mut self) -> Result<(), AttachmentEnd> {
        let (cluster, wait) = (&self.port.cluster, self.port.wait_timeout);
        let may_lag =
            self.server.epoch.is_none() && cluster.settings.consistency == Consistency::User;
        if let Some(watermark) =
            self.client.watermark.clone().filter(|_| may_lag && self.phase == ClientPhase::Idle)
        {
            let control = self.client.open.control.clone();
            tokio::select! {
                is_current = Box::pin(wait_for_catch_up(cluster, &watermark, &self.server.slot.pool.address, wait)) => if !is_current {
                    let wait = wait.as_millis();
                    return Err(ErrorResponse::no_server(format!(
                        "the session is pinned to a standby that has not replayed its user's writes; waited {wait} ms"
                    )).into());
                },
                () = control.wait_for_signal(signals::TERMINATE) => return Err(control.termination_error().into()),
                () = control.wait_for_signal(signals::CANCEL) => {
                    self.client.cancel_waiting().await;
                    control.cancelled();
                    return Ok(());
                }
            }
        }
        self.admit_batch(false);
        self.is_movable = false;
        Ok(())
    }

    /// Recreates a client's open transaction on its new server connection, so that the backend is
    /// in the transaction state that the client expects.
    pub(super) async fn resume_transaction(
        &mut self,
        resume: ResumeTransaction,
    ) -> Result<(), AttachmentEnd> {
        let result = if resume == ResumeTransaction::ReadOnly {
            let (mut batch, begin) =
                (InternalBatch::default(), "BEGIN ISOLATION LEVEL READ COMMITTED READ ONLY");
            batch.execute(&mut self.server.backend.internal, InternalStatement::Once, begin, &[]);
            self.run_internal(batch).await
        } else {
            self.exchange.forget_unnamed();
            let backend = self.backend();
            let fails = async {
                enter_failed_transaction(&mut self.server.wire)
                    .await
                    .map_err(|error| Error::Connection(server_lost(error)))
            };
            let result = backend.with_timeout(self.port, fails).await;
            self.after_internal(Vec::new(), result)
        };
        if let Err(error) = result {
            return Err(self.on_internal_error(error).await);
        }
        self.exchange.status = if resume == ResumeTransaction::ReadOnly {
            transaction_status::IN_TRANSACTION
        } else {
            transaction_status::FAILED
        };
        (self.phase, self.client.resume) = (ClientPhase::InTransaction, None);
        self.is_movable = self.server.epoch.is_none();
        self.client.open.control.status.open(true);
        if let ResumeTransaction::Lost(awaited) = resume {
            (0..awaited)
                .for_each(|_| self.client.to_client.bytes.extend(transaction_lost_response()));
            self.lost_transaction = LostTransaction::Open;
        }
        Ok(())
    }
}
