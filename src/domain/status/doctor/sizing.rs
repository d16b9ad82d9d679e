//! Doctor checks that a cluster's parameters fit its hosts.

use std::collections::BTreeMap;

use quorate_types::plural::counted;
use quorate_types::{MemberName, NodeName};

use super::{Diagnosis, DoctorInput};
use crate::spec::preload_libraries::{STATISTICS_LIBRARY, without_statistics};
use crate::spec::sizing::{HostSize, ResourceReport, format_megabytes};

const CHECK: &str = "cluster.sizing";
/// The sizes that can be too small. Less than PostgreSQL's default was chosen on purpose, and many
/// workloads gain nothing from more than 8GB.
const SMALL_BUFFERS_MB: std::ops::Range<u64> = 128..8192;
const DEFAULT_PARALLEL_WORKERS: u64 = 8;

/// The members of all clusters on one node.
#[derive(Debug, Default)]
struct NodeLoad {
    members: u64,
    shared_buffers_mb: u64,
}

/// The load of each node, which the members of several clusters may share.
#[derive(Debug, Default)]
pub struct NodeLoads<'a>(BTreeMap<&'a NodeName, NodeLoad>);

impl<'a> NodeLoads<'a> {
    pub fn new(clusters: impl IntoIterator<Item = DoctorInput<'a>>) -> Self {
        let mut loads = Self::default();
        for input in clusters {
            for (name, member) in &input.state.members {
                let load = loads.0.entry(&member.node).or_default();
                let buffers = resources(&input, name).map_or(0, |r| r.shared_buffers_mb);
                load.members += 1;
                load.shared_buffers_mb = load.shared_buffers_mb.saturating_add(buffers);
            }
        }
        loads
    }

    /// Reports a cluster that is far too large for one of its hosts, or far too small for all.
    pub fn check(&self, input: &DoctorInput<'_>) -> Vec<Diagnosis> {
        let hosts = input.state.members.iter().filter_map(|(name, member)| {
            let (node, load) = (&member.node, self.0.get(&member.node)?);
            Some(Host { node, load, own: resources(input, name)? })
        });
        let hosts: Vec<Host<'_>> = hosts.collect();
        // Parameters apply to every member, and an unknown host may be the smallest.
        let is_too_small =
            hosts.len() == input.state.members.len() && hosts.iter().all(Host::is_underused);
        let misfits = hosts.iter().filter(|host| is_too_small || host.is_overused());
        let memory = misfits.min_by_key(|host| host.share_mb()).map(Host::memory_finding);
        let workers = hosts.iter().min_by_key(|host| host.own.cpus).and_then(Host::worker_finding);
        memory.into_iter().chain(workers).collect()
    }
}

fn resources(input: &DoctorInput<'_>, member: &MemberName) -> Option<ResourceReport> {
    input.report_of(member)?.report.settings.resources
}

/// A node as one of its members sees it.
struct Host<'a> {
    node: &'a NodeName,
    load: &'a NodeLoad,
    own: ResourceReport,
}

impl Host<'_> {
    fn share_mb(&self) -> u64 {
        self.own.memory_mb / self.load.members
    }

    fn is_overused(&self) -> bool {
        self.load.shared_buffers_mb > self.own.memory_mb / 3 * 2
            && self.own.shared_buffers_mb > self.share_mb() / 2
    }

    fn is_underused(&self) -> bool {
        !self.own.is_shared
            && SMALL_BUFFERS_MB.contains(&self.own.shared_buffers_mb)
            && self.own.shared_buffers_mb < self.share_mb() / 25
            && self.load.shared_buffers_mb < self.own.memory_mb / 8
    }

    fn memory_finding(&self) -> Diagnosis {
        let mut message = format!(
            "shared_buffers = {} is far too {} for {}, which has {} of memory",
            format_megabytes(self.own.shared_buffers_mb),
            if self.is_overused() { "large" } else { "small" },
            self.node,
            format_megabytes(self.own.memory_mb),
        );
        if self.load.members > 1 {
            message += &format!(" for {} members", self.load.members);
        }
        let size = HostSize { memory_mb: self.share_mb(), ..HostSize::default() };
        // The other two depend on the workload, and the operator may have tuned them.
        let [buffers, cache, ..] =
            size.memory_parameters().map(|(name, to)| format!("{name}={to}"));
        let hint = format!(
            "run `hactl config set {buffers} {cache}`, then `hactl restart --rolling --pending`"
        );
        Diagnosis::warning(CHECK, message, hint)
    }

    fn worker_finding(&self) -> Option<Diagnosis> {
        let ResourceReport { cpus, max_parallel_workers: workers, .. } = self.own;
        (workers > cpus.saturating_mul(4).max(DEFAULT_PARALLEL_WORKERS)).then(|| {
            let (node, has) = (self.node, counted(cpus, "CPU"));
            Diagnosis::warning(
                CHECK,
                format!(
                    "max_parallel_workers = {workers} is far too large for {node}, which has {has}"
                ),
                format!("run `hactl config set max_parallel_workers={cpus}`"),
            )
        })
    }
}

pub(super) fn statistics_library(input: &DoctorInput<'_>, findings: &mut Vec<Diagnosis>) {
    if without_statistics(&input.state.spec.parameters).is_none() {
        return;
    }
    for name in input.state.members.keys() {
        let installed = input.report_of(name).and_then(|o| o.report.settings.libraries.as_ref());
        if installed.is_some_and(|installed| !installed.contains(STATISTICS_LIBRARY)) {
            let finding = Diagnosis::warning(
                "member.configuration",
                format!("{name}: {STATISTICS_LIBRARY} is not installed, so it is not preloaded"),
                "install PostgreSQL's contrib package, then run `hactl restart --rolling --pending`",
            );
            findings.push(finding.for_member(name, input.state));
        }
    }
}
