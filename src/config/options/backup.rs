//! Option tables for backups and their repositories.

use super::DefaultValue::{Derived, Required, Unset, Value};
use super::{FileKind, SectionInfo, Type, option};

pub(super) const BACKUP: SectionInfo = SectionInfo {
    file: FileKind::Node,
    path: "backup",
    title: "[backup]",
    summary: "Schedule and retention of [backups](../backup.md), and WAL archiving for \
              point-in-time recovery (PITR).",
    options: &[
        option(
            "write_repositories",
            Type::Integer,
            Value("1"),
            "Number of repositories that must store an object before it counts as written. The \
             others receive it when they respond.",
        )
        .formerly("write_sites"),
        option(
            "every_hours",
            Type::Duration,
            Value("24"),
            "Interval between base backups, in whole hours. With 0, only `hactl backup now` \
             takes them.",
        ),
        option(
            "archive_interval_ms",
            Type::Duration,
            Value("\"1s\""),
            "Interval between WAL uploads while clients write, from 100 ms to 60 s. This is the \
             RPO if all nodes are lost.",
        ),
        option(
            "keep_days",
            Type::Duration,
            Value("14"),
            "Retention: length of the PITR window, in whole days.",
        ),
        option(
            "keep_backups",
            Type::Integer,
            Value("1"),
            "Keep at least this many of the newest good backups, and all WAL since the oldest \
             of them.",
        ),
        option(
            "keep_weekly",
            Type::Integer,
            Value("0"),
            "Also keep the last good backup of each of this many weeks.",
        ),
        option(
            "keep_monthly",
            Type::Integer,
            Value("0"),
            "Also keep the last good backup of each of this many months.",
        ),
        option(
            "keep_yearly",
            Type::Integer,
            Value("0"),
            "Also keep the last good backup of each of this many years.",
        ),
        option(
            "wal_bytes_max",
            Type::Size,
            Derived("limited by disk space"),
            "Maximum amount of WAL that a member retains while no repository is reachable. At \
             least 64 MiB.",
        )
        .formerly("log_bytes_max"),
        option(
            "bytes_per_second_max",
            Type::Size,
            Unset,
            "Maximum read rate of a base backup, per second. At least 64 KiB.",
        ),
        option(
            "threads",
            Type::Integer,
            Value("2"),
            "Number of threads for a base backup or a restore.",
        ),
        option(
            "verify_days",
            Type::Duration,
            Value("7"),
            "Interval between test restores, in whole days. With 0, only `hactl backup verify` \
             runs them.",
        ),
        option(
            "verify_query",
            Type::String,
            Unset,
            "Query to run after a test restore. An error or `false` fails the test.",
        ),
        option(
            "verify_database",
            Type::String,
            Value("\"postgres\""),
            "Database for `verify_query`.",
        ),
        option(
            "verify_dir",
            Type::Path,
            Unset,
            "Existing directory for test restores, for example on another disk. By default they \
             run next to the data directory.",
        ),
        option(
            "key_file",
            Type::Path,
            Unset,
            "File with the encryption key of another control plane that uses the same \
             repositories. See [Disaster recovery](../disaster-recovery.md).",
        ),
        option(
            "command",
            Type::String,
            Unset,
            "Command that takes a base backup with another tool, such as pgBackRest. It runs at \
             the interval of `every_hours`.",
        ),
        option(
            "command_hours_max",
            Type::Duration,
            Value("24"),
            "Timeout of `command`, in whole hours.",
        ),
        option(
            "restore_files_command",
            Type::String,
            Unset,
            "Command that restores the other tool's newest base backup into `$QUORATE_DATA`. \
             Requires `restore_wal_command`.",
        ),
        option(
            "restore_wal_command",
            Type::String,
            Unset,
            "Command that copies the archived WAL file `%f` to `%p`. Requires \
             `restore_files_command`.",
        )
        .formerly("restore_log_command"),
        option(
            "repository",
            Type::Sections,
            Unset,
            "The `[[backup.repository]]` sections. Required unless only another backup tool is \
             used.",
        )
        .formerly("site"),
    ],
};

pub(super) const REPOSITORY: SectionInfo = SectionInfo {
    file: FileKind::Node,
    path: "backup.repository",
    title: "[[backup.repository]]",
    summary: "One section for each backup repository: Amazon S3 or a compatible store, Google \
              Cloud Storage, Azure Blob Storage, or a directory.",
    options: &[
        option(
            "address",
            Type::String,
            Required,
            "`s3://BUCKET/PATH`, `gs://BUCKET/PATH`, `az://CONTAINER/PATH`, or the absolute \
             path of an existing directory.",
        ),
        option(
            "endpoint",
            Type::String,
            Derived("the cloud provider's"),
            "`https://HOST:PORT` of another object store.",
        ),
        option("region", Type::String, Derived("`\"us-east-1\"`"), "S3: the region of the bucket."),
        option(
            "virtual_hosted",
            Type::Boolean,
            Value("false"),
            "S3: send requests to `BUCKET.HOST` instead of `HOST/BUCKET`.",
        ),
        option(
            "account",
            Type::String,
            Unset,
            "S3: the access key ID. Azure: the storage account.",
        ),
        option(
            "secret_file",
            Type::Path,
            Unset,
            "S3: a file with the secret access key, or in the format of `~/.aws/credentials`. \
             Google: a service account key, as JSON. Azure: an access key or a SAS.",
        ),
        option(
            "profile",
            Type::String,
            Derived("`\"default\"`, else the first"),
            "S3: the profile to use from `secret_file`.",
        ),
        option(
            "credentials",
            Type::String,
            Unset,
            "Temporary credentials instead of `secret_file`: `\"instance\"`, for S3 also \
             `\"web_identity\"` or `\"container\"`, and for Azure `\"workload_identity\"`.",
        ),
        option(
            "credentials_endpoint",
            Type::String,
            Derived("depends on `credentials`"),
            "S3 and Azure: the URL that issues temporary credentials.",
        ),
        option(
            "role_arn",
            Type::String,
            Derived("`$AWS_ROLE_ARN`"),
            "S3: the role that a web identity assumes.",
        ),
        option(
            "client_id",
            Type::String,
            Derived("`$AZURE_CLIENT_ID` for a workload identity"),
            "Azure: the client ID of a workload identity or a user-assigned managed identity.",
        ),
        option(
            "tenant_id",
            Type::String,
            Derived("`$AZURE_TENANT_ID`"),
            "Azure: the tenant of a workload identity.",
        ),
        option(
            "token_file",
            Type::Path,
            Derived("from the environment"),
            "S3 and Azure: a file with the identity token, or with the authorization token of a \
             container endpoint.",
        ),
        option(
            "server_side_encryption",
            Type::String,
            Derived("the bucket's"),
            "S3: `\"AES256\"` (SSE-S3), `\"aws:kms\"` (SSE-KMS) or `\"aws:kms:dsse\"`.",
        ),
        option(
            "kms_key_id",
            Type::String,
            Derived("the store's default key"),
            "S3: the ID, alias or ARN of the KMS key. Implies `\"aws:kms\"`.",
        ),
        option(
            "storage_class",
            Type::String,
            Derived("the bucket's"),
            "Storage class of new objects (Azure: access tier). Classes without immediate \
             access are rejected.",
        ),
        option(
            "append_only",
            Type::Boolean,
            Value("false"),
            "Never delete objects from this repository.",
        ),
        option(
            "proxy",
            Type::String,
            Unset,
            "HTTP proxy for requests to the object store: `http://HOST:PORT`.",
        ),
        option(
            "proxy_secret_file",
            Type::Path,
            Unset,
            "File with `USER:PASSWORD` for the HTTP proxy.",
        ),
        option(
            "ca_file",
            Type::Path,
            Unset,
            "PEM file with CA certificates to trust in addition to the system's.",
        )
        .formerly("authority_file"),
        option(
            "plain_http",
            Type::Boolean,
            Value("false"),
            "Allow `http://` to other hosts. Backups stay encrypted, but object names, sizes \
             and session tokens are visible on the network.",
        ),
    ],
};

pub(super) const STANDALONE: SectionInfo = SectionInfo {
    file: FileKind::Backup,
    path: "",
    title: "Standalone backup file",
    summary: "The file for a [restore](restore.md) on a host without a node has this \
              top-level option and the `[backup]` sections, and no `[node]`.",
    options: &[option(
        "secret_file",
        Type::Path,
        Unset,
        "File with the control plane's shared secret, which decrypts the backups. Without \
             it, you need the encryption key.",
    )],
};
