//! Option tables for the cluster configuration.

use super::DefaultValue::{Derived, Required, Unset, Value};
use super::{FileKind, SectionInfo, Type, option};

pub(super) const CLUSTER: SectionInfo = SectionInfo {
    file: FileKind::Node,
    path: "cluster",
    title: "[[cluster]]",
    summary: "The initial cluster configuration, the same on every node. Once the cluster \
              exists, change it with `hactl config set`, `edit` or `apply`, which take the same \
              options except `name` and `bootstrap_members`. PostgreSQL parameters go into \
              `[cluster.parameters]` (`[parameters]` for `hactl config`); those that Quorate \
              manages are rejected.",
    options: &[
        option("name", Type::String, Required, "Cluster name."),
        option(
            "bootstrap_members",
            Type::List,
            Required,
            "Names of the initial members. `initdb` runs only after all of them have reported \
             that they have no data.",
        ),
        option(
            "synchronous",
            Type::String,
            Derived("`\"quorum\"`; `\"async\"` with one bootstrap member"),
            "Replication mode. `\"quorum\"`: any `write_quorum` standbys acknowledge a commit. \
             `\"priority\"`: the first ones by `failover_priority` do. `\"async\"`: commits wait \
             for no standby, and a failover can lose them.",
        ),
        option(
            "write_quorum",
            Type::Integer,
            Derived("`1`; `0` with `\"async\"`"),
            "Number of synchronous standbys that must flush a commit before it is acknowledged.",
        ),
        option(
            "write_quorum_min",
            Type::Integer,
            Derived("`1`; `0` with fewer than three bootstrap members or `\"async\"`"),
            "Minimum number of synchronous standbys while others are down. With 0, the primary \
             keeps accepting writes without a standby, and no standby can be promoted until it \
             has caught up.",
        ),
        option(
            "strict",
            Type::Boolean,
            Value("false"),
            "Set `write_quorum_min` to `write_quorum`: commits wait rather than being \
             acknowledged by fewer standbys.",
        ),
        option(
            "shrink_after_ms",
            Type::Duration,
            Value("\"10s\""),
            "A standby that is down or lags for this long is no longer a synchronous standby.",
        ),
        option(
            "sync_lag_bytes_max",
            Type::Size,
            Value("\"64MiB\""),
            "Replication lag above which a standby counts as lagging for `shrink_after_ms`.",
        ),
        option(
            "max_lag_bytes",
            Type::Size,
            Unset,
            "Only with `\"async\"`: maximum amount of WAL that an automatic failover may lose. \
             If unset, an operator must accept the loss.",
        ),
        option(
            "slot_ttl_ms",
            Type::Duration,
            Value("\"4h\""),
            "The replication slot of a member that is down for this long is dropped.",
        ),
        option(
            "crash_failovers_max",
            Type::Integer,
            Value("3"),
            "Maximum number of failovers caused by PostgreSQL crashes within `crash_window_ms`.",
        ),
        option(
            "crash_window_ms",
            Type::Duration,
            Value("\"10min\""),
            "Time window for `crash_failovers_max`.",
        ),
        option(
            "failsafe",
            Type::Boolean,
            Derived("`true` for a new cluster; `false` with one bootstrap member"),
            "Keep the primary running while no controller is reachable, as long as its \
             synchronous standbys promise not to take part in a failover. See \
             [Failsafe mode](failover.md#failsafe-mode).",
        ),
        option(
            "early_failover",
            Type::Boolean,
            Value("false"),
            "Promote a standby as soon as the old primary can no longer acknowledge commits, \
             without waiting for its lease to expire. The old primary may serve stale reads \
             until then. `hactl init` sets it to true. See \
             [Early failover](../concepts.md#early-failover).",
        )
        .formerly("early_takeover"),
        option(
            "cross_zone_commit",
            Type::String,
            Value("\"auto\""),
            "Acknowledge a commit only once it is outside the primary's zone. `\"auto\"`: if \
             enough members are in other zones. `\"required\"`: always, and changes that would \
             prevent it are refused. `\"off\"`: any standby may acknowledge. See \
             [Zones](zones.md).",
        ),
        option(
            "preferred_zone",
            Type::String,
            Unset,
            "Failovers and switchovers promote a member in this zone, if that loses no commit.",
        ),
        option(
            "encryption_required",
            Type::Boolean,
            Value("false"),
            "Require TLS between members. Otherwise TLS is used if both sides support it. See \
             [TLS for PostgreSQL](../security.md#tls-for-postgresql).",
        ),
        option(
            "failover_slots",
            Type::Boolean,
            Value("false"),
            "Copy the primary's logical replication slots to the standbys, so that they survive a \
             failover. A standby may be restarted to load a new slot. See \
             [Logical slots](slots.md#logical-slots).",
        ),
        option(
            "prewarm_ms",
            Type::Duration,
            Value("\"30s\""),
            "Maximum time for which a switchover warms its target's cache. 0 turns that off. See \
             [Cache warming](failover.md#cache-warming).",
        ),
        option(
            "analyze_after_promotion",
            Type::Boolean,
            Value("true"),
            "Analyze the tables of a new primary, so that autovacuum knows their dead rows. See \
             [Autovacuum after a promotion](failover.md#autovacuum-after-a-promotion).",
        ),
        option("hba", Type::List, Unset, "Lines of `pg_hba.conf`."),
        option("ident", Type::List, Unset, "Lines of `pg_ident.conf`."),
        option(
            "parameters",
            Type::Table,
            Unset,
            "PostgreSQL parameters, as in `postgresql.conf`. Quote a name that contains a dot.",
        ),
    ],
};

pub(super) const SIZING: SectionInfo = SectionInfo {
    file: FileKind::Node,
    path: "cluster.sizing",
    title: "[cluster.sizing]",
    summary: "Adds the [parameters and pool sizes for a host](configuration.md#sizing) that this \
              file does not set. Use the same values on all nodes.",
    options: &[
        option("memory", Type::String, Unset, "Memory of each member, such as `64GB` or `64Gi`."),
        option("cpus", Type::String, Unset, "CPUs of each member, such as `16` or `500m`."),
        option("storage", Type::String, Unset, "Size of the file system that holds the WAL."),
    ],
};

pub(super) const ROLE: SectionInfo = SectionInfo {
    file: FileKind::Node,
    path: "cluster.role",
    title: "[[cluster.role]]",
    summary: "A PostgreSQL role to create if it does not exist.",
    options: &[
        option("name", Type::String, Required, "Role name."),
        option("login", Type::Boolean, Value("true"), "Create the role with `LOGIN`."),
        option("in_roles", Type::List, Unset, "Roles that this role is a member of."),
        option(
            "password_file",
            Type::Path,
            Unset,
            "Absolute path of a file with the password, on every node. It is read when the role \
             is created.",
        ),
    ],
};

pub(super) const DATABASE: SectionInfo = SectionInfo {
    file: FileKind::Node,
    path: "cluster.database",
    title: "[[cluster.database]]",
    summary: "A database to create if it does not exist.",
    options: &[
        option("name", Type::String, Required, "Database name."),
        option(
            "owner",
            Type::String,
            Derived("the superuser"),
            "Owner of the database when it is created.",
        ),
        option("extensions", Type::List, Unset, "Extensions to install in the database."),
    ],
};
