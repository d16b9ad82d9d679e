//! The shared secrets that a node accepts during a rotation, and their copy in its data directory.

use std::io;
use std::path::Path;

use quorate_domain::access::SecretInForce;
use quorate_host::small_file;
use serde::{Deserialize, Serialize};
use tracing::warn;

use crate::{Config, Problem, Secret};

/// File in the data directory that stores the active secret.
const FILE: &str = "secret.json";

/// The secrets that a node currently holds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Secrets {
    pub control_plane: String,
    /// The secret in `secret_file`.
    pub wanted: Secret,
    /// The previous content of `secret_file`, kept until another secret is committed. Other nodes,
    /// and this one, may already have proven it to the leader.
    earlier: Option<Secret>,
    /// The active secret, which all nodes have. It equals `wanted` except during a rotation.
    pub used: Secret,
    /// The previously active secret, from which passwords may still be derived.
    pub former: Option<Secret>,
    /// Secret from which the private names of standbys are derived.
    pub names: Secret,
    /// The cross-signed certificate from the last rotation. See [`SecretInForce::bridge`].
    pub bridge: Option<String>,
    /// Whether the active secret has been committed through Raft. Until then no other secret is
    /// accepted, because a node of a version that supports only one secret could not follow.
    pub agreed: bool,
}

/// Contents of `secret.json`.
#[derive(Serialize, Deserialize)]
pub struct Kept {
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
pub fn known(config: &Config) -> Result<Vec<Secret>, Problem> {
    let secrets = Secrets::load(config)?;
    let mut all: Vec<_> = secrets.all().into_iter().cloned().collect();
    all.extend(secrets.former);
    all.dedup();
    Ok(all)
}

impl Secrets {
    /// Creates the state for a single secret, as at a node's first start.
    pub fn first(control_plane: &str, secret: Secret) -> Self {
        let names = secret.names(control_plane);
        let (used, control_plane) = (secret.clone(), control_plane.to_owned());
        Self {
            control_plane,
            wanted: secret,
            earlier: None,
            used,
            former: None,
            names,
            bridge: None,
            agreed: false,
        }
    }

    /// Loads the secrets from `secret_file` and the saved state.
    ///
    /// # Errors
    /// Fails if `secret_file` is unusable.
    pub fn load(config: &Config) -> Result<Self, Problem> {
        let file = Secret::load(&config.secret_file)?;
        let path = config.node.data_dir.join(FILE);
        let kept = match small_file::read(&path) {
            Ok(kept) => kept.and_then(|text| serde_json::from_str::<Kept>(&text).ok()),
            Err(error) => {
                warn!(%error, file = %path.display(), "the secret in use is taken from secret_file");
                None
            }
        };
        let kept = kept.and_then(|kept| Self::of_kept(&config.control_plane, &kept));
        let mut secrets = kept.unwrap_or_else(|| Self::first(&config.control_plane, file.clone()));
        secrets.want(file);
        Ok(secrets)
    }

    pub fn of_kept(control_plane: &str, kept: &Kept) -> Option<Self> {
        Some(Self {
            names: Secret::new(&kept.names)?,
            former: kept.former.as_deref().and_then(Secret::new),
            bridge: kept.bridge.clone(),
            agreed: kept.agreed,
            ..Self::first(control_plane, Secret::new(&kept.used)?)
        })
    }

    pub fn write(&self, data_dir: &Path) -> io::Result<()> {
        let text = |secret: &Secret| secret.expose().to_owned();
        let kept = Kept {
            used: text(&self.used),
            names: text(&self.names),
            former: self.former.as_ref().map(text),
            bridge: self.bridge.clone(),
            agreed: self.agreed,
        };
        small_file::write(&data_dir.join(FILE), &serde_json::to_string(&kept)?, 0o600)
    }

    pub fn id(&self, secret: &Secret) -> u64 {
        secret.id(&self.control_plane)
    }

    /// Checks whether the active secret is being replaced.
    pub fn change(&self) -> bool {
        self.wanted != self.used
    }

    /// Records the current content of `secret_file`.
    pub fn want(&mut self, file: Secret) {
        if !self.agreed || file == self.wanted {
            return;
        }
        let before = std::mem::replace(&mut self.wanted, file);
        self.earlier = Some(before).filter(|before| *before != self.used && *before != self.wanted);
    }

    /// Returns all accepted secrets, with the configured one first and the active one last.
    pub fn all(&self) -> Vec<&Secret> {
        let changes = self.change().then_some(&self.used);
        [Some(&self.wanted), self.earlier.as_ref(), changes].into_iter().flatten().collect()
    }

    /// Applies the committed secret. Returns false if this node does not have it.
    pub fn agree(&mut self, agreed: &SecretInForce) -> bool {
        self.agreed = true;
        if let Some(names) = Secret::new(&agreed.names) {
            self.names = names;
        }
        let known = self.all().into_iter().find(|secret| self.id(secret) == agreed.id);
        let Some(used) = known.cloned() else { return false };
        if used != self.used {
            self.former = Some(std::mem::replace(&mut self.used, used));
            self.earlier = None;
        }
        self.bridge = Some(agreed.bridge.clone()).filter(|bridge| !bridge.is_empty());
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secret(digit: &str) -> Secret {
        Secret::new(&digit.repeat(64)).unwrap()
    }

    fn agreed(secrets: &Secrets, secret: &Secret) -> SecretInForce {
        let names = secrets.names.expose().to_owned();
        SecretInForce { id: secret.id("cp"), names, bridge: String::new() }
    }

    #[test]
    fn a_secret_goes_once_all_have_the_next() {
        let mut one = Secrets::first("cp", secret("a"));
        let first_names = one.names.clone();
        one.want(secret("b"));
        assert!(!one.change(), "a node of an older version could not follow");
        let first = agreed(&one, &secret("a"));
        assert!(one.agree(&first));
        one.want(secret("b"));
        assert!(one.change());
        // Restoring the old secret ends the rotation, but the one that peers have seen is still
        // accepted.
        let mut back = one.clone();
        back.want(secret("a"));
        assert_eq!((back.change(), back.all().len()), (false, 2));
        let mut third = one.clone();
        third.want(secret("c"));
        let next = agreed(&one, &secret("b"));
        for node in [&mut one, &mut back, &mut third] {
            assert!(node.agree(&next));
            assert!(node.used == secret("b") && node.names == first_names);
            assert_eq!(node.former, Some(secret("a")));
        }
        assert!(!one.change() && back.change() && third.change());
        // A node that has only the new secret adopts the committed secret for standby names.
        let mut late = Secrets::first("cp", secret("b"));
        assert_ne!(late.names, first_names);
        assert!(late.agree(&next));
        assert_eq!(late.names, first_names);
        // A node that has only the old secret detects that.
        assert!(!Secrets::first("cp", secret("a")).agree(&next));
    }

    #[test]
    fn what_is_kept_comes_back() {
        let dir = tempfile::tempdir().unwrap();
        let mut secrets = Secrets::first("cp", secret("a"));
        let first = agreed(&secrets, &secret("a"));
        assert!(secrets.agree(&first));
        secrets.want(secret("b"));
        secrets.write(dir.path()).unwrap();
        let text = small_file::read(&dir.path().join(FILE)).unwrap().unwrap();
        let kept: Kept = serde_json::from_str(&text).unwrap();
        let mut back = Secrets::of_kept("cp", &kept).unwrap();
        assert!(!back.change() && back.used == secret("a"));
        back.want(secret("b"));
        assert_eq!(back, secrets);
    }
}
