//! Packs that backups share across a major version upgrade. They stay under the old prefix, whose
//! retention finds the later backups through its upgrade records.

use std::collections::{BTreeMap, BTreeSet};

use quorate_postgres::upgrade::package::read_manifest;
use quorate_types::WallMillis;

use super::{UpgradeRecord, record_names};
use crate::base::manifest::RETENTION_LOCK;
use crate::base::{self, Predecessor, pack};
use crate::member::BackupMember;
use crate::repositories::OpenRepository;
use crate::retention::{GRACE_MS, marked_for_expiry};
use crate::{Cipher, Error, Repositories};

/// Returns the data whose blocks the first backup of the repository's system may reuse.
pub(crate) async fn predecessor(
    member: &BackupMember,
    repository: &OpenRepository,
) -> Result<Option<Predecessor>, Error> {
    let known = member.known_upgrades().await?;
    let Some(upgrade) = known.reusable_origin(repository.repositories.system()) else {
        return Ok(None);
    };
    upgrade.store(repository).await?;
    let file = member.upgrade_paths(upgrade.operation).await?.package_file();
    // A member that was re-cloned has no package. Most files keep their names.
    let manifest = member.blocking(move |_| read_manifest(&file).ok()).await?;
    let files = manifest.into_iter().flat_map(|manifest| manifest.files);
    let renamed = files.filter(|file| file.old != file.new).map(|f| (f.old, f.new)).collect();
    Ok(Some(Predecessor { system: upgrade.old_system.clone(), renamed }))
}

/// Removes from `unneeded` the names of the packs that backups of later systems need. That includes
/// reverted upgrades, and clusters whose history has become separate.
pub(crate) async fn keep_shared(
    repositories: &Repositories,
    cipher: &Cipher,
    now: WallMillis,
    unneeded: &mut BTreeSet<String>,
) -> Result<(), Error> {
    if unneeded.is_empty() {
        return Ok(());
    }
    let own = repositories.system();
    let (mut pending, mut seen) = (vec![own.to_owned()], BTreeSet::from([own.to_owned()]));
    while let Some(system) = pending.pop() {
        let earlier = repositories.for_system(&system);
        for (record, [old, new]) in record_names(&earlier).await? {
            if old != system || !seen.insert(new.clone()) {
                continue;
            }
            match needed_by(&repositories.for_system(&new), cipher, now).await {
                Ok(needed) => {
                    unneeded.retain(|name| !needed.get(own).is_some_and(|all| all.contains(name)))
                }
                // The other cluster may have rotated its key. It can need any pack that existed at
                // the upgrade, by a clock that may have been wrong.
                Err(Error::Damaged { .. }) => {
                    let upgrade = UpgradeRecord::read(&earlier, cipher, &record).await;
                    let at = upgrade.ok().flatten().map_or(now, |upgrade| upgrade.at);
                    let bound = pack::name(&base::id_time(WallMillis(at.0 + GRACE_MS)));
                    unneeded.retain(|name| *name > bound);
                }
                Err(error) => return Err(error),
            }
            pending.push(new);
        }
    }
    Ok(())
}

/// Returns the names of the packs that the backups under a prefix need from each earlier system.
pub(crate) async fn needed_by(
    later: &Repositories,
    cipher: &Cipher,
    now: WallMillis,
) -> Result<BTreeMap<String, BTreeSet<String>>, Error> {
    let marks = marked_for_expiry(later, cipher).await?;
    let mut needed = BTreeMap::<String, BTreeSet<String>>::new();
    let copies = later.fold("backup", |names: &mut Vec<String>, object| names.push(object.name));
    let copies = copies.await?;
    let mut names: BTreeSet<String> = copies.iter().flatten().cloned().collect();
    names.remove(RETENTION_LOCK);
    for name in names {
        // A repository that may not delete keeps the manifests that the others have removed.
        let is_due = marks.get(&name).is_some_and(|since| since.0 + GRACE_MS <= now.0);
        if is_due && copies.iter().any(|listed| !listed.contains(&name)) {
            continue;
        }
        let objects = base::required_objects(later, cipher, name.trim_start_matches("backup/"));
        for object in objects.await?.unwrap_or_default() {
            if let (name, Some(system)) = pack::split_system(&object) {
                needed.entry(system.to_owned()).or_default().insert(name.to_owned());
            }
        }
    }
    Ok(needed)
}
