//! Collects diagnostic information about the node and its host: version, configuration, disk space
//! and load.

use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_api::{FileSystemUsage, NodeDescription};
use quorate_config::Config;
use quorate_host::disk;
use quorate_host::fs;

use crate::api::blocking_pool::BlockingPool;

/// Timeout for one file system operation while collecting diagnostics.
const DISK_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum size of a configuration file that is included in the node's diagnostics, in bytes.
const CONFIGURATION_BYTES_MAX: usize = 256 * 1024;
/// Files in `/proc` whose first line is reported, each with its label.
const PROC_FILES: [(&str, &str); 5] = [
    ("kernel", "/proc/sys/kernel/osrelease"),
    ("load", "/proc/loadavg"),
    ("CPU pressure", "/proc/pressure/cpu"),
    ("memory pressure", "/proc/pressure/memory"),
    ("I/O pressure", "/proc/pressure/io"),
];
/// Fields of `/proc/meminfo` that are included in the node's diagnostics.
const MEMINFO_FIELDS: [&str; 3] = ["MemTotal", "MemAvailable", "SwapFree"];

/// Source of the node's diagnostic information.
pub(crate) struct HostDiagnostics {
    file: PathBuf,
    dirs: Vec<PathBuf>,
    started_ms: u64,
    blocking_pool: BlockingPool,
}

impl HostDiagnostics {
    pub(crate) fn new(config: &Config, started_ms: u64, blocking_pool: BlockingPool) -> Self {
        let members = config.members.iter();
        let members = members.flat_map(|m| [m.data_dir.clone(), m.log_dir.clone()]);
        let dirs = [config.node.data_dir.clone()].into_iter().chain(members).collect();
        Self { file: config.file.clone(), dirs, started_ms, blocking_pool }
    }

    pub(crate) async fn describe(&self) -> NodeDescription {
        let mut file_systems = Vec::new();
        for path in &self.dirs {
            file_systems.push(self.file_system(path).await);
        }
        let file = self.file.clone();
        let read = self.blocking_pool.run(DISK_TIMEOUT, move || fs::read_own_to_string(file)).await;
        let configuration = read.ok().and_then(Result::ok).unwrap_or_default();
        NodeDescription {
            version: quorate_types::version::get().to_owned(),
            started_ms: self.started_ms,
            configuration: match configuration.len() <= CONFIGURATION_BYTES_MAX {
                true => configuration,
                false => String::new(),
            },
            file_systems,
            facts: kernel_stats(),
        }
    }

    /// Returns the space on the file system of `path`.
    async fn file_system(&self, path: &Path) -> FileSystemUsage {
        let owned_path = path.to_owned();
        let mut info =
            FileSystemUsage { path: path.display().to_string(), ..FileSystemUsage::default() };
        match self.blocking_pool.run(DISK_TIMEOUT, move || disk::space(&owned_path)).await {
            Ok(Ok(space)) => {
                info.free_bytes = space.free_bytes;
                info.total_bytes = space.total_bytes;
            }
            Ok(Err(error)) => info.problem = error.to_string(),
            Err(reason) => info.problem = reason,
        }
        info
    }
}

/// Reads kernel statistics from `/proc`, which never blocks on a disk.
fn kernel_stats() -> Vec<(String, String)> {
    let read = |path: &str| fs::read_own_to_string(path).unwrap_or_default();
    let first = |text: &str| text.lines().next().unwrap_or_default().trim().to_owned();
    let mut facts: Vec<(String, String)> =
        PROC_FILES.iter().map(|(name, path)| ((*name).to_owned(), first(&read(path)))).collect();
    let memory = read("/proc/meminfo");
    let memory = memory.lines().filter_map(|line| line.split_once(':'));
    let memory = memory.filter(|(name, _)| MEMINFO_FIELDS.contains(name));
    facts.extend(memory.map(|(name, text)| (name.to_owned(), text.trim().to_owned())));
    facts.retain(|(_, text)| !text.is_empty());
    facts
}
