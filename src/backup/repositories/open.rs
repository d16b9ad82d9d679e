//! Opens the repositories of one cluster: ownership, identity and encryption keys.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use quorate_postgres::sql::connection;
use quorate_postgres::sql::session::SqlSession;
use quorate_types::lock::MutexExt;
use tracing::{info, warn};

use crate::member::BackupMember;
use crate::member::state::{MemberState, RepositoryIdentities};
use crate::{Cipher, Error, Keys, Repositories, RepositoryOwner};

#[cfg(test)]
mod tests;

/// Timeout for queries to PostgreSQL.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// The open repositories of a cluster.
#[derive(Debug, Clone)]
pub struct OpenRepository {
    /// The repositories, below the prefix of the cluster.
    pub repositories: Repositories,
    /// Encrypts and decrypts repository objects. It follows key rotations.
    pub cipher: Cipher,
    /// The repositories' encryption keys.
    pub keys: Keys,
}

/// The secrets of the control plane, as one node has them.
#[derive(Clone, PartialEq, Eq)]
pub struct Secrets {
    /// The control plane secrets that the node accepts: the one in its secret file first, and the
    /// one currently in effect last. They differ only during a secret rotation.
    pub accepted: Vec<String>,
    /// The control plane secret that was in force before the current one.
    pub former: Option<String>,
}

/// Reads the node's current secrets; `None` if that fails. It may block.
#[derive(Clone)]
pub struct SecretSource(pub Arc<dyn Fn() -> Option<Secrets> + Send + Sync>);

impl std::fmt::Debug for SecretSource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SecretSource")
    }
}

impl BackupMember {
    fn read_secrets(&self) -> Option<Secrets> {
        let Some(source) = &self.secret_source else {
            let accepted = self.secrets.iter().take(1).cloned().collect();
            return Some(Secrets { accepted, former: self.secrets.get(1).cloned() });
        };
        source.0()
    }

    /// Returns the node's current control plane secrets, newest first. Reads two small files.
    pub fn current_secrets(&self) -> Vec<String> {
        match self.secret_source.as_ref().and_then(|source| source.0()) {
            Some(Secrets { accepted, former }) => accepted.into_iter().chain(former).collect(),
            None => self.secrets.clone(),
        }
    }

    /// The system identifier of the cluster whose repositories this member knows. Reads two small
    /// files.
    pub fn known_system(&self) -> Option<String> {
        let state = MemberState::load(self, None);
        (!state.repositories.is_empty()).then_some(state.system)
    }

    pub(crate) async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> Result<T, Error> {
        let member = self.clone();
        let done = tokio::task::spawn_blocking(move || work(&member)).await;
        done.map_err(|error| Error::Refused(format!("a background task failed: {error}")))
    }

    pub(super) async fn load_state(&self, system: &str) -> Result<MemberState, Error> {
        let system = system.to_owned();
        self.blocking(move |member| MemberState::load(member, Some(&system))).await
    }
}

/// Keeps a member's repositories, keys and state file consistent with each other and with the
/// node's secrets.
pub struct RepositoryWatch {
    member: BackupMember,
    repository: OpenRepository,
    state: Mutex<WatchState>,
}

/// The files that opening the backup repositories may create or replace.
#[derive(Clone, Copy)]
enum OpenMode {
    /// Open the repositories with their existing encryption keys.
    Use,
    /// Create the first encryption key if the repositories have none.
    Initialize,
    /// Accept the configured storage location with this index as a backup repository of the
    /// cluster, whatever it currently holds.
    Accept(usize),
}

struct WatchState {
    current: MemberState,
    saved: Option<MemberState>,
    key_count: usize,
}

impl RepositoryWatch {
    /// Opens the backup repositories for a member to write to. Creates the first encryption key if
    /// there is none, and initializes repositories at new locations.
    ///
    /// # Errors
    /// The repositories belong to another control plane, are not the ones that the member
    /// remembers, are unreachable, or have a key that no secret unwraps.
    pub async fn open(
        member: &BackupMember,
        system: &str,
        repositories: &Repositories,
    ) -> Result<Self, Error> {
        Self::open_for(OpenMode::Initialize, member, system, repositories).await
    }

    async fn open_for(
        mode: OpenMode,
        member: &BackupMember,
        system: &str,
        repositories: &Repositories,
    ) -> Result<Self, Error> {
        let owner = RepositoryOwner {
            cluster: member.cluster.clone(),
            system: system.to_owned(),
            control_plane: member.control_plane.clone(),
        };
        let mut state = member.load_state(system).await?;
        let keys = state.keys();
        let secrets = member.blocking(BackupMember::read_secrets).await?;
        let secrets =
            secrets.ok_or_else(|| Error::Refused("could not read `secret_file`".to_owned()))?;
        keys.set_policy(state.observe(&secrets, &keys));

        let mut known = state.repositories.clone();
        if let OpenMode::Accept(index) = mode {
            known.remove(&repositories.location(index));
        }
        let repositories = repositories
            .with_prefix(&format!("{}/{system}", member.cluster))
            .authenticated(&keys, known);
        let failure = repositories.inspect().await;
        let upgrades = member.known_upgrades().await?;
        let repositories = match upgrades.origin(system) {
            Some(upgrade) => {
                let known =
                    state.other_systems.get(&upgrade.old_system).cloned().unwrap_or_default();
                inherit_keys(&repositories, &keys, &owner, &upgrade.old_system, &known).await?;
                repositories.succeeding(&upgrade.old_system, known)
            }
            None => repositories,
        };
        if keys.is_empty() {
            repositories.refuse_foreign(&owner).await?;
            if keys.has_listed_keys() {
                keys.require_any()?;
            }
            // With two lost repositories, one has to be accepted first.
            let is_tolerated = |error: &Error| {
                matches!((mode, error), (OpenMode::Accept(_), Error::WrongRepository { .. }))
            };
            if let Some(error) = failure.filter(|error| !is_tolerated(error)) {
                return Err(error);
            }
            match mode {
                OpenMode::Use => keys.require_any()?,
                OpenMode::Initialize if state.has_unknown_repository => {
                    return Err(empty_location_error(&repositories, member));
                }
                // A new key would leave the exported one useless, if this is an upgrade.
                _ if upgrades.is_outdated(system) && !upgrades.includes(system) => {
                    return Err(Error::Refused(format!(
                        "backups wait until the control plane confirms system identifier {system}, \
                         which may continue earlier backups. Hint: run `hactl status`"
                    )));
                }
                OpenMode::Initialize | OpenMode::Accept(_) => {
                    keys.create_first(&repositories).await?
                }
            }
        }
        if let OpenMode::Accept(index) = mode {
            repositories.accept(index, &owner, &state.repositories).await?;
        }
        for upgrade in upgrades.involving(system).cloned().collect::<Vec<_>>() {
            upgrade.refuse_deposed_reversal(&repositories, &owner).await?;
        }
        let repositories = repositories.claim(owner).await?;
        if !state.repositories.is_empty()
            && repositories.identities().len() > state.repositories.len()
        {
            // The new repository has to get the existing backups.
            repositories.mark_may_differ();
        }
        // A caller that opens the repositories starts from their current content anyway.
        repositories.take_replacement();
        let state = WatchState { current: state, saved: None, key_count: keys.count() };
        let repository = OpenRepository { cipher: keys.cipher(), repositories, keys };
        let watch = Self { member: member.clone(), repository, state: Mutex::new(state) };
        watch.refresh_secrets().await?;
        watch.verify_other_versions().await?;
        for upgrade in upgrades.involving(system).cloned().collect::<Vec<_>>() {
            upgrade.store(&watch.repository).await?;
        }
        watch.rotate_if_exposed().await?;
        watch.save().await;
        Ok(watch)
    }

    pub fn repository(&self) -> &OpenRepository {
        &self.repository
    }

    fn state(&self) -> MutexGuard<'_, WatchState> {
        self.state.lock_unpoisoned()
    }

    /// Checks for a changed control plane secret, a directory repository that was swapped, and a
    /// repository that is reachable again. Unless it finds one, it sends no request to a bucket, so
    /// it can be called every second. Returns whether there is a new encryption key.
    ///
    /// # Errors
    /// The repositories must be opened again: the error says why.
    pub async fn poll(&self) -> Result<bool, Error> {
        self.check(false).await?;
        Ok(self.take_new_key())
    }

    /// Like [`RepositoryWatch::poll`], and also checks buckets for their identity, their owner and
    /// new keys. That costs one GET and one LIST each.
    ///
    /// # Errors
    /// As for [`RepositoryWatch::poll`].
    pub async fn reload(&self) -> Result<bool, Error> {
        self.repository.repositories.expire_checks();
        self.check(true).await?;
        Ok(self.take_new_key())
    }

    /// Rechecks the identity, owner and encryption keys of the buckets, except those that were just
    /// checked for a write. If this finds a new key, the next poll reports it.
    ///
    /// # Errors
    /// As for [`RepositoryWatch::poll`].
    pub async fn refresh(&self) -> Result<(), Error> {
        self.repository.repositories.recheck(true).await?;
        self.verify_other_versions().await
    }

    async fn verify_other_versions(&self) -> Result<(), Error> {
        let upgrades = self.member.known_upgrades().await?;
        let known = self.state().current.other_systems.clone();
        Box::pin(self.repository.verify_other_versions(&upgrades, &known)).await
    }

    fn take_new_key(&self) -> bool {
        let count = self.repository.keys.count();
        std::mem::replace(&mut self.state().key_count, count) != count
    }

    async fn check(&self, all: bool) -> Result<(), Error> {
        let checked = async {
            let has_changed = self.refresh_secrets().await?;
            // An unreachable repository is reported by its health, and checked before the next
            // write.
            self.repository.repositories.recheck(all || has_changed).await?;
            self.repository.keys.require_newest()?;
            self.rotate_if_exposed().await
        };
        let checked = checked.await;
        self.save().await;
        checked
    }

    /// Rereads the node's control plane secrets, and returns whether they have changed.
    async fn refresh_secrets(&self) -> Result<bool, Error> {
        // A file that is being replaced may be unreadable for a moment. The node raises the alarm
        // if that lasts.
        let Some(secrets) = self.member.blocking(BackupMember::read_secrets).await? else {
            return Ok(false);
        };
        let OpenRepository { repositories, keys, .. } = &self.repository;
        let policy = {
            let state = &mut self.state().current;
            state.remember_keys(keys);
            state.observe(&secrets, keys)
        };
        let has_changed = keys.set_policy(policy);
        if has_changed {
            repositories.expire_checks();
        }
        Ok(has_changed)
    }

    async fn rotate_if_exposed(&self) -> Result<(), Error> {
        if !self.repository.keys.is_exposed() {
            return Ok(());
        }
        // Another member may have rotated already.
        self.repository.repositories.expire_checks();
        self.repository.repositories.recheck(true).await?;
        if self.repository.keys.is_exposed() {
            self.create_next_key().await?;
            warn!(
                cluster = self.member.cluster,
                "backup encryption key rotated after the change of the secret: run `hactl backup key` and store its output"
            );
        }
        Ok(())
    }

    /// Creates the next encryption key. Returns the failure if too few repositories have stored it
    /// yet. A repository that lacks the key receives it before the next write to that repository.
    async fn create_next_key(&self) -> Result<Option<Error>, Error> {
        let OpenRepository { repositories, keys, .. } = &self.repository;
        keys.require_newest()?;
        keys.create_next(repositories).await?;
        info!(
            cluster = self.member.cluster,
            key = keys.number(),
            "created a new backup encryption key"
        );
        repositories.recheck(true).await
    }

    /// Rotates the backup encryption key. Other processes use the new key after
    /// [`Repositories::check_interval`] at the latest.
    ///
    /// # Errors
    /// Too few repositories have stored the new key. Members still load it from those that have.
    pub async fn rotate_key(&self) -> Result<(), Error> {
        self.create_next_key().await?.map_or(Ok(()), Err)?;
        self.save().await;
        Ok(())
    }

    /// Saves the member state. A failure is retried at the next check; it must not stop WAL
    /// archiving.
    async fn save(&self) {
        let (identities, keys) = (self.repository.repositories.identities(), &self.repository.keys);
        let current = {
            let mut state = self.state();
            state.current.repositories.extend(identities);
            state.current.remember_keys(keys);
            if state.saved.as_ref() == Some(&state.current) {
                return;
            }
            state.current.clone()
        };
        let saved = self.member.blocking(move |member| current.save(member).map(|()| current));
        match saved.await {
            Ok(Ok(saved)) => self.state().saved = Some(saved),
            Ok(Err(error)) => warn!(%error, "could not save the list of known repositories"),
            Err(_) => {}
        }
    }
}

/// Adds the keys from before an upgrade, unless the new prefix has its own. Every member finds the
/// same keys, and each repository receives them before anything else.
async fn inherit_keys(
    repositories: &Repositories,
    keys: &Keys,
    owner: &RepositoryOwner,
    old_system: &str,
    known: &RepositoryIdentities,
) -> Result<(), Error> {
    if keys.has_listed_keys() {
        return Ok(());
    }
    let old = repositories.for_system(old_system).authenticated(keys, known.clone());
    if let Some(error) = old.inspect().await.filter(|_| keys.is_empty()) {
        return Err(error);
    }
    // Without a key, `id` cannot be authenticated.
    if keys.is_empty() { Ok(()) } else { old.refuse_deposed(owner).await }
}

fn empty_location_error(repositories: &Repositories, member: &BackupMember) -> Error {
    let address = repositories.health().swap_remove(0).address;
    let reason = format!(
        "the location is empty although this member has archived WAL before, so writes to it are \
         suspended. Hint: mount its file system, or check `address`. To use the location as it \
         is now, run `hactl backup accept-repository {address} --cluster {}`",
        member.cluster
    );
    Error::WrongRepository { repository: address, reason }
}

impl OpenRepository {
    /// Opens the repositories for a member, like [`RepositoryWatch::open`], but never creates the
    /// first key. A read-only selection of them is opened as by [`OpenRepository::read_for`].
    ///
    /// # Errors
    /// As there, or there is no key yet.
    pub async fn open_existing(
        member: &BackupMember,
        system: &str,
        repositories: &Repositories,
    ) -> Result<Self, Error> {
        if repositories.is_read_only() {
            return Self::read_for(member, system, repositories).await;
        }
        Ok(RepositoryWatch::open_for(OpenMode::Use, member, system, repositories).await?.repository)
    }

    /// Opens the repositories for a member that only reads. Never writes.
    ///
    /// # Errors
    /// As for [`OpenRepository::read_on_node`].
    pub async fn read_for(
        member: &BackupMember,
        system: &str,
        repositories: &Repositories,
    ) -> Result<Self, Error> {
        let repositories = repositories.with_prefix(&format!("{}/{system}", member.cluster));
        let secrets = member.blocking(BackupMember::current_secrets).await?;
        Ok(Self::read_on_node(member, system, &repositories, None, &secrets).await?.0)
    }

    /// Opens the repositories under a cluster's prefix with printed keys, with secrets, or with
    /// both. Never writes.
    ///
    /// # Errors
    /// No repository answers, the printed key is wrong, or nothing yields a key.
    pub async fn read(
        repositories: &Repositories,
        printed: Option<&str>,
        secrets: &[String],
    ) -> Result<Self, Error> {
        let secrets: Vec<_> = secrets.iter().map(String::as_bytes).collect();
        Self::read_with(
            repositories,
            Keys::for_reader(printed, &secrets)?,
            RepositoryIdentities::new(),
        )
        .await
    }

    /// Like [`OpenRepository::read`], on the node of `member`: locations that do not hold the
    /// repository which the member knows are left out, and returned as errors. With secrets the
    /// member's own keys are used too.
    ///
    /// # Errors
    /// As there, or no location holds its repository.
    pub async fn read_on_node(
        member: &BackupMember,
        system: &str,
        repositories: &Repositories,
        printed: Option<&str>,
        secrets: &[String],
    ) -> Result<(Self, Vec<Error>), Error> {
        let state = member.load_state(system).await?;
        let (repositories, wrong) = repositories.known_only(&state.repositories).await?;
        let secrets: Vec<_> = secrets.iter().map(String::as_bytes).collect();
        let keys = Keys::for_reader(printed, &secrets)?;
        if !secrets.is_empty() {
            keys.merge(&state.keys());
        }
        Ok((Self::read_with(&repositories, keys, state.repositories).await?, wrong))
    }

    async fn read_with(
        repositories: &Repositories,
        keys: Keys,
        known: RepositoryIdentities,
    ) -> Result<Self, Error> {
        keys.load(repositories).await?;
        Ok(Self {
            cipher: keys.cipher(),
            repositories: repositories.authenticated(&keys, known),
            keys,
        })
    }

    /// Returns a view that skips unreachable repositories: see [`Repositories::skip_unreachable`].
    pub(crate) fn skip_unreachable(&self) -> Self {
        Self { repositories: self.repositories.skip_unreachable(), ..self.clone() }
    }

    #[cfg(test)]
    pub(crate) async fn in_directory(dir: &std::path::Path) -> Self {
        let repositories = Repositories::directory(dir).unwrap();
        let keys = Keys::open(&repositories, &[b"secret"]).await.unwrap();
        Self { cipher: keys.cipher(), repositories, keys }
    }
}

async fn system_identifier(member: &BackupMember) -> Result<String, Error> {
    let mut session = SqlSession::new(member.server.clone(), QUERY_TIMEOUT);
    let query = "SELECT system_identifier::text AS system FROM pg_control_system()";
    let query_error =
        |error: connection::Error| Error::Refused(format!("could not query PostgreSQL: {error}"));
    let row = session.row(query).await.map_err(query_error)?;
    Ok(row.text("system").map_err(query_error)?.to_owned())
}

/// Opens the repositories of the cluster that a member's server belongs to.
///
/// # Errors
/// The server does not respond, or the repositories cannot be opened.
pub async fn open_repository(
    member: &BackupMember,
    repositories: &Repositories,
) -> Result<OpenRepository, Error> {
    let system = system_identifier(member).await?;
    if repositories.is_read_only() {
        return OpenRepository::read_for(member, &system, repositories).await;
    }
    Ok(RepositoryWatch::open(member, &system, repositories).await?.repository)
}

/// Begins a new encryption key for a member's cluster: see [`RepositoryWatch::rotate_key`].
///
/// # Errors
/// The server does not answer, or too few repositories take the key.
pub async fn rotate_key(
    member: &BackupMember,
    repositories: &Repositories,
) -> Result<OpenRepository, Error> {
    let system = system_identifier(member).await?;
    let watch = RepositoryWatch::open_for(OpenMode::Use, member, &system, repositories).await?;
    watch.rotate_key().await?;
    Ok(watch.repository)
}

/// Makes all members of the cluster trust the repository that is now at the configured location
/// `index`, in place of the one that they remember there.
///
/// # Errors
/// The server or the location does not answer, or the location belongs to another control plane.
pub async fn accept_repository(
    member: &BackupMember,
    repositories: &Repositories,
    index: usize,
) -> Result<OpenRepository, Error> {
    let system = system_identifier(member).await?;
    Ok(RepositoryWatch::open_for(OpenMode::Accept(index), member, &system, repositories)
        .await?
        .repository)
}
