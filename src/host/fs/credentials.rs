//! Gives one thread the file permissions of another user (`setfsuid(2)`).
//!
//! Uses raw system calls, because the libc wrappers may change all threads.

use std::collections::BTreeMap;
use std::ffi::CString;
use std::io;
use std::marker::PhantomData;
use std::sync::{Mutex, OnceLock, PoisonError};

use libc::{SYS_setfsgid, SYS_setfsuid, SYS_setgroups, syscall};
use nix::sys::prctl;
use nix::sys::signal::Signal;
use nix::unistd::{Gid, User, getgrouplist, getgroups};

/// The user and group ID that owns no files.
pub(super) const NOBODY: u32 = 65534;

/// While this exists, the thread accesses files as another user. Threads that it starts meanwhile
/// keep that user's permissions.
#[must_use]
pub struct AssumedUser {
    previous_ids: (u32, u32),
    previous_groups: Vec<u32>,
    /// The kernel resets this and the next setting whenever the IDs change.
    parent_death_signal: Option<Signal>,
    is_dumpable: bool,
    not_send: PhantomData<*const ()>,
}

impl AssumedUser {
    pub fn new(uid: u32, gid: u32, groups: &[u32]) -> io::Result<Self> {
        // Read once, because the flag belongs to the process, and another thread may have reset it.
        static IS_DUMPABLE: OnceLock<bool> = OnceLock::new();
        let assumed = Self {
            previous_ids: current_ids(),
            previous_groups: getgroups()?.into_iter().map(Gid::as_raw).collect(),
            parent_death_signal: prctl::get_pdeathsig()?,
            is_dumpable: *IS_DUMPABLE.get_or_init(|| prctl::get_dumpable() == Ok(true)),
            not_send: PhantomData,
        };
        set_ids((uid, gid), groups)?;
        Ok(assumed)
    }

    /// Assumes `uid` and its groups, unless the thread has already assumed a user.
    pub(super) fn if_root(uid: u32) -> io::Result<Option<Self>> {
        if current_ids().0 != 0 {
            return Ok(None);
        }
        let (gid, groups) = groups_of(uid)?;
        match Self::new(uid, gid, &groups) {
            // In a user namespace, the files of the host's root show this ID, which is not mapped.
            Err(error) if uid == NOBODY && error.kind() == io::ErrorKind::PermissionDenied => {
                Ok(None)
            }
            assumed => assumed.map(Some),
        }
    }
}

impl Drop for AssumedUser {
    fn drop(&mut self) {
        // A failure leaves the thread with fewer permissions.
        _ = set_ids(self.previous_ids, &self.previous_groups);
        if self.parent_death_signal.is_some() {
            _ = prctl::set_pdeathsig(self.parent_death_signal);
        }
        if self.is_dumpable {
            // No other user can trace us, because the real user ID remains root throughout.
            _ = prctl::set_dumpable(true);
        }
    }
}

pub(super) fn current_ids() -> (u32, u32) {
    // SAFETY: plain system calls. With an invalid ID they only return the current one.
    unsafe { (syscall(SYS_setfsuid, u32::MAX) as u32, syscall(SYS_setfsgid, u32::MAX) as u32) }
}

fn set_ids((uid, gid): (u32, u32), groups: &[u32]) -> io::Result<()> {
    // SAFETY: plain system calls; `groups` lives until they return.
    unsafe {
        if syscall(SYS_setgroups, groups.len(), groups.as_ptr()) != 0 {
            return Err(io::Error::last_os_error());
        }
        syscall(SYS_setfsgid, gid);
        syscall(SYS_setfsuid, uid);
    }
    // The last two calls report no errors.
    match current_ids() == (uid, gid) {
        true => Ok(()),
        false => Err(io::ErrorKind::PermissionDenied.into()),
    }
}

/// The primary group and all groups of a user. Cached, because the lookup may use the network.
fn groups_of(uid: u32) -> io::Result<(u32, Vec<u32>)> {
    static CACHE: Mutex<BTreeMap<u32, (u32, Vec<u32>)>> = Mutex::new(BTreeMap::new());
    let cache = || CACHE.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(found) = cache().get(&uid) {
        return Ok(found.clone());
    }
    // A lookup's ENOENT must not pass for a missing file.
    let Some(user) = User::from_uid(uid.into()).map_err(io::Error::other)? else {
        return Ok((NOBODY, Vec::new()));
    };
    let groups = getgrouplist(&CString::new(user.name)?, user.gid).map_err(io::Error::other)?;
    let found = (user.gid.as_raw(), groups.into_iter().map(Gid::as_raw).collect::<Vec<_>>());
    cache().insert(uid, found.clone());
    Ok(found)
}
