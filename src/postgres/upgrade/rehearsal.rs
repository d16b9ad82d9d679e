//! Rehearses a member's steps after the conversion, with the skeleton in place of its data.

use quorate_domain::state::upgrade::Package;
use quorate_types::WallMillis;

use super::convert::Converted;
use super::link::{self, LinkMode};
use super::paths::UpgradePaths;
use super::skeleton::Skeleton;
use super::{stage, swap};
use crate::data_dir::external_dirs;
use crate::data_dir::layout::Layout;
use crate::files;

/// The operation ID in the names of the scratch directories.
const OPERATION: u64 = 0;

/// Errors from rehearsing the installation of a package.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    File(#[from] files::Error),
    #[error(transparent)]
    Link(#[from] link::Error),
    #[error(transparent)]
    Swap(#[from] swap::Error),
    #[error("the linked data directory is missing")]
    NotStaged,
}

/// Returns the paths of an upgrade of `skeleton`. `member` is the layout of its source.
pub fn paths(member: &Layout, skeleton: &Skeleton) -> UpgradePaths {
    UpgradePaths::new(&member.with_pgdata(&skeleton.pgdata()), OPERATION)
}

/// Unpacks the package in [`paths`], links the skeleton's files into it, and exchanges the two.
/// The result replaces the directory of `converted`.
pub fn install(
    member: &Layout,
    skeleton: &Skeleton,
    converted: Converted,
    package: &Package,
    at: WallMillis,
) -> Result<Converted, Error> {
    let (layout, user) = (member.with_pgdata(&skeleton.pgdata()), &skeleton.source.user);
    files::as_user(user, &layout.pgdata, || {
        // These holes are unreadable, so they cannot be cloned. A standby lacks them too.
        for file in &converted.manifest.primary.unlogged {
            files::remove_if_exists(&layout.pgdata.join(&file.old))?;
        }
        external_dirs::remove_any(&converted.dir)
    })?;
    stage::unpack(&layout, OPERATION, package, at, user)?;
    let shares_files = stage::link(&layout, OPERATION, package, user)? == LinkMode::HardLink;
    match swap::forward(&layout, OPERATION, package.system_id, shares_files)? {
        true => Ok(Converted { dir: layout.pgdata, ..converted }),
        false => Err(Error::NotStaged),
    }
}
