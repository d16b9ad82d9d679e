//! Repository ownership and identity, as recorded in the object `id`.
//!
//! A cloned machine, or a cluster that was restored beside the original, has the same
//! configuration. Its backups must not get mixed with those of the original, so `id` is checked
//! before anything is written.
//!
//! The owner changes when a standby cluster is promoted. Each change has a number, and the highest
//! counts: a repository that was unreachable meanwhile names an earlier owner.

mod admission;
mod key_sync;
mod other_versions;
pub(crate) mod succession;

use std::sync::{Mutex, MutexGuard};

use bytes::Bytes;
use quorate_types::lock::MutexExt;
use serde::{Deserialize, Serialize};

use self::admission::Admissions;
use self::other_versions::Promotion;
use super::Repositories;
use super::repository::Repository;
use super::store_error::{FailureKind, StoreError};
use crate::encryption::keys::signature::unsigned_digest;
use crate::member::BackupMember;
use crate::member::state::{RepositoryIdentities, RepositoryIdentity};
use crate::mutant::{Mutant, without};
use crate::{Error, Keys};

/// The name of the identity object in each repository.
pub(super) const ID_OBJECT: &str = "id";
/// Number of timeline IDs reserved for the previous owner, which may keep creating timelines until
/// it learns of the change.
const RESERVED_TIMELINES: u32 = 8;

/// The cluster and control plane that own a repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepositoryOwner {
    /// The name of the cluster.
    pub cluster: String,
    /// PostgreSQL's system identifier, in decimal.
    pub system: String,
    /// The unique name of the control plane.
    pub control_plane: String,
}

/// The content of a repository's `id` object: its identity and its owner.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct IdObject {
    #[serde(flatten)]
    owner: RepositoryOwner,
    /// Random ID of the repository. Two addresses with the same ID are the same repository.
    site: String,
    /// Sequence number of the last change of the repository's owner. It increases, and is also the
    /// first timeline ID that the new owner may use.
    #[serde(default, skip_serializing_if = "is_zero")]
    turn: u64,
    /// When an operator accepted this repository in place of another, in Unix milliseconds.
    #[serde(default, skip_serializing_if = "is_zero")]
    accepted: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    signature: Option<String>,
    /// The latest promotions of standby clusters, oldest first. A failback removes its own. `None`
    /// if the owner has never changed, or a release that does not record them has changed it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    promotions: Option<Vec<Promotion>>,
}

/// Why the repositories get another owner.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OwnerChange {
    /// The previous owner must stop, whichever major version it runs by now.
    Promotion,
    /// A restored copy of an old major version may run beside the upgraded cluster.
    Other,
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "as serde calls it")]
fn is_zero(number: &u64) -> bool {
    *number == 0
}

impl IdObject {
    fn new(owner: &RepositoryOwner, change_number: u64) -> Result<Self, StoreError> {
        let mut random = [0; 8];
        getrandom::fill(&mut random).map_err(|error| {
            StoreError::new(
                FailureKind::Transient,
                format!("could not generate a repository ID: {error}"),
            )
        })?;
        let repository = format!("{:016x}", u64::from_be_bytes(random));
        Ok(Self {
            owner: owner.clone(),
            site: repository,
            turn: change_number,
            accepted: 0,
            signature: None,
            promotions: (change_number > 0).then(Vec::new),
        })
    }

    /// Two data centers that were cut off from each other must agree on a tie too.
    fn compare_turns(&self, other: &Self) -> std::cmp::Ordering {
        (self.turn, &self.owner.control_plane).cmp(&(other.turn, &other.owner.control_plane))
    }

    /// Whether this ownership comes before that of `control_plane` with `turn`.
    fn precedes(&self, turn: u64, control_plane: &str) -> bool {
        turn > 0 && (self.turn, self.owner.control_plane.as_str()) < (turn, control_plane)
    }

    fn identity(&self) -> RepositoryIdentity {
        RepositoryIdentity { id: self.site.clone(), accepted: self.accepted, turn: self.turn }
    }

    /// Serializes the ownership fields of the `id` object, which all repositories of a cluster
    /// share.
    fn ownership(&self) -> Vec<u8> {
        let RepositoryOwner { cluster, system, control_plane } = &self.owner;
        serde_json::to_vec(&(cluster, system, control_plane, self.turn))
            .expect("strings and numbers")
    }

    fn signed_content(&self) -> Vec<u8> {
        let own = serde_json::to_vec(&(&self.site, self.accepted)).expect("a string and a number");
        [self.ownership(), own].concat()
    }

    /// Serializes the repository's `id` object, signed if keys are given.
    fn to_bytes(&self, keys: Option<&Keys>) -> Bytes {
        let signature = keys.map(|keys| keys.sign(ID_OBJECT, &self.signed_content()));
        let signed = Self { signature, ..self.clone() };
        let mut text = serde_json::to_vec(&signed).expect("strings and numbers");
        text.push(b'\n');
        text.into()
    }

    fn parse(text: &[u8]) -> Option<Self> {
        serde_json::from_slice(text).ok()
    }

    fn is_authentic(&self, keys: Option<&Keys>) -> bool {
        let Some(keys) = keys.filter(|keys| !keys.is_empty()) else { return true };
        match &self.signature {
            Some(signature) => keys.verify(ID_OBJECT, &self.signed_content(), signature),
            None => self.accepted == 0 && keys.allows_unsigned(ID_OBJECT, &self.ownership()),
        }
    }
}

/// The repositories that a member knew under the system identifier from before an upgrade.
#[derive(Debug)]
pub(super) struct Predecessor {
    /// The former prefix, `CLUSTER/SYSTEM`.
    base: String,
    known: RepositoryIdentities,
}

/// The owner, identities and keys that one process expects a cluster's repositories to have. Views
/// of [`Repositories`] share it.
#[derive(Debug)]
pub(super) struct OwnershipClaim {
    /// The owner on whose behalf this process writes to the repositories; `None` if it does not
    /// write as the owner.
    owner: Option<RepositoryOwner>,
    /// The prefix of the cluster, `CLUSTER/SYSTEM`.
    base: String,
    /// The encryption keys that authenticate the unencrypted objects, `id` and `timeline/`.
    keys: Option<Keys>,
    /// Sequence number of the ownership change that gave the repositories to this owner.
    change_number: u64,
    /// See [`IdObject::promotions`].
    promotions: Option<Vec<Promotion>>,
    admissions: Mutex<Admissions>,
}

impl OwnershipClaim {
    fn new(
        owner: Option<RepositoryOwner>,
        base: &str,
        keys: Option<Keys>,
        known: RepositoryIdentities,
    ) -> Self {
        let admissions = Mutex::new(Admissions::new(known));
        Self { owner, base: base.to_owned(), keys, change_number: 0, promotions: None, admissions }
    }

    fn admissions(&self) -> MutexGuard<'_, Admissions> {
        self.admissions.lock_unpoisoned()
    }

    fn full_name(&self, name: &str) -> String {
        if self.base.is_empty() { name.to_owned() } else { format!("{}/{name}", self.base) }
    }
}

/// The error for `owner`, the previous writer of the repositories, if another control plane's
/// standby cluster has been promoted and has taken them over.
fn deposed_error(owner: &RepositoryOwner, id: &IdObject) -> Option<Error> {
    let leader = &id.owner.control_plane;
    let deposed = id.turn > 0 && !leader.is_empty() && *leader != owner.control_plane;
    deposed.then(|| Error::Deposed {
        cluster: id.owner.cluster.clone(),
        system: id.owner.system.clone(),
        leader: leader.clone(),
    })
}

impl Repositories {
    /// Returns a view of the repositories that authenticates the unencrypted objects (`id` and
    /// `timeline/`) with `keys`, and requires the repository IDs in `known`.
    pub(crate) fn authenticated(&self, keys: &Keys, known: RepositoryIdentities) -> Self {
        let claim = OwnershipClaim::new(None, &self.base, Some(keys.clone()), known);
        Self { claim: Some(claim.into()), ..self.clone() }
    }

    /// Returns a view that creates a repository only at locations that still hold the repository
    /// that is `known` there for the former identifier `system`. Otherwise an empty mount point
    /// would pass for a new repository after an upgrade.
    pub(crate) fn succeeding(&self, system: &str, known: RepositoryIdentities) -> Self {
        let predecessor = Predecessor { base: self.for_system(system).base, known };
        Self { predecessor: Some(predecessor.into()), ..self.clone() }
    }

    /// Fails if another control plane has taken the repositories over from `owner`.
    pub(crate) async fn refuse_deposed(&self, owner: &RepositoryOwner) -> Result<(), Error> {
        let newest = self.newest_id().await.ok().flatten();
        newest.and_then(|id| deposed_error(owner, &id)).map_or(Ok(()), Err)
    }

    /// Checks that another owner is a successor of the member's cluster, which runs on `timeline`
    /// and has had the primary `since` an earlier one. A repository that has missed that cluster's
    /// promotion names its predecessor.
    ///
    /// # Errors
    /// The repositories that respond are outdated, or may be.
    pub(crate) async fn has_later_owner(
        &self,
        member: &BackupMember,
        timeline: u64,
        since: Option<u64>,
    ) -> Result<bool, Error> {
        let (control_plane, state) =
            (&member.control_plane, member.load_state(self.system()).await?);
        let own_turn = state.repositories.values().map(|known| known.turn).max().unwrap_or(0);
        let (ids, failure) = self.read_reachable_ids().await;
        // An unmounted directory responds, but has no `id`.
        let missing = || Error::Refused("a repository has no object `id`".to_owned());
        let failure = failure.or_else(|| ids.iter().any(Option::is_none).then(missing));
        let newest = ids.into_iter().flatten().max_by(IdObject::compare_turns);
        if newest.as_ref().is_some_and(|id| id.precedes(own_turn, control_plane)) {
            return Err(Error::Refused(
                "the reachable repositories name an earlier owner".to_owned(),
            ));
        }
        let is_recent = |id: &IdObject| {
            id.turn + u64::from(RESERVED_TIMELINES) > timeline
                || since.is_some_and(|since| id.turn > since)
        };
        match failure {
            Some(error) if !newest.as_ref().is_some_and(is_recent) => Err(error),
            _ => Ok(newest.is_some_and(|id| id.owner.control_plane != *control_plane)),
        }
    }

    /// The keys that authenticate the unencrypted objects (`id` and `timeline/`), if the
    /// repositories were opened with any.
    pub(crate) fn keys(&self) -> Option<&Keys> {
        self.claim.as_ref()?.keys.as_ref()
    }

    /// The prefix of all names: `CLUSTER/SYSTEM` for the repositories of one cluster.
    pub(crate) fn prefix(&self) -> &str {
        &self.base
    }

    /// The identities of the repositories, as far as they are known.
    pub(crate) fn identities(&self) -> RepositoryIdentities {
        self.claim.as_ref().map(|claim| claim.admissions().known.clone()).unwrap_or_default()
    }

    /// Returns a view of the repositories through which `owner` writes. It takes ownership of an
    /// unowned repository, unless another repository was previously seen at that location. An
    /// unreachable one is checked before the first write to it.
    ///
    /// # Errors
    /// A repository has another owner, two addresses are one repository, or too few are usable.
    pub async fn claim(&self, owner: RepositoryOwner) -> Result<Self, Error> {
        // `admit` also contacts an unreachable repository, and reports the error.
        let newest = self.newest_id().await.ok().flatten();
        if let Some(deposed) = newest.as_ref().and_then(|id| deposed_error(&owner, id)) {
            return Err(deposed);
        }
        let mut claim = OwnershipClaim::new(
            Some(owner.clone()),
            &self.base,
            self.keys().cloned(),
            self.identities(),
        );
        if let Some(id) = newest.filter(|id| id.owner == owner) {
            (claim.change_number, claim.promotions) = (id.turn, id.promotions);
        }
        let claimed = Self { claim: Some(claim.into()), ..self.clone() };
        let (mut admitted, mut failed) = (0, None);
        // Sequential, so that the second of two addresses of one repository detects the duplicate.
        for (index, repository) in self.repositories.iter().enumerate() {
            let response = match self.skip_error(repository, self.write_quorum) {
                Some(store_error) => Err(store_error),
                None => claimed.admit(index).await,
            };
            match response {
                Ok(()) => admitted += 1,
                Err(store_error) if store_error.kind == FailureKind::ForeignOwner => {
                    return Err(Error::Refused(format!(
                        "{}: {}",
                        repository.address(),
                        store_error.message
                    )));
                }
                Err(store_error) => {
                    failed.get_or_insert_with(|| Self::repository_error(repository, &store_error));
                }
            }
        }
        match failed {
            Some(error) if admitted < self.write_quorum => {
                Err(claimed.rejection().unwrap_or(error))
            }
            _ => Ok(claimed),
        }
    }

    /// Transfers ownership to a standby cluster that is being promoted. Unreachable repositories are
    /// updated when they return. `newest` is the timeline that the new owner continues from: see
    /// [`Repositories::first_timeline`].
    ///
    /// # Errors
    /// Too few repositories accept the change.
    pub async fn take_ownership(&self, owner: RepositoryOwner, newest: u32) -> Result<Self, Error> {
        let first = self.free_timeline(newest).await?;
        self.change_owner(owner, first.into(), OwnerChange::Promotion).await
    }

    /// Transfers ownership to a cluster that already runs on timeline `first`, after a switchover or
    /// a restore.
    pub(crate) async fn succeed_owner(
        &self,
        owner: RepositoryOwner,
        first: u32,
    ) -> Result<(), Error> {
        self.change_owner(owner, first.into(), OwnerChange::Other).await.map(drop)
    }

    /// Returns the first timeline ID after `newest` that is not reserved for the control plane that
    /// currently writes to the repositories.
    ///
    /// # Errors
    /// No repository responds.
    pub async fn free_timeline(&self, newest: u32) -> Result<u32, Error> {
        Ok(self.first_timeline().await?.max(newest).saturating_add(RESERVED_TIMELINES))
    }

    /// Releases ownership. No control plane can write until one takes the repositories over.
    ///
    /// # Errors
    /// Too few repositories accept the change.
    pub async fn release_ownership(&self, owner: RepositoryOwner) -> Result<(), Error> {
        let change_number = self.last_change().await? + 1;
        let nobody = RepositoryOwner { control_plane: String::new(), ..owner };
        self.change_owner(nobody, change_number, OwnerChange::Other).await.map(drop)
    }

    /// Returns the first timeline ID that the repositories' current owner (the control plane that
    /// writes to them) may use. Lower IDs are left to the previous owner: although presumed lost,
    /// it may continue from the same WAL end, and two timelines with the same ID and switch point
    /// would be indistinguishable.
    ///
    /// # Errors
    /// No repository responds.
    pub async fn first_timeline(&self) -> Result<u32, Error> {
        Ok(u32::try_from(self.last_change().await?).unwrap_or(u32::MAX))
    }

    async fn last_change(&self) -> Result<u64, Error> {
        Ok(self.newest_id().await?.map_or(0, |id| id.turn))
    }

    async fn change_owner(
        &self,
        owner: RepositoryOwner,
        change_number: u64,
        change: OwnerChange,
    ) -> Result<Self, Error> {
        let name = &self.full_name(ID_OBJECT);
        let mut newest = self.newest_id().await?;
        if let Some(id) = newest.as_mut().filter(|_| !owner.control_plane.is_empty()) {
            id.promotions
                .get_or_insert_default()
                .retain(|promotion| promotion.displaced != owner.control_plane);
        }
        let promotions = match (newest, self.keys(), change) {
            (Some(id), Some(keys), OwnerChange::Promotion) => {
                id.promotions_with(change_number, keys)
            }
            (id, ..) => id.and_then(|id| id.promotions).unwrap_or_default(),
        };
        let (mut taken, mut failed) = (0, None);
        for repository in self.repositories.iter() {
            let take = async {
                let Some(id) = self.read_id(repository).await? else { return Ok(()) };
                // The repository may have been unreachable when the caller looked.
                if id.turn > change_number {
                    return Err(StoreError::new(
                        FailureKind::ForeignOwner,
                        foreign_owner_message(&id),
                    ));
                }
                let id = IdObject {
                    owner: owner.clone(),
                    turn: change_number,
                    promotions: Some(promotions.clone()),
                    ..id
                };
                repository.replace(name, &id.to_bytes(self.keys())).await
            };
            match take.await {
                Ok(()) => taken += 1,
                Err(store_error) if store_error.kind == FailureKind::ForeignOwner => {
                    return Err(Self::repository_error(repository, &store_error));
                }
                Err(store_error) => {
                    failed.get_or_insert_with(|| Self::repository_error(repository, &store_error));
                }
            }
        }
        match failed {
            Some(error) if taken < self.write_quorum => Err(error),
            _ => self.claim(owner).await,
        }
    }

    /// Checks whether every repository responds, and names `control_plane` as its owner.
    pub(crate) async fn all_belong_to(&self, control_plane: &str) -> bool {
        let (ids, _) = self.read_reachable_ids().await;
        let owned = ids.iter().flatten().filter(|id| id.owner.control_plane == control_plane);
        owned.count() == self.repositories.len()
    }

    /// Returns the owner according to the reachable repositories; `None` if there is none yet.
    ///
    /// # Errors
    /// No repository responds.
    pub async fn owner(&self) -> Result<Option<RepositoryOwner>, Error> {
        Ok(self.newest_id().await?.map(|id| id.owner))
    }

    /// Checks that the owner has not changed. Long-running writers call it periodically.
    ///
    /// # Errors
    /// The repositories have another owner now.
    pub async fn verify_ownership(&self) -> Result<(), Error> {
        let claim = self.claim.as_ref().filter(|_| !without(Mutant::OwnerNotConfirmed));
        let Some(claim) = claim else { return Ok(()) };
        let Some(owner) = &claim.owner else { return Ok(()) };
        match self.newest_id().await {
            // A lower change number is from a repository that has missed the change to this owner.
            Ok(Some(id)) if id.owner != *owner && id.turn >= claim.change_number => {
                Err(deposed_error(owner, &id)
                    .unwrap_or_else(|| Error::Refused(foreign_owner_message(&id))))
            }
            // Unreachable repositories are no reason to stop.
            _ => Ok(()),
        }
    }

    /// Returns the `id` object with the latest ownership change among the repositories that
    /// respond.
    async fn newest_id(&self) -> Result<Option<IdObject>, Error> {
        let mut ids = self.read_ids().await?.into_iter();
        Ok(if without(Mutant::FirstRepositoryDecidesOwner) {
            ids.next()
        } else {
            ids.max_by(IdObject::compare_turns)
        })
    }

    async fn read_ids(&self) -> Result<Vec<IdObject>, Error> {
        match self.read_reachable_ids().await {
            (ids, Some(error)) if ids.is_empty() => Err(error),
            (ids, _) => Ok(ids.into_iter().flatten().collect()),
        }
    }

    /// Returns the response of each reachable repository, and the first failure.
    async fn read_reachable_ids(&self) -> (Vec<Option<IdObject>>, Option<Error>) {
        let responses = self
            .fan_out(
                1,
                self.repositories.iter().map(|repository| self.read_id(repository)).collect(),
            )
            .await;
        let (mut ids, mut failed) = (Vec::new(), None);
        for (repository, response) in self.repositories.iter().zip(responses) {
            match response {
                Ok(id) => ids.push(id),
                Err(store_error) => {
                    failed.get_or_insert_with(|| Self::repository_error(repository, &store_error));
                }
            }
        }
        (ids, failed)
    }

    /// Reads one repository's `id` object; `None` if it has none and none is expected.
    async fn read_id(&self, repository: &Repository) -> Result<Option<IdObject>, StoreError> {
        let text = repository.get(&self.full_name(ID_OBJECT), None).await?;
        match self.claim.as_ref().filter(|claim| claim.base == self.base) {
            Some(claim) => claim.check_id(repository, text.as_deref()),
            None => {
                text.map(|text| IdObject::parse(&text).ok_or_else(unparsable_id_error)).transpose()
            }
        }
    }

    /// Returns digests of the owner fields in each repository's current `id` object. They are
    /// stored with the first format 2 encryption key, so that these objects stay valid without a
    /// signature.
    pub(crate) async fn id_digests(&self) -> Result<Vec<String>, Error> {
        // Signed ones count too: a repository that is unreachable now may state the same without a
        // signature.
        Ok(self
            .read_ids()
            .await?
            .iter()
            .map(|id| unsigned_digest(ID_OBJECT, &id.ownership()))
            .collect())
    }

    /// Fails if another control plane owns the repositories. It is meant for a process without
    /// encryption keys, which cannot authenticate the ownership record (`id`) and so must not
    /// conclude that a standby cluster was promoted.
    pub(crate) async fn refuse_foreign(&self, owner: &RepositoryOwner) -> Result<(), Error> {
        match self.newest_id().await {
            Ok(Some(id)) if id.owner != *owner => Err(Error::Refused(foreign_owner_message(&id))),
            _ => Ok(()),
        }
    }
}

fn unparsable_id_error() -> StoreError {
    let reason = "the object `id` belongs to another program: use another path in `address`";
    StoreError::new(FailureKind::ForeignOwner, reason)
}

/// Builds the message for a repository that has another owner.
fn foreign_owner_message(id: &IdObject) -> String {
    let RepositoryOwner { cluster, system, control_plane } = &id.owner;
    match control_plane.as_str() {
        "" => format!(
            "cluster {cluster} was demoted and has not been promoted in any data center yet. \
             Hint: run `hactl cluster promote {cluster}` in one of them"
        ),
        _ => format!(
            "this repository belongs to cluster {cluster} (system identifier {system}) of \
             control plane {control_plane}. Hint: use another path in `address`. Only if that \
             control plane is permanently lost, take the repository over with `hactl backup \
             resume`"
        ),
    }
}
