//! Option tables for the node itself, Raft and lease timing.

use super::DefaultValue::{Derived, Required, Unset, Value};
use super::{FileKind, SectionInfo, Type, option};

pub(super) const ROOT: SectionInfo = SectionInfo {
    file: FileKind::Node,
    path: "",
    title: "Top level",
    summary: "These options come before the first section of a node's configuration file.",
    options: &[
        option(
            "control_plane",
            Type::String,
            Required,
            "Name of the control plane, the same on every node. Nodes with a different name are \
             rejected.",
        ),
        option(
            "secret_file",
            Type::Path,
            Required,
            "File with the shared secret: the same on every node, mode 0600, at least 32 \
             characters. Node certificates and default passwords are derived from it. It is \
             reread while `hanode` runs; see [Security](../security.md).",
        ),
        option(
            "initial_access",
            Type::String,
            Value("\"open\""),
            "`\"closed\"` requires an API token from the first start, except from root on a node. \
             Set it on every node. `hactl access open` overrides it; see \
             [Security](../security.md#close-the-api).",
        ),
        option(
            "zone",
            Type::String,
            Unset,
            "The availability zone, data center or rack of this node. It applies to the node's \
             controller, members and proxy; see [Zones](zones.md).",
        ),
    ],
};

pub(super) const NODE: SectionInfo = SectionInfo {
    file: FileKind::Node,
    path: "node",
    title: "[node]",
    summary: "The name, roles, addresses and directories of this node.",
    options: &[
        option("name", Type::String, Required, "Node name, unique in the control plane."),
        option(
            "roles",
            Type::List,
            Required,
            "One or more of `\"controller\"` (votes in Raft), `\"agent\"` (runs PostgreSQL) and \
             `\"proxy\"` (routes client connections).",
        ),
        option(
            "listen",
            Type::String,
            Required,
            "`IP:PORT` of the gRPC server, for other nodes and `hactl`. The usual port is 7400.",
        ),
        option(
            "advertise",
            Type::String,
            Derived("`listen`"),
            "`HOST:PORT` at which other nodes reach this node. Required if `listen` is \
             `0.0.0.0` or `[::]`.",
        ),
        option(
            "data_dir",
            Type::Path,
            Required,
            "Directory for the Raft log and the state of the members. This is not PGDATA.",
        ),
        option(
            "run_dir",
            Type::Path,
            Derived("`<data_dir>/run`"),
            "Directory for sockets and other runtime files. A Unix socket path has at most 107 \
             bytes.",
        ),
        option(
            "log_format",
            Type::String,
            Value("\"text\""),
            "Format of the log of `hanode`: `\"text\"` or `\"json\"`.",
        ),
    ],
};

pub(super) const TLS: SectionInfo = SectionInfo {
    file: FileKind::Node,
    path: "tls",
    title: "[tls]",
    summary: "Optional. Your own TLS certificate, presented to clients instead of the one that \
              the node generates. See [Security](../security.md).",
    options: &[
        option(
            "cert",
            Type::Path,
            Required,
            "PEM file with the certificate and its intermediate certificates.",
        ),
        option("key", Type::Path, Required, "PEM file with the private key, mode 0600."),
    ],
};

pub(super) const HTTP: SectionInfo = SectionInfo {
    file: FileKind::Node,
    path: "http",
    title: "[http]",
    summary: "The HTTP server for health checks, metrics and the web UI. See \
              [Monitoring](../monitoring.md).",
    options: &[
        option(
            "listen",
            Type::String,
            Derived("port 8008 on the address of `node.listen`"),
            "`IP:PORT` of the HTTP server, or `\"off\"`.",
        ),
        option(
            "names",
            Type::List,
            Unset,
            "Additional host names by which browsers and programs address this node. Under \
             other names only health checks and metrics are served.",
        ),
        option(
            "open",
            Type::Boolean,
            Value("false"),
            "Serve the web UI and the JSON endpoints without an API token even while the API is \
             closed.",
        ),
        option(
            "patroni_reads",
            Type::Boolean,
            Derived("`true` if `initial_access` closed the API"),
            "Serve `/cluster`, `/history` and `/config` without an API token while the API is \
             closed. Secrets in `/config` are masked.",
        ),
    ],
};

pub(super) const RAFT: SectionInfo = SectionInfo {
    file: FileKind::Node,
    path: "raft",
    title: "[raft]",
    summary: "Raft identity and timing of this node.",
    options: &[
        option(
            "node_id",
            Type::Integer,
            Unset,
            "The `id` of this node's `[[controller]]` section. Required on controllers, and not \
             allowed on other nodes.",
        ),
        option(
            "join",
            Type::Boolean,
            Value("false"),
            "Join an existing control plane and never bootstrap a new one. Written by `hanode \
             join`.",
        ),
        option(
            "heartbeat_ms",
            Type::Duration,
            Derived("100; up to 200 while all controllers respond promptly"),
            "Interval between heartbeats of the Raft leader.",
        ),
        option(
            "election_min_ms",
            Type::Duration,
            Value("500"),
            "Minimum Raft election timeout, at least three times `heartbeat_ms`. It also limits \
             the round-trip time between controllers; see [Leases](../design/leases.md).",
        ),
        option("election_max_ms", Type::Duration, Value("1000"), "Maximum Raft election timeout."),
        option(
            "transfer_delay_ms",
            Type::Duration,
            Value("5000"),
            "How long all clusters must be stable before this node hands Raft leadership to a node \
             with fewer primaries.",
        ),
    ],
};

pub(super) const CONTROLLER: SectionInfo = SectionInfo {
    file: FileKind::Node,
    path: "controller",
    title: "[[controller]]",
    summary: "One section for each initial controller, the same on every node.",
    options: &[
        option("id", Type::Integer, Required, "Unique Raft ID, 1 or more."),
        option("name", Type::String, Required, "The controller's `node.name`."),
        option("address", Type::String, Required, "The controller's `node.advertise` address."),
    ],
};

pub(super) const TIMING: SectionInfo = SectionInfo {
    file: FileKind::Node,
    path: "timing",
    title: "[timing]",
    summary: "Lease timing, which determines how fast a failover is. These are a new \
              cluster's initial values, which `hactl config set timing.NAME=VALUE` changes \
              later. Only `report_ms` stays with the node. See \
              [Leases](../design/leases.md).",
    options: &[
        option(
            "renew_ms",
            Type::Duration,
            Value("500"),
            "Interval at which the primary renews its lease.",
        ),
        option("ttl_ms", Type::Duration, Value("3000"), "Duration of the primary's lease."),
        option(
            "fence_margin_ms",
            Type::Duration,
            Value("300"),
            "The agent kills PostgreSQL this long before the lease expires.",
        ),
        option(
            "kill_margin_ms",
            Type::Duration,
            Value("200"),
            "The kernel kills PostgreSQL this long before the lease expires, in case the agent \
             hangs. At least 50 ms.",
        ),
        option(
            "suspect_ms",
            Type::Duration,
            Value("2200"),
            "The Raft leader starts a failover after this long without a lease renewal.",
        ),
        option(
            "clock_error_ppm",
            Type::Integer,
            Value("10000"),
            "Maximum drift of any node's clock, in parts per million.",
        ),
        option(
            "report_ms",
            Type::Duration,
            Value("500"),
            "Interval at which a member's status is checked and, if it has changed, reported.",
        ),
    ],
};
