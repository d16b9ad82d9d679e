//! Prepares and checks the machine before the node starts anything.

use quorate_config::{Config, NodeSecrets};
use quorate_host::fs;
use quorate_host::resolver;
use quorate_net::NodeIdentity;
use tracing::warn;

use crate::Error;
use crate::security::{encryption, secret};

/// Creates the node's directories, checks the machine against the configuration, and loads the
/// secrets.
pub(crate) fn prepare(config: &Config) -> Result<(NodeSecrets, NodeIdentity), Error> {
    let file = config.file.display().to_string();
    // A core dump of this process would hold the secret, passwords and keys.
    if let Err(error) = fs::write(quorate_guard::DUMP_FILTER, "0") {
        warn!(%error, "could not set the core dump filter; a core dump would contain secrets");
    }
    for warning in &config.warnings {
        warn!(%warning, "configuration");
    }
    prepare_directories(config)?;
    // Cached addresses keep working during a DNS outage.
    resolver::enable_persistence(&config.node.data_dir);
    let problems = quorate_config::check_machine(config);
    if !problems.is_empty() {
        return Err(Error::Machine { file, problems });
    }
    let secrets = NodeSecrets::load(config)
        .map_err(|problem| Error::Secret { file: file.clone(), problem })?;
    let identity = secret::identity(&secrets, config.node.name.as_str())?;
    identity.tls_policy().set_required(encryption::is_required_at_start(config));
    Ok((secrets, identity))
}

/// Creates the node's data and run directories, with a mode that lets PostgreSQL's user traverse
/// them.
fn prepare_directories(config: &Config) -> Result<(), Error> {
    for dir in [&config.node.data_dir, &config.node.run_dir] {
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o755)
            .create(dir)
            .map_err(|source| Error::Path { path: dir.clone(), source })?;
        if fs::is_exposed(dir) {
            warn!(
                dir = %dir.display(),
                "another OS user can replace the node's state; make this directory and its \
                 parents writable only by root"
            );
        }
    }
    Ok(())
}
