//! The package of converted catalogs in the repositories. With it, a base backup of the old version
//! reaches the WAL of the new one.

use std::io::Read as _;
use std::path::Path;

use quorate_host::fs;
use quorate_postgres::process::os_user::OsUser;
use quorate_postgres::upgrade::package;
use quorate_types::hex;
use ring::digest;
use tokio::io::AsyncWriteExt as _;
use tokio::task::spawn_blocking;

use super::{UpgradeRecord, create};
use crate::member::files;
use crate::repositories::OpenRepository;
use crate::{Error, Repositories};

/// Size of the parts in which a package is stored.
const PART_BYTES: u64 = if cfg!(test) { 1 << 10 } else { 16 << 20 };

impl UpgradeRecord {
    fn part_names(&self) -> Vec<String> {
        let parts = 0..self.package_bytes.div_ceil(PART_BYTES);
        parts.map(|part| format!("{}/package-{part:06}", self.folder())).collect()
    }

    fn check_digest(&self, hash: digest::Context, name: String) -> Result<(), Error> {
        if hex::encode(hash.finish()) == self.package_digest {
            return Ok(());
        }
        Err(Error::Damaged { name, reason: format!("it is not the package of the {self}") })
    }
}

/// Lists the parts of an upgrade's package that the repositories have.
pub(crate) async fn stored_parts(
    repositories: &Repositories,
    upgrade: &UpgradeRecord,
) -> Result<Vec<String>, Error> {
    let listed = repositories.list(&upgrade.folder(), "").await?;
    let mut names = upgrade.part_names();
    names.retain(|name| listed.iter().any(|object| object.name == *name));
    Ok(names)
}

/// Checks whether the repositories have the whole package.
pub(crate) async fn is_stored(
    repositories: &Repositories,
    upgrade: &UpgradeRecord,
) -> Result<bool, Error> {
    Ok(stored_parts(repositories, upgrade).await? == upgrade.part_names())
}

/// Uploads the package in `file`, which is read as `user`. The last part is written only if the
/// digest matches, so a complete package is the right one.
pub(crate) async fn upload(
    repository: &OpenRepository,
    upgrade: &UpgradeRecord,
    file: &Path,
    user: &OsUser,
) -> Result<(), Error> {
    let failed = |error: std::io::Error| {
        Error::Refused(format!("could not read {}: {error}", file.display()))
    };
    let (path, user) = (file.to_owned(), user.clone());
    let opened = spawn_blocking(move || files::open(&user, &path)).await;
    let mut source = opened.map_err(std::io::Error::other).flatten().map_err(failed)?;
    let (names, mut hash) = (upgrade.part_names(), digest::Context::new(&digest::SHA256));
    for name in &names {
        let read = spawn_blocking(move || {
            let mut part = Vec::new();
            (&source).take(PART_BYTES).read_to_end(&mut part).map(|_| (source, part))
        });
        let part;
        (source, part) = read.await.map_err(std::io::Error::other).flatten().map_err(failed)?;
        hash.update(&part);
        if Some(name) == names.last() {
            upgrade.check_digest(hash.clone(), file.display().to_string())?;
        }
        create(repository, name, &part).await?;
    }
    Ok(())
}

/// Downloads the package as the new file `file`, which belongs to `user`.
pub(crate) async fn download(
    repository: &OpenRepository,
    upgrade: &UpgradeRecord,
    file: &Path,
    user: &OsUser,
) -> Result<(), Error> {
    let failed = |error: std::io::Error| {
        Error::Refused(format!("could not write {}: {error}", file.display()))
    };
    let (path, user) = (file.to_owned(), user.clone());
    let create = move || package::create_partial(&path, &user).map_err(std::io::Error::other);
    let created = spawn_blocking(create).await.map_err(std::io::Error::other);
    let (partial, output) = created.flatten().map_err(failed)?;
    let mut output = tokio::fs::File::from_std(output);
    let mut hash = digest::Context::new(&digest::SHA256);
    for name in upgrade.part_names() {
        let read =
            repository.repositories.read_decrypted(&repository.cipher, &name, PART_BYTES as usize);
        let Some(part) = read.await? else {
            return Err(Error::Damaged { name, reason: "the object is missing".to_owned() });
        };
        hash.update(&part);
        output.write_all(&part).await.map_err(failed)?;
    }
    upgrade.check_digest(hash, upgrade.folder())?;
    output.flush().await.map_err(failed)?;
    fs::nonblocking::rename(partial, file).await.map_err(failed)
}
