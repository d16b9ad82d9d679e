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
use quorate_postgres::{files, manual_edits, tls};
use tracing::{info, warn};

use crate::error::{self, Result};
use crate::{PgDatabase, blocking, lock};

/// Interval between checks for the operator's own TLS settings.
const LOOK_EVERY: Duration = Duration::from_secs(10);

/// Timeout of that check. A start and a failover wait for it.
const FIND: Duration = Duration::from_secs(3);

/// Timeout for finding the existing certificate when reattaching to a server.
const RECALL: Duration = Duration::from_millis(200);

/// Cached TLS state of the member.
#[derive(Default)]
pub(super) struct Watch {
    /// Whether PostgreSQL was built with TLS, once known.
    built_in: Option<bool>,
    /// Certificate files that the server should use.
    files: Option<tls::Files>,
    looked: Option<Instant>,
}

impl Watch {
    /// Returns the server's certificate files, if Quorate manages TLS.
    pub(super) fn files(&self) -> Option<tls::Files> {
        self.files.clone()
    }
}

impl PgDatabase {
    /// Records whether connections between members require TLS.
    pub(super) fn note_encryption(&self, spec: &ClusterSpec) {
        self.encrypts_only.store(spec.encryption_required, Ordering::Relaxed);
    }

    /// Returns whether connections between members require TLS.
    pub(super) fn encrypts_only(&self) -> bool {
        self.encrypts_only.load(Ordering::Relaxed)
    }

    /// Ensures that the certificate exists before the settings refer to it. A failure is logged and
    /// the server runs without TLS: it never keeps a member down.
    pub(super) async fn prepare_encryption(&self) {
        if lock(&self.memory).encryption.looked.is_some_and(|at| at.elapsed() < LOOK_EVERY) {
            return;
        }
        let found = tokio::time::timeout(FIND, self.find_certificate()).await;
        let watch = &mut lock(&self.memory).encryption;
        watch.looked = Some(Instant::now());
        match found {
            Ok(Ok(files)) => watch.files = files,
            // Keep the previous state.
            Ok(Err(error)) => warn!(%error, "the certificate of this member was not looked after"),
            Err(_) => warn!("the certificate of this member is not found in time"),
        }
    }

    /// Picks up a reattached server's existing certificate, so that the first settings written
    /// include it. Does nothing more, because the lease must be renewed soon.
    pub(super) async fn recall_encryption(&self) {
        let files = tls::Files::within(&self.settings.state_dir);
        let certificate = files.certificate.clone();
        let found = tokio::time::timeout(RECALL, blocking(move || certificate.exists())).await;
        if matches!(found, Ok(Ok(true))) {
            let watch = &mut lock(&self.memory).encryption;
            (watch.files, watch.built_in) = (Some(files), Some(true));
        }
    }

    /// Checks whether PostgreSQL was built with TLS. If not, it would fail to start with the TLS
    /// settings.
    async fn can_encrypt(&self) -> Result<bool> {
        let known = lock(&self.memory).encryption.built_in;
        if let Some(known) = known {
            return Ok(known);
        }
        // Not in the data directory: PostgreSQL refuses one that is being restored, and the answer is cached.
        let asked = tls::is_built_in(&self.binaries, &self.user, Path::new("/")).await;
        let built_in = asked.map_err(error::run)?;
        info!(built_in, "whether PostgreSQL can encrypt");
        lock(&self.memory).encryption.built_in = Some(built_in);
        Ok(built_in)
    }

    async fn find_certificate(&self) -> Result<Option<tls::Files>> {
        let Some(certificate) = self.settings.keyring.certificate() else { return Ok(None) };
        let pgdata = self.settings.layout.pgdata.clone();
        let files = tls::Files::within(&self.settings.state_dir);
        if !self.can_encrypt().await? {
            return Ok(None);
        }
        let (at, user) = (files.clone(), self.user.clone());
        let look = move || {
            for name in ["postgresql.base.conf", manual_edits::SYSTEM_FILE] {
                let text = files::read_if_exists(&pgdata.join(name))?.unwrap_or_default();
                if tls::names_operators(&String::from_utf8_lossy(&text)) {
                    // Remove the certificate, because its presence means that it is in use.
                    return at.remove().map(|()| None);
                }
            }
            at.write(&certificate, &user).map(Some)
        };
        let written = blocking(look).await?.map_err(error::file)?;
        if written == Some(true) {
            // PostgreSQL loads a new certificate on reload.
            lock(&self.memory).life.reload_due = true;
        }
        Ok(written.map(|_| files))
    }
}
