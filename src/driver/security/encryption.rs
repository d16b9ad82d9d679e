//! TLS for the member's PostgreSQL: whether it is enabled, and with which certificate.
//!
//! TLS is enabled automatically with a certificate issued by the node, unless the operator
//! configures it in the cluster configuration, in a file, or with ALTER SYSTEM. The certificate
//! files are stored next to the member record, because the data directory can be replaced as a
//! whole.

use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use quorate_domain::state::ClusterSpec;
use quorate_postgres::config::{manual_edits, tls};
use quorate_postgres::files;
use quorate_types::lock::MutexExt;
use tracing::{info, warn};

use crate::error::{self, Result};
use crate::{PgDatabase, blocking};

/// Interval between checks for the operator's own TLS settings.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Timeout of the check for the operator's own TLS settings. A start and a failover wait for it.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// Timeout for finding the existing certificate when reattaching to a server.
const REATTACH_TIMEOUT: Duration = Duration::from_millis(200);

/// Cached TLS state of the member.
#[derive(Default)]
pub(crate) struct TlsState {
    /// Whether PostgreSQL was built with TLS, once known.
    built_in: Option<bool>,
    /// Certificate files that the server should use.
    files: Option<tls::CertificateFiles>,
    checked_at: Option<Instant>,
}

impl TlsState {
    /// Returns the server's certificate files, if Quorate manages TLS.
    pub(crate) fn files(&self) -> Option<tls::CertificateFiles> {
        self.files.clone()
    }
}

impl PgDatabase {
    /// Records whether connections between members require TLS.
    pub(crate) fn record_tls_requirement(&self, spec: &ClusterSpec) {
        self.tls_required.store(spec.encryption_required, Ordering::Relaxed);
    }

    /// Returns whether connections between members require TLS.
    pub(crate) fn requires_tls(&self) -> bool {
        self.tls_required.load(Ordering::Relaxed)
    }

    /// Ensures that the certificate exists before the settings refer to it. A failure is logged and
    /// the server runs without TLS: it never keeps a member down.
    pub(crate) async fn prepare_tls(&self) {
        if self
            .state
            .lock_unpoisoned()
            .encryption
            .checked_at
            .is_some_and(|at| at.elapsed() < CHECK_INTERVAL)
        {
            return;
        }
        let found = tokio::time::timeout(CHECK_TIMEOUT, self.ensure_certificate()).await;
        let state = &mut self.state.lock_unpoisoned().encryption;
        state.checked_at = Some(Instant::now());
        match found {
            Ok(Ok(files)) => state.files = files,
            // Keep the previous state.
            Ok(Err(error)) => warn!(%error, "could not prepare this member's TLS certificate"),
            Err(_) => warn!("timed out preparing this member's TLS certificate"),
        }
    }

    /// Picks up a reattached server's existing certificate, so that the first settings written
    /// include it. Does nothing more, because the lease must be renewed soon.
    pub(crate) async fn restore_tls_state(&self) {
        let files = tls::CertificateFiles::in_dir(&self.settings.state_dir);
        let certificate = files.certificate.clone();
        let found =
            tokio::time::timeout(REATTACH_TIMEOUT, blocking(move || certificate.exists())).await;
        if matches!(found, Ok(Ok(true))) {
            let state = &mut self.state.lock_unpoisoned().encryption;
            (state.files, state.built_in) = (Some(files), Some(true));
        }
    }

    /// Checks whether PostgreSQL was built with TLS. If not, it would fail to start with the TLS
    /// settings.
    async fn supports_tls(&self) -> Result<bool> {
        let cached = self.state.lock_unpoisoned().encryption.built_in;
        if let Some(cached) = cached {
            return Ok(cached);
        }
        // Not in the data directory: PostgreSQL refuses one that is being restored, and the answer
        // is cached.
        let result = tls::is_supported(&self.binaries, &self.user, Path::new("/")).await;
        let built_in = result.map_err(error::run)?;
        info!(built_in, "checked PostgreSQL for TLS support");
        self.state.lock_unpoisoned().encryption.built_in = Some(built_in);
        Ok(built_in)
    }

    async fn ensure_certificate(&self) -> Result<Option<tls::CertificateFiles>> {
        let Some(certificate) = self.settings.keyring.certificate() else { return Ok(None) };
        let pgdata = self.settings.layout.pgdata.clone();
        let files = tls::CertificateFiles::in_dir(&self.settings.state_dir);
        if !self.supports_tls().await? {
            return Ok(None);
        }
        let (at, user) = (files.clone(), self.user.clone());
        let work = move || {
            for name in ["postgresql.base.conf", manual_edits::AUTO_CONF_FILE] {
                let text = files::read_if_exists(&pgdata.join(name))?.unwrap_or_default();
                if tls::has_operator_setting(&String::from_utf8_lossy(&text)) {
                    // Remove the certificate, because its presence means that it is in use.
                    return at.remove().map(|()| None);
                }
            }
            at.write(&certificate, &user).map(Some)
        };
        let written = blocking(work).await?.map_err(error::file)?;
        if written == Some(true) {
            // PostgreSQL loads a new certificate on reload.
            self.state.lock_unpoisoned().process.reload_due = true;
        }
        Ok(written.map(|_| files))
    }
}
