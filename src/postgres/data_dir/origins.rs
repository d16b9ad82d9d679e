//! The replication origins of a data directory. PostgreSQL does not start without room for all.

use std::path::Path;

use quorate_domain::state::upgrade::ConversionPlan;
use quorate_host::fs;

/// Size of one `ReplicationStateOnDisk`.
const ORIGIN_BYTES: u64 = 16;
/// The first major version in which `max_replication_slots` does not also limit the origins.
pub const OWN_LIMIT_MAJOR: u32 = 18;
/// Default of `max_active_replication_origins`.
pub const DEFAULT_LIMIT: u64 = 10;

/// Returns the parameter that limits the number of origins.
pub fn limit_parameter(major: u32) -> &'static str {
    match major {
        OWN_LIMIT_MAJOR.. => ConversionPlan::ORIGINS_PARAMETER,
        _ => "max_replication_slots",
    }
}

/// Returns the number of origins at the last checkpoint.
pub fn count(pgdata: &Path) -> u64 {
    let file = fs::metadata(pgdata.join("pg_logical/replorigin_checkpoint"));
    file.map_or(0, |file| file.len() / ORIGIN_BYTES)
}
