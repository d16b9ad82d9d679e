//! The proxy's limit on open files.

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use quorate_config::Consistency;
use tracing::warn;

use crate::{ClusterSettings, Settings};

/// Linux's default `fs.nr_open`, above which a limit cannot be set.
const SYSTEM_MAX: u64 = 1 << 20;
/// Number of file descriptors that the proxy needs in any configuration: for the API, logs,
/// certificates and cancel requests.
const RESERVE: usize = 200;

/// Raises the proxy's limit on open files as far as allowed, and warns if that may not be enough.
///
/// Pooled connections outlive their clients and exist at every member, so the need has no exact
/// upper bound.
pub(super) fn raise_limit(settings: &Settings) {
    let Ok((soft, hard)) = getrlimit(Resource::RLIMIT_NOFILE) else { return };
    let needed = estimate(settings) as u64;
    let wanted = hard.min(needed.max(SYSTEM_MAX));
    let raised = wanted > soft && setrlimit(Resource::RLIMIT_NOFILE, wanted, hard).is_ok();
    let limit = if raised { wanted } else { soft };
    if limit < needed {
        let clients_max = settings.clients_max;
        warn!(
            clients_max,
            limit, needed, "the limit on open files is too low for clients_max; raise LimitNOFILE"
        );
    }
}

fn estimate(settings: &Settings) -> usize {
    let is_pooled = |c: &ClusterSettings| {
        c.pool.or(c.auto).is_some() || c.ro.is_some() && c.consistency == Consistency::User
    };
    // Some connections beyond the limit are accepted, to be refused with an error or to cancel a
    // query.
    let clients = settings.clients_max + settings.clients_max / 8;
    // Any client may have a dedicated or pinned connection while free ones are still open.
    let dedicated = settings.clients_max;
    let pooled = if settings.clusters.iter().any(is_pooled) { settings.clients_max } else { 0 };
    // Each thread has its own handle of every port, and a runtime.
    let per_thread = 4 * settings.clusters.len() + 4;
    clients + dedicated + pooled + settings.threads * per_thread + RESERVE
}
