//! Definitions of all Prometheus metrics, from which the table in the docs is also generated.
//!
//! The `patroni_*` metrics keep Patroni's names and meanings, so that existing dashboards and alert
//! rules still work. Quorate's own follow Prometheus conventions: a base unit suffix, and `_total`
//! on counters.

/// A Prometheus metric type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MetricKind {
    /// A value that can go up and down.
    Gauge,
    /// A value that only increases, except on a restart.
    Counter,
}

impl MetricKind {
    /// Returns the name used in `# TYPE` lines.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Gauge => "gauge",
            Self::Counter => "counter",
        }
    }
}

/// Definition of one metric.
#[derive(Debug, Clone, Copy)]
pub struct Metric {
    pub name: &'static str,
    pub kind: MetricKind,
    /// Label names, separated by spaces.
    pub labels: &'static str,
    /// Text of the `# HELP` line.
    pub help: &'static str,
}

const fn gauge(name: &'static str, labels: &'static str, help: &'static str) -> Metric {
    Metric { name, kind: MetricKind::Gauge, labels, help }
}

const fn counter(name: &'static str, labels: &'static str, help: &'static str) -> Metric {
    Metric { name, kind: MetricKind::Counter, labels, help }
}

/// Patroni's labels for the cluster and the member.
const P: &str = "scope name";
const M: &str = "cluster member";
const C: &str = "cluster";
const X: &str = "cluster proxy";
const U: &str = "cluster proxy user database";

/// All Prometheus metrics, in export order.
pub const METRICS: &[Metric] = &[
    gauge("patroni_version", P, "Version of Patroni whose interface this is, as a number."),
    gauge("patroni_postgres_running", P, "1 if PostgreSQL runs and answers."),
    gauge("patroni_postmaster_start_time", P, "Start of PostgreSQL, in seconds since 1970."),
    gauge("patroni_primary", P, "1 on the primary that takes writes."),
    counter("patroni_xlog_location", P, "End of the log of the primary, in bytes; 0 on a standby."),
    gauge("patroni_standby_leader", P, "1 for a member of a standby cluster that replays."),
    gauge("patroni_replica", P, "1 on a standby."),
    gauge("patroni_sync_standby", P, "1 on a synchronous standby by priority."),
    gauge("patroni_quorum_standby", P, "1 on a standby of which a quorum confirms commits."),
    counter(
        "patroni_xlog_received_location",
        P,
        "End of the log that a standby has received, in bytes.",
    ),
    counter(
        "patroni_xlog_replayed_location",
        P,
        "End of the log that a standby has replayed, in bytes.",
    ),
    gauge(
        "patroni_xlog_replayed_timestamp",
        P,
        "Commit of the last transaction that a standby has replayed, in seconds since 1970.",
    ),
    gauge("patroni_xlog_paused", P, "1 while replay is paused."),
    gauge("patroni_postgres_streaming", P, "1 while a standby streams."),
    gauge(
        "patroni_postgres_in_archive_recovery",
        P,
        "1 on a standby that runs and does not stream.",
    ),
    gauge("patroni_postgres_server_version", P, "Version of PostgreSQL as a number."),
    gauge("patroni_cluster_unlocked", P, "1 while the cluster has no active primary."),
    gauge(
        "patroni_failsafe_mode_is_active",
        P,
        "1 while the other members keep the primary's lease.",
    ),
    gauge("patroni_postgres_timeline", P, "Timeline of PostgreSQL, which is the epoch."),
    gauge(
        "patroni_dcs_last_seen",
        P,
        "When a controller last answered the node, in seconds since 1970.",
    ),
    gauge("patroni_pending_restart", P, "1 while settings wait for a restart."),
    gauge("patroni_is_paused", P, "1 while nothing happens by itself."),
    gauge(
        "patroni_postgres_state",
        P,
        "0 initdb, 1 initdb failed, 4 copied, 5 running, 6 starting or silent, 11 stopping, 12 stopped, \
         14 crashed.",
    ),
    gauge("patroni_failsafe_mode_enabled", P, "1 where failsafe is on."),
    gauge("patroni_failsafe_member", P, "1 on a member that the primary would ask."),
    gauge(
        "patroni_failover_priority",
        P,
        "0 for a member that is never promoted, else one more than failover_priority.",
    ),
    gauge("quorate_info", "control_plane node version", "Always 1: what runs on this node."),
    gauge(
        "quorate_lease_remaining_seconds",
        M,
        "For how long the primary may write without a renewal.",
    ),
    gauge(
        "quorate_replication_lag_bytes",
        M,
        "Log of the primary that a standby has not replayed.",
    ),
    gauge(
        "quorate_replication_lag_seconds",
        M,
        "Age of the last replayed transaction of a standby that lacks log; 0 where it lacks none.",
    ),
    gauge(
        "quorate_disk_free_bytes",
        "cluster member volume",
        "Room for PostgreSQL: volume is data, or wal where that is apart.",
    ),
    gauge("quorate_disk_size_bytes", "cluster member volume", "Size of that file system."),
    gauge(
        "quorate_slot_survives_failover",
        "cluster member slot",
        "Replication slots of clients on the primary: 1 if standbys have a copy.",
    ),
    gauge("quorate_alarm", "cluster member code", "How many alarms of a kind hold."),
    gauge("quorate_raft_term", "", "Term of the Raft group: it grows with each election."),
    gauge(
        "quorate_raft_applied_index",
        "",
        "The last entry of the Raft log that this node has applied.",
    ),
    gauge("quorate_raft_leader", "", "1 on the leader."),
    gauge("quorate_raft_has_leader", "", "1 if this node knows a leader."),
    gauge(
        "quorate_raft_append_seconds",
        "",
        "How long the last append to the Raft log took until it was on disk.",
    ),
    gauge(
        "quorate_raft_commit_seconds",
        "",
        "How long the last command of the leader took until it was agreed on.",
    ),
    gauge(
        "quorate_raft_failure_tolerance",
        "",
        "How many more controllers may fail; told by the leader.",
    ),
    gauge(
        "quorate_raft_contact_age_seconds",
        "peer",
        "Time since a controller answered the leader.",
    ),
    gauge(
        "quorate_raft_lag_entries",
        "peer",
        "Entries that a controller lacks; told by the leader.",
    ),
    gauge(
        "quorate_epoch",
        C,
        "The newest leadership of the cluster; told by the leader, as all that follows but the totals.",
    ),
    gauge("quorate_members", C, "Registered members."),
    gauge(
        "quorate_standbys_streaming",
        C,
        "Standbys that stream from the primary; missing in a standby cluster.",
    ),
    gauge("quorate_write_quorum", C, "How many standbys confirm a commit now."),
    gauge("quorate_write_quorum_wanted", C, "How many are to."),
    gauge(
        "quorate_lease_age_seconds",
        C,
        "Time since the leader acknowledged a renewal of the primary's lease.",
    ),
    gauge(
        "quorate_takeover_seconds",
        "cluster phase",
        "The last change of primary: from its end to the grant (grant), from there to the promotion \
         (promote), and to the first write (activate).",
    ),
    gauge("quorate_takeover_timestamp_seconds", C, "When that was over, in seconds since 1970."),
    gauge(
        "quorate_backup_oldest_timestamp_seconds",
        C,
        "The first moment that can be restored, in seconds since 1970; missing where none can.",
    ),
    gauge(
        "quorate_backup_newest_timestamp_seconds",
        C,
        "The last one: everything that was committed until then.",
    ),
    gauge("quorate_backup_behind_seconds", C, "Time since then: so much would be lost."),
    gauge("quorate_backup_base_age_seconds", C, "Time since the newest base backup ended."),
    gauge("quorate_backup_base_bytes", C, "Size of its files."),
    gauge(
        "quorate_backup_verified_timestamp_seconds",
        C,
        "When a restore was last tried and all was well, in seconds since 1970.",
    ),
    gauge("quorate_backup_sites_away", C, "Sites of backups that do not answer."),
    counter(
        "quorate_takeovers_total",
        "cluster reason",
        "Leaderships that ended since this controller started, by why; told by each controller.",
    ),
    gauge(
        "quorate_proxy_clients",
        "cluster proxy port",
        "Clients of a proxy; told by the leader, as all that follows.",
    ),
    gauge("quorate_proxy_clients_waiting", X, "Those that wait for a server."),
    gauge("quorate_proxy_sessions_bound", X, "Sessions that would end with a switchover."),
    gauge(
        "quorate_proxy_servers",
        "cluster proxy state",
        "Servers that clients share: state is busy or free.",
    ),
    counter("quorate_proxy_sessions_moved_total", X, "Sessions that went on at another primary."),
    counter(
        "quorate_proxy_transactions_lost_total",
        X,
        "Open transactions that were lost with their primary, in sessions that went on.",
    ),
    counter("quorate_proxy_sessions_ended_total", X, "Sessions that ended with their server."),
    counter("quorate_proxy_clients_refused_total", X, "Clients that were not let in."),
    gauge("quorate_proxy_pool_clients", U, "Clients of a user and database, on all ports."),
    gauge("quorate_proxy_pool_clients_waiting", U, "Clients that wait for a pooled connection."),
    gauge(
        "quorate_proxy_pool_longest_wait_seconds",
        U,
        "Longest current wait for a pooled connection.",
    ),
    gauge(
        "quorate_proxy_pool_servers",
        "cluster proxy user database state",
        "Pooled connections: state is active, idle, pinned or free.",
    ),
    counter(
        "quorate_proxy_pool_transactions_total",
        U,
        "Transactions completed on pooled connections.",
    ),
    counter(
        "quorate_proxy_pool_handoffs_total",
        U,
        "Resets of a pooled connection for another client.",
    ),
    counter("quorate_proxy_pool_connects_total", U, "Pooled connections opened."),
    counter(
        "quorate_proxy_pool_wait_seconds_total",
        U,
        "Time that clients have waited for a pooled connection.",
    ),
    counter(
        "quorate_proxy_pool_wait_timeouts_total",
        U,
        "Waits for a pooled connection that timed out.",
    ),
];

/// Looks up a metric by name.
pub(super) fn find_metric(name: &str) -> Option<&'static Metric> {
    METRICS.iter().find(|metric| metric.name == name)
}

/// Renders the Markdown table of metrics for the docs.
pub fn markdown_table() -> String {
    let row = |m: &Metric| {
        let labels: Vec<_> = m.labels.split_whitespace().map(|l| format!("`{l}`")).collect();
        let text = m.help.trim_end_matches('.');
        format!("| `{}` | {} | {} | {text} |\n", m.name, m.kind.as_str(), labels.join(", "))
    };
    let rows: String = METRICS.iter().map(row).collect();
    format!("| metric | kind | labels | |\n|---|---|---|---|\n{rows}")
}
