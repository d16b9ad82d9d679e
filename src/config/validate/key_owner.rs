//! Warns about files that would let PostgreSQL's operating system user pass for a node.

use std::os::unix::fs::MetadataExt as _;

use nix::unistd::{User, geteuid};
use quorate_host::fs;

use crate::{Config, ConfigProblem, RUN_AS_DEFAULT};

/// Returns a warning for each of the node's secret files that belongs to a user of PostgreSQL.
/// Without root, PostgreSQL runs as the user of `hanode`, and no file can be kept from it.
pub(super) fn warnings(config: &Config) -> Vec<ConfigProblem> {
    if !geteuid().is_root() {
        return Vec::new();
    }
    let names = config.members.iter().map(|m| m.run_as.as_deref().unwrap_or(RUN_AS_DEFAULT));
    let users: Vec<User> = names.filter_map(|name| User::from_name(name).ok().flatten()).collect();
    let tls_key = config.tls.as_ref().map(|tls| ("tls.key", &tls.key));
    let files = [("secret_file", &config.secret_file)].into_iter().chain(tls_key);
    files
        .filter_map(|(key, path)| {
            let owner = fs::metadata(path).ok()?.uid();
            let user = users.iter().find(|user| user.uid.as_raw() == owner)?;
            let problem =
                format!("belongs to user {}, so PostgreSQL can impersonate this node", user.name);
            let hint = "make root its owner, and give PostgreSQL a certificate and key of its own";
            Some(ConfigProblem::new(key, path.display(), problem, hint))
        })
        .collect()
}
