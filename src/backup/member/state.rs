//! The repositories and keys that a member remembers across restarts.
//!
//! Without it an empty mount point would look like a new repository, and a repository that is
//! unreachable during two changes of the secret would be left with keys that no node can unwrap.
//!
//! The state is in a file beside the member that only the node's user can read. The identities, but
//! never the keys, are also in PGDATA, from where `pg_basebackup` and `pg_rewind` carry them to
//! members that have not seen the repositories yet.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write as _};
use std::path::PathBuf;

use quorate_domain::state::backup::BackupStatus;
use quorate_host::atomic_file;
use quorate_host::fs;
use quorate_types::hex;
use serde::{Deserialize, Serialize};
use tracing::warn;

use super::files;
use super::upgrades::KnownUpgrades;
use crate::encryption::keys::material::decode_hex_32;
use crate::encryption::keys::wrapping::secret_fingerprint;
use crate::encryption::keys::{Keys, SecretPolicy};
use crate::member::BackupMember;
use crate::repositories::Secrets;

const STATE_FILE: &str = "repositories.json";
/// Name of the file in PGDATA that holds the identities of the backup repositories. Base backups
/// leave it out.
pub(crate) const PGDATA_FILE: &str = "quorate.repositories";
const PGDATA_FILE_BYTES_MAX: u64 = 1 << 20;

/// The identity of the repository that is expected at a location.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct RepositoryIdentity {
    /// The random ID in the repository's `id` object.
    pub id: String,
    /// When an operator accepted this repository in place of another, in Unix milliseconds. A
    /// repository that was accepted later may replace it.
    pub accepted: u64,
    /// Sequence number of the last change of the repository's owner, the control plane that may
    /// write to it.
    pub turn: u64,
}

/// The expected identity of each backup repository, by location.
pub(crate) type RepositoryIdentities = BTreeMap<String, RepositoryIdentity>;

/// The content of a member's state file: the backup repositories and encryption keys that it
/// remembers.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct MemberState {
    /// PostgreSQL system identifier of the cluster that the remembered repositories and keys belong
    /// to.
    pub system: String,
    pub repositories: RepositoryIdentities,
    /// The repositories of the cluster's other system identifiers, from before an upgrade or its
    /// reversal.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub other_systems: BTreeMap<String, RepositoryIdentities>,
    /// Encryption keys, in hexadecimal.
    keys: Vec<String>,
    /// Digests of the unencrypted repository objects (`id` and `timeline/`) that are accepted
    /// without a signature.
    unsigned: BTreeSet<String>,
    /// Fingerprints of control plane secrets: the current one, those that it has replaced, and all
    /// that this node ever accepted.
    secret_in_force: Option<String>,
    retired_secrets: BTreeSet<String>,
    seen_secrets: BTreeSet<String>,
    /// Whether the member has archived WAL before, to a repository whose identity it has not
    /// recorded.
    #[serde(skip)]
    pub has_unknown_repository: bool,
}

/// The repository identities stored in PGDATA, which cloned members inherit.
#[derive(Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct InheritedState {
    control_plane: String,
    cluster: String,
    system: String,
    repositories: RepositoryIdentities,
}

fn state_path(member: &BackupMember) -> PathBuf {
    member.status_file.with_file_name(STATE_FILE)
}

fn read_inherited(member: &BackupMember) -> Option<InheritedState> {
    let content = files::read(&member.user, &member.data.join(PGDATA_FILE), PGDATA_FILE_BYTES_MAX);
    let inherited: InheritedState = serde_json::from_slice(&content.ok()??).ok()?;
    // A copy that was adopted as another cluster begins its own repositories.
    (inherited.control_plane == member.control_plane && inherited.cluster == member.cluster)
        .then_some(inherited)
}

/// Checks whether the member's backup status file shows archived WAL. Older releases wrote no state
/// file, so this is the only sign that they used a repository.
fn has_archived(member: &BackupMember) -> bool {
    let status = atomic_file::read(&member.status_file).ok().flatten();
    let status = status.and_then(|text| serde_json::from_str::<BackupStatus>(&text).ok());
    status.is_some_and(|status| status.log_until.is_some())
}

impl MemberState {
    /// Loads a member's remembered repositories and keys for the cluster with this system
    /// identifier, or with `None` for the cluster that was backed up last. Blocks.
    pub(crate) fn load(member: &BackupMember, system: Option<&str>) -> Self {
        let path = state_path(member);
        let parse = |text: String| serde_json::from_str::<Self>(&text).map_err(io::Error::from);
        let unknown = |has_unknown_repository| Self { has_unknown_repository, ..Self::default() };
        let mut state = match atomic_file::read(&path).and_then(|text| text.map(parse).transpose())
        {
            Ok(Some(state)) if system.is_none_or(|system| system == state.system) => state,
            Ok(Some(state)) => state.carry_over(member, system.unwrap_or_default()),
            Ok(None) => unknown(has_archived(member)),
            Err(error) => {
                warn!(%error, file = %path.display(), "could not read the list of known repositories");
                unknown(true)
            }
        };
        if let Some(system) = system {
            system.clone_into(&mut state.system);
        }
        let is_own = |inherited: &InheritedState| {
            state.system.is_empty() || inherited.system == state.system
        };
        if let Some(inherited) = read_inherited(member).filter(is_own) {
            state.system = inherited.system;
            for (location, identity) in inherited.repositories {
                state.repositories.entry(location).or_insert(identity);
            }
        }
        state
    }

    /// Returns the state for another system identifier. Keys and secrets stay valid if an upgrade
    /// joins the two. Blocks.
    fn carry_over(mut self, member: &BackupMember, system: &str) -> Self {
        let upgrades = KnownUpgrades::load(member).unwrap_or_default();
        if !upgrades.includes(system) || !upgrades.includes(&self.system) {
            return Self::default();
        }
        let repositories = self.other_systems.remove(system).unwrap_or_default();
        let former = std::mem::replace(&mut self.repositories, repositories);
        self.other_systems.insert(self.system.clone(), former);
        self
    }

    /// Writes the member's state file and the repository identities in PGDATA, each only if it has
    /// changed. Blocks.
    pub(crate) fn save(&self, member: &BackupMember) -> io::Result<()> {
        let (path, text) = (state_path(member), serde_json::to_string(self)?);
        if atomic_file::read(&path).ok().flatten().is_none_or(|old| old != text) {
            atomic_file::write(&path, &text, 0o600)?;
        }
        let inherited = InheritedState {
            control_plane: member.control_plane.clone(),
            cluster: member.cluster.clone(),
            system: self.system.clone(),
            repositories: self.repositories.clone(),
        };
        // Without a running server PGDATA may be the empty target of a copy.
        let is_running = member.data.join("postmaster.pid").exists();
        if is_running && read_inherited(member).as_ref() != Some(&inherited) {
            write_inherited(member, &serde_json::to_string(&inherited)?)?;
        }
        Ok(())
    }

    /// Returns the backup encryption keys that the member remembers.
    pub(crate) fn keys(&self) -> Keys {
        let keys: Vec<_> = self.keys.iter().filter_map(|key| decode_hex_32(key)).collect();
        Keys::new(&keys, self.unsigned.clone())
    }

    pub(crate) fn remember_keys(&mut self, keys: &Keys) {
        self.keys = keys.cipher().keys().iter().map(hex::encode).collect();
        self.unsigned = keys.unsigned();
    }

    /// Records the node's current secrets, and returns which of them are to wrap and unwrap `keys`.
    pub(crate) fn observe(&mut self, secrets: &Secrets, keys: &Keys) -> SecretPolicy {
        let bytes = |secret: &String| secret.as_bytes().to_vec();
        let accepted: Vec<_> = secrets.accepted.iter().map(bytes).collect();
        let former = secrets.former.as_ref().map(bytes);
        let accepted_fingerprints: BTreeSet<_> =
            accepted.iter().map(|secret| secret_fingerprint(secret)).collect();
        let in_force = accepted.last().map(|secret| secret_fingerprint(secret));
        self.retired_secrets.extend(std::mem::replace(&mut self.secret_in_force, in_force.clone()));
        // With format 1 keys the change may date from before the upgrade. A rotation now would lock
        // out the nodes that have not been upgraded yet.
        if keys.generation() > 0 {
            self.retired_secrets.extend(former.as_deref().map(secret_fingerprint));
        }
        self.retired_secrets.retain(|retired| Some(retired) != in_force.as_ref());
        self.seen_secrets.extend(accepted_fingerprints.iter().cloned());

        let retired = self.retired_secrets.clone();
        let is_trusted = |secret: &Vec<u8>| !retired.contains(&secret_fingerprint(secret));
        let wrapping: Vec<_> = accepted.into_iter().filter(is_trusted).collect();
        // A holder of a retired secret could plant a key that is wrapped for it.
        let former = former.filter(|secret| self.keys.is_empty() || is_trusted(secret));
        SecretPolicy {
            unwrapping: wrapping.iter().cloned().chain(former).collect(),
            wrapping,
            obsolete: &(&self.seen_secrets - &accepted_fingerprints) | &retired,
            retired,
        }
    }
}

/// Replaces the file of repository identities in PGDATA, through a temporary name that base backups
/// leave out.
fn write_inherited(member: &BackupMember, text: &str) -> io::Result<()> {
    let path = member.data.join(PGDATA_FILE);
    let temporary = member.data.join(format!("{PGDATA_FILE}.quorate-tmp"));
    member.user.with_file_rights(|| {
        drop(fs::remove_file(&temporary));
        let mut options = fs::OpenOptions::new();
        let mut file = options.write(true).create_new(true).mode(0o600).open(&temporary)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&temporary, path)
    })?
}

#[cfg(test)]
mod tests {
    use super::*;

    /// All fields have defaults, so parsing alone would not notice a renamed one.
    #[test]
    fn released_files_round_trip() {
        fn check<T: Serialize + serde::de::DeserializeOwned>(name: &str) {
            let file = std::fs::read(format!("../../tests/released/c8ca20c1/{name}")).unwrap();
            let then: serde_json::Value = serde_json::from_slice(&file).unwrap();
            assert_eq!(serde_json::to_value(T::deserialize(&then).unwrap()).unwrap(), then);
        }
        check::<MemberState>(STATE_FILE);
        check::<InheritedState>(PGDATA_FILE);
        check::<KnownUpgrades>("upgrades.json");
    }
}
