//! Option tables for members and their hooks.

use super::DefaultValue::{Derived, Required, Unset, Value};
use super::{FileKind, SectionInfo, Type, option};

pub(super) const MEMBER: SectionInfo = SectionInfo {
    file: FileKind::Node,
    path: "member",
    title: "[[member]]",
    summary: "One section for each PostgreSQL instance on this node.",
    options: &[
        option("cluster", Type::String, Required, "Name of the member's `[[cluster]]`."),
        option("name", Type::String, Required, "Member name, unique in the cluster."),
        option(
            "address",
            Type::String,
            Required,
            "`HOST:PORT` at which clients and other members reach PostgreSQL.",
        ),
        option(
            "listen_addresses",
            Type::String,
            Derived("the IP address in `address`; `\"*\"` for a host name"),
            "PostgreSQL's `listen_addresses`.",
        ),
        option(
            "virtual_ip",
            Type::String,
            Unset,
            "IPv4 address with a prefix length, such as `\"10.0.0.100/24\"`, that is assigned \
             to the primary's host. Requires `virtual_ip_interface`, and `hanode` must run as \
             root.",
        )
        .formerly("virtual_address"),
        option(
            "virtual_ip_interface",
            Type::String,
            Unset,
            "Network interface for the virtual IP.",
        )
        .formerly("virtual_interface"),
        option(
            "http_listen",
            Type::String,
            Unset,
            "`IP:PORT` for this member's health checks, on a node with several members.",
        ),
        option(
            "certificate_names",
            Type::List,
            Unset,
            "Additional host names and IP addresses for the member's TLS certificate.",
        ),
        option(
            "data_dir",
            Type::Path,
            Required,
            "The PostgreSQL data directory (PGDATA). It may be a symbolic link or a mount point.",
        ),
        option(
            "log_dir",
            Type::Path,
            Derived("`<node.data_dir>/log/<cluster>.<name>`"),
            "Directory of the server log. It is created if missing, and otherwise left \
             unchanged.",
        ),
        option(
            "bin_dir",
            Type::Path,
            Derived("detected"),
            "Directory of the PostgreSQL binaries. `{major}` stands for the major version, as in \
             `/opt/pg/{major}/bin`; a major version upgrade needs it. By default, the binaries of \
             the data directory's version, or else the newest installed.",
        ),
        option(
            "socket_dir",
            Type::Path,
            Derived("`<node.run_dir>/<cluster>.<name>/socket`"),
            "Directory of PostgreSQL's Unix socket. It is created if missing, and otherwise \
             left unchanged. A change is pending until PostgreSQL restarts.",
        ),
        option(
            "extra_socket_dirs",
            Type::List,
            Unset,
            "Directories with a further Unix socket, such as `[\"/run/postgresql\"]`, where \
             `psql` looks by default. One in which another server has the same port is skipped. \
             A change is pending until PostgreSQL restarts.",
        ),
        option(
            "superuser_peer_auth",
            Type::Boolean,
            Value("false"),
            "On the Unix sockets, admit the operating system users of PostgreSQL, `hanode` and \
             the hooks as `postgres` without a password, and nobody else. PostgreSQL's user can \
             then also run `hactl psql`.",
        ),
        option(
            "log_link_dirs",
            Type::List,
            Unset,
            "Directories with symbolic links to the server log, such as \
             `[\"/var/log/postgresql\"]`; see \
             [Local tools and logs](hanode.md#local-tools-and-logs).",
        ),
        option(
            "run_as",
            Type::String,
            Derived("`\"postgres\"` under root, else the current user"),
            "Operating system user that runs PostgreSQL.",
        ),
        option(
            "superuser_password_file",
            Type::Path,
            Derived("derived from the shared secret"),
            "File with the password of the superuser on its first line, mode 0600.",
        ),
        option(
            "replication_password_file",
            Type::Path,
            Derived("derived from the shared secret"),
            "File with the password of the replication role on its first line, mode 0600.",
        ),
        option(
            "rewind_password_file",
            Type::Path,
            Derived("derived from the shared secret"),
            "File with the password of the `pg_rewind` role on its first line, mode 0600.",
        ),
        option(
            "fencing",
            Type::String,
            Value("\"required\""),
            "`\"required\"`: the member becomes primary only if the kernel can guarantee \
             fencing. `\"best-effort\"`: it does so anyway, and two primaries (split brain) are \
             possible for a time.",
        ),
        option(
            "failover_priority",
            Type::Integer,
            Value("0"),
            "From 0 to 1000. Among equally good candidates, the highest is promoted. It also \
             orders the synchronous standbys in `\"priority\"` mode.",
        ),
        option(
            "nofailover",
            Type::Boolean,
            Value("false"),
            "Never promote this member, and never use it as a synchronous standby.",
        ),
        option(
            "nosync",
            Type::Boolean,
            Value("false"),
            "Never use this member as a synchronous standby. It can still be promoted.",
        ),
        option(
            "noloadbalance",
            Type::Boolean,
            Value("false"),
            "Do not route reads to this member.",
        ),
        option(
            "clonefrom",
            Type::Boolean,
            Value("false"),
            "Clone other members from this member rather than from the primary.",
        ),
        option(
            "replicatefrom",
            Type::String,
            Unset,
            "Stream from the named member rather than from the primary (cascading replication).",
        ),
        option(
            "delay_ms",
            Type::Duration,
            Value("0"),
            "Delay of WAL replay. A delayed standby is never promoted and never synchronous.",
        ),
        option(
            "tags",
            Type::Table,
            Unset,
            "Free-form tags, which health checks can match. See \
             [Custom tags](nodes.md#custom-tags).",
        ),
        option(
            "adopt",
            Type::Boolean,
            Value("false"),
            "Allow `hactl cluster adopt` to take over an existing server in `data_dir`. See \
             [Migration](../migrate.md).",
        ),
        option(
            "adopt_config_dir",
            Type::Path,
            Derived("from `postmaster.opts`"),
            "Directory of the existing server's `postgresql.conf`. Needed to adopt a stopped server \
             that was started with `PGDATA` or a relative path.",
        ),
        option(
            "standby_cluster",
            Type::Boolean,
            Value("false"),
            "The member may run as part of a standby cluster, which replays the WAL of a \
             primary cluster in another data center. Requires a backup repository. See [Disaster \
             recovery](../disaster-recovery.md).",
        )
        .formerly("follow"),
        option(
            "old_data_count_max",
            Type::Integer,
            Value("2"),
            "Maximum number of old data directories to keep after the member's data was \
             replaced.",
        )
        .formerly("aside_count_max"),
        option(
            "old_data_bytes_max",
            Type::Size,
            Value("0"),
            "Maximum total size of the old data directories. 0 means no limit.",
        )
        .formerly("aside_bytes_max"),
    ],
};

pub(super) const STREAM: SectionInfo = SectionInfo {
    file: FileKind::Node,
    path: "member.stream",
    title: "[member.stream]",
    summary: "Optional. Streaming replication from the primary cluster, for a member with \
              `standby_cluster = true`. See [Disaster recovery](../disaster-recovery.md).",
    options: &[
        option(
            "from",
            Type::List,
            Required,
            "`HOST:PORT` of the primary cluster's members. The member streams from whichever is \
             the primary.",
        ),
        option("user", Type::String, Required, "PostgreSQL role with the `REPLICATION` attribute."),
        option(
            "password_file",
            Type::Path,
            Required,
            "File with the password of the role on its first line, mode 0600.",
        ),
        option(
            "encryption_required",
            Type::Boolean,
            Value("true"),
            "Require TLS, and proof that the upstream server knows the password.",
        ),
    ],
};

pub(super) const HOOKS: SectionInfo = SectionInfo {
    file: FileKind::Node,
    path: "hooks",
    title: "[hooks]",
    summary: "Programs that run when a member's role changes. Paths must be absolute. A \
              `[member.hooks]` section takes the same options and replaces all of `[hooks]` for \
              that member.",
    options: &[
        option(
            "on_role_change",
            Type::Path,
            Unset,
            "Runs after a role change, with the arguments `CLUSTER MEMBER ROLE EPOCH`. The role \
             is `primary`, `standby`, `fenced` or `stopped`.",
        ),
        option(
            "before_promotion",
            Type::Path,
            Unset,
            "Runs before a promotion, which waits for it, with the arguments `CLUSTER MEMBER \
             EPOCH`.",
        ),
        option(
            "after_bootstrap",
            Type::Path,
            Unset,
            "Runs once, on the member that ran `initdb`, as soon as it accepts writes, with the \
             arguments `CLUSTER MEMBER CONNECTION-STRING`.",
        ),
        option(
            "before_promotion_required",
            Type::Boolean,
            Value("false"),
            "Abort the promotion if `before_promotion` fails.",
        ),
        option(
            "before_promotion_timeout_ms",
            Type::Duration,
            Value("\"2s\""),
            "Timeout of `before_promotion`, at most 20 s.",
        ),
        option("timeout_ms", Type::Duration, Value("\"10s\""), "Timeout of the other hooks."),
        option(
            "run_as",
            Type::String,
            Derived("the user that runs PostgreSQL"),
            "Operating system user that runs the hooks.",
        ),
    ],
};
