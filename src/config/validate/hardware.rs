//! Checks that a node's data directory belongs to this machine.
//!
//! See [`quorate_domain::protocol::hardware`].

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use quorate_domain::protocol::hardware::{
    GENERATION_FILE, HardwareChange, HardwareUuid, UUID_FILE, VmGeneration,
};
use quorate_host::vm_resume::{KERNEL_LOG, KernelLog};
use quorate_host::{atomic_file, clock, container, fs};
use quorate_types::NodeName;

use crate::Config;

const UUID_PATH: &str = "/sys/class/dmi/id/product_uuid";

/// Why this machine may not act as the node.
#[derive(Debug, thiserror::Error)]
pub enum HardwareError {
    #[error(
        "node {node} {change}. If this machine is a copy, do not use Quorate on it. If it is the \
         node now, turn off any other copy and run `rm {path}`"
    )]
    Changed { node: NodeName, change: HardwareChange, path: PathBuf },
    #[error("could not read {path}: {source}")]
    Unreadable { path: PathBuf, source: io::Error },
}

/// The facts about this machine that the node's data directory has no record of yet.
#[derive(Debug, Default)]
pub struct UnrecordedHardware {
    pub uuid: Option<HardwareUuid>,
    pub generation: Option<VmGeneration>,
}

/// Compares this machine with the one that the node's data directory records.
pub fn check_hardware(config: &Config) -> Result<UnrecordedHardware, HardwareError> {
    // A container sees the hardware of its host, and is expected to move.
    if container::is_inside() {
        return Ok(UnrecordedHardware::default());
    }
    Ok(UnrecordedHardware { generation: check_generation(config)?, uuid: check_uuid(config)? })
}

fn check_uuid(config: &Config) -> Result<Option<HardwareUuid>, HardwareError> {
    let found = match fs::read_to_string(UUID_PATH) {
        Ok(text) => HardwareUuid::parse(&text),
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        // Only root may read it.
        Err(error) if error.kind() == ErrorKind::PermissionDenied => return Ok(None),
        Err(source) => return Err(HardwareError::Unreadable { path: UUID_PATH.into(), source }),
    };
    match read_record(&config.node.data_dir.join(UUID_FILE), HardwareUuid::parse)? {
        Some(recorded) => refuse(config, HardwareChange::of_uuid(recorded, found)).map(|()| None),
        None => Ok(found),
    }
}

fn check_generation(config: &Config) -> Result<Option<VmGeneration>, HardwareError> {
    let found = KernelLog::open().map(read_generation).transpose();
    let found =
        found.map_err(|source| HardwareError::Unreadable { path: KERNEL_LOG.into(), source })?;
    match recorded_generation(config) {
        Ok(Some(recorded)) => {
            let found = found.unwrap_or(VmGeneration::Booted);
            refuse(config, HardwareChange::of_generation(&recorded, &found)).map(|()| None)
        }
        Ok(None) => Ok(found),
        // A user who may not read the node's files cannot act as the node.
        Err(HardwareError::Unreadable { source, .. })
            if source.kind() == ErrorKind::PermissionDenied =>
        {
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

/// Returns the generation that the node's data directory records.
pub fn recorded_generation(config: &Config) -> Result<Option<VmGeneration>, HardwareError> {
    read_record(&config.node.data_dir.join(GENERATION_FILE), |text| serde_json::from_str(text).ok())
}

fn read_generation(mut log: KernelLog) -> io::Result<VmGeneration> {
    Ok(match log.last_resume()? {
        Some(sequence) => VmGeneration::Resumed { boot_id: clock::boot_id()?, sequence },
        None => VmGeneration::Booted,
    })
}

fn refuse(config: &Config, change: Option<HardwareChange>) -> Result<(), HardwareError> {
    let Some(change) = change else { return Ok(()) };
    let path = config.node.data_dir.join(change.file());
    Err(HardwareError::Changed { node: config.node.name.clone(), change, path })
}

fn read_record<T>(
    path: &Path,
    parse: impl FnOnce(&str) -> Option<T>,
) -> Result<Option<T>, HardwareError> {
    let invalid =
        || io::Error::other("invalid content; delete this file unless the machine is a copy");
    atomic_file::read(path)
        .and_then(|text| text.map(|text| parse(&text).ok_or_else(invalid)).transpose())
        .map_err(|source| HardwareError::Unreadable { path: path.to_owned(), source })
}
