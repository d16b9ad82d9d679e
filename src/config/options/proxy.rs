//! Option tables for the proxy and its connection pools.

use super::DefaultValue::{Derived, Required, Unset, Value};
use super::{FileKind, SectionInfo, Type, option};

pub(super) const PROXY: SectionInfo = SectionInfo {
    file: FileKind::Node,
    path: "proxy",
    title: "[proxy]",
    summary: "[Connection routing](../routing.md) and [pooling](pooling.md), on a node with \
              the proxy role or in a standalone proxy file. Pool limits apply per proxy and \
              member.",
    options: &[
        option(
            "listen",
            Type::String,
            Derived("the address of `node.listen`; standalone `\"127.0.0.1\"`"),
            "IP address of all proxy ports.",
        ),
        option(
            "clients_max",
            Type::Integer,
            Value("5000"),
            "Maximum number of client connections.",
        ),
        option(
            "user_clients_max",
            Type::Integer,
            Unset,
            "Maximum number of sessions of one user in one cluster.",
        ),
        option(
            "address_clients_max",
            Type::Integer,
            Unset,
            "Maximum number of connections from one IP address, including those that have not \
             logged in.",
        ),
        option(
            "wait_ms",
            Type::Duration,
            Value("\"10s\""),
            "Maximum time that a client waits for a server.",
        ),
        option(
            "login_ms",
            Type::Duration,
            Value("\"30s\""),
            "Timeout for a client's startup packet, and for its authentication.",
        ),
        option(
            "retire_ms",
            Type::Duration,
            Unset,
            "Time after which a process that a restart or reload has replaced disconnects its \
             clients between transactions.",
        ),
        option(
            "drain_ms",
            Type::Duration,
            Value("\"1s\""),
            "Maximum time that a switchover waits for open transactions while new ones are \
             held, at most 60 s. 0 disables both.",
        ),
        option(
            "threads",
            Type::Integer,
            Derived("one per CPU core"),
            "Number of threads that serve clients.",
        ),
        option(
            "certificate_file",
            Type::Path,
            Derived("generated on a node; none on a standalone proxy"),
            "PEM file with the TLS certificate presented to clients. Requires `key_file`.",
        ),
        option(
            "key_file",
            Type::Path,
            Unset,
            "PEM file with the certificate's private key, mode 0600.",
        ),
        option(
            "login_certificate_file",
            Type::Path,
            Unset,
            "PEM file with the client certificate with which the proxy of a node logs in for \
             clients that it has authenticated. Requires `login_key_file`.",
        ),
        option(
            "login_key_file",
            Type::Path,
            Unset,
            "PEM file with that certificate's private key, mode 0600.",
        ),
        option(
            "reuse_passwords",
            Type::List,
            Value("[\"password\", \"ldap\"]"),
            "The `hba` methods whose cleartext passwords the proxy keeps in memory, to pool and \
             migrate their sessions. Also possible: `radius`, `pam` and `bsd`.",
        ),
        option(
            "socket_dir",
            Type::Path,
            Unset,
            "Directory in which each port also gets a Unix socket.",
        ),
        option(
            "encryption_required",
            Type::Boolean,
            Value("false"),
            "Reject clients that do not use TLS.",
        ),
        option(
            "server_encryption",
            Type::String,
            Value("\"prefer\""),
            "TLS to the PostgreSQL servers. `\"prefer\"`: if the server supports it. \
             `\"verify\"`: always, and verify its certificate. `\"disable\"`: never.",
        ),
        option(
            "proxy_protocol_from",
            Type::List,
            Unset,
            "IP addresses or CIDR ranges of load balancers that send a PROXY protocol header.",
        ),
        option(
            "pool_size",
            Type::Integer,
            Value("20"),
            "Maximum number of pooled server connections per user and database.",
        ),
        option(
            "min_pool_size",
            Type::Integer,
            Value("0"),
            "Number of connections to the primary that a pool keeps open while it has \
             clients, within `pool_size` and the other limits.",
        ),
        option(
            "pinned_max",
            Type::Integer,
            Value("50"),
            "Maximum number of pinned connections per user and database that do not count \
             against `pool_size`.",
        ),
        option(
            "database_servers_max",
            Type::Integer,
            Unset,
            "Maximum number of pooled connections to one database, across all users.",
        ),
        option(
            "user_servers_max",
            Type::Integer,
            Unset,
            "Maximum number of pooled connections of one user, across all databases.",
        ),
        option(
            "servers_max",
            Type::Integer,
            Unset,
            "Maximum number of pooled connections across all pools.",
        ),
        option(
            "server_idle_timeout_ms",
            Type::Duration,
            Value("\"1min\""),
            "An unused server connection is closed after this time.",
        ),
        option(
            "server_lifetime_ms",
            Type::Duration,
            Value("\"1h\""),
            "A server connection of this age is closed at its next transaction boundary, unless \
             it is pinned.",
        ),
        option(
            "client_idle_timeout_ms",
            Type::Duration,
            Unset,
            "A pooled client that is idle outside a transaction is disconnected after this time.",
        ),
        option(
            "idle_in_transaction_timeout_ms",
            Type::Duration,
            Unset,
            "A pooled client that is idle inside a transaction is disconnected after this time.",
        ),
        option(
            "time_slice_ms",
            Type::Duration,
            Value("50"),
            "How long a client that sends transactions back to back keeps its server connection \
             while others wait, if its handoffs are expensive.",
        ),
        option(
            "assume_stateless_extensions",
            Type::List,
            Unset,
            "Extensions that you declare to keep no session state.",
        ),
    ],
};

pub(super) const CLUSTER: SectionInfo = SectionInfo {
    file: FileKind::Node,
    path: "proxy.cluster",
    title: "[[proxy.cluster]]",
    summary: "The proxy's ports for one cluster. At least one port is required.",
    options: &[
        option("name", Type::String, Required, "Cluster name."),
        option("rw_port", Type::Integer, Unset, "Port that routes to the primary."),
        option(
            "ro_port",
            Type::Integer,
            Unset,
            "Port that routes to the standby with the fewest sessions, among those within the \
             lag limits.",
        ),
        option("pool_port", Type::Integer, Unset, "Port for transaction pooling on the primary."),
        option(
            "auto_port",
            Type::Integer,
            Unset,
            "Port for transaction pooling with read/write splitting.",
        ),
        option(
            "lag_bytes_max",
            Type::Size,
            Unset,
            "Maximum lag, in bytes of WAL, of a standby that serves reads.",
        ),
        option(
            "lag_ms_max",
            Type::Duration,
            Unset,
            "Maximum replay lag of a standby that serves reads.",
        ),
        option(
            "primary_reads",
            Type::String,
            Value("\"fallback\""),
            "Whether the primary serves `ro_port`. `\"fallback\"`: only if no standby can. \
             `\"always\"`: like a standby. `\"never\"`: not at all.",
        ),
        option(
            "consistency",
            Type::String,
            Value("\"session\""),
            "Read-your-writes scope on `auto_port` and `ro_port`. `\"session\"`: a client sees \
             its own writes. `\"user\"`: it sees those of all clients of this proxy with the \
             same user and database.",
        ),
        option(
            "encryption",
            Type::String,
            Value("\"terminate\""),
            "`\"terminate\"`: the proxy terminates TLS. `\"pass\"`: it passes TLS through to \
             the server, which rules out `pool_port`, `auto_port`, `resolve_commits` and \
             `consistency = \"user\"`.",
        ),
        option(
            "enforce_hba",
            Type::Boolean,
            Value("true"),
            "Check the cluster's `hba` rules against each client's own address and encryption.",
        ),
        option(
            "resolve_commits",
            Type::Boolean,
            Value("false"),
            "Tell a client whether its commit succeeded when a failover interrupts it. Costs one \
             more round trip per transaction.",
        ),
    ],
};

pub(super) const POOL: SectionInfo = SectionInfo {
    file: FileKind::Node,
    path: "proxy.pool",
    title: "[[proxy.pool]]",
    summary: "Pool limits for a user, a database or both, in every cluster. A section needs \
              `user` or `database`, and at least one limit. Except for `servers_max`, \
              the first matching section that sets the option applies.",
    options: &[
        option("user", Type::String, Derived("any"), "User whose pools this section matches."),
        option(
            "database",
            Type::String,
            Derived("any"),
            "Database whose pools this section matches.",
        ),
        option(
            "pool_size",
            Type::Integer,
            Derived("`proxy.pool_size`"),
            "Maximum number of server connections in each matching pool.",
        ),
        option(
            "min_pool_size",
            Type::Integer,
            Derived("`proxy.min_pool_size`"),
            "Number of connections that each matching pool keeps open while it has clients.",
        ),
        option(
            "pinned_max",
            Type::Integer,
            Derived("`proxy.pinned_max`"),
            "Maximum number of pinned connections in each matching pool that do not count \
             against `pool_size`.",
        ),
        option(
            "servers_max",
            Type::Integer,
            Unset,
            "Maximum number of server connections of all matching pools together.",
        ),
    ],
};

pub(super) const STANDALONE: SectionInfo = SectionInfo {
    file: FileKind::Proxy,
    path: "",
    title: "Standalone proxy file",
    summary: "The file for `hanode proxy` on an application host has these top-level options \
              and the `[proxy]` sections, and no `[node]`.",
    options: &[
        option("endpoints", Type::List, Required, "`HOST:PORT` of the controllers."),
        option(
            "token",
            Type::String,
            Unset,
            "API token from `hactl access add`, required after `hactl access close`. The file \
             must then have mode 0600.",
        )
        .formerly("key"),
        option(
            "authority",
            Type::String,
            Unset,
            "CA certificate in PEM format, from `hactl access add`. Required with `token`.",
        ),
        option(
            "zone",
            Type::String,
            Unset,
            "The zone of this host. Reads prefer standbys in it; see [Zones](zones.md).",
        ),
    ],
};
