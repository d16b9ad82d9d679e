//! Checks that a node's data directory belongs to this machine.
//!
//! See [`quorate_domain::protocol::hardware`].

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use quorate_domain::protocol::hardware::{HardwareChange, HardwareUuid, RECORD_FILE};
use quorate_host::{atomic_file, container, fs};
use quorate_types::NodeName;

use crate::Config;

const UUID_PATH: &str = "/sys/class/dmi/id/product_uuid";

/// Why this machine may not act as the node.
#[derive(Debug, thiserror::Error)]
pub enum HardwareError {
    #[error(
        "node {node} {change}. If this machine is a copy, do not use Quorate on it. If the node \
         has moved here, turn the old machine off and run `rm {path}`"
    )]
    Changed { node: NodeName, change: HardwareChange, path: PathBuf },
    #[error("could not read {path}: {source}")]
    Unreadable { path: PathBuf, source: io::Error },
}

/// Compares this machine's UUID with the saved one. Returns it if none is saved yet.
pub fn check_hardware(config: &Config) -> Result<Option<HardwareUuid>, HardwareError> {
    // A container sees the UUID of its host, and is expected to move.
    if container::is_inside() {
        return Ok(None);
    }
    let found = match fs::read_to_string(UUID_PATH) {
        Ok(text) => HardwareUuid::parse(&text),
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        // Only root may read it.
        Err(error) if error.kind() == ErrorKind::PermissionDenied => return Ok(None),
        Err(source) => return Err(HardwareError::Unreadable { path: UUID_PATH.into(), source }),
    };
    let path = config.node.data_dir.join(RECORD_FILE);
    let recorded = match read_record(&path) {
        Ok(Some(recorded)) => recorded,
        Ok(None) => return Ok(found),
        Err(source) => return Err(HardwareError::Unreadable { path, source }),
    };
    match HardwareChange::detect(recorded, found) {
        Some(change) => {
            Err(HardwareError::Changed { node: config.node.name.clone(), change, path })
        }
        None => Ok(None),
    }
}

fn read_record(path: &Path) -> io::Result<Option<HardwareUuid>> {
    let invalid =
        || io::Error::other("invalid UUID; delete this file unless the machine is a copy");
    atomic_file::read(path)?.map(|text| HardwareUuid::parse(&text).ok_or_else(invalid)).transpose()
}
