//! Definitions of all Prometheus metrics, from which their reference page is also generated.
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
    /// For an old name that is still exported, the current name of the same metric.
    pub replacement: Option<&'static str>,
}

impl Metric {
    const fn alias_of(self, name: &'static str) -> Self {
        Self { replacement: Some(name), ..self }
    }
}

const fn gauge(name: &'static str, labels: &'static str, help: &'static str) -> Metric {
    Metric { name, kind: MetricKind::Gauge, labels, help, replacement: None }
}

const fn counter(name: &'static str, labels: &'static str, help: &'static str) -> Metric {
    Metric { name, kind: MetricKind::Counter, labels, help, replacement: None }
}

/// The Prometheus label names that Patroni uses for the cluster and the member.
const P: &str = "scope name";
const M: &str = "cluster member";
const C: &str = "cluster";
const X: &str = "cluster proxy";
const U: &str = "cluster proxy user database";
/// Prefix of the help text of a deprecated metric name. The metric's current name follows it.
const DEPRECATED: &str = "Deprecated alias of ";

/// All Prometheus metrics, in export order.
pub const METRICS: &[Metric] = &[
    gauge(
        "patroni_version",
        P,
        "Version of the Patroni interface that is implemented, as a number.",
    ),
    gauge("patroni_postgres_running", P, "1 if PostgreSQL is running and responds."),
    gauge("patroni_postmaster_start_time", P, "Start time of the postmaster, as a Unix timestamp."),
    gauge("patroni_primary", P, "1 if the member is the primary and accepts writes."),
    counter(
        "patroni_xlog_location",
        P,
        "Current WAL LSN of the primary, in bytes; 0 on a standby.",
    ),
    gauge("patroni_standby_leader", P, "1 if the member replays WAL in a standby cluster."),
    gauge("patroni_replica", P, "1 if the member is a running standby."),
    gauge("patroni_sync_standby", P, "1 if the member is a priority-based synchronous standby."),
    gauge("patroni_quorum_standby", P, "1 if the member is a quorum-based synchronous standby."),
    counter(
        "patroni_xlog_received_location",
        P,
        "Last WAL LSN that the standby has received, in bytes.",
    ),
    counter(
        "patroni_xlog_replayed_location",
        P,
        "Last WAL LSN that the standby has replayed, in bytes.",
    ),
    gauge(
        "patroni_xlog_replayed_timestamp",
        P,
        "Commit time of the last transaction that the standby has replayed, as a Unix \
         timestamp.",
    ),
    gauge("patroni_xlog_paused", P, "1 if WAL replay is paused."),
    gauge("patroni_postgres_streaming", P, "1 if the standby is streaming WAL."),
    gauge(
        "patroni_postgres_in_archive_recovery",
        P,
        "1 if the standby is running but not streaming.",
    ),
    gauge("patroni_postgres_server_version", P, "PostgreSQL version, as a number."),
    gauge("patroni_cluster_unlocked", P, "1 if the cluster has no active primary."),
    gauge(
        "patroni_failsafe_mode_is_active",
        P,
        "1 if the primary is in failsafe mode: the other members extend its lease.",
    ),
    gauge("patroni_postgres_timeline", P, "PostgreSQL timeline ID, which equals the epoch."),
    gauge(
        "patroni_dcs_last_seen",
        P,
        "Time of the node's last response from a controller, as a Unix timestamp.",
    ),
    gauge("patroni_pending_restart", P, "1 if changed parameters require a restart."),
    gauge("patroni_is_paused", P, "1 if the cluster is paused, which disables automatic failover."),
    gauge(
        "patroni_postgres_state",
        P,
        "State of PostgreSQL: 0 initdb, 1 initdb failed, 4 cloning, 5 running, 6 starting or \
         not responding, 11 stopping, 12 stopped, 14 crashed.",
    ),
    gauge("patroni_failsafe_mode_enabled", P, "1 if the failsafe option is enabled."),
    gauge(
        "patroni_failsafe_member",
        P,
        "1 if the primary would ask this member to extend its lease in failsafe mode.",
    ),
    gauge(
        "patroni_failover_priority",
        P,
        "0 if the member is never promoted, otherwise failover_priority plus 1.",
    ),
    gauge(
        "quorate_info",
        "control_plane node version",
        "Always 1. The labels identify the control plane, the node and its version.",
    ),
    gauge(
        "quorate_lease_remaining_seconds",
        M,
        "Time for which the primary may accept writes without another lease renewal.",
    ),
    gauge(
        "quorate_replication_lag_bytes",
        M,
        "Replay lag: amount of the primary's WAL that the standby has not replayed.",
    ),
    gauge(
        "quorate_replication_lag_seconds",
        M,
        "Replay lag: age of the last transaction that the standby has replayed, or 0 if it has \
         caught up.",
    ),
    gauge(
        "quorate_replay_backlog_seconds",
        "cluster member cause",
        "Time that the standby needs to replay the WAL that it has flushed. The cause is none, \
         query, paused, delay, disk, cpu or unknown.",
    ),
    gauge(
        "quorate_disk_free_bytes",
        "cluster member volume",
        "Free disk space. The volume is data, or wal if WAL is on a separate file system.",
    ),
    gauge(
        "quorate_disk_size_bytes",
        "cluster member volume",
        "Total size of the volume's file system.",
    ),
    gauge(
        "quorate_slot_survives_failover",
        "cluster member slot",
        "1 if a client's replication slot on the primary is synchronized to the standbys.",
    ),
    gauge(
        "quorate_slot_copy_usable",
        "cluster member slot",
        "1 if the consumer of a logical slot could continue on this standby after a promotion.",
    ),
    gauge("quorate_alarm", "cluster member code", "Number of active alarms with this code."),
    gauge("quorate_node_drained", "", "1 if this node is drained."),
    gauge("quorate_raft_term", "", "Current Raft term. It increases with each election."),
    gauge(
        "quorate_raft_applied_index",
        "",
        "Index of the last Raft log entry that this node has applied.",
    ),
    gauge(
        "quorate_raft_leader",
        "",
        "1 if this node is the Raft leader, which is unrelated to the PostgreSQL primary.",
    ),
    gauge("quorate_raft_has_leader", "", "1 if this node knows of a Raft leader."),
    gauge(
        "quorate_raft_append_seconds",
        "",
        "Duration of the last append to the Raft log, including the flush to disk.",
    ),
    gauge(
        "quorate_raft_commit_seconds",
        "",
        "Time that the last Raft proposal took to commit. Exported by the Raft leader.",
    ),
    gauge(
        "quorate_raft_failure_tolerance",
        "",
        "Number of further controllers that can fail without losing the quorum. Exported by the \
         Raft leader.",
    ),
    gauge(
        "quorate_raft_contact_age_seconds",
        "peer",
        "Time since the controller last responded. Exported by the Raft leader.",
    ),
    gauge(
        "quorate_raft_lag_entries",
        "peer",
        "Number of Raft log entries that the controller is behind. Exported by the Raft leader.",
    ),
    gauge("quorate_epoch", C, "Newest epoch of the cluster, which equals its timeline ID."),
    gauge("quorate_members", C, "Number of registered members."),
    gauge(
        "quorate_standbys_streaming",
        C,
        "Number of standbys streaming from the primary. Absent for a standby cluster.",
    ),
    gauge(
        "quorate_expected_failover_seconds",
        C,
        "Expected write pause if the primary's host were lost now. Absent without a primary, or \
         with too few standbys for writes to resume.",
    ),
    gauge(
        "quorate_write_quorum",
        C,
        "Number of synchronous standbys that must currently acknowledge a commit.",
    ),
    gauge("quorate_write_quorum_wanted", C, "Configured number of synchronous standbys."),
    gauge(
        "quorate_upgrade_pause",
        C,
        "1 while a major version upgrade or its reversal pauses writes.",
    ),
    gauge(
        "quorate_lease_age_seconds",
        C,
        "Time since the last acknowledged renewal of the primary's lease.",
    ),
    gauge(
        "quorate_failover_seconds",
        "cluster phase",
        "Duration of the last failover or switchover, by phase: until a candidate was chosen \
         (grant), until it was promoted (promote), and until it accepted writes (activate).",
    ),
    gauge(
        "quorate_failover_timestamp_seconds",
        C,
        "Completion time of the last failover or switchover, as a Unix timestamp.",
    ),
    gauge(
        "quorate_backup_oldest_timestamp_seconds",
        C,
        "Start of the PITR recovery window, as a Unix timestamp. Absent if nothing can be \
         restored.",
    ),
    gauge(
        "quorate_backup_newest_timestamp_seconds",
        C,
        "End of the PITR recovery window, as a Unix timestamp.",
    ),
    gauge(
        "quorate_backup_behind_seconds",
        C,
        "Time since the end of the recovery window: the current RPO if all nodes were lost.",
    ),
    gauge("quorate_backup_base_age_seconds", C, "Time since the newest base backup completed."),
    gauge("quorate_backup_base_bytes", C, "Size of the files in the newest base backup."),
    gauge(
        "quorate_backup_verified_timestamp_seconds",
        C,
        "Time of the last successful test restore, as a Unix timestamp.",
    ),
    gauge(
        "quorate_backup_repositories_unreachable",
        C,
        "Number of unreachable backup repositories.",
    ),
    counter(
        "quorate_failovers_total",
        "cluster reason",
        "Number of failovers and switchovers since this controller started, by reason. Exported \
         by every controller.",
    ),
    gauge("quorate_proxy_clients", "cluster proxy port", "Number of client connections."),
    gauge("quorate_proxy_clients_waiting", X, "Number of clients waiting for a server connection."),
    gauge(
        "quorate_proxy_sessions_bound",
        X,
        "Number of sessions that cannot move to a new primary, and that a switchover would \
         disconnect.",
    ),
    gauge(
        "quorate_proxy_servers",
        "cluster proxy state",
        "Number of pooled server connections, by state: busy or free.",
    ),
    counter(
        "quorate_proxy_sessions_moved_total",
        X,
        "Number of sessions that were moved to a new primary.",
    ),
    counter(
        "quorate_proxy_transactions_lost_total",
        X,
        "Number of open transactions that were lost with their primary, in sessions that \
         continued.",
    ),
    counter(
        "quorate_proxy_sessions_ended_total",
        X,
        "Number of sessions that were disconnected because their server connection was lost.",
    ),
    counter(
        "quorate_proxy_requests_resent_total",
        X,
        "Number of requests that were sent again after the loss of their server.",
    ),
    counter(
        "quorate_proxy_commits_resolved_total",
        "cluster proxy outcome",
        "Number of interrupted commits that were resolved, by outcome: committed or aborted.",
    ),
    counter("quorate_proxy_clients_refused_total", X, "Number of rejected client connections."),
    gauge("quorate_proxy_processes", X, "Number of processes, including replaced ones."),
    gauge(
        "quorate_proxy_sessions_pinned",
        "cluster proxy reason",
        "Number of pooled sessions that keep their server connection between transactions.",
    ),
    gauge(
        "quorate_proxy_sessions_unpooled",
        "cluster proxy reason",
        "Number of clients of pooled ports that have a dedicated server connection.",
    ),
    counter(
        "quorate_proxy_servers_discarded_total",
        "cluster proxy reason",
        "Number of pooled connections that were closed instead of passed to another client.",
    ),
    gauge(
        "quorate_proxy_pool_clients",
        U,
        "Number of clients of this user and database, on all ports.",
    ),
    gauge(
        "quorate_proxy_pool_clients_waiting",
        U,
        "Number of clients waiting for a pooled connection.",
    ),
    gauge(
        "quorate_proxy_pool_longest_wait_seconds",
        U,
        "Longest current wait for a pooled connection.",
    ),
    gauge(
        "quorate_proxy_pool_servers",
        "cluster proxy user database state",
        "Number of pooled connections, by state: active, idle, pinned or free.",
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
        "Total time that clients have waited for a pooled connection.",
    ),
    counter(
        "quorate_proxy_pool_wait_timeouts_total",
        U,
        "Waits for a pooled connection that timed out.",
    ),
    gauge("quorate_takeover_seconds", "cluster phase", DEPRECATED)
        .alias_of("quorate_failover_seconds"),
    gauge("quorate_takeover_timestamp_seconds", C, DEPRECATED)
        .alias_of("quorate_failover_timestamp_seconds"),
    gauge("quorate_backup_sites_away", C, DEPRECATED)
        .alias_of("quorate_backup_repositories_unreachable"),
    counter("quorate_takeovers_total", "cluster reason", DEPRECATED)
        .alias_of("quorate_failovers_total"),
];

/// Looks up a metric by name.
pub(super) fn find_metric(name: &str) -> Option<&'static Metric> {
    METRICS.iter().find(|metric| metric.name == name)
}
