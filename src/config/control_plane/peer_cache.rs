//! On-disk cache of the known controllers, so that a restarted node finds a Raft group that has
//! changed since its configuration file was written.
//!
//! The cache is neither secret nor authoritative. A controller with a Raft store takes the
//! membership from that store. Other nodes try these addresses in addition to the configured ones.

use std::io;
use std::path::{Path, PathBuf};

use quorate_host::atomic_file;
use serde::{Deserialize, Serialize};

/// Name of the file in the node's data directory that caches the known controllers.
pub const PEER_CACHE_FILE: &str = "controllers.toml";

/// ID, name and address of a known controller.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct KnownController {
    /// Raft node ID.
    pub id: u64,
    /// Name of the node that runs the controller.
    pub name: String,
    /// The controller's address, as `host:port`.
    pub address: String,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct PeerCacheFile {
    #[serde(default)]
    controller: Vec<KnownController>,
}

pub fn peer_cache_path(data_dir: &Path) -> PathBuf {
    data_dir.join(PEER_CACHE_FILE)
}

/// Reads the cached controllers; empty if there is no cache yet.
///
/// # Errors
/// The file cannot be read or is malformed.
pub fn read_peer_cache(data_dir: &Path) -> io::Result<Vec<KnownController>> {
    let Some(text) = atomic_file::read(&peer_cache_path(data_dir))? else { return Ok(Vec::new()) };
    let content: PeerCacheFile = toml::from_str(&text)
        .map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e.message().to_owned()))?;
    Ok(content.controller)
}

/// Writes `controllers` to the cache unless it is already up to date.
///
/// # Errors
/// The file cannot be written.
pub fn write_peer_cache(data_dir: &Path, controllers: &[KnownController]) -> io::Result<()> {
    if read_peer_cache(data_dir).is_ok_and(|cached| cached == controllers) {
        return Ok(());
    }
    let content = PeerCacheFile { controller: controllers.to_vec() };
    let body = toml::to_string(&content).map_err(io::Error::other)?;
    let head = "# Cache of the known controllers, written by hanode. Do not edit.\n";
    atomic_file::write(&peer_cache_path(data_dir), &format!("{head}{body}"), 0o644)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn cache_round_trips_and_reports_corruption() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(read_peer_cache(dir.path()).unwrap(), []);
        let one =
            |id: u64| KnownController { id, name: format!("n{id}"), address: format!("h{id}:1") };
        for list in [vec![one(1)], vec![one(1), one(4)], vec![]] {
            write_peer_cache(dir.path(), &list).unwrap();
            assert_eq!(read_peer_cache(dir.path()).unwrap(), list);
        }
        fs::write(peer_cache_path(dir.path()), "controller = 3").unwrap();
        let error = read_peer_cache(dir.path()).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
        write_peer_cache(dir.path(), &[one(2)]).unwrap();
        assert_eq!(read_peer_cache(dir.path()).unwrap(), [one(2)]);
    }
}
