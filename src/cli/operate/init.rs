//! `hactl init`: writes the initial configuration files for all nodes of a control plane.
//!
//! Each generated file is validated with the parser in `config`, so that a node never rejects it.

mod backup;
mod patroni;
pub(super) mod proxy;
mod setup;
mod sizing;
mod zones;

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::io;
use std::io::{IsTerminal, Write as _};
use std::path::{Path, PathBuf};

use clap::Args;
use clap::builder::ArgPredicate;
use quorate_config::{Address, Config, HTTP_PORT, NewClusterOptions};
use quorate_domain::spec::hba_order::{DEFAULT_NETWORK, client_rule};
use quorate_host::fs;
use quorate_postgres::auth::credentials::Password;
use quorate_types::NodeName;

use super::initdb_args::InitdbArgs;
use crate::confirm;
use crate::cutover::patroni_api::CREDENTIALS_FILE;
use crate::failure::Failure;
use crate::render::output;

/// Number of random bytes in the shared secret of a new control plane, which gives 64 hexadecimal
/// digits.
const SECRET_BYTES: usize = 32;

const OPEN_API_WARNING: &str = "Warning: the API of this control plane will be open: anyone who can \
    reach a node has full access until you run `hactl access close`.\n\
    Hint: add --closed to require an API token from the first start, or --open to silence this \
    warning.";

const PASSWORD_HINT: &str = "give it with --superuser-password-file; if it has none, first set one \
    with \\password in psql, and admit postgres from the nodes by scram-sha-256 in Patroni's pg_hba";

/// Arguments of `hactl init`.
#[derive(Debug, Clone, Args)]
pub(crate) struct InitArgs {
    /// A node that runs PostgreSQL, such as n1=10.0.0.1. Repeat it for each node; without any you
    /// are prompted
    #[arg(long = "node", value_name = "NAME=HOST")]
    nodes: Vec<String>,
    /// A witness node, which votes but runs no PostgreSQL. Add one if you have two database nodes
    #[arg(long = "witness", value_name = "NAME=HOST")]
    witnesses: Vec<String>,
    /// Name of the control plane
    #[arg(long, default_value = "prod", value_name = "NAME")]
    control_plane: String,
    /// Name of the first cluster. --from-patroni uses Patroni's scope unless you give one
    #[arg(long = "name", default_value = "main", value_name = "CLUSTER")]
    #[arg(default_value_if("from_patroni", ArgPredicate::IsPresent, ""))]
    cluster_name: String,
    /// Port for traffic between the nodes
    #[arg(long, default_value_t = 7400, value_name = "PORT")]
    port: u16,
    /// Port of PostgreSQL. Hosts that are taken from Patroni keep theirs
    #[arg(long, default_value_t = 5432, value_name = "PORT")]
    postgres_port: u16,
    /// PostgreSQL data directory on the nodes. Default: /var/lib/quorate/CLUSTER
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Client network to allow, as in pg_hba.conf. May be given more than once
    #[arg(long = "clients", default_value = DEFAULT_NETWORK, value_name = "NETWORK")]
    clients: Vec<String>,
    /// Prepare the nodes to adopt the existing servers in --data-dir, with their access rules
    #[arg(long, requires = "data_dir", conflicts_with = "clients")]
    adopt: bool,
    /// Prepare new nodes to copy a running server with `hactl cluster follow`
    #[arg(long, conflicts_with_all = ["adopt", "clients", "from_patroni"])]
    #[arg(requires = "superuser_password_file")]
    follow: bool,
    /// File with the password of the superuser postgres, which is copied to the nodes
    #[arg(long, value_name = "FILE")]
    superuser_password_file: Option<PathBuf>,
    #[arg(skip)]
    superuser_password: Option<Password>,
    #[command(flatten)]
    patroni: patroni::PatroniArgs,
    #[arg(skip)]
    source: Option<Box<patroni::PatroniCluster>>,
    /// Require an API token from the first start, except from root on a node. This is the default
    /// when you are prompted for the nodes, and with --from-patroni
    #[arg(long, conflicts_with = "open")]
    closed: bool,
    /// Leave the API open to anyone who can reach a node, without a warning
    #[arg(long)]
    open: bool,
    #[command(flatten)]
    initdb: InitdbArgs,
    /// Output directory, which must not exist. It gets one subdirectory per node
    #[arg(long, default_value = "quorate-nodes", value_name = "DIR")]
    out: PathBuf,
    #[command(flatten)]
    setup: setup::SetupOptions,
}

impl InitArgs {
    /// Completes the command line from the cluster of `--from-patroni`.
    pub(crate) async fn read_source(mut self) -> Result<Self, Failure> {
        let password = self.superuser_password_file.as_deref().map(Password::load).transpose();
        self.superuser_password = password.map_err(|e| Failure::Usage(e.to_string()))?;
        // New nodes do not use the paths of Patroni's members.
        let unused = (!self.nodes.is_empty()).then_some(Path::new("/"));
        match self.patroni.read(self.data_dir.as_deref().or(unused)).await? {
            Some(source) => self.with_source(source),
            None => Ok(self),
        }
    }

    fn with_source(mut self, mut source: patroni::PatroniCluster) -> Result<Self, Failure> {
        if self.cluster_name.is_empty() {
            self.cluster_name.clone_from(&source.name);
        }
        let password = source.members.iter().find_map(|m| m.superuser_password.clone());
        self.superuser_password = self.superuser_password.or(password.and_then(Password::new));
        let follow = !self.nodes.is_empty();
        if self.superuser_password.is_none() {
            if follow {
                let message = "new nodes need the password of the role postgres to follow Patroni, \
                    and no --patroni-config has it";
                return Err(Failure::refused(message, PASSWORD_HINT));
            }
            source.notes.insert(format!(
                "the password of the role postgres is unknown, so `hactl cluster follow` cannot log \
                 in, and `hactl cluster adopt` changes it; {PASSWORD_HINT}"
            ));
        }
        if follow {
            source.members.clear();
        }
        self.nodes.extend(source.members.iter().map(|m| format!("{}={}", m.name, m.host)));
        let source = Some(Box::new(source));
        Ok(Self { follow, adopt: !follow, closed: !self.open, source, ..self })
    }

    fn source_member(&self, node: &InitNode) -> Option<&patroni::PatroniMember> {
        self.source.as_ref()?.members.iter().find(|member| member.name == node.name)
    }

    /// Checks whether the control plane starts closed. A command line that lists the nodes must ask
    /// for it, because existing scripts rely on an open API.
    fn is_closed(&self) -> bool {
        self.closed || (self.is_prompted() && !self.open)
    }

    /// Whether the cluster gets its data and configuration from existing servers.
    fn imports(&self) -> bool {
        self.adopt || self.follow
    }

    /// Renders the options of `[[member]]` that concern existing servers.
    fn import_options(&self) -> String {
        let password = format!("superuser_password_file = \"{}\"\n", patroni::PASSWORD_FILE);
        let lines = [
            (self.adopt, "adopt = true\n"),
            (self.follow, "standby_cluster = true\n"),
            (self.superuser_password.is_some(), password.as_str()),
        ];
        lines.iter().filter(|(is_set, _)| *is_set).map(|(_, line)| *line).collect()
    }

    fn is_prompted(&self) -> bool {
        self.nodes.is_empty() && self.witnesses.is_empty()
    }
}

/// Asks a question and returns the answer.
type Ask<'a> = &'a mut dyn FnMut(&str) -> io::Result<String>;

/// A node of the new control plane, given to `hactl init` on the command line or at the prompt.
struct InitNode {
    name: String,
    host: String,
    has_postgres: bool,
}

pub(crate) fn run(args: &InitArgs) -> Result<(), Failure> {
    args.initdb.check()?;
    if args.imports() && args.setup.sizing.size().is_some() {
        return Err(Failure::Usage(
            "--memory is for new clusters, and would override the parameters of the existing \
             servers: omit it. `hactl doctor` reports parameters that do not fit the hosts"
                .to_owned(),
        ));
    }
    let nodes = nodes(args)?;
    let args = &match args.is_prompted() {
        true => with_answers(args, &nodes, &mut confirm::read_line)?,
        false => args.clone(),
    };
    let copied = args.setup.check(&nodes)?;
    let files = nodes
        .iter()
        .enumerate()
        .map(|(at, node)| Ok((node, validated_config(args, &nodes, at)?)))
        .collect::<Result<Vec<_>, Failure>>()?;
    if args.source.as_ref().is_some_and(|it| it.commits_across_sites) {
        zones::require_cross_zone_commits(files.iter().map(|(_, text)| text.as_str()))?;
    }
    if args.out.exists() {
        return Err(Failure::refused(
            format!("--out: {} already exists", args.out.display()),
            "choose another directory, or remove this one if its secret is not in use",
        ));
    }
    let secret = new_secret()?;
    let client = client_file(args, &nodes);
    fs::DirBuilder::new().mode(0o700).create(&args.out)?;
    for (node, config) in &files {
        let dir = args.out.join(&node.name);
        fs::DirBuilder::new().mode(0o700).create(&dir)?;
        write(&dir.join("hanode.toml"), config, 0o644)?;
        write(&dir.join("hactl.toml"), &client, 0o644)?;
        write(&dir.join("secret"), &secret, 0o600)?;
        if let Some(password) = args.superuser_password.as_ref().filter(|_| node.has_postgres) {
            write(&dir.join(patroni::PASSWORD_FILE), &format!("{}\n", password.reveal()), 0o600)?;
        }
        if let Some(source) = args.source.as_ref().filter(|_| node.has_postgres) {
            let json = serde_json::to_string(&source.api_credentials).map_err(io::Error::other)?;
            write(&dir.join(CREDENTIALS_FILE), &json, 0o600)?;
        }
        for file in copied.iter().filter(|_| node.has_postgres) {
            write(&dir.join(file.name), &file.content, file.mode)?;
        }
    }
    if let Some(source) = &args.source {
        output::line(source.report())?;
    }
    output::line(next_steps(args, &nodes).trim_end())?;
    match args.is_closed() || args.open {
        true => Ok(()),
        false => output::note(OPEN_API_WARNING),
    }
}

/// Completes the command line with the answers about the proxy, backups, zones and sizing.
fn with_answers(args: &InitArgs, nodes: &[InitNode], ask: Ask<'_>) -> Result<InitArgs, Failure> {
    let with = |setup: &setup::SetupOptions| InitArgs { setup: setup.clone(), ..args.clone() };
    let check = |setup: &setup::SetupOptions| {
        setup.check(nodes)?;
        (0..nodes.len()).try_for_each(|at| validated_config(&with(setup), nodes, at).map(drop))
    };
    let mut setup = args.setup.prompt(nodes, ask, check)?;
    if !args.imports() {
        setup.sizing.prompt(ask)?;
    }
    Ok(with(&setup))
}

/// Returns the nodes of the new control plane from the command line, or else prompts for them.
fn nodes(args: &InitArgs) -> Result<Vec<InitNode>, Failure> {
    let mut nodes = Vec::new();
    for (given, has_postgres) in [(&args.nodes, true), (&args.witnesses, false)] {
        for text in given {
            nodes.push(parse_node(text, has_postgres)?);
        }
    }
    if nodes.is_empty() {
        nodes = prompt_for_nodes()?;
    }
    if !nodes.iter().any(|n| n.has_postgres) {
        return Err(Failure::Usage("--node: at least one node must run PostgreSQL".to_owned()));
    }
    let mut seen = BTreeSet::new();
    for node in &nodes {
        // A node may be named after its host.
        for what in BTreeSet::from([&node.name, &node.host]) {
            if !seen.insert(what.as_str()) {
                return Err(Failure::Usage(format!(
                    "{what} is given twice: each node needs its own name and host"
                )));
            }
        }
    }
    Ok(nodes)
}

fn parse_node(text: &str, has_postgres: bool) -> Result<InitNode, Failure> {
    let usage = |reason: String| {
        Failure::Usage(format!(
            "invalid node {text:?}: {reason}; expected NAME=HOST, such as n1=10.0.0.1"
        ))
    };
    let (name, host) = text.split_once('=').ok_or_else(|| usage("missing \"=\"".to_owned()))?;
    let (name, host) = (name.trim(), host.trim());
    NodeName::new(name).map_err(|e| usage(e.to_string()))?;
    host_port(host, 1).parse::<Address>().map_err(|e| usage(e.to_string()))?;
    Ok(InitNode { name: name.to_owned(), host: host.to_owned(), has_postgres })
}

fn prompt_for_nodes() -> Result<Vec<InitNode>, Failure> {
    if !(io::stdin().is_terminal() && io::stderr().is_terminal()) {
        return Err(Failure::Usage(
            "no nodes given: list them, such as --node n1=10.0.0.1 --node n2=10.0.0.2 --node \
             n3=10.0.0.3"
                .to_owned(),
        ));
    }
    let mut nodes = Vec::new();
    loop {
        let number = nodes.len() + 1;
        let question = format!("Address of node n{number} (empty to finish): ");
        let host = confirm::read_line(&question)?;
        if host.is_empty() {
            break;
        }
        match parse_node(&format!("n{number}={host}"), true) {
            Ok(node) => nodes.push(node),
            Err(Failure::Usage(reason)) => writeln!(io::stderr(), "{reason}")?,
            Err(other) => return Err(other),
        }
    }
    if nodes.len() == 2 {
        let question = "Automatic failover needs three nodes. Address of a witness, which only votes (empty \
             for none): ";
        let host = confirm::read_line(question)?;
        if !host.is_empty() {
            nodes.push(parse_node(&format!("n3={host}"), false)?);
        }
    }
    Ok(nodes)
}

/// Renders the configuration of one node and checks that `hanode` accepts it.
fn validated_config(args: &InitArgs, nodes: &[InitNode], this: usize) -> Result<String, Failure> {
    let text = config_file(args, nodes, this);
    parse_config(&text)?;
    Ok(text)
}

fn parse_config(text: &str) -> Result<Config, Failure> {
    Config::parse(text, Path::new("/etc/quorate/hanode.toml"))
        .map_err(|error| Failure::Usage(error.to_string()))
}

fn quoted(text: &str) -> String {
    toml::Value::String(text.to_owned()).to_string()
}

fn config_file(args: &InitArgs, nodes: &[InitNode], this: usize) -> String {
    let Some(local) = nodes.get(this) else { return String::new() };
    let roles = match (local.has_postgres, args.setup.proxy) {
        (true, true) => r#"["controller", "agent", "proxy"]"#,
        (true, false) => r#"["controller", "agent"]"#,
        (false, _) => r#"["controller"]"#,
    };
    let zone = args.setup.zone_line(nodes, local);
    let access = match args.is_closed() {
        true => {
            "# The API requires a token from the first start. Root on a node needs none.\n\
             initial_access = \"closed\"\n"
        }
        false => "",
    };
    let mut out = format!(
        "# Configuration of node {}, written by `hactl init`.\n\
         # All options are described in docs/reference/options.md.\n\n\
         # The name and the shared secret must be the same on all nodes.\n\
         control_plane = {}\n\
         secret_file = \"/etc/quorate/secret\"\n{access}{zone}\n\
         [node]\n\
         name = {}\n\
         # A controller votes in Raft. An agent runs PostgreSQL.\n\
         roles = {roles}\n\
         listen = \"0.0.0.0:{}\"\n\
         # The address at which the other nodes and hactl reach this node.\n\
         advertise = {}\n\
         data_dir = \"/var/lib/quorate\"\n\
         run_dir = \"/run/quorate\"\n\n\
         [raft]\n\
         # The id of this node in the [[controller]] sections.\n\
         node_id = {}\n",
        local.name,
        quoted(&args.control_plane),
        quoted(&local.name),
        args.port,
        quoted(&host_port(&local.host, args.port)),
        this + 1,
    );
    for (index, node) in nodes.iter().enumerate() {
        let _ = write!(
            out,
            "\n[[controller]]\nid = {}\nname = {}\naddress = {}\n",
            index + 1,
            quoted(&node.name),
            quoted(&host_port(&node.host, args.port)),
        );
    }
    if local.has_postgres {
        out += &database_sections(args, nodes, local);
    }
    out
}

/// Renders the sections that only a node with PostgreSQL has.
fn database_sections(args: &InitArgs, nodes: &[InitNode], local: &InitNode) -> String {
    let list = |items: Vec<String>| format!("[{}]", items.join(", "));
    let databases = nodes.iter().filter(|n| n.has_postgres);
    // The parser enables failsafe by the same rule.
    let NewClusterOptions { early_failover, failsafe: _ } =
        NewClusterOptions::for_members(databases.clone().count());
    let members = list(databases.map(|n| quoted(&n.name)).collect());
    let networks = args.setup.networks(&args.clients, nodes);
    let rules = networks.iter().map(|c| quoted(&client_rule(c)));
    let mut cluster_options = match args.imports() {
        true => "# `hactl cluster follow` or `adopt` imports the parameters and access rules.\n"
            .to_owned(),
        false => format!(
            "# Client authentication rules, as in pg_hba.conf.\nhba = {}\n",
            list(rules.collect())
        ),
    };
    cluster_options.extend(args.source.iter().map(|source| option_lines(&source.options)));
    let source = args.source_member(local);
    let listen = quoted(source.and_then(|m| m.listen_addresses.as_deref()).unwrap_or("*"));
    let socket_dirs = match source.filter(|m| !m.socket_dirs.is_empty()) {
        Some(member) => list(member.socket_dirs.iter().map(|dir| quoted(dir)).collect()),
        None => list(vec![quoted("/run/postgresql")]),
    };
    let data_dir = source.map(|m| PathBuf::from(&m.data_dir)).or(args.data_dir.clone());
    let data_dir =
        data_dir.unwrap_or_else(|| Path::new("/var/lib/quorate").join(&args.cluster_name));
    let cluster = quoted(&args.cluster_name);
    let initdb = args.initdb.section();
    let parameters = args.setup.sizing.section(args.initdb.options().wal_segment_bytes);
    let mut out = format!(
        "\n# The initial cluster configuration. Once the cluster exists, change it with `hactl config`.\n\
         [[cluster]]\n\
         name = {cluster}\n\
         bootstrap_members = {members}\n\
         # Fail over after about 1 s instead of 3 s when the primary's node is lost. Until its lease\n\
         # expires, the old primary may serve stale reads and grant locks that the new one also grants.\n\
         # Set this to false if applications use advisory locks for leader election.\n\
         early_failover = {early_failover}\n\
         {cluster_options}\n\
         {parameters}{initdb}# The PostgreSQL instance on this node.\n\
         [[member]]\n\
         cluster = {cluster}\n\
         name = {}\n\
         address = {}\n\
         listen_addresses = {listen}\n\
         data_dir = {}\n\
         # Let `sudo -u postgres psql` and pg_isready work, and link the server log into /var/log.\n\
         extra_socket_dirs = {socket_dirs}\n\
         superuser_peer_auth = true\n\
         log_link_dirs = [\"/var/log/postgresql\", \"/var/log/quorate\"]\n",
        quoted(&local.name),
        quoted(&host_port(&local.host, source.map_or(args.postgres_port, |m| m.port))),
        quoted(&data_dir.to_string_lossy()),
    );
    out.push_str(&args.import_options());
    out.extend(source.map(|member| option_lines(&member.options)));
    if let Some(port) = source.and_then(|m| m.http_port).filter(|port| *port != HTTP_PORT) {
        let _ = write!(out, "\n[http]\nlisten = \"0.0.0.0:{port}\"\n");
    }
    out + &args.setup.sections(&args.cluster_name, nodes)
}

fn option_lines(options: &toml::Table) -> String {
    options.iter().map(|(key, value)| format!("{key} = {value}\n")).collect()
}

fn client_file(args: &InitArgs, nodes: &[InitNode]) -> String {
    let quoted = |n: &InitNode| toml::Value::String(host_port(&n.host, args.port)).to_string();
    let endpoints: Vec<String> = nodes.iter().map(quoted).collect();
    format!(
        "# Nodes that hactl connects to. One reachable node is enough.\nendpoints = [{}]\n",
        endpoints.join(", ")
    )
}

/// Formats `host:port`, with an IPv6 address in brackets.
pub(crate) fn host_port(host: &str, port: u16) -> String {
    match host.parse::<std::net::Ipv6Addr>() {
        Ok(_) => format!("[{host}]:{port}"),
        Err(_) => format!("{host}:{port}"),
    }
}

fn new_secret() -> Result<String, Failure> {
    let mut bytes = [0; SECRET_BYTES];
    getrandom::fill(&mut bytes)
        .map_err(|e| Failure::refused(format!("could not generate a random secret: {e}"), ""))?;
    let mut text = quorate_types::hex::encode(bytes);
    text.push('\n');
    Ok(text)
}

fn write(path: &Path, text: &str, mode: u32) -> io::Result<()> {
    let mut file = fs::OpenOptions::new().write(true).create_new(true).mode(mode).open(path)?;
    file.write_all(text.as_bytes())
}

fn next_steps(args: &InitArgs, nodes: &[InitNode]) -> String {
    let out = args.out.display();
    let mut text = format!(
        "Wrote one directory per node to {out}/. It contains the shared secret: delete it once \
         all nodes are running.\n\nCopy the files to each node:\n"
    );
    for node in nodes {
        let host = match node.host.contains(':') {
            true => format!("[{}]", node.host),
            false => node.host.clone(),
        };
        let _ = writeln!(text, "  scp {out}/{}/* root@{host}:/etc/quorate/", node.name);
    }
    text.push_str(
        "\nThen, on every node:\n  hanode check --config /etc/quorate/hanode.toml\n  \
         systemctl enable --now quorate quorate-members\n\nAnd on any of them:\n  hactl status\n",
    );
    if args.source.is_some() {
        text.push_str("  hactl cluster follow --from-patroni URL --dry-run\n");
    } else if args.follow {
        text.push_str("  hactl cluster follow --from HOST:PORT --dry-run\n");
    } else if args.adopt {
        text.push_str("  hactl cluster adopt --dry-run\n");
    }
    text.push_str(match args.is_closed() {
        true => {
            "\nThe API is closed. To use hactl from another host, or the web UI, create an API \
             token as root on a node:\n  hactl access add NAME --role admin\n"
        }
        false => "  hactl access close\n",
    });
    text.push_str(&args.setup.next_steps(nodes));
    if !args.imports() && args.setup.sizing.size().is_none() {
        text.push_str("\nWithout --memory, PostgreSQL runs with 128MB of shared_buffers.\n");
    }
    if nodes.len() == 2 {
        text.push_str(
            "\nWarning: with two nodes, losing either one loses the quorum, so no failover is \
             possible. Add a third with --witness.\n",
        );
    }
    text
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    pub(super) struct TestCommand {
        #[command(flatten)]
        pub(super) args: InitArgs,
    }

    fn args(rest: &[&str]) -> InitArgs {
        TestCommand::parse_from(["init"].iter().chain(rest)).args
    }

    #[test]
    fn every_node_gets_valid_configuration() {
        let args = args(&[
            "--node=n1=10.0.0.1",
            "--node=n2=db2.example.org",
            "--witness=w=fd00::3",
            "--clients=10.0.0.0/8",
        ]);
        let nodes = nodes(&args).unwrap();
        let configs: Vec<Config> = (0..nodes.len())
            .map(|i| {
                let text = validated_config(&args, &nodes, i).unwrap();
                Config::parse(&text, Path::new("/etc/quorate/hanode.toml")).unwrap()
            })
            .collect();
        assert!(configs.iter().all(|c| c.controllers == configs[0].controllers));
        assert_eq!(configs[0].controllers[2].address.to_string(), "[fd00::3]:7400");
        assert_eq!(configs[0].clusters, configs[1].clusters);
        let cluster = configs[0].clusters.values().next().unwrap();
        assert_eq!(cluster.bootstrap_members.len(), 2);
        assert!(cluster.early_takeover);
        assert_eq!(cluster.hba, ["host all all 10.0.0.0/8 scram-sha-256"]);
        assert_eq!(configs[1].members[0].address.to_string(), "db2.example.org:5432");
        assert!(configs[2].members.is_empty() && configs[2].clusters.is_empty());
        let ids: BTreeSet<_> = configs.iter().map(|c| c.raft.node_id).collect();
        assert_eq!(ids.len(), 3);
    }

    #[test]
    fn only_the_flag_and_the_prompts_close_the_api() {
        const NODE: &str = "--node=n1=10.0.0.1";
        let nodes = nodes(&args(&[NODE, "--witness=w=10.0.0.2"])).unwrap();
        for (given, closed) in [
            (&[NODE][..], false),
            (&[NODE, "--open"], false),
            (&[NODE, "--closed"], true),
            (&[], true),
            (&["--open"], false),
        ] {
            for node in 0..nodes.len() {
                let text = validated_config(&args(given), &nodes, node).unwrap();
                let config = Config::parse(&text, Path::new("/etc/quorate/hanode.toml")).unwrap();
                assert_eq!(config.starts_closed, closed, "{given:?}");
            }
        }
        assert!(TestCommand::try_parse_from(["init", "--open", "--closed"]).is_err());
    }

    #[test]
    fn initdb_flags_are_checked_before_anything_is_written() {
        let dir = tempfile::tempdir().unwrap();
        let out = dir.path().join("nodes");
        let init = |flags: &str| {
            let line = format!("--node=n1=10.0.0.1 --out={} {flags}", out.display());
            run(&args(&line.split(' ').collect::<Vec<_>>()))
        };
        for (flags, expected) in [
            ("--encoding=LATIN1", "--encoding = \"LATIN1\": does not match locale"),
            ("--wal-segsize=24", "--wal-segsize = 24MB: must be a power of two"),
            ("--locale-provider=icu", "--icu-locale: is required"),
            ("--lc-ctype=xx_XX", "--lc-ctype = \"xx_XX\": is not installed"),
        ] {
            let Err(Failure::Usage(text)) = init(flags) else { panic!("{flags} was accepted") };
            assert!(text.contains(expected) && !out.exists(), "{flags}: {text}");
        }
        init("--locale=xx_XX --no-locale-check --no-data-checksums --wal-segsize=64").unwrap();
        let text = fs::read_to_string(out.join("n1/hanode.toml")).unwrap();
        let config = Config::parse(&text, Path::new("/etc/quorate/hanode.toml")).unwrap();
        let initdb = &config.clusters.values().next().unwrap().initdb;
        assert_eq!(
            (initdb.locale.as_str(), initdb.data_checksums, initdb.wal_segment_bytes),
            ("xx_XX", false, 64 << 20)
        );
    }

    #[test]
    fn invalid_nodes_are_rejected_with_reason() {
        for (given, expected) in [
            (&["--node=10.0.0.1"][..], "NAME=HOST"),
            (&["--node=n1="], "NAME=HOST"),
            (&["--node=n 1=10.0.0.1"], "NAME=HOST"),
            (&["--node=n1=10.0.0.1", "--node=n1=10.0.0.2"], "n1 is given twice"),
            (&["--node=n1=10.0.0.1", "--witness=n2=10.0.0.1"], "10.0.0.1 is given twice"),
            (&["--witness=n1=10.0.0.1"], "at least one node"),
        ] {
            match nodes(&args(given)) {
                Err(Failure::Usage(text)) => assert!(text.contains(expected), "{given:?}: {text}"),
                other => panic!("{given:?}: {:?}", other.map(|n| n.len())),
            }
        }
        let bad = args(&["--node=n1=10.0.0.1", "--name=Main Cluster"]);
        let nodes = nodes(&bad).unwrap();
        assert!(matches!(validated_config(&bad, &nodes, 0), Err(Failure::Usage(_))));
    }

    #[test]
    fn files_are_written_once_and_the_secret_is_private() {
        use std::os::unix::fs::MetadataExt;
        let dir = tempfile::tempdir().unwrap();
        let out = dir.path().join("nodes");
        let out_flag = format!("--out={}", out.display());
        let args = args(&["--node=n1=10.0.0.1", "--node=n2=10.0.0.2", &out_flag]);
        run(&args).unwrap();
        let secret = fs::read_to_string(out.join("n1/secret")).unwrap();
        assert_eq!(secret, fs::read_to_string(out.join("n2/secret")).unwrap());
        assert!(quorate_config::Secret::new(&secret).is_some());
        assert_eq!(fs::metadata(out.join("n1/secret")).unwrap().mode() & 0o777, 0o600);
        assert!(run(&args).is_err(), "a secret that may be in use is never replaced");
    }
}
