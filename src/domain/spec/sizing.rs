//! PostgreSQL parameters and pool sizes for a host of a given size.

use serde::{Deserialize, Serialize};

use super::preload_libraries::{SHARED_SETTING, STATISTICS_LIBRARY};

/// Megabytes in a gigabyte.
const GB: u64 = 1024;

/// The resources that each member of a cluster may use.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct HostSize {
    pub memory_mb: u64,
    pub cpus: Option<u64>,
    /// Size of the file system that holds the WAL.
    pub storage_mb: Option<u64>,
}

/// The limits of one proxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PoolSizes {
    pub pool_size: u64,
    pub servers_max: u64,
}

/// A running server's configured resources, and those of its host within its cgroup's limits.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResourceReport {
    pub memory_mb: u64,
    /// Whether other workloads have a claim on that memory, as in a container without a limit.
    pub is_shared: bool,
    pub cpus: u64,
    pub shared_buffers_mb: u64,
    pub max_parallel_workers: u64,
}

impl HostSize {
    /// Has few steps, because a cluster cannot lower this parameter again.
    pub fn max_connections(&self) -> u64 {
        match self.memory_mb / GB {
            0..4 => 100,
            4..32 => 200,
            _ => 400,
        }
    }

    /// Returns the parameters that divide the memory.
    pub fn memory_parameters(&self) -> [(&'static str, String); 4] {
        let memory = self.memory_mb;
        [
            ("shared_buffers", memory / 4),
            ("effective_cache_size", memory / 4 * 3),
            ("maintenance_work_mem", (memory / 16).clamp(1, 2 * GB)),
            // One sort in every connection takes another quarter.
            ("work_mem", (memory / 4 / self.max_connections()).clamp(1, 128)),
        ]
        .map(|(name, mb)| (name, format_megabytes(mb)))
    }

    /// Returns all parameters for a new cluster.
    pub fn parameters(&self, wal_segment_bytes: u64) -> Vec<(&'static str, String)> {
        let mut all = Vec::from(self.memory_parameters());
        all.push(("max_connections", self.max_connections().to_string()));
        // More WAL means fewer checkpoints, but a longer crash recovery.
        let wal = (self.memory_mb / 8).clamp(GB, 16 * GB);
        let wal = self.storage_mb.map_or(wal, |storage| wal.min(storage / 10));
        let two_segments = 2 * (wal_segment_bytes >> 20);
        let sizes = [("max_wal_size", wal), ("min_wal_size", wal / 8), ("wal_keep_size", wal / 4)];
        all.extend(sizes.map(|(name, mb)| (name, format_megabytes(mb.max(two_segments)))));
        if let Some(cpus) = self.cpus {
            let workers = [
                // Extensions and logical replication need workers too.
                ("max_worker_processes", if cpus > 4 { cpus + 8 } else { 8 }),
                ("max_parallel_workers", cpus),
                ("max_parallel_workers_per_gather", (cpus / 2).min(4)),
                ("max_parallel_maintenance_workers", (cpus / 2).min(4)),
            ];
            all.extend(workers.map(|(name, count)| (name, count.to_string())));
        }
        all.push((SHARED_SETTING, STATISTICS_LIBRARY.to_owned()));
        all
    }

    /// Divides `max_connections` among the proxies. A quarter is left for direct and internal
    /// connections.
    pub fn pool_sizes(&self, max_connections: u64, proxies: usize) -> PoolSizes {
        let servers_max = (max_connections / 4 * 3 / proxies.max(3) as u64).max(1);
        PoolSizes { pool_size: (2 * self.cpus.unwrap_or(0)).max(20).min(servers_max), servers_max }
    }
}

/// Formats a size as PostgreSQL shows it.
pub fn format_megabytes(mb: u64) -> String {
    if mb.is_multiple_of(GB) { format!("{}GB", mb / GB) } else { format!("{mb}MB") }
}
