//! The settings that `hactl node add` takes from an existing node for the new one.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use clap::Args;
use quorate_config::template::{self, NewNode, NodeTemplate};
use quorate_config::{
    Config, JoinFile, JoinOptions, JoinedFile, JoiningNode, KnownController, Role,
};
use quorate_host::fs;
use quorate_pb::v1;
use quorate_types::{MemberName, ZoneName};

use crate::CommandContext;
use crate::failure::Failure;
use crate::inspect::ps::DEFAULT_CONFIG_PATH;
use crate::operate::init::proxy;

/// The options of `hactl node add` for the new node's configuration file.
#[derive(Debug, Default, Args)]
#[command(next_help_heading = "Settings of the new node")]
pub(super) struct SettingsArgs {
    /// Zone of the node. Required if the other nodes have zones
    #[arg(long, value_name = "ZONE")]
    zone: Option<ZoneName>,
    /// Copy the settings of this node. Default: the node on which you run the command, or else
    /// one that has a member
    #[arg(long, value_name = "NODE")]
    like: Option<String>,
    /// Copy the settings from this hanode.toml
    #[arg(long, value_name = "FILE", conflicts_with = "like")]
    like_file: Option<PathBuf>,
    /// Name of its member. Default: the name of the node
    #[arg(long, value_name = "NAME")]
    member: Option<MemberName>,
    /// Port of its PostgreSQL. Default: as on the copied node
    #[arg(long, value_name = "PORT")]
    postgres_port: Option<u16>,
    /// Its PostgreSQL data directory. Default: as on the copied node
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Copy no settings, for a host whose hanode is an earlier release
    #[arg(long, conflicts_with_all = ["zone", "like", "like_file", "member", "postgres_port", "data_dir"])]
    no_settings: bool,
}

/// The part of a join file that configures the new node.
#[derive(Debug, Default)]
pub(super) struct NodeSettings {
    pub(super) settings: toml::Table,
    pub(super) files: BTreeMap<String, JoinedFile>,
    /// The clusters in which the node has a member or for which it runs the proxy.
    pub(super) clusters: Vec<String>,
    /// Warnings and remaining steps for the operator.
    pub(super) notes: Vec<String>,
}

struct Source {
    template: NodeTemplate,
    /// Whether the files that the template names are on this host.
    is_local: bool,
}

impl SettingsArgs {
    fn has_member_options(&self) -> bool {
        self.member.is_some() || self.postgres_port.is_some() || self.data_dir.is_some()
    }

    /// Derives and validates the new node's settings. Changes nothing.
    pub(super) async fn derive(
        &self,
        context: &mut CommandContext,
        node: &JoiningNode,
    ) -> Result<NodeSettings, Failure> {
        let has_role = |role: &str| node.roles.iter().any(|own| own == role);
        let (has_members, has_proxy) = (has_role("agent"), has_role("proxy"));
        let usage = |text: &str| Err(Failure::Usage(text.to_owned()));
        if has_proxy && !has_members && !has_role("controller") {
            return usage("--roles proxy: add agent or controller, or run a standalone proxy");
        }
        if self.has_member_options() && !has_members {
            return usage("--member, --postgres-port and --data-dir need --roles agent");
        }
        if self.data_dir.as_ref().is_some_and(|dir| dir.is_relative()) {
            return usage("--data-dir must be an absolute path on the new host");
        }
        // The control plane refuses an invalid address, and names the rule.
        let (false, Ok(address)) = (self.no_settings, node.address.parse()) else {
            return Ok(NodeSettings::default());
        };
        let new = NewNode {
            name: node.name.clone(),
            address,
            has_members,
            has_proxy,
            member: self.member.as_ref().map(ToString::to_string),
            postgres_port: self.postgres_port,
            pgdata: self.data_dir.clone(),
        };
        let source = self.find_source(context, has_members || has_proxy).await;
        self.adapt(source, &new, node)
    }

    fn adapt(
        &self,
        source: Result<Source, Failure>,
        new: &NewNode,
        node: &JoiningNode,
    ) -> Result<NodeSettings, Failure> {
        let mut common = toml::Table::new();
        let is_chosen = self.like.is_some() || self.like_file.is_some();
        if let Ok(Source { template, .. }) = &source {
            common = template.common_settings();
            let old = &template.config;
            match (&old.zone, &self.zone) {
                (Some(zone), None) if old.node.name.as_str() == new.name => {
                    common.insert("zone".to_owned(), zone.as_str().into());
                }
                (Some(zone), None) => {
                    return Err(Failure::Usage(format!(
                        "node {} is in zone {zone}, so node {} needs a zone too: add --zone ZONE",
                        old.node.name, new.name
                    )));
                }
                _ => {}
            }
        }
        common.extend(self.zone.iter().map(|zone| ("zone".to_owned(), zone.as_str().into())));
        let complete = source.and_then(|source| {
            let old = &source.template.config.node;
            if old.advertise.host() == new.address.host()
                && old.name.as_str() != new.name
                && !is_chosen
            {
                let problem =
                    format!("node {} is on the same host, and has the same ports", old.name);
                return Err(Failure::Usage(problem));
            }
            complete_settings(&source, new, node, &common)
        });
        match complete {
            // A command line of an earlier release still gets the join file that it got then.
            Err(failure) if !is_chosen && !new.has_proxy && !self.has_member_options() => {
                let reason = match failure {
                    Failure::Usage(reason) => reason,
                    _ => "no node responded".to_owned(),
                };
                let notes = vec![format!(
                    "Warning: no node's settings were copied: {reason}\nHint: delete the join \
                     file and run this command again with --like NODE, or give `hanode join` the \
                     sections with --with."
                )];
                Ok(NodeSettings { settings: common, notes, ..NodeSettings::default() })
            }
            other => other,
        }
    }

    /// Gets the configuration file of the chosen node, or of the most suitable one that responds.
    async fn find_source(
        &self,
        context: &mut CommandContext,
        needs_member: bool,
    ) -> Result<Source, Failure> {
        let parse = |text: &str, file: &Path| {
            NodeTemplate::parse(text, file).map_err(|error| Failure::Usage(error.to_string()))
        };
        if let Some(file) = &self.like_file {
            let text = fs::read_own_to_string(file)
                .map_err(|e| Failure::Usage(format!("--like-file: {}: {e}", file.display())))?;
            return Ok(Source { template: parse(&text, file)?, is_local: true });
        }
        let file = Path::new(DEFAULT_CONFIG_PATH);
        let local_text = fs::read_own_to_string(file).unwrap_or_default();
        let local = Config::parse(&local_text, file).ok().map(|c| c.node.name.to_string());
        let names = match &self.like {
            Some(name) => vec![name.clone()],
            None => {
                let mut nodes = super::nodes(context).await?.nodes;
                nodes.retain(|n| n.change.is_empty() && !(needs_member && n.members.is_empty()));
                nodes.sort_by_key(|n| (Some(&n.name) != local.as_ref(), n.version.is_empty()));
                nodes.into_iter().map(|n| n.name).collect()
            }
        };
        let mut found = Err(Failure::Usage("no node has a member yet".to_owned()));
        for node in names {
            let is_remote = Some(&node) != local.as_ref();
            let request = v1::DescribeNodeRequest { node: node.clone() };
            let call =
                |mut c: quorate_client::Connection, r| async move { c.describe_node(r).await };
            found = match context.client.ask(true, &request, call).await {
                Ok(described)
                    if is_remote
                        && quorate_config::refers_to_environment(&described.configuration) =>
                {
                    Err(Failure::Usage(format!(
                        "the configuration of {node} depends on its environment; run this command there"
                    )))
                }
                Ok(described) => parse(&described.configuration, file).map(|template| Source {
                    template,
                    is_local: described.configuration == local_text,
                }),
                Err(error) => Err(error.into()),
            };
            if found.is_ok() {
                break;
            }
        }
        found
    }
}

/// Returns all settings of the new node, if `hanode join` will accept them.
fn complete_settings(
    source: &Source,
    new: &NewNode,
    node: &JoiningNode,
    common: &toml::Table,
) -> Result<NodeSettings, Failure> {
    let old = &source.template.config;
    let mut settings = source.template.settings_for(new);
    settings.extend(common.clone());
    let mut notes = vec![format!("The new node gets the settings of node {}.", old.node.name)];
    if let (true, None, Some(member)) = (new.has_proxy, &old.proxy, old.members.first()) {
        let sections =
            proxy::sections(member.cluster.as_str(), old.controllers.len(), Default::default());
        settings.extend(sections.parse::<toml::Table>().unwrap_or_default());
    }
    if new.has_members && !new.has_proxy && old.has_role(Role::Proxy) {
        notes.push("It runs no proxy. For one, add proxy to --roles.".to_owned());
    }
    let config = validate(old, node, &settings)?;
    let mut files = BTreeMap::new();
    let mut missing = template::host_files(&settings);
    for name in template::shared_files(&settings) {
        let path = old.file.parent().unwrap_or(Path::new("")).join(&name);
        let read = || {
            let mode = fs::metadata(&path).ok()?.mode() & 0o644;
            Some(JoinedFile { mode, content: fs::read_own_to_string(&path).ok()? })
        };
        match source.is_local.then(read).flatten() {
            Some(file) => _ = files.insert(name, file),
            None => missing.push(name),
        }
    }
    if !files.is_empty() {
        let names: Vec<_> = files.keys().map(String::as_str).collect();
        notes.push(format!("The join file contains a copy of {}.", names.join(", ")));
    }
    if !missing.is_empty() {
        notes.push(format!("Install these files on the new host first: {}.", missing.join(", ")));
    }
    let proxied = config.proxy.iter().flat_map(|proxy| &proxy.clusters).map(|c| &c.name);
    let mut clusters: Vec<_> =
        config.members.iter().map(|m| &m.cluster).chain(proxied).map(ToString::to_string).collect();
    clusters.sort();
    clusters.dedup();
    Ok(NodeSettings { settings, files, clusters, notes })
}

/// Parses the file that `hanode join` will write, with a placeholder for the node's ID.
fn validate(old: &Config, node: &JoiningNode, settings: &toml::Table) -> Result<Config, Failure> {
    let is_voter = node.roles.iter().any(|role| role == "controller");
    let id = if is_voter { u64::from(u32::MAX) } else { 0 };
    let controllers = old.controllers.iter().map(|c| KnownController {
        id: c.id,
        name: c.name.to_string(),
        address: c.address.to_string(),
    });
    let join = JoinFile {
        control_plane: old.control_plane.clone(),
        node: JoiningNode { id, ..node.clone() },
        // The file may still list the node that the new one replaces.
        controller: controllers
            .filter(|c| c.name != node.name && c.address != node.address)
            .collect(),
        settings: settings.clone(),
        ..JoinFile::default()
    };
    let options = JoinOptions {
        config: DEFAULT_CONFIG_PATH.into(),
        secret: "secret".into(),
        ..JoinOptions::default()
    };
    Config::parse(&join.config_text(&options), &options.config).map_err(|error| {
        Failure::Usage(format!("the settings of node {} do not fit: {error}", old.node.name))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const N1: &str = r#"
        control_plane = "prod"
        secret_file = "secret"
        initial_access = "closed"
        zone = "a"
        node = { name = "n1", roles = ["controller", "agent"], listen = "10.0.0.1:7400", data_dir = "/q" }
        raft = { node_id = 1 }
        controller = [{ id = 1, name = "n1", address = "10.0.0.1:7400" }]
        cluster = [{ name = "main", bootstrap_members = ["n1"] }]
        member = [{ cluster = "main", name = "n1", address = "10.0.0.1:5432", data_dir = "/pg" }]
        backup = { repository = [{ address = "s3://b", account = "id", secret_file = "key" }] }
    "#;

    fn adapt(
        args: &SettingsArgs,
        host: &str,
        proxy: bool,
        is_local: bool,
    ) -> Result<NodeSettings, Failure> {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("key"), "hunter2").unwrap();
        let template = NodeTemplate::parse(N1, &dir.path().join("hanode.toml")).unwrap();
        let roles = ["agent"].into_iter().chain(proxy.then_some("proxy")).map(str::to_owned);
        let (name, address) = ("n2".to_owned(), format!("{host}:7401"));
        let new = NewNode {
            name: name.clone(),
            address: address.parse().unwrap(),
            has_members: true,
            has_proxy: proxy,
            member: None,
            postgres_port: args.postgres_port,
            pgdata: None,
        };
        let node = JoiningNode { id: 0, name, address, roles: roles.collect() };
        args.adapt(Ok(Source { template, is_local }), &new, &node)
    }

    fn in_zone() -> SettingsArgs {
        SettingsArgs { zone: Some("b".parse().unwrap()), ..SettingsArgs::default() }
    }

    #[test]
    fn credentials_are_copied_or_named() {
        let local = adapt(&in_zone(), "10.0.0.2", true, true).unwrap();
        assert_eq!(local.files["key"].content, "hunter2");
        assert_eq!(local.settings["zone"].as_str(), Some("b"));
        assert!(local.settings.contains_key("proxy") && local.clusters == ["main"]);
        let remote = adapt(&in_zone(), "10.0.0.2", false, false).unwrap();
        assert!(remote.files.is_empty() && remote.notes[1].ends_with("first: key."), "{remote:?}");
    }

    #[test]
    fn settings_that_do_not_fit_are_refused_or_left_out() {
        let refusal = |args: SettingsArgs| match adapt(&args, "10.0.0.2", true, true) {
            Err(Failure::Usage(text)) => text,
            other => panic!("{other:?}"),
        };
        assert!(refusal(SettingsArgs::default()).contains("add --zone"));
        assert!(refusal(SettingsArgs { postgres_port: Some(6432), ..in_zone() }).contains("6432"));
        let same_host = adapt(&in_zone(), "10.0.0.1", false, true).unwrap();
        assert_eq!(same_host.settings.keys().collect::<Vec<_>>(), ["initial_access", "zone"]);
    }
}
