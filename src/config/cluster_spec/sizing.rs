//! Reads a host's size from `[cluster.sizing]` or the command line, in the units of PostgreSQL or
//! Kubernetes.

use std::collections::BTreeMap;

use quorate_domain::spec::sizing::HostSize;
use quorate_domain::state::ClusterSpec;
use quorate_types::ClusterName;

use crate::parse::section::Section;
use crate::parse::units::{SIZE_UNITS, split};
use crate::{ConfigProblem, MemberConfig};

const KUBERNETES_UNITS: &[(&str, u64)] = &[
    ("", 1),
    ("k", 1000),
    ("M", 1_000_000),
    ("G", 1_000_000_000),
    ("T", 1_000_000_000_000),
    ("Ki", 1 << 10),
    ("Mi", 1 << 20),
    ("Gi", 1 << 30),
    ("Ti", 1 << 40),
];

fn megabytes(text: &str) -> Option<u64> {
    let (number, unit) = split(text)?;
    let (_, bytes) = SIZE_UNITS.iter().chain(KUBERNETES_UNITS).find(|(name, _)| *name == unit)?;
    Some((number.parse::<f64>().ok()? * *bytes as f64) as u64 >> 20)
}

/// Parses a host's memory, and returns it in megabytes.
pub fn parse_memory(text: &str) -> Result<u64, &'static str> {
    let size = megabytes(text).filter(|mb| (256..=16 << 20).contains(mb));
    size.ok_or("must be a size from 256MB to 16TB, such as 64GB or 64Gi")
}

/// Parses the size of a file system, and returns it in megabytes.
pub fn parse_storage(text: &str) -> Result<u64, &'static str> {
    let size = megabytes(text).filter(|mb| *mb >= 256);
    size.ok_or("must be a size of at least 256MB, such as 500GB or 500Gi")
}

/// Parses a number of CPUs, and rounds it up.
pub fn parse_cpus(text: &str) -> Result<u64, &'static str> {
    let count = match split(text) {
        Some((number, "")) => number.parse::<f64>().ok(),
        Some((number, "m")) => number.parse::<f64>().ok().map(|millis| millis / 1000.0),
        _ => None,
    };
    let count = count.map(|count| count.ceil() as u64).filter(|count| (1..=1024).contains(count));
    count.ok_or("must be a positive number of at most 1024, such as 16 or 500m")
}

/// Reads `[cluster.sizing]`; `None` if it is absent or empty.
pub(super) fn read(mut s: Section, found: &mut Vec<ConfigProblem>) -> Option<HostSize> {
    if !s.has("memory") && (s.has("cpus") || s.has("storage")) {
        s.refuse("memory", "", "is required", "set it to the host's memory, such as \"64GB\"");
    }
    let mut quantity = |key, parse: fn(&str) -> Result<u64, &'static str>| {
        let value = s.take(key)?;
        let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        parse(&text).map_err(|problem| s.refuse(key, value, problem, "correct the value")).ok()
    };
    let memory_mb = quantity("memory", parse_memory);
    let (cpus, storage_mb) = (quantity("cpus", parse_cpus), quantity("storage", parse_storage));
    s.finish(found);
    Some(HostSize { memory_mb: memory_mb?, cpus, storage_mb })
}

/// Adds the parameters for `size` that `spec` does not set.
pub(super) fn add_parameters(size: HostSize, spec: &mut ClusterSpec) {
    for (name, value) in size.parameters(spec.initdb.wal_segment_bytes) {
        spec.parameters.entry(name.to_owned()).or_insert(value);
    }
}

/// Adds the pool sizes that `[proxy]` does not set. They apply to every cluster, so they are those
/// of the smallest.
pub(crate) fn add_pool_sizes(
    sizes: &BTreeMap<ClusterName, HostSize>,
    clusters: &BTreeMap<ClusterName, ClusterSpec>,
    proxy: &mut Section,
) {
    let pools = clusters.iter().filter(|_| !sizes.is_empty()).map(|(name, spec)| {
        let size = sizes.get(name).copied().unwrap_or_default();
        let given = spec.parameters.get("max_connections").and_then(|value| value.parse().ok());
        size.pool_sizes(given.unwrap_or(size.max_connections()), spec.bootstrap_members.len())
    });
    if let Some(pool) = pools.min_by_key(|pool| pool.servers_max) {
        proxy.set_default("pool_size", pool.pool_size);
        proxy.set_default("servers_max", pool.servers_max);
    }
}

/// Refuses to size a cluster that gets its data from elsewhere, because configured parameters take
/// precedence over imported ones.
pub(crate) fn check_is_new(
    sizes: &BTreeMap<ClusterName, HostSize>,
    member: &MemberConfig,
) -> Option<ConfigProblem> {
    (sizes.contains_key(&member.cluster) && member.adopt).then(|| {
        ConfigProblem::new(
            format!("cluster[{}].sizing", member.cluster),
            "",
            "would override the parameters of the existing data",
            "remove the section; `hactl doctor` reports parameters that do not fit the hosts",
        )
    })
}
