//! Limits on what proxies send. The leader keeps it in memory, and any viewer can pose as a proxy.
//!
//! A request above a limit is refused. No released proxy exceeds one.

use quorate_domain::status::view::NodeView;
use quorate_pb::v1;

use crate::error::Error;
use crate::request::{self, check_count};

/// Maximum number of clusters in one route watch.
pub(crate) const CLUSTERS_MAX: usize = 1000;
const PORTS_MAX: usize = 8;
/// Maximum number of sessions that are reported for one cluster.
const SESSIONS_MAX: usize = 50;
/// Maximum number of rows of each kind in one part of a command's result.
const PART_ROWS_MAX: usize = 5000;
pub(crate) const TEXT_CHARS_MAX: usize = 200;
/// Maximum length of a reason or an error, which can quote names.
const MESSAGE_CHARS_MAX: usize = 1000;
/// Maximum length of a session's user or application name. Older proxies pass on whatever a startup
/// message holds, and a refusal would let one client hide its proxy from a switchover.
const STARTUP_CHARS_MAX: usize = 10_000;
/// Maximum number of entries in a list of counts by reason.
const REASONS_MAX: usize = 32;
const PREDECESSORS_MAX: usize = 256;

/// Returns the maximum length of a list with an entry per cluster. A proxy can serve all clusters,
/// and some that do not exist.
pub(crate) fn entries_max(view: &NodeView) -> usize {
    CLUSTERS_MAX.max(2 * view.state.clusters.len())
}

fn check_text(field: &'static str, text: &str) -> Result<(), Error> {
    check_length(field, text, TEXT_CHARS_MAX)
}

fn check_texts<const N: usize>(field: &'static str, texts: [&String; N]) -> Result<(), Error> {
    texts.into_iter().try_for_each(|text| check_text(field, text))
}

fn check_length(field: &'static str, text: &str, max: usize) -> Result<(), Error> {
    if text.chars().count() <= max {
        return Ok(());
    }
    let problem = format!("must be at most {max} characters long");
    Err(Error::Field { field, value: text.to_owned(), problem })
}

fn check_proxy_name(field: &'static str, name: &str) -> Result<(), Error> {
    if name.is_empty() {
        return Err(Error::Field {
            field,
            value: String::new(),
            problem: "is required".to_owned(),
        });
    }
    check_text(field, name)
}

fn check_cluster(cluster: &v1::ProxyCluster) -> Result<(), Error> {
    check_text("cluster", &cluster.cluster)?;
    check_count("ports", &cluster.ports, PORTS_MAX)?;
    check_count("sessions", &cluster.sessions, SESSIONS_MAX)?;
    for v1::ProxySession { port, user, application, address, bound, .. } in &cluster.sessions {
        check_texts("sessions", [port, address])?;
        check_length("sessions", user, STARTUP_CHARS_MAX)?;
        check_length("sessions", application, STARTUP_CHARS_MAX)?;
        check_length("sessions.bound", bound, MESSAGE_CHARS_MAX)?;
    }
    check_text("version", &cluster.version)?;
    check_count("predecessors", &cluster.predecessors, PREDECESSORS_MAX)?;
    for (field, counts) in reason_lists(cluster) {
        check_count(field, counts, REASONS_MAX)?;
        counts.iter().try_for_each(|count| check_text(field, &count.reason))?;
    }
    cluster.ports.iter().try_for_each(|port| check_text("port", &port.port))
}

/// Returns the counts by reason, each list with the name of its field.
pub(crate) fn reason_lists(cluster: &v1::ProxyCluster) -> [(&'static str, &[v1::ReasonCount]); 4] {
    [
        ("pinned", &cluster.pinned),
        ("unpooled", &cluster.unpooled),
        ("discarded_total", &cluster.discarded_total),
        ("discarded_recently", &cluster.discarded_recently),
    ]
}

fn check_usage(usage: &v1::PoolUsage) -> Result<(), Error> {
    check_text("usage.cluster", &usage.cluster)?;
    check_text("usage.user", &usage.user)?;
    check_text("usage.database", &usage.database)
}

fn check_client(client: &v1::ProxyClient) -> Result<(), Error> {
    let v1::ProxyClient { id, address, user, database, application, .. } = client;
    check_texts("result.clients", [id, address, user, database, application])?;
    check_texts("result.clients", [&client.port, &client.state, &client.reason, &client.member])
}

pub(crate) fn check_subscription(
    proxy: &v1::WatchProxyCommandsRequest,
    view: &NodeView,
) -> Result<(), Error> {
    check_proxy_name("name", &proxy.name)?;
    check_count("clusters", &proxy.clusters, entries_max(view))?;
    proxy.clusters.iter().try_for_each(|name| request::cluster(name).map(drop))
}

pub(crate) fn check_report(
    report: &v1::ReportClientsRequest,
    view: &NodeView,
) -> Result<(), Error> {
    let unnamed = v1::Proxy::default();
    let proxy = report.proxy.as_ref().unwrap_or(&unnamed);
    check_proxy_name("proxy.name", &proxy.name)?;
    check_length("proxy.start_error", &proxy.start_error, MESSAGE_CHARS_MAX)?;
    check_count("proxy.clusters", &proxy.clusters, entries_max(view))?;
    check_count("usage", &report.usage, entries_max(view))?;
    proxy.clusters.iter().try_for_each(check_cluster)?;
    report.usage.iter().try_for_each(check_usage)
}

pub(crate) fn check_result(result: &v1::ProxyResult) -> Result<(), Error> {
    check_count("result.pools", &result.pools, PART_ROWS_MAX)?;
    check_count("result.clients", &result.clients, PART_ROWS_MAX)?;
    check_count("result.servers", &result.servers, PART_ROWS_MAX)?;
    check_count("result.paused_databases", &result.paused_databases, PART_ROWS_MAX)?;
    check_text("result.proxy", &result.proxy)?;
    for name in &result.paused_databases {
        check_text("result.paused_databases", name)?;
    }
    for pool in &result.pools {
        check_text("result.pools", &pool.member)?;
        pool.usage.iter().try_for_each(check_usage)?;
    }
    for v1::ProxyServer { member, user, database, state, client, .. } in &result.servers {
        check_texts("result.servers", [member, user, database, state])?;
        client.iter().try_for_each(check_client)?;
    }
    result.clients.iter().try_for_each(check_client)?;
    result.summary.iter().try_for_each(check_cluster)
}
