//! `hactl dsn` and `hactl psql`: multi-host connection strings that find the primary automatically.

use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};

use clap::Args;
use quorate_config::{Address, Config, LocalAccess};
use quorate_host::atomic_file;
use quorate_host::fs;
use quorate_pb::v1;
use quorate_postgres::auth::credentials::SUPERUSER;

use crate::CommandContext;
use crate::failure::Failure;
use crate::inspect::ps::DEFAULT_CONFIG_PATH;
use crate::render::output;
use crate::target::ClusterArg;

/// Seconds that libpq waits for one host before it tries the next. By default it waits forever.
const CONNECT_TIMEOUT_S: u32 = 3;

/// TCP settings that detect a dead host within about ten seconds, for libpq 12 and later. By
/// default that takes 15 minutes, or two hours on an idle connection.
const KEEPALIVES: &str =
    "&keepalives_idle=5&keepalives_interval=2&keepalives_count=3&tcp_user_timeout=10000";

/// Options of a connection string.
#[derive(Debug, Clone, Args)]
pub(crate) struct DsnArgs {
    /// Prefer a standby; use the primary if none responds
    #[arg(long)]
    read_only: bool,
    /// Database user. Default: as in libpq; `hactl psql` on a node uses postgres if you have no
    /// password configured
    #[arg(short = 'U', long)]
    user: Option<String>,
    /// Database name
    #[arg(short, long, default_value = "postgres")]
    dbname: String,
    /// Omit the keepalive parameters, for drivers that do not support them
    #[arg(long)]
    no_keepalives: bool,
    /// Write the control plane's CA certificate to FILE, and verify the servers against it
    /// (sslmode=verify-full)
    #[arg(long, value_name = "FILE")]
    root_cert: Option<PathBuf>,
}

/// Arguments of `hactl dsn`.
#[derive(Debug, Args)]
pub(crate) struct DsnCommandArgs {
    #[command(flatten)]
    pub(crate) target: ClusterArg,
    #[command(flatten)]
    pub(crate) dsn: DsnArgs,
}

/// Arguments of `hactl psql`.
#[derive(Debug, Args)]
pub(crate) struct PsqlArgs {
    #[command(flatten)]
    pub(crate) target: ClusterArg,
    #[command(flatten)]
    dsn: DsnArgs,
    /// This node's hanode.toml. On a node with a member, root and postgres connect without a
    /// password
    #[arg(long, value_name = "FILE", default_value = DEFAULT_CONFIG_PATH)]
    config: PathBuf,
    /// Arguments for psql
    #[arg(last = true, value_name = "ARGS")]
    args: Vec<String>,
}

#[derive(serde::Serialize)]
struct DsnOutput<'a> {
    cluster: &'a str,
    dsn: &'a str,
    hosts: &'a [v1::Host],
}

pub(crate) async fn dsn(mut context: CommandContext, args: &DsnArgs) -> Result<(), Failure> {
    let connection = get_connection(&mut context, args).await?;
    let dsn = uri(&connection.hosts, args);
    let result = DsnOutput { cluster: &connection.cluster, dsn: &dsn, hosts: &connection.hosts };
    output::value(context.format, &result, || dsn.clone())
}

pub(crate) async fn psql(mut context: CommandContext, args: &PsqlArgs) -> Result<(), Failure> {
    let mut connection = match get_connection(&mut context, &args.dsn).await {
        // PostgreSQL's OS user has no API token. Only the API has the CA certificate.
        Err(failure) if args.dsn.root_cert.is_none() => {
            saved_connection(&args.config, context.cluster.as_deref()).ok_or(failure)?
        }
        connection => connection?,
    };
    let mut command = std::process::Command::new("psql");
    let mut dsn_args = args.dsn.clone();
    let is_superuser = dsn_args.user.as_deref().is_none_or(|user| user == SUPERUSER);
    if is_superuser
        && let Some(login) = local_login(&args.config, &connection.cluster)
        && !has_password(login.is_for_postgres)
    {
        command.env("PGPASSFILE", login.passfile);
        dsn_args.user = Some(SUPERUSER.to_owned());
        connection.hosts.insert(0, login.socket);
    }
    let dsn = uri(&connection.hosts, &dsn_args);
    // Replace this process, so that psql gets the signals and the terminal. `exec` returns only on
    // failure.
    let error = command.arg(&dsn).args(&args.args).exec();
    Err(Failure::refused(
        format!("could not run psql: {error}"),
        "install the PostgreSQL client programs, or use the output of `hactl dsn` with another \
         client",
    ))
}

/// Checks whether the user has configured a password in one of the ways that psql supports. The
/// `~/.pgpass` of PostgreSQL's OS user does not count, because it is usually for other servers.
fn has_password(is_postgres: bool) -> bool {
    let file = std::env::var_os("HOME").map(|home| Path::new(&home).join(".pgpass"));
    ["PGPASSWORD", "PGPASSFILE", "PGSERVICE"].iter().any(|name| std::env::var_os(name).is_some())
        || file.is_some_and(|file| !is_postgres && file.exists())
}

/// Password file and socket with which the superuser logs in on a node.
struct LocalLogin {
    passfile: PathBuf,
    /// Whether the password file is that of PostgreSQL's OS user.
    is_for_postgres: bool,
    /// PostgreSQL's Unix socket directory, where the operator's hba rules cannot lock the superuser
    /// out.
    socket: v1::Host,
}

/// Returns the superuser login for this node's member if the caller can read its password file, so
/// that hanode's OS user needs no other password for `hactl psql`.
fn local_login(config: &Path, cluster: &str) -> Option<LocalLogin> {
    let config = Config::load(config).ok()?;
    let local = config.members.iter().filter(|member| member.cluster.as_str() == cluster);
    let mut found = local.flat_map(|member| {
        let for_postgres = config.member_run_dir(member).join(LocalAccess::PASSFILE);
        let passfiles = [(config.superuser_passfile(member), false), (for_postgres, true)];
        passfiles.map(|(passfile, is_for_postgres)| LocalLogin {
            passfile,
            is_for_postgres,
            socket: v1::Host {
                host: member.socket_dir.to_string_lossy().into_owned(),
                port: member.address.port().into(),
                ..Default::default()
            },
        })
    });
    found.find(|local| fs::open_own(&local.passfile).is_ok())
}

/// Returns the members' addresses as the agent has saved them for PostgreSQL's OS user, if the
/// caller is that user and the cluster is unambiguous.
fn saved_connection(config: &Path, cluster: Option<&str>) -> Option<v1::GetConnectionResponse> {
    let config = Config::load(config).ok()?;
    let mut local = config.members.iter().filter(|member| {
        member.local_access.superuser_peer_auth
            && cluster.is_none_or(|c| member.cluster.as_str() == c)
    });
    let (Some(member), None) = (local.next(), local.next()) else { return None };
    let dir = config.member_run_dir(member);
    // Root must not take addresses from a less privileged user.
    if fs::metadata(&dir).ok()?.uid() != nix::unistd::geteuid().as_raw() {
        return None;
    }
    let saved = fs::read_own_to_string(dir.join(LocalAccess::MEMBERS_FILE)).ok()?;
    let hosts =
        saved.lines().filter_map(|line| line.parse::<Address>().ok()).map(|address| v1::Host {
            host: address.host().to_owned(),
            port: address.port().into(),
            ..Default::default()
        });
    let cluster = member.cluster.to_string();
    Some(v1::GetConnectionResponse { cluster, hosts: hosts.collect(), ..Default::default() })
}

/// Fetches the members' addresses. Also writes the CA certificate if `--root-cert` was given.
async fn get_connection(
    context: &mut CommandContext,
    args: &DsnArgs,
) -> Result<v1::GetConnectionResponse, Failure> {
    let request = v1::GetConnectionRequest { cluster: context.cluster().await? };
    let response = context
        .client
        .read(|mut c| {
            let request = request.clone();
            async move { c.get_connection(request).await }
        })
        .await?;
    if response.hosts.is_empty() {
        let message = format!("cluster {} has no members yet", response.cluster);
        return Err(Failure::refused(message, "see `hactl explain`"));
    }
    if let Some(file) = &args.root_cert {
        atomic_file::write(file, &response.authority, 0o644)?;
    }
    Ok(response)
}

/// Builds a multi-host connection URI (PostgreSQL manual, section 34.1.1.2). It contains no
/// password: libpq takes that from PGPASSWORD or ~/.pgpass.
fn uri(hosts: &[v1::Host], args: &DsnArgs) -> String {
    let hosts: Vec<String> = hosts
        .iter()
        .map(|h| match h.host.contains(':') {
            true => format!("[{}]:{}", h.host, h.port),
            false => format!("{}:{}", percent_encode(&h.host), h.port),
        })
        .collect();
    let user = args.user.as_ref().map(|u| format!("{}@", percent_encode(u))).unwrap_or_default();
    let session = if args.read_only { "prefer-standby" } else { "read-write" };
    let keepalives = if args.no_keepalives { "" } else { KEEPALIVES };
    let verified = args.root_cert.as_ref().map(|file| {
        let file = std::path::absolute(file).unwrap_or_else(|_| file.clone());
        format!("&sslmode=verify-full&sslrootcert={}", percent_encode(&file.to_string_lossy()))
    });
    let verified = verified.unwrap_or_default();
    format!(
        "postgresql://{user}{}/{}?target_session_attrs={session}&connect_timeout={CONNECT_TIMEOUT_S}\
         {keepalives}{verified}",
        hosts.join(","),
        percent_encode(&args.dbname)
    )
}

/// Percent-encodes all but the unreserved characters of a URI (RFC 3986, section 2.3).
fn percent_encode(text: &str) -> String {
    let plain = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'.' | b'_' | b'~');
    let mut out = String::new();
    for b in text.bytes() {
        if plain(b) { out.push(char::from(b)) } else { out.push_str(&format!("%{b:02X}")) }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uris_are_escaped_and_in_order() {
        let host = |host: &str, port| v1::Host { host: host.into(), port, ..Default::default() };
        let hosts = [host("10.0.0.2", 5432), host("fe80::1", 5433), host("db-1.example", 5432)];
        let args = |read_only, user: Option<&str>, dbname: &str| DsnArgs {
            read_only,
            user: user.map(str::to_owned),
            dbname: dbname.to_owned(),
            no_keepalives: true,
            root_cert: None,
        };
        assert_eq!(
            uri(&hosts, &args(false, None, "postgres")),
            "postgresql://10.0.0.2:5432,[fe80::1]:5433,db-1.example:5432/postgres\
             ?target_session_attrs=read-write&connect_timeout=3"
        );
        assert_eq!(
            uri(&hosts[..1], &args(true, Some("a@b"), "x/y?z")),
            "postgresql://a%40b@10.0.0.2:5432/x%2Fy%3Fz\
             ?target_session_attrs=prefer-standby&connect_timeout=3"
        );
        let socket = [host("/run/q/main.a/socket", 5432)];
        assert!(
            uri(&socket, &args(false, Some("postgres"), "postgres"))
                .starts_with("postgresql://postgres@%2Frun%2Fq%2Fmain.a%2Fsocket:5432/postgres?")
        );
        let verifying =
            DsnArgs { root_cert: Some("/etc/q&a.crt".into()), ..args(false, None, "postgres") };
        assert!(
            uri(&hosts, &verifying)
                .ends_with("&sslmode=verify-full&sslrootcert=%2Fetc%2Fq%26a.crt")
        );
        let with_keepalives = DsnArgs { no_keepalives: false, ..args(false, None, "postgres") };
        assert!(uri(&hosts, &with_keepalives).ends_with(
            "&connect_timeout=3&keepalives_idle=5&keepalives_interval=2&keepalives_count=3\
             &tcp_user_timeout=10000"
        ));
    }
}
