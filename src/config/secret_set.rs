//! The shared secrets that a node accepts during a rotation, and their copy in its data directory.

use std::io;
use std::path::Path;

use quorate_domain::access::SecretInForce;
use quorate_host::small_file;
use serde::{Deserialize, Serialize};
use tracing::warn;

use crate::{Config, Problem, Secret};

/// The file in the data directory that keeps the secret in use.
const FILE: &str = "secret.json";

/// The secrets of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Secrets {
    pub control_plane: String,
    /// The one of the file.
    pub wanted: Secret,
    /// One that the file had before it, while nothing else is agreed on: others may have proven to the
    /// leader that they have it, and so may this node.
    earlier: Option<Secret>,
    /// The one that all nodes have. The same as is wanted, but while it is changed.
    pub used: Secret,
    /// The one that was used before, of which passwords may still be made.
    pub former: Option<Secret>,
    /// What private names of standbys are made of.
    pub names: Secret,
    /// What the secret before the one in use has left: see [`SecretInForce::bridge`].
    pub bridge: Option<String>,
    /// Whether all of it is agreed on. Before that no other secret is taken: a node of a version that
    /// knows only one at a time could not follow.
    pub agreed: bool,
}

/// What is kept of them.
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

/// The secrets by which something may have been written that this node has to read, the newest first.
///
/// # Errors
/// The file cannot be used.
pub fn known(config: &Config) -> Result<Vec<Secret>, Problem> {
    let secrets = Secrets::load(config)?;
    let mut all: Vec<_> = secrets.all().into_iter().cloned().collect();
    all.extend(secrets.former);
    all.dedup();
    Ok(all)
}

impl Secrets {
    /// One alone, as at the first start of a node.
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

    /// Those of this node: the one of the file, and what was kept.
    ///
    /// # Errors
    /// The file cannot be used.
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

    /// Whether the one in use is on its way out.
    pub fn change(&self) -> bool {
        self.wanted != self.used
    }

    /// The file has this one now.
    pub fn want(&mut self, file: Secret) {
        if !self.agreed || file == self.wanted {
            return;
        }
        let before = std::mem::replace(&mut self.wanted, file);
        self.earlier = Some(before).filter(|before| *before != self.used && *before != self.wanted);
    }

    /// Every one that is accepted, the wanted one first, the one in use last.
    pub fn all(&self) -> Vec<&Secret> {
        let changes = self.change().then_some(&self.used);
        [Some(&self.wanted), self.earlier.as_ref(), changes].into_iter().flatten().collect()
    }

    /// Takes over what is agreed on. `false` where this node does not have that secret.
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
        // Put back, it is as it was; and one that others have seen here is still accepted.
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
        // A node that has only the new one learns what names are made of.
        let mut late = Secrets::first("cp", secret("b"));
        assert_ne!(late.names, first_names);
        assert!(late.agree(&next));
        assert_eq!(late.names, first_names);
        // One that has only the former is told so.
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
