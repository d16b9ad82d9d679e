//! Locking that ignores poisoning, so that a panic in one task does not spread to every task that
//! shares a lock with it.

use std::sync::{Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

pub trait MutexExt<T: ?Sized> {
    /// Locks the mutex, even if a previous holder panicked.
    fn lock_unpoisoned(&self) -> MutexGuard<'_, T>;
}

impl<T: ?Sized> MutexExt<T> for Mutex<T> {
    fn lock_unpoisoned(&self) -> MutexGuard<'_, T> {
        self.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub trait RwLockExt<T: ?Sized> {
    /// Locks for reading, even if a previous writer panicked.
    fn read_unpoisoned(&self) -> RwLockReadGuard<'_, T>;

    /// Locks for writing, even if a previous writer panicked.
    fn write_unpoisoned(&self) -> RwLockWriteGuard<'_, T>;
}

impl<T: ?Sized> RwLockExt<T> for RwLock<T> {
    fn read_unpoisoned(&self) -> RwLockReadGuard<'_, T> {
        self.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write_unpoisoned(&self) -> RwLockWriteGuard<'_, T> {
        self.write().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn poisoned_locks_stay_usable() {
        let (mutex, rw_lock) = (Mutex::new(1), RwLock::new(1));
        let result = std::panic::catch_unwind(|| {
            let _guards = (mutex.lock_unpoisoned(), rw_lock.write_unpoisoned());
            panic!("poisons both locks");
        });
        assert!(result.is_err() && mutex.is_poisoned() && rw_lock.is_poisoned());
        *rw_lock.write_unpoisoned() += *mutex.lock_unpoisoned();
        assert_eq!(*rw_lock.read_unpoisoned(), 2);
    }
}
