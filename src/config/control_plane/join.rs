//! The join file with which a new node enters a control plane, and the node configuration generated
//! from it.
//!
//! The file holds a single-use token with which the node fetches the shared secret. If it was
//! created while any node ran an older version, it holds the secret itself. Either way it is
//! confidential: it has mode 0600 and should be removed once the node runs.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use quorate_types::NodeName;
use serde::{Deserialize, Serialize};

use super::{edit, template};
use crate::{Address, KnownController, secret};

/// The node's data directory and configuration file on a host with the package.
const DATA_DIR: &str = "/var/lib/quorate";
const CONFIG_FILE: &str = "/etc/quorate/hanode.toml";

/// Contents of a join file. `Debug` omits the secret.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JoinFile {
    /// Name of the control plane.
    pub control_plane: String,
    /// The shared secret, as stored in the secret file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret: Option<String>,
    /// Single-use token with which the node fetches the shared secret.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
    /// The CA certificate, as PEM, with which the new node authenticates the others.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub authority: Option<String>,
    /// Time after which the node can no longer join, in milliseconds since 1970.
    pub expires_unix_ms: u64,
    /// The node that joins the control plane with this file.
    pub node: JoiningNode,
    /// Timing options for section `[raft]` of the joining node's configuration.
    #[serde(default)]
    pub raft: BTreeMap<String, u64>,
    /// Options for section `[timing]` of the joining node's configuration.
    #[serde(default)]
    pub timing: BTreeMap<String, u64>,
    /// The controllers of the control plane that the new node joins.
    pub controller: Vec<KnownController>,
    /// The rest of the node's configuration, derived from an existing node's.
    #[serde(default, skip_serializing_if = "toml::Table::is_empty")]
    pub settings: toml::Table,
    /// The password and credential files that `settings` names, by their paths as written there.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub files: BTreeMap<String, JoinedFile>,
}

/// A file that `hanode join` installs. `Debug` omits the content.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JoinedFile {
    pub mode: u32,
    pub content: String,
}

impl std::fmt::Debug for JoinedFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("JoinedFile").field("mode", &self.mode).finish_non_exhaustive()
    }
}

impl std::fmt::Debug for JoinFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("JoinFile")
            .field("control_plane", &self.control_plane)
            .field("node", &self.node)
            .finish_non_exhaustive()
    }
}

/// Identity and address of the node that a join file admits to the control plane.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JoiningNode {
    /// Raft node ID; 0 for a node that does not vote.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub id: u64,
    pub name: String,
    /// The `host:port` at which other nodes reach this one.
    pub address: String,
    pub roles: Vec<String>,
}

#[allow(clippy::trivially_copy_pass_by_ref)] // the signature that serde requires
fn is_zero(id: &u64) -> bool {
    *id == 0
}

/// Local settings of the joining machine, which the join file does not contain.
#[derive(Debug, Clone, Default)]
pub struct JoinOptions {
    /// Path to which the joining node's configuration file is written.
    pub config: PathBuf,
    /// Path to which the joining node writes the control plane's shared secret.
    pub secret: PathBuf,
    /// The node's data directory. Defaults to that of the copied settings if they have members.
    pub data_dir: Option<PathBuf>,
    /// Listen address. Defaults to that of the copied settings, or to the node's address if that is
    /// an IP address, else to all interfaces with the same port.
    pub listen: Option<SocketAddr>,
    /// TOML sections for the joining node's configuration, which replace the copied ones of the
    /// same name.
    pub sections: String,
}

/// Error from loading a join file. It never contains the secret.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// The join file cannot be read, or is accessible to other users.
    #[error("{0}")]
    File(crate::ConfigProblem),
    #[error(
        "{file}: invalid join file: {problem}. Hint: use the file written by `hactl node add`."
    )]
    Syntax { file: PathBuf, problem: String },
    /// A field of the join file has an invalid value.
    #[error("{file}: {field}: {problem}")]
    Field { file: PathBuf, field: &'static str, problem: String },
}

impl JoinFile {
    /// Reads and validates a join file.
    ///
    /// # Errors
    /// The file cannot be read, is accessible to other users, or is invalid.
    pub fn load(path: &Path) -> Result<Self, JoinError> {
        let text = secret::read_private(path, "--file").map_err(JoinError::File)?;
        let file = || path.to_owned();
        // Use only the parser's message, which shows no value. The source line may contain the
        // secret.
        let join: Self = toml::from_str(&text).map_err(|e| JoinError::Syntax {
            file: file(),
            problem: e.message().trim().replace('\n', ", "),
        })?;
        let field = |field, problem: String| JoinError::Field { file: file(), field, problem };
        match (&join.secret, &join.token, &join.authority) {
            (Some(secret), ..) if secret::Secret::new(secret).is_none() => {
                return Err(field("secret", "is too short".to_owned()));
            }
            (Some(_), ..) | (None, Some(_), Some(_)) => {}
            _ => {
                let problem =
                    "the join file needs either token and authority, or secret".to_owned();
                return Err(field("token", problem));
            }
        }
        NodeName::new(join.node.name.as_str()).map_err(|e| field("node.name", e.to_string()))?;
        quorate_types::ControlPlaneName::new(join.control_plane.as_str())
            .map_err(|e| field("control_plane", e.to_string()))?;
        let all = join.controller.iter().map(|c| &c.address).chain([&join.node.address]);
        for address in all {
            address.parse::<Address>().map_err(|e| field("address", e.to_string()))?;
        }
        if join.controller.is_empty() {
            return Err(field("controller", "must list at least one controller".to_owned()));
        }
        Ok(join)
    }

    /// Serializes the join file.
    ///
    /// # Errors
    /// Never for values that came from a control plane.
    pub fn text(&self) -> Result<String, String> {
        let body = toml::to_string(self).map_err(|e| e.to_string())?;
        let what = match self.secret {
            Some(_) => "contains the shared secret of the control plane",
            None => "gives its first user the shared secret of the control plane",
        };
        Ok(format!(
            "# SECRET: this file {what}.\n# Copy it to the new node, run `hanode join --file \
             FILE` there, then delete it.\n{body}"
        ))
    }

    /// Generates the configuration file of the new node.
    pub fn config_text(&self, options: &JoinOptions) -> String {
        let text = |s: &str| toml::Value::String(s.to_owned()).to_string();
        let path = |p: &Path| text(&p.to_string_lossy());
        let Self { node, .. } = self;
        let roles: Vec<String> = node.roles.iter().map(|r| text(r)).collect();
        let mut settings = self.settings_in_use(options);
        let mut node_options = match settings.remove("node") {
            Some(toml::Value::Table(node_options)) => node_options,
            _ => toml::Table::new(),
        };
        let mut take = |key: &str| Some(node_options.remove(key)?.as_str()?.to_owned());
        let (listen, data_dir) = (take("listen"), take("data_dir"));
        let default_data_dir = Path::new(data_dir.as_deref().unwrap_or(DATA_DIR));
        let (mut sections, top_level): (Vec<_>, Vec<_>) =
            settings.into_iter().partition(|(_, value)| template::is_section(value));
        let render = |table: toml::Table| toml::to_string(&table).unwrap_or_default();
        let mut out = format!(
            "# Written by `hanode join`.
control_plane = {}
secret_file = {}
{}
[node]
\
             name = {}
roles = [{}]
listen = {}
advertise = {}
data_dir = {}
{}
[raft]
",
            text(&self.control_plane),
            path(&options.secret),
            render(top_level.into_iter().collect()),
            text(&node.name),
            roles.join(", "),
            text(&self.listen(options, listen)),
            text(&node.address),
            path(options.data_dir.as_deref().unwrap_or(default_data_dir)),
            render(node_options),
        );
        if node.id != 0 {
            let _ = write!(out, "node_id = {}\njoin = true\n", node.id);
        }
        let pairs = |out: &mut String, pairs: &BTreeMap<String, u64>| {
            for (key, value) in pairs {
                let _ = writeln!(out, "{key} = {value}");
            }
        };
        pairs(&mut out, &self.raft);
        out.push_str("\n[timing]\n");
        pairs(&mut out, &self.timing);
        let own =
            KnownController { id: node.id, name: node.name.clone(), address: node.address.clone() };
        let own = Some(&own).filter(|own| own.id != 0);
        out.push_str(&edit::controller_sections(self.controller.iter().chain(own)));
        sections.sort_by_key(|(name, _)| (name != "cluster", name != "member"));
        for section in sections {
            let _ = write!(
                out,
                "
{}",
                render([section].into_iter().collect())
            );
        }
        if !options.sections.trim().is_empty() {
            let _ = write!(out, "\n{}\n", options.sections.trim());
        }
        out
    }

    /// Returns the copied settings that apply with these options.
    pub fn settings_in_use(&self, options: &JoinOptions) -> toml::Table {
        // A syntax error is reported when the whole file is parsed.
        let own: toml::Table = options.sections.parse().unwrap_or_default();
        let mut settings = self.settings.clone();
        settings.retain(|key, _| !own.contains_key(key));
        if own.contains_key("member") {
            // Scripts that supply their own member complete the file themselves.
            settings.retain(|key, value| key == "proxy" || !template::is_section(value));
        }
        let dir = |key: &str| Some(PathBuf::from(self.settings.get("node")?.get(key)?.as_str()?));
        let Some(old) = dir("data_dir") else { return settings };
        let default =
            if settings.contains_key("member") { old.as_path() } else { Path::new(DATA_DIR) };
        template::move_data_dir(
            &mut settings,
            &old,
            options.data_dir.as_deref().unwrap_or(default),
        );
        // A node with files of its own may share its host with one that uses the package's.
        if options.data_dir.is_some()
            && options.config != Path::new(CONFIG_FILE)
            && dir("run_dir").is_some_and(|run_dir| !run_dir.starts_with(&old))
            && let Some(toml::Value::Table(node)) = settings.get_mut("node")
        {
            node.remove("run_dir");
        }
        settings
    }

    /// Returns the files to install with these options, by their absolute paths.
    pub fn files_in_use(&self, options: &JoinOptions) -> Vec<(PathBuf, &JoinedFile)> {
        let base = options.config.parent().unwrap_or(Path::new("/"));
        let names = template::shared_files(&self.settings_in_use(options));
        names.iter().filter_map(|name| Some((base.join(name), self.files.get(name)?))).collect()
    }

    fn listen(&self, options: &JoinOptions, copied: Option<String>) -> String {
        if let Some(listen) = options.listen.map(|listen| listen.to_string()).or(copied) {
            return listen;
        }
        match self.node.address.parse::<SocketAddr>() {
            Ok(address) => address.to_string(),
            Err(_) => {
                let port = self.node.address.rsplit_once(':').map_or("", |(_, port)| port);
                format!("0.0.0.0:{port}")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;
    use crate::Config;

    fn join() -> JoinFile {
        let learned = |id: u64| KnownController {
            id,
            name: format!("n{id}"),
            address: format!("10.0.0.{id}:7400"),
        };
        JoinFile {
            control_plane: "demo".to_owned(),
            secret: None,
            token: Some("0123456789abcdef".repeat(4)),
            authority: Some("certificate".to_owned()),
            expires_unix_ms: 1_800_000_000_000,
            node: JoiningNode {
                id: 4,
                name: "n4".to_owned(),
                address: "10.0.0.4:7400".to_owned(),
                roles: vec!["controller".to_owned()],
            },
            raft: [("heartbeat_ms".to_owned(), 100)].into(),
            timing: [("ttl_ms".to_owned(), 3000)].into(),
            controller: vec![learned(1), learned(2)],
            ..JoinFile::default()
        }
    }

    fn join_options(dir: &Path) -> JoinOptions {
        JoinOptions {
            config: dir.join("hanode.toml"),
            secret: dir.join("secret"),
            data_dir: Some(dir.join("data \"x\"")),
            listen: None,
            sections: String::new(),
        }
    }

    #[test]
    fn join_file_round_trips_and_yields_valid_config() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("n4.join");
        std::fs::write(&path, join().text().unwrap()).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o644)).unwrap();
        let refused = JoinFile::load(&path).unwrap_err().to_string();
        assert!(refused.contains("mode 0644"), "{refused}");
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
        assert_eq!(JoinFile::load(&path).unwrap(), join());
        assert!(!join().text().unwrap().contains("settings"), "earlier releases reject the field");
        assert!(!format!("{:?}", join()).contains("0123456789"));

        let options = join_options(dir.path());
        let config = Config::parse(&join().config_text(&options), &options.config).unwrap();
        assert_eq!(config.raft.node_id, Some(4));
        assert!(config.raft.join);
        assert_eq!(config.node.listen.to_string(), "10.0.0.4:7400");
        assert_eq!(Some(&config.node.data_dir), options.data_dir.as_ref());
        assert_eq!(config.controllers.len(), 3);
        let mut agent = join();
        (agent.node.id, agent.node.roles) = (0, vec!["agent".to_owned()]);
        let sections = "[[cluster]]\nname = \"main\"\nbootstrap_members = [\"a\"]\n[[member]]\n\
                        cluster = \"main\"\nname = \"d\"\naddress = \"10.0.0.4:5432\"\n\
                        data_dir = \"/data\"\n";
        let with = JoinOptions { sections: sections.to_owned(), ..options.clone() };
        let config = Config::parse(&agent.config_text(&with), &with.config).unwrap();
        assert_eq!((config.raft.node_id, config.controllers.len()), (None, 2));
        let mut named = join();
        named.node.address = "db-4.example.org:7400".to_owned();
        let config = Config::parse(&named.config_text(&options), &options.config).unwrap();
        assert_eq!(config.node.listen.to_string(), "0.0.0.0:7400");
    }

    #[test]
    fn invalid_join_file_error_omits_the_secret() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("j");
        let refused = |join: &JoinFile| {
            std::fs::write(&path, join.text().unwrap()).unwrap();
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
            let error = JoinFile::load(&path).unwrap_err().to_string();
            assert!(!error.contains("0123456789"), "{error}");
            error
        };
        let with = |change: fn(&mut JoinFile)| {
            let mut join = join();
            change(&mut join);
            join
        };
        assert!(refused(&with(|j| j.secret = Some("short".to_owned()))).contains("secret"));
        assert!(refused(&with(|j| j.authority = None)).contains("authority"));
        assert!(refused(&with(|j| j.node.name = "N 4".to_owned())).contains("node.name"));
        assert!(refused(&with(|j| j.node.address = "nowhere".to_owned())).contains("address"));
        refused(&with(|j| j.controller.clear()));
        assert!(matches!(JoinFile::load(&path), Err(JoinError::Field { field: "controller", .. })));
        std::fs::write(&path, "secret = \"0123456789\"\nx = 1\n").unwrap();
        let error = JoinFile::load(&path).unwrap_err();
        assert!(matches!(error, JoinError::Syntax { .. }), "{error}");
        assert!(!error.to_string().contains("0123456789"), "{error}");
    }
}
