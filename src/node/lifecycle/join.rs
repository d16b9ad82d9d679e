//! `hanode join`: creates a node's configuration and secret from a join file.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use quorate_agent_rpc::RpcFailure;
use quorate_agent_rpc::wire::{PollRequest, TransportError};
use quorate_config::{Config, HardwareError, JoinFile, JoinOptions, Secret, check_hardware, edit};
use quorate_domain::spec::is_secret_name;
use quorate_domain::state::ClusterSpec;
use quorate_host::atomic_file;
use quorate_host::clock::{BootClock, Clock as _};
use quorate_host::fs;
use quorate_net::NodeIdentity;
use quorate_pb::v1;

use crate::dial_options;

/// Total time allowed for reaching a controller.
const JOIN_TIMEOUT: Duration = Duration::from_secs(15);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// The endpoint in the `hactl.toml` that the package installs.
const PACKAGED_ENDPOINT: &str = "127.0.0.1:7400";

/// An error that prevents a node from joining. Nothing was written unless the message says so.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The join file, from which a new node's configuration is created, is invalid.
    #[error(transparent)]
    Join(#[from] quorate_config::JoinError),
    #[error(
        "the join file for node {name} has expired and the invitation was withdrawn; create a \
         new one with `hactl node add`"
    )]
    Expired { name: String },
    /// The generated configuration is invalid.
    #[error("the generated configuration is invalid, so nothing was written: {0}")]
    Config(#[from] quorate_config::Error),
    /// This host lacks a locale of the cluster.
    #[error("{0} Nothing was written")]
    Locale(quorate_config::ConfigProblem),
    /// The node already has a configuration file or shared secret that differs from the one that
    /// joining would write.
    #[error("{path} already exists with different contents: {hint}")]
    AlreadyExists {
        path: PathBuf,
        /// Suggested fix for the conflict with the existing file.
        hint: &'static str,
    },
    /// The data directory already has the Raft store of an earlier controller, whose identity
    /// cannot be reused.
    #[error(
        "{path} already contains a Raft store from an earlier controller, whose identity cannot \
         be reused. Move the directory away, or choose another --data-dir"
    )]
    Store { path: PathBuf },
    #[error(
        "{path} is the data directory of another machine. Move it away, or choose another \
         --data-dir"
    )]
    OtherMachine { path: PathBuf },
    /// A file cannot be read or written.
    #[error("{path}: {source}")]
    File { path: PathBuf, source: io::Error },
    /// The controllers reject the joining node's shared secret or the control plane name.
    #[error(
        "controller {address} rejected the join file: {reason}. Check that the file is for this \
         control plane and that its secret matches that controller's secret_file. Nothing was \
         written"
    )]
    Refused { address: String, reason: String },
    #[error("could not reach any controller in the join file: {0}. Nothing was written")]
    Unreachable(String),
    /// The joining node could not fetch the shared secret from the controllers.
    #[error("could not fetch the shared secret: {0}. Nothing was written")]
    FetchSecret(quorate_client::Error),
    /// The control plane name or the shared secret is not valid as a node credential.
    #[error(transparent)]
    Net(#[from] quorate_net::Error),
}

/// Validates the join file, fetches the secret with its token (or verifies a given secret with the
/// controllers), and writes the secret and the configuration. Does nothing if the node has already
/// joined. Returns the configuration.
///
/// # Errors
/// See [`Error`].
pub async fn join(file: &Path, paths: &JoinOptions) -> Result<Config, Error> {
    let join = JoinFile::load(file)?;
    let text = join.config_text(paths);
    let config = Config::parse(&text, &paths.config)?;
    let existing = read(&paths.config)?;
    if existing.as_deref() == Some(text.as_str()) {
        return Ok(config);
    }
    if existing.is_some() {
        let hint = "move it away, or choose another path with --config";
        return Err(Error::AlreadyExists { path: paths.config.clone(), hint });
    }
    if let Some(problem) = crate::check_locales(&config).await.into_iter().next() {
        return Err(Error::Locale(problem));
    }
    let secret_conflict = || {
        let hint = "it holds the secret of another control plane; choose another path with \
             --secret-file";
        Error::AlreadyExists { path: paths.secret.clone(), hint }
    };
    let saved_secret = read(&paths.secret)?;
    let is_other = |given: &String| {
        saved_secret.as_ref().is_some_and(|saved_secret| saved_secret.trim() != given.trim())
    };
    if join.secret.as_ref().is_some_and(is_other) {
        return Err(secret_conflict());
    }
    if BootClock.wall().0 > join.expires_unix_ms {
        return Err(Error::Expired { name: join.node.name });
    }
    if let Err(HardwareError::Changed { .. }) = check_hardware(&config) {
        return Err(Error::OtherMachine { path: config.node.data_dir });
    }
    let store = config.node.data_dir.join("raft");
    if fs::read_dir(&store).is_ok_and(|mut entries| entries.next().is_some()) {
        return Err(Error::Store { path: store });
    }
    let mut files = Vec::new();
    for (path, file) in join.files_in_use(paths) {
        match read(&path)? {
            None => files.push((path, file)),
            Some(found) if found.trim() == file.content.trim() => {}
            Some(_) => {
                let hint = "the other nodes have another file at this path; move this one away";
                return Err(Error::AlreadyExists { path, hint });
            }
        }
    }
    // Reuse a secret written by an earlier attempt, because the token may already be spent.
    let save_secret = |secret: &str| write(&paths.secret, &format!("{}\n", secret.trim()), 0o600);
    match (join.secret.clone().or(saved_secret.clone()), saved_secret.is_some()) {
        (Some(secret), existing) => match verify_secret(&join, &secret).await {
            Err(Error::Refused { .. }) if existing => return Err(secret_conflict()),
            verified => {
                verified.and_then(|()| if existing { Ok(()) } else { save_secret(&secret) })?
            }
        },
        (None, _) => {
            // The secret is handed out only once, so first check that it can be saved.
            let probe = paths.secret.with_extension("probe");
            write(&probe, "", 0o600)?;
            fs::remove_file(&probe).map_err(|source| Error::File { path: probe, source })?;
            let response = fetch_secret(&join).await?;
            save_secret(&response.secret)?;
            if response.closed_revision > 0 {
                save_closed(&config.node.data_dir, response.closed_revision)?;
            }
        }
    }
    for (path, file) in files {
        write(&path, &file.content, file.mode & 0o644)?;
    }
    if join.settings_in_use(paths).contains_key("node") {
        write_endpoints(&config)?;
    }
    let mode = if config.clusters.values().any(holds_secret) { 0o600 } else { 0o644 };
    write(&paths.config, &text, mode)?;
    Ok(config)
}

/// Checks whether a parameter or an option of an `hba` rule, such as `ldapbindpasswd`, is a secret.
fn holds_secret(spec: &ClusterSpec) -> bool {
    let fields = spec.hba.iter().flat_map(|rule| rule.split_whitespace());
    let mut options = fields.filter_map(|field| field.split_once('='));
    options.any(|(name, _)| is_secret_name(name))
        || spec.parameters.keys().any(|name| is_secret_name(name))
}

/// Lists the controllers in the `hactl.toml` next to the node's file, unless the operator has
/// chosen endpoints there.
fn write_endpoints(config: &Config) -> Result<(), Error> {
    let path = config.file.with_file_name("hactl.toml");
    let old = read(&path)?.unwrap_or_default();
    let mode = fs::metadata(&path).map_or(0o644, |meta| meta.mode() & 0o777);
    let is_default = edit::endpoints_in(&old).iter().all(|endpoint| endpoint == PACKAGED_ENDPOINT);
    let endpoints: Vec<_> = config.controllers.iter().map(|c| c.address.to_string()).collect();
    match edit::with_endpoints(&old, &endpoints) {
        Some(text) if is_default => write(&path, &text, mode),
        _ => Ok(()),
    }
}

/// Records that the API is closed, so that the node refuses anonymous callers from its first start.
fn save_closed(data_dir: &Path, revision: u64) -> Result<(), Error> {
    let error = |source| Error::File { path: data_dir.to_owned(), source };
    fs::DirBuilder::new().recursive(true).mode(0o755).create(data_dir).map_err(error)?;
    crate::security::api_access::save(data_dir, Some(revision)).map_err(error)
}

/// Fetches the shared secret from the controllers, authenticating with the join file's token.
async fn fetch_secret(join: &JoinFile) -> Result<v1::JoinNodeResponse, Error> {
    let addresses: Vec<String> = join.controller.iter().map(|c| c.address.clone()).collect();
    let credentials =
        quorate_client::Holder::without_key(join.authority.as_deref().unwrap_or_default())?;
    let mut claim = [0; 16];
    getrandom::fill(&mut claim).map_err(|e| Error::Unreachable(e.to_string()))?;
    let request = v1::JoinNodeRequest {
        name: join.node.name.clone(),
        token: join.token.clone().unwrap_or_default(),
        claim: quorate_types::hex::encode(claim),
    };
    let client =
        quorate_client::Client::new(&addresses, JOIN_TIMEOUT).map_err(Error::FetchSecret)?;
    // Retrying is safe: only the first claimant of the token gets the secret.
    let call =
        |mut c: quorate_client::Connection, request| async move { c.join_node(request).await };
    let response = client.holding(Some(credentials)).ask(true, &request, call).await;
    response.map_err(Error::FetchSecret)
}

fn read(path: &Path) -> Result<Option<String>, Error> {
    atomic_file::read(path).map_err(|source| Error::File { path: path.to_owned(), source })
}

fn write(path: &Path, text: &str, mode: u32) -> Result<(), Error> {
    let error = |source| Error::File { path: path.to_owned(), source };
    let dir = path.parent().unwrap_or(Path::new("/"));
    fs::DirBuilder::new().recursive(true).mode(0o755).create(dir).map_err(error)?;
    atomic_file::write(path, text, mode).map_err(error)
}

/// Verifies a joining node's shared secret with the controllers, retrying until one accepts or
/// rejects it.
async fn verify_secret(join: &JoinFile, secret: &str) -> Result<(), Error> {
    let identity = match Secret::new(secret) {
        Some(secret) => crate::identity(&join.control_plane, &join.node.name, &secret)?,
        // Not a valid secret. The empty token produces the error.
        None => NodeIdentity::new(&join.control_plane, "")?,
    };
    let transport = crate::rpc::agent_client::GrpcTransport::new(identity, dial_options());
    let addresses = join.controller.iter().map(|c| c.address.clone()).collect();
    let client = quorate_agent_rpc::RpcClient::new(Arc::new(transport), addresses);
    let request = PollRequest {
        clusters: Vec::new(),
        known_index: 0,
        known_access: 0,
        wait_ms: 0,
        changes_only: None,
        generation: quorate_domain::state::generation::Generation::FIRST,
    };
    let deadline = tokio::time::Instant::now() + JOIN_TIMEOUT;
    loop {
        match client.poll(&request, ATTEMPT_TIMEOUT).await {
            // A controller that is not the leader has still authenticated this node.
            Ok(_) | Err(RpcFailure::Remote { .. }) => return Ok(()),
            Err(RpcFailure::Transport { address, error: TransportError::Refused(reason) }) => {
                return Err(Error::Refused { address, reason });
            }
            Err(failure) if tokio::time::Instant::now() >= deadline => {
                return Err(Error::Unreachable(failure.to_string()));
            }
            Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passwords_in_rules_and_parameters_are_secrets() {
        let mut spec = ClusterSpec::new(Vec::new());
        spec.hba = vec!["host all all samenet ldap ldapserver=directory".to_owned()];
        assert!(!holds_secret(&spec));
        spec.hba[0].push_str(" ldapbindpasswd=x");
        assert!(holds_secret(&spec));
        spec.hba.clear();
        spec.parameters.insert("ai.api_key".to_owned(), "x".to_owned());
        assert!(holds_secret(&spec));
    }
}
