//! Tests of the check that a cluster fits its hosts.

use super::*;
use crate::spec::sizing::ResourceReport;
use crate::status::doctor::NodeLoads;

fn host(memory_gb: u64, shared_buffers_mb: u64) -> ResourceReport {
    ResourceReport { memory_mb: memory_gb << 10, shared_buffers_mb, cpus: 2, ..Default::default() }
}

/// Checks one of `clusters` equal clusters, in which only `c` has another host.
fn check(usual: ResourceReport, c: Option<ResourceReport>, clusters: usize) -> String {
    let mut case = Fixture::healthy();
    for (name, resources) in [("a", Some(usual)), ("b", Some(usual)), ("c", c)] {
        case.edit_report(name, |r| r.settings.resources = resources);
    }
    let found = case.run_checks(|input| NodeLoads::new(vec![*input; clusters]).check(input));
    found.iter().map(ToString::to_string).collect()
}

#[test]
fn a_cluster_is_too_small_only_if_every_host_has_memory_to_spare() {
    let default = host(64, 128);
    assert!(check(default, Some(host(32, 128)), 1).contains("shared_buffers=8GB"));
    assert_eq!(check(default, Some(default), 40), "");
    for c in [None, Some(host(2, 128)), Some(ResourceReport { is_shared: true, ..default })] {
        assert_eq!(check(default, c, 1), "", "{c:?}");
    }
    for chosen in [host(64, 32), host(64, 16 << 10), host(1024, 16 << 10)] {
        assert_eq!(check(chosen, Some(chosen), 1), "", "{chosen:?}");
    }
}

#[test]
fn one_host_can_make_a_cluster_too_large() {
    let sized = host(64, 16 << 10);
    assert!(check(sized, Some(host(16, 16 << 10)), 1).contains("too large for node-c"));
    assert!(
        check(sized, None, 4).contains("for 4 members; run `hactl config set shared_buffers=4GB")
    );
    let busy = ResourceReport { max_parallel_workers: 32, ..sized };
    assert!(check(busy, None, 1).contains("max_parallel_workers=2`"));
}
