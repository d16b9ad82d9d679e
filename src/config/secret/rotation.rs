//! The shared secrets that a node accepts during a rotation, and their copy in its data directory.

use std::io;
use std::path::Path;

use quorate_domain::state::access::CurrentSecret;
use quorate_host::atomic_file;
use serde::{Deserialize, Serialize};
use tracing::warn;

use crate::{Config, ConfigProblem, Secret};

/// File in the node's data directory that stores the control plane's active shared secret.
const STATE_FILE: &str = "secret.json";

/// The versions of the control plane's shared secret that a node holds. There are several during a
/// rotation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeSecrets {
    pub control_plane: String,
    /// The shared secret that is currently in this node's `secret_file`.
    pub configured: Secret,
    /// The shared secret that `secret_file` held before its last change. It is kept until another
    /// secret is committed through Raft, because this node and others may already have confirmed to
    /// the Raft leader that they have it.
    previously_configured: Option<Secret>,
    /// The active shared secret, which all nodes have. It equals the one in `secret_file` except
    /// during a rotation.
    pub active: Secret,
    /// The shared secret that was active before the last rotation, from which passwords may still
    /// be derived.
    pub former: Option<Secret>,
    /// Secret from which the private (unguessable) replication names of standbys are derived.
    pub names: Secret,
    /// The certificate with which clients that trust the CA from before the last secret rotation
    /// can still verify nodes. See [`CurrentSecret::bridge`].
    pub cross_signed: Option<String>,
    /// Whether the active shared secret has been committed through Raft. Until then no other secret
    /// is accepted, because a node whose version supports only one secret could not follow a
    /// rotation.
    pub is_committed: bool,
}

/// The shared secrets that a node saves in `secret.json` in its data directory.
#[derive(Serialize, Deserialize)]
pub struct SavedSecrets {
    used: String,
    names: String,
    #[serde(default)]
    former: Option<String>,
    #[serde(default)]
    bridge: Option<String>,
    #[serde(default)]
    agreed: bool,
}

/// Returns every secret that data read by this node may have been written with, newest first.
///
/// # Errors
/// Fails if `secret_file` is unusable.
pub fn known_secrets(config: &Config) -> Result<Vec<Secret>, ConfigProblem> {
    let secrets = NodeSecrets::load(config)?;
    let mut all: Vec<_> = secrets.accepted().into_iter().cloned().collect();
    all.extend(secrets.former);
    all.dedup();
    Ok(all)
}

impl NodeSecrets {
    /// Creates a node's set of shared secrets from a single one, as at the node's first start.
    pub fn initial(control_plane: &str, secret: Secret) -> Self {
        let names = secret.standby_names_secret(control_plane);
        let (used, control_plane) = (secret.clone(), control_plane.to_owned());
        Self {
            control_plane,
            configured: secret,
            previously_configured: None,
            active: used,
            former: None,
            names,
            cross_signed: None,
            is_committed: false,
        }
    }

    /// Loads the secrets from `secret_file` and the saved state.
    ///
    /// # Errors
    /// Fails if `secret_file` is unusable.
    pub fn load(config: &Config) -> Result<Self, ConfigProblem> {
        let file = Secret::load(&config.secret_file)?;
        let path = config.node.data_dir.join(STATE_FILE);
        let saved = match atomic_file::read(&path) {
            Ok(saved) => saved.and_then(|text| serde_json::from_str::<SavedSecrets>(&text).ok()),
            Err(error) => {
                warn!(%error, file = %path.display(), "could not read the saved shared secret; using secret_file");
                None
            }
        };
        let saved = saved.and_then(|saved| Self::from_saved(&config.control_plane, &saved));
        let mut secrets =
            saved.unwrap_or_else(|| Self::initial(&config.control_plane, file.clone()));
        secrets.set_configured(file);
        Ok(secrets)
    }

    /// Returns the ID and the CA key seed of each accepted secret, the preferred one first.
    pub fn ca_seeds(&self) -> Vec<(u64, [u8; 32])> {
        let seed = |secret: &Secret| (self.id(secret), secret.ca_key_seed(&self.control_plane));
        self.accepted().into_iter().map(seed).collect()
    }

    pub fn from_saved(control_plane: &str, saved: &SavedSecrets) -> Option<Self> {
        Some(Self {
            names: Secret::new(&saved.names)?,
            former: saved.former.as_deref().and_then(Secret::new),
            cross_signed: saved.bridge.clone(),
            is_committed: saved.agreed,
            ..Self::initial(control_plane, Secret::new(&saved.used)?)
        })
    }

    pub fn write(&self, data_dir: &Path) -> io::Result<()> {
        let text = |secret: &Secret| secret.expose().to_owned();
        let saved = SavedSecrets {
            used: text(&self.active),
            names: text(&self.names),
            former: self.former.as_ref().map(text),
            bridge: self.cross_signed.clone(),
            agreed: self.is_committed,
        };
        atomic_file::write(&data_dir.join(STATE_FILE), &serde_json::to_string(&saved)?, 0o600)
    }

    pub fn id(&self, secret: &Secret) -> u64 {
        secret.id(&self.control_plane)
    }

    /// Checks whether a rotation of the control plane's shared secret is in progress.
    pub fn is_rotating(&self) -> bool {
        self.configured != self.active
    }

    /// Records the shared secret that was just read from `secret_file`.
    pub fn set_configured(&mut self, file: Secret) {
        if !self.is_committed || file == self.configured {
            return;
        }
        let before = std::mem::replace(&mut self.configured, file);
        self.previously_configured =
            Some(before).filter(|before| *before != self.active && *before != self.configured);
    }

    /// Returns all shared secrets that this node accepts, with the one in `secret_file` first and
    /// the active one last.
    pub fn accepted(&self) -> Vec<&Secret> {
        let changes = self.is_rotating().then_some(&self.active);
        [Some(&self.configured), self.previously_configured.as_ref(), changes]
            .into_iter()
            .flatten()
            .collect()
    }

    /// Activates the shared secret that was committed through Raft. Returns false if this node does
    /// not have it.
    pub fn apply_committed(&mut self, agreed: &CurrentSecret) -> bool {
        self.is_committed = true;
        if let Some(names) = Secret::new(&agreed.names) {
            self.names = names;
        }
        let known = self.accepted().into_iter().find(|secret| self.id(secret) == agreed.id);
        let Some(used) = known.cloned() else { return false };
        if used != self.active {
            self.former = Some(std::mem::replace(&mut self.active, used));
            self.previously_configured = None;
        }
        self.cross_signed = Some(agreed.bridge.clone()).filter(|bridge| !bridge.is_empty());
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secret(digit: &str) -> Secret {
        Secret::new(&digit.repeat(64)).unwrap()
    }

    fn agreed(secrets: &NodeSecrets, secret: &Secret) -> CurrentSecret {
        let names = secrets.names.expose().to_owned();
        CurrentSecret { id: secret.id("cp"), names, bridge: String::new() }
    }

    #[test]
    fn old_secret_is_retired_once_all_nodes_have_the_new_one() {
        let mut one = NodeSecrets::initial("cp", secret("a"));
        let first_names = one.names.clone();
        one.set_configured(secret("b"));
        assert!(!one.is_rotating(), "no rotation starts while a node may run an older version");
        let first = agreed(&one, &secret("a"));
        assert!(one.apply_committed(&first));
        one.set_configured(secret("b"));
        assert!(one.is_rotating());
        // Restoring the old secret ends the rotation, but the one that peers have seen is still
        // accepted.
        let mut back = one.clone();
        back.set_configured(secret("a"));
        assert_eq!((back.is_rotating(), back.accepted().len()), (false, 2));
        let mut third = one.clone();
        third.set_configured(secret("c"));
        let next = agreed(&one, &secret("b"));
        for node in [&mut one, &mut back, &mut third] {
            assert!(node.apply_committed(&next));
            assert!(node.active == secret("b") && node.names == first_names);
            assert_eq!(node.former, Some(secret("a")));
        }
        assert!(!one.is_rotating() && back.is_rotating() && third.is_rotating());
        // A node that has only the new secret adopts the committed secret for standby names.
        let mut late = NodeSecrets::initial("cp", secret("b"));
        assert_ne!(late.names, first_names);
        assert!(late.apply_committed(&next));
        assert_eq!(late.names, first_names);
        // A node that has only the old secret detects that.
        assert!(!NodeSecrets::initial("cp", secret("a")).apply_committed(&next));
    }

    #[test]
    fn saved_secrets_round_trip() {
        let dir = tempfile::tempdir().unwrap();
        let mut secrets = NodeSecrets::initial("cp", secret("a"));
        let first = agreed(&secrets, &secret("a"));
        assert!(secrets.apply_committed(&first));
        secrets.set_configured(secret("b"));
        secrets.write(dir.path()).unwrap();
        let text = atomic_file::read(&dir.path().join(STATE_FILE)).unwrap().unwrap();
        let saved: SavedSecrets = serde_json::from_str(&text).unwrap();
        let mut back = NodeSecrets::from_saved("cp", &saved).unwrap();
        assert!(!back.is_rotating() && back.active == secret("a"));
        back.set_configured(secret("b"));
        assert_eq!(back, secrets);
    }
}
