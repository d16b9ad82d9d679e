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

/// Returns the maximum length of a list with an entry per cluster. A proxy can serve all clusters,
/// and some that do not exist.
pub(crate) fn entries_max(view: &NodeView) -> usize {
    CLUSTERS_MAX.max(2 * view.state.clusters.len())
}

fn check_text(field: &'static str, text: &str) -> Result<(), Error> {
    if text.chars().count() <= TEXT_CHARS_MAX {
        return Ok(());
    }
    let problem = format!("must be at most {TEXT_CHARS_MAX} characters long");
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
    cluster.ports.iter().try_for_each(|port| check_text("port", &port.port))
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
    check_count("proxy.clusters", &proxy.clusters, entries_max(view))?;
    check_count("usage", &report.usage, entries_max(view))?;
    proxy.clusters.iter().try_for_each(check_cluster)?;
    report.usage.iter().try_for_each(|usage| check_text("usage.cluster", &usage.cluster))
}

pub(crate) fn check_result(result: &v1::ProxyResult) -> Result<(), Error> {
    check_count("result.pools", &result.pools, PART_ROWS_MAX)?;
    check_count("result.clients", &result.clients, PART_ROWS_MAX)?;
    check_count("result.servers", &result.servers, PART_ROWS_MAX)?;
    check_count("result.paused_databases", &result.paused_databases, PART_ROWS_MAX)?;
    result.summary.iter().try_for_each(check_cluster)
}
