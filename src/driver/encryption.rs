//! Whether the member's server encrypts, and with which certificate.
//!
//! It does by itself, with a certificate that the node makes, unless the operator says himself how: in
//! the specification, by hand, or by ALTER SYSTEM. The files lie beside the member's record, and not in
//! the data directory, which is replaced as a whole.

use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use quorate_domain::state::ClusterSpec;
use quorate_postgres::{files, manual_edits, tls};
use tracing::{info, warn};

use crate::error::{self, Result};
use crate::{PgDatabase, blocking, lock};

/// How often it is looked whether the operator has taken it into his own hands.
const LOOK_EVERY: Duration = Duration::from_secs(10);

/// How long that may take: a start and a takeover wait for it.
const FIND: Duration = Duration::from_secs(3);

/// How long a takeover may look for it.
const RECALL: Duration = Duration::from_millis(200);

/// What is known of it.
#[derive(Default)]
pub(super) struct Watch {
    /// Whether these programs can encrypt, once they were asked.
    built_in: Option<bool>,
    /// The certificate that the server is to use.
    files: Option<tls::Files>,
    looked: Option<Instant>,
}

impl Watch {
    /// What the server is to encrypt with, where that is for us to say.
    pub(super) fn files(&self) -> Option<tls::Files> {
        self.files.clone()
    }
}

impl PgDatabase {
    /// Takes note of whether members talk to each other only encrypted.
    pub(super) fn note_encryption(&self, spec: &ClusterSpec) {
        self.encrypts_only.store(spec.encryption_required, Ordering::Relaxed);
    }

    /// Whether members talk to each other only encrypted.
    pub(super) fn encrypts_only(&self) -> bool {
        self.encrypts_only.load(Ordering::Relaxed)
    }

    /// Makes sure that the certificate is there, before the server's settings name it. What fails is said,
    /// and the server does not encrypt: no member stays down for that.
    pub(super) async fn prepare_encryption(&self) {
        if lock(&self.memory).encryption.looked.is_some_and(|at| at.elapsed() < LOOK_EVERY) {
            return;
        }
        let found = tokio::time::timeout(FIND, self.find_certificate()).await;
        let watch = &mut lock(&self.memory).encryption;
        watch.looked = Some(Instant::now());
        match found {
            Ok(Ok(files)) => watch.files = files,
            // It goes on as it was.
            Ok(Err(error)) => warn!(%error, "the certificate of this member was not looked after"),
            Err(_) => warn!("the certificate of this member is not found in time"),
        }
    }

    /// Where the server that was taken over has a certificate, the first settings that are written are to
    /// have it as well. Nothing more is done here: its lease is to be renewed.
    pub(super) async fn recall_encryption(&self) {
        let files = tls::Files::within(&self.settings.state_dir);
        let certificate = files.certificate.clone();
        let found = tokio::time::timeout(RECALL, blocking(move || certificate.exists())).await;
        if matches!(found, Ok(Ok(true))) {
            let watch = &mut lock(&self.memory).encryption;
            (watch.files, watch.built_in) = (Some(files), Some(true));
        }
    }

    /// Whether PostgreSQL was built with TLS. Where that is not so, it does not start with our settings.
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
                    // That it lies there says that it is used.
                    return at.remove().map(|()| None);
                }
            }
            at.write(&certificate, &user).map(Some)
        };
        let written = blocking(look).await?.map_err(error::file)?;
        if written == Some(true) {
            // It takes another certificate at a reload.
            lock(&self.memory).life.reload_due = true;
        }
        Ok(written.map(|_| files))
    }
}
