//! Transfers the package of an upgrade from one agent to another.

use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use quorate_agent::driver::Error;
use quorate_domain::state::upgrade::Package;
use quorate_postgres::process::os_user::OsUser;
use quorate_postgres::upgrade::package;
use quorate_postgres::{files, scratch_space};
use quorate_types::ClusterName;
use serde::{Deserialize, Serialize};
use tracing::{info, warn};

use crate::error::{self, Result};
use crate::{PeerClient, PgDatabase, blocking};

/// Size of each part of a package except the last.
const CHUNK_BYTES: u64 = 1 << 20;
const CHUNK_TIMEOUT: Duration = Duration::from_secs(20);
/// Number of times that each source is tried. A member that gives up is re-cloned.
const ROUNDS_MAX: u32 = 5;
const RETRY_BACKOFF: Duration = Duration::from_millis(500);

/// A request for the part of a package that begins at `offset`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PackageRequest {
    pub cluster: ClusterName,
    /// ID of the upgrade operation.
    pub operation: u64,
    pub offset: u64,
}

pub(super) type PackageClient = PeerClient<PackageRequest>;

impl PgDatabase {
    /// Sets the client with which packages are fetched from other agents.
    pub fn set_package_client(&mut self, client: PackageClient) {
        self.upgrade_state.package_client = Some(client);
    }

    /// Reads a part of a package for another agent. Returns `None` if this member does not have it.
    pub async fn read_package(&self, request: &PackageRequest) -> Result<Option<Vec<u8>>> {
        if request.cluster != self.settings.cluster {
            return Ok(None);
        }
        let (path, offset) = (self.upgrade_paths(request.operation).package_file(), request.offset);
        blocking(move || read_chunk(&path, offset)).await?.map_err(error::file)
    }

    /// Stores the verified package durably, unless it is already stored.
    pub(super) async fn download_package(
        &self,
        operation: u64,
        package: &Package,
        sources: &[String],
    ) -> Result<()> {
        let path = self.upgrade_paths(operation).package_file();
        let (stored, expected) = (path.clone(), package.clone());
        if blocking(move || package::verify(&stored, &expected)).await?.is_ok() {
            return Ok(());
        }
        let client = self.upgrade_state.package_client.as_ref().filter(|_| !sources.is_empty());
        let Some(client) = client else {
            return Err(Error::Failed("no other agent has the upgrade package".to_owned()));
        };
        let request =
            PackageRequest { cluster: self.settings.cluster.clone(), operation, offset: 0 };
        Download { client, request, package, path, user: &self.user }.run(sources).await
    }
}

fn read_chunk(path: &Path, offset: u64) -> std::result::Result<Option<Vec<u8>>, files::Error> {
    let file = match package::open(path) {
        Err(e) if e.source.kind() == ErrorKind::NotFound => return Ok(None),
        opened => opened?,
    };
    let failed = |e| files::Error::new("read", path, e);
    let remaining = file.metadata().map_err(failed)?.len().saturating_sub(offset);
    let mut chunk = vec![0; remaining.min(CHUNK_BYTES) as usize];
    file.read_exact_at(&mut chunk, offset).map_err(failed)?;
    Ok(Some(chunk))
}

struct Download<'a> {
    client: &'a PackageClient,
    request: PackageRequest,
    package: &'a Package,
    path: PathBuf,
    user: &'a OsUser,
}

impl Download<'_> {
    async fn run(&self, sources: &[String]) -> Result<()> {
        let mut failures = Vec::new();
        for round in 0..ROUNDS_MAX {
            tokio::time::sleep(RETRY_BACKOFF * round).await;
            failures.clear();
            for source in sources {
                match self.fetch_from(source).await {
                    Ok(()) => {
                        info!(source, bytes = self.package.bytes, "fetched the upgrade package");
                        return Ok(());
                    }
                    Err(Error::Failed(why)) => {
                        warn!(source, why, "could not fetch the upgrade package");
                        failures.push(format!("{source}: {why}"));
                    }
                    // No other source helps with a problem of this host, such as a full disk.
                    Err(error) => return Err(error),
                }
            }
        }
        Err(Error::Failed(format!("could not fetch the upgrade package: {}", failures.join("; "))))
    }

    async fn fetch_from(&self, source: &str) -> Result<()> {
        let (path, user) = (self.path.clone(), self.user.clone());
        let size = self.package.bytes;
        let created = blocking(move || {
            scratch_space::require_for_file(&path, size)?;
            package::create_partial(&path, &user)
        });
        let (partial, file) = created.await?.map_err(error::file)?;
        let (file, mut offset): (Arc<File>, u64) = (Arc::new(file), 0);
        while offset < self.package.bytes {
            let request = PackageRequest { offset, ..self.request.clone() };
            let chunk = (self.client)(source.to_owned(), request, CHUNK_TIMEOUT).await;
            let chunk = chunk.map_err(Error::Failed)?;
            if chunk.is_empty() {
                let expected = self.package.bytes;
                return Err(Error::Failed(format!("received {offset} bytes, expected {expected}")));
            }
            let (file, bytes) = (file.clone(), chunk.len() as u64);
            let written = blocking(move || file.write_all_at(&chunk, offset)).await?;
            written.map_err(|e| error::file(files::Error::new("write", &partial, e)))?;
            offset += bytes;
        }
        let (path, expected) = (self.path.clone(), self.package.clone());
        blocking(move || {
            package::verify(&partial, &expected).map_err(|e| Error::Failed(e.to_string()))?;
            files::sync_file(&partial)
                .and_then(|()| files::rename(&partial, &path))
                .map_err(error::file)
        })
        .await?
    }
}

#[cfg(test)]
mod tests {
    use quorate_domain::state::upgrade::StopCheckpoint;
    use quorate_types::{Epoch, Lsn, SystemId};

    use super::*;

    #[tokio::test]
    async fn download_skips_sources_without_the_right_package() {
        let root = tempfile::tempdir().unwrap();
        let (at, bytes) = (|name: &str| root.path().join(name), 2 * CHUNK_BYTES + 5);
        let content: Vec<u8> = (0..bytes).map(|n| (n % 251) as u8).collect();
        std::fs::write(at("good"), &content).unwrap();
        std::fs::write(at("short"), &content[..100]).unwrap();
        std::fs::write(at("other"), vec![0; content.len()]).unwrap();
        let (system_id, start) = (SystemId(1), Lsn(0));
        let checkpoint = StopCheckpoint { system_id, epoch: Epoch(1), lsn: start };
        let mut package = Package { checkpoint, system_id, start, digest: String::new(), bytes };
        let Err(package::Error::Digest { found, .. }) = package::verify(&at("good"), &package)
        else {
            panic!("an empty digest was accepted");
        };
        package.digest = found;
        let client: PackageClient = Arc::new(|source, request, _| {
            let chunk = read_chunk(Path::new(&source), request.offset).unwrap();
            Box::pin(async move { chunk.ok_or_else(|| "no package".to_owned()) })
        });
        let request = PackageRequest { cluster: "main".parse().unwrap(), operation: 1, offset: 0 };
        let (user, path) = (OsUser::current().unwrap(), at("stored"));
        let download = Download { client: &client, request, package: &package, path, user: &user };
        let sources = ["missing", "short", "other", "good"].map(|n| at(n).display().to_string());
        for source in &sources[..3] {
            assert!(matches!(download.fetch_from(source).await, Err(Error::Failed(_))), "{source}");
            assert!(!at("stored").exists());
        }
        download.run(&sources).await.unwrap();
        assert!(std::fs::read(at("stored")).unwrap() == content);
    }
}
