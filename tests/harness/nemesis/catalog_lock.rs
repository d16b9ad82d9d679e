//! Takes an exclusive lock on a system catalog, as `VACUUM FULL` does, and lets standbys replay it.

use crate::client::Conn;
use crate::cluster::Cluster;
use crate::node::Node;
use crate::{STEP_TIMEOUT, until};

/// Catalogs that a new session needs for its login or its first query.
pub(super) const CATALOGS: [&str; 3] = ["pg_authid", "pg_class", "pg_proc"];

/// Locks `catalog` on `primary`, and waits until `standbys` have replayed the lock. The primary
/// holds it for as long as the returned session lasts.
pub async fn lock_catalog(
    cluster: &Cluster,
    primary: &Node,
    standbys: &[&Node],
    catalog: &str,
) -> Result<Conn, String> {
    let conn = cluster.superuser(primary.index).await;
    let flusher = cluster.superuser(primary.index).await;
    // A commit waits for a standby, and the second run needs no catalog.
    let flush = "SELECT pg_logical_emit_message(true, 'test', '')";
    query_value(&flusher, flush).await?;
    let mut watchers = Vec::new();
    for standby in standbys {
        let watcher = cluster.superuser(standby.index).await;
        query_value(&watcher, "SELECT pg_last_wal_replay_lsn() >= '0/0'").await?;
        watchers.push(watcher);
    }
    query_value(&conn, &format!("BEGIN; LOCK {catalog}")).await?;
    let lsn = query_value(&flusher, flush).await?;
    let has_replayed = format!("SELECT pg_last_wal_replay_lsn() >= '{lsn}'");
    for watcher in watchers {
        until("the standby has replayed the lock", STEP_TIMEOUT, || async {
            match query_value(&watcher, &has_replayed).await {
                Ok(value) if value != "t" => None,
                result => Some(result),
            }
        })
        .await?;
    }
    Ok(conn)
}

/// Returns the standbys that stream from `primary`, or `None` if there are none or it is not the
/// primary.
pub(super) async fn streaming_standbys<'a>(
    cluster: &'a Cluster,
    primary: &Node,
) -> Option<Vec<&'a Node>> {
    let status = cluster.status().await?;
    (status.primary()? == primary.member).then_some(())?;
    let streaming = status.members().into_iter().filter(|m| m.role == "standby" && m.streaming);
    let standbys: Vec<&Node> = streaming.map(|m| cluster.node_of(&m.name)).collect();
    (!standbys.is_empty()).then_some(standbys)
}

/// Like [`Conn::must`], but returns the error, which an overlapping fault can cause.
async fn query_value(conn: &Conn, sql: &str) -> Result<String, String> {
    let rows = tokio::time::timeout(STEP_TIMEOUT, conn.rows(sql)).await;
    let rows = rows.map_err(|_| format!("{sql}: timed out after {STEP_TIMEOUT:?}"))?;
    let rows = rows.map_err(|e| format!("{sql}: {e:?}"))?;
    Ok(rows.into_iter().flatten().next().unwrap_or_default())
}
