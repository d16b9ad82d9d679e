//! Adoption and restore: data directories that come from outside the cluster.

use std::future::Future;
use std::path::PathBuf;

use quorate_domain::state::adoption::AdoptableData;
use quorate_types::{Epoch, Lsn, SystemId};

use super::{Error, Result};

/// Adopts an existing data directory, or installs one that was restored from a backup.
///
/// The defaults describe a database that supports neither.
pub trait DataImport: Send + Sync + 'static {
    /// Describes a stopped data directory that Quorate did not create, with any obstacles to
    /// adopting it.
    fn inspect_for_adoption(&self) -> impl Future<Output = Result<AdoptableData>> + Send {
        async { Err(Error::Host("adoption is not supported".to_owned())) }
    }

    /// Like [`Self::inspect_for_adoption`], and also searches the server's WAL archive for later
    /// timelines, which can take seconds.
    fn inspect_with_archive(&self) -> impl Future<Output = Result<AdoptableData>> + Send {
        self.inspect_for_adoption()
    }

    /// Saves the original PostgreSQL configuration files of a data directory that Quorate takes
    /// over, once, before Quorate writes its own.
    fn save_original_config(&self) -> impl Future<Output = Result<()>> + Send {
        async { Ok(()) }
    }

    /// Reversibly disables anything on the host that would start a competing server on the stopped
    /// data directory. Returns a description of the changes, or `None` if there was nothing to do.
    fn disable_autostart(&self) -> impl Future<Output = Result<Option<String>>> + Send {
        async { Ok(None) }
    }

    /// Returns the file that says that the last adoption was rolled back, if it exists. The call has
    /// its own timeout.
    fn rollback_marker(&self) -> impl Future<Output = Result<Option<PathBuf>>> + Send {
        async { Ok(None) }
    }

    /// Permits or forbids the rollback of an adoption on this host. The call has its own timeout.
    fn permit_rollback(&self, is_permitted: bool) -> impl Future<Output = Result<()>> + Send {
        let _ = is_permitted;
        async { Ok(()) }
    }

    /// Syncs a stopped data directory whose last server may have run with `fsync = off`. The call has
    /// its own timeout.
    fn sync_imported_data(&self) -> impl Future<Output = Result<()>> + Send {
        async { Ok(()) }
    }

    /// Checks whether the stopped data directory has WAL of `timeline` at or after `lsn`, as on a
    /// standby that received more than it replayed. Returns `true` if unknown.
    fn holds_wal_from(
        &self,
        timeline: Epoch,
        lsn: Lsn,
    ) -> impl Future<Output = Result<bool>> + Send {
        let _ = (timeline, lsn);
        async { Ok(true) }
    }

    /// Adopts the data directory of a stopped primary: creates the internal roles and saves the
    /// original configuration.
    fn adopt(&self, system_id: SystemId, epoch: Epoch) -> impl Future<Output = Result<()>> + Send {
        let _ = (system_id, epoch);
        async { Err(Error::Host("adoption is not supported".to_owned())) }
    }

    /// Checks that restored data is ready to replace the member's data. The error gives the reason
    /// if not.
    fn check_restored_data(&self) -> impl Future<Output = Result<()>> + Send {
        async { Err(Error::Failed("in-place restore is not supported".to_owned())) }
    }

    /// Sets the stopped data directory aside and moves the restored data into its place. A repeated
    /// call for the same operation resumes where it was interrupted.
    fn install_restored_data(&self, operation: u64) -> impl Future<Output = Result<()>> + Send {
        let _ = operation;
        async { Err(Error::Failed("in-place restore is not supported".to_owned())) }
    }

    /// Rolls back an in-place restore by putting back the previous data directory. Returns `false`
    /// if that directory has been removed.
    fn undo_restore(&self, operation: u64) -> impl Future<Output = Result<bool>> + Send {
        let _ = operation;
        async { Ok(false) }
    }
}
