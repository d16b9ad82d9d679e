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

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use self::admission::Admissions;
use super::Sites;
use super::site::Site;
use super::trouble::{Cause, Trouble};
use crate::keys::control::unsigned_digest;
use crate::member_state::{Identities, Identity};
use crate::mutant::{Mutant, without};
use crate::{Error, Keys};

/// The name of the identity object in each repository.
pub(super) const NAME: &str = "id";
/// Number of timeline IDs reserved for the previous owner, which may keep creating timelines until
/// it learns of the change.
const LEFT: u32 = 8;

/// The cluster and control plane that own a repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    /// The name of the cluster.
    pub cluster: String,
    /// PostgreSQL's system identifier, in decimal.
    pub system: String,
    /// The unique name of the control plane.
    pub control_plane: String,
}

/// The content of `id`.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct Id {
    #[serde(flatten)]
    owner: Owner,
    /// Random for each repository: two addresses with one number are the same repository.
    site: String,
    /// The number of the last ownership change. It increases, and is the first timeline that the
    /// new owner may use.
    #[serde(default, skip_serializing_if = "is_zero")]
    turn: u64,
    /// When an operator accepted this repository in place of another, in Unix milliseconds.
    #[serde(default, skip_serializing_if = "is_zero")]
    accepted: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    signature: Option<String>,
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "as serde calls it")]
fn is_zero(number: &u64) -> bool {
    *number == 0
}

impl Id {
    fn new(owner: &Owner, turn: u64) -> Result<Self, Trouble> {
        let mut random = [0; 8];
        getrandom::fill(&mut random).map_err(|error| {
            Trouble::new(Cause::Soon, format!("could not generate a repository ID: {error}"))
        })?;
        let site = format!("{:016x}", u64::from_be_bytes(random));
        Ok(Self { owner: owner.clone(), site, turn, accepted: 0, signature: None })
    }

    fn identity(&self) -> Identity {
        Identity { id: self.site.clone(), accepted: self.accepted, turn: self.turn }
    }

    /// The fields that all repositories of a cluster share.
    fn ownership(&self) -> Vec<u8> {
        let Owner { cluster, system, control_plane } = &self.owner;
        serde_json::to_vec(&(cluster, system, control_plane, self.turn))
            .expect("strings and numbers")
    }

    fn signed_content(&self) -> Vec<u8> {
        let own = serde_json::to_vec(&(&self.site, self.accepted)).expect("a string and a number");
        [self.ownership(), own].concat()
    }

    /// Serializes the object, signed if there are keys.
    fn text(&self, keys: Option<&Keys>) -> Bytes {
        let signature = keys.map(|keys| keys.sign(NAME, &self.signed_content()));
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
            Some(signature) => keys.verify(NAME, &self.signed_content(), signature),
            None => self.accepted == 0 && keys.allows_unsigned(NAME, &self.ownership()),
        }
    }
}

/// The expectations of one process about the repositories of one cluster. Views of [`Sites`] share it.
#[derive(Debug)]
pub(super) struct Claim {
    /// `None` for a process that does not write as the owner.
    owner: Option<Owner>,
    /// The prefix of the cluster, `CLUSTER/SYSTEM`.
    base: String,
    /// The keys that authenticate control objects.
    keys: Option<Keys>,
    /// The number of the change by which the repositories became the owner's.
    turn: AtomicU64,
    admissions: Mutex<Admissions>,
}

impl Claim {
    fn new(owner: Option<Owner>, base: &str, keys: Option<Keys>, known: Identities) -> Self {
        let admissions = Mutex::new(Admissions::new(known));
        Self { owner, base: base.to_owned(), keys, turn: AtomicU64::new(0), admissions }
    }

    fn admissions(&self) -> MutexGuard<'_, Admissions> {
        self.admissions.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn full(&self, name: &str) -> String {
        if self.base.is_empty() { name.to_owned() } else { format!("{}/{name}", self.base) }
    }
}

/// The error for `owner` if another control plane has been promoted.
fn deposed(owner: &Owner, id: &Id) -> Option<Error> {
    let leader = &id.owner.control_plane;
    let deposed = id.turn > 0 && !leader.is_empty() && *leader != owner.control_plane;
    deposed.then(|| Error::Deposed { cluster: id.owner.cluster.clone(), leader: leader.clone() })
}

impl Sites {
    /// Returns a view whose control objects `keys` authenticate and whose identities must match
    /// `known`.
    pub(crate) fn authenticated(&self, keys: &Keys, known: Identities) -> Self {
        let claim = Claim::new(None, &self.base, Some(keys.clone()), known);
        Self { claim: Some(claim.into()), ..self.clone() }
    }

    /// The keys that authenticate control objects, if the repositories were opened with any.
    pub(crate) fn keys(&self) -> Option<&Keys> {
        self.claim.as_ref()?.keys.as_ref()
    }

    /// The prefix of all names: `CLUSTER/SYSTEM` for the repositories of one cluster.
    pub(crate) fn prefix(&self) -> &str {
        &self.base
    }

    /// The identities of the repositories, as far as they are known.
    pub(crate) fn identities(&self) -> Identities {
        self.claim.as_ref().map(|claim| claim.admissions().known.clone()).unwrap_or_default()
    }

    /// Returns a view through which `owner` writes. An unowned repository, at a location where none
    /// is known, becomes the owner's. An unreachable one is checked before the first write to it.
    ///
    /// # Errors
    /// A repository has another owner, two addresses are one repository, or too few are usable.
    pub async fn claim(&self, owner: Owner) -> Result<Self, Error> {
        // `admit` also contacts an unreachable repository, and reports the error.
        let newest = self.newest().await.ok().flatten();
        if let Some(deposed) = newest.as_ref().and_then(|id| deposed(&owner, id)) {
            return Err(deposed);
        }
        let turn = newest.filter(|id| id.owner == owner).map_or(0, |id| id.turn);
        let claim = Claim::new(Some(owner), &self.base, self.keys().cloned(), self.identities());
        claim.turn.store(turn, Ordering::Relaxed);
        let claimed = Self { claim: Some(claim.into()), ..self.clone() };
        let (mut admitted, mut failed) = (0, None);
        // Sequential, so that the second of two addresses of one repository detects the duplicate.
        for (at, site) in self.sites.iter().enumerate() {
            let answer = match self.leaves(site, self.needed) {
                Some(trouble) => Err(trouble),
                None => claimed.admit(at).await,
            };
            match answer {
                Ok(()) => admitted += 1,
                Err(trouble) if trouble.cause == Cause::Foreign => {
                    return Err(Error::Refused(format!("{}: {}", site.address(), trouble.why)));
                }
                Err(trouble) => {
                    failed.get_or_insert_with(|| Self::failed(site, &trouble));
                }
            }
        }
        match failed {
            Some(error) if admitted < self.needed => Err(claimed.rejection().unwrap_or(error)),
            _ => Ok(claimed),
        }
    }

    /// Transfers ownership to `owner` from a control plane that has released it or is lost for
    /// good. Unreachable repositories are updated when they return. `newest` is the timeline that
    /// the new owner continues from: see [`Sites::first_timeline`].
    ///
    /// # Errors
    /// Too few repositories accept the change.
    pub async fn take_over(&self, owner: Owner, newest: u32) -> Result<Self, Error> {
        self.change(owner, self.free_timeline(newest).await?.into()).await
    }

    /// Returns the first timeline after `newest` that is not reserved for the current owner.
    ///
    /// # Errors
    /// No repository responds.
    pub async fn free_timeline(&self, newest: u32) -> Result<u32, Error> {
        Ok(self.first_timeline().await?.max(newest).saturating_add(LEFT))
    }

    /// Releases ownership. No control plane can write until one takes the repositories over.
    ///
    /// # Errors
    /// Too few repositories accept the change.
    pub async fn give_up(&self, owner: Owner) -> Result<(), Error> {
        let turn = self.last_change().await? + 1;
        self.change(Owner { control_plane: String::new(), ..owner }, turn).await.map(drop)
    }

    /// Returns the first timeline that the owner may use. A previous owner that was presumed lost
    /// may continue from the same WAL end, and its timeline with the same ID and switch point would
    /// be indistinguishable.
    ///
    /// # Errors
    /// No repository responds.
    pub async fn first_timeline(&self) -> Result<u32, Error> {
        Ok(u32::try_from(self.last_change().await?).unwrap_or(u32::MAX))
    }

    async fn last_change(&self) -> Result<u64, Error> {
        Ok(self.newest().await?.map_or(0, |id| id.turn))
    }

    async fn change(&self, owner: Owner, turn: u64) -> Result<Self, Error> {
        let name = &self.full(NAME);
        let (mut taken, mut failed) = (0, None);
        for site in self.sites.iter() {
            let take = async {
                let Some(id) = self.read_id(site).await? else { return Ok(()) };
                let id = Id { owner: owner.clone(), turn, ..id };
                site.replace(name, &id.text(self.keys())).await
            };
            match take.await {
                Ok(()) => taken += 1,
                Err(trouble) if trouble.cause == Cause::Foreign => {
                    return Err(Self::failed(site, &trouble));
                }
                Err(trouble) => {
                    failed.get_or_insert_with(|| Self::failed(site, &trouble));
                }
            }
        }
        match failed {
            Some(error) if taken < self.needed => Err(error),
            _ => self.claim(owner).await,
        }
    }

    /// Returns the owner according to the reachable repositories; `None` if there is none yet.
    ///
    /// # Errors
    /// No repository responds.
    pub async fn owner(&self) -> Result<Option<Owner>, Error> {
        Ok(self.newest().await?.map(|id| id.owner))
    }

    /// Checks that the owner has not changed. Long-running writers call it periodically.
    ///
    /// # Errors
    /// The repositories have another owner now.
    pub async fn confirm(&self) -> Result<(), Error> {
        let claim = self.claim.as_ref().filter(|_| !without(Mutant::OwnerNotConfirmed));
        let Some(claim) = claim else { return Ok(()) };
        let Some(owner) = &claim.owner else { return Ok(()) };
        match self.newest().await {
            // A lower change number is from a repository that has missed the change to this owner.
            Ok(Some(id)) if id.owner != *owner && id.turn >= claim.turn.load(Ordering::Relaxed) => {
                Err(deposed(owner, &id).unwrap_or_else(|| Error::Refused(foreign(&id))))
            }
            // Unreachable repositories are no reason to stop.
            _ => Ok(()),
        }
    }

    /// The `id` with the last change of ownership, of the repositories that answer.
    async fn newest(&self) -> Result<Option<Id>, Error> {
        let mut ids = self.ids().await?.into_iter();
        Ok(if without(Mutant::FirstSiteNamesOwner) {
            ids.next()
        } else {
            ids.max_by_key(|id| id.turn)
        })
    }

    async fn ids(&self) -> Result<Vec<Id>, Error> {
        let answers =
            self.each(1, self.sites.iter().map(|site| self.read_id(site)).collect()).await;
        let (mut ids, mut failed) = (Vec::new(), None);
        for (site, answer) in self.sites.iter().zip(answers) {
            match answer {
                Ok(id) => ids.push(id),
                Err(trouble) => {
                    failed.get_or_insert_with(|| Self::failed(site, &trouble));
                }
            }
        }
        match failed {
            Some(error) if ids.is_empty() => Err(error),
            _ => Ok(ids.into_iter().flatten().collect()),
        }
    }

    /// The `id` of one repository; `None` if it has none, and none is expected.
    async fn read_id(&self, site: &Site) -> Result<Option<Id>, Trouble> {
        let text = site.get(&self.full(NAME), None).await?;
        match &self.claim {
            Some(claim) => claim.check_id(site, text.as_deref()),
            None => text.map(|text| Id::parse(&text).ok_or_else(unparsable)).transpose(),
        }
    }

    /// Digests of the ownership that the repositories state now, for the record of the first format 2 key.
    pub(crate) async fn id_digests(&self) -> Result<Vec<String>, Error> {
        // Signed ones count too: a repository that is unreachable now may state the same without a signature.
        Ok(self.ids().await?.iter().map(|id| unsigned_digest(NAME, &id.ownership())).collect())
    }

    /// Fails if another control plane owns the repositories. It is meant for a process without
    /// keys, which cannot authenticate `id` and so must not treat it as proof of a promotion.
    pub(crate) async fn refuse_foreign(&self, owner: &Owner) -> Result<(), Error> {
        match self.newest().await {
            Ok(Some(id)) if id.owner != *owner => Err(Error::Refused(foreign(&id))),
            _ => Ok(()),
        }
    }
}

fn unparsable() -> Trouble {
    let why = "the object `id` there is of another program: use another path in `address`";
    Trouble::new(Cause::Foreign, why)
}

/// Builds the message for a repository that has another owner.
fn foreign(id: &Id) -> String {
    let Owner { cluster, system, control_plane } = &id.owner;
    match control_plane.as_str() {
        "" => format!(
            "cluster {cluster} was demoted, and waits for its promotion in one of its data centres: `hactl cluster promote \
             {cluster}`"
        ),
        _ => format!(
            "this place belongs to cluster {cluster} with system identifier {system}, of the control plane \
             {control_plane}: use another path in `address`. Only if that control plane is gone for good, take it over \
             with `hactl backup resume`"
        ),
    }
}
