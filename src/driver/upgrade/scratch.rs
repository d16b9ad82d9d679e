//! Limits the disk space that an upgrade's rehearsal and conversion take beside the member's data.

use quorate_agent::driver::CheckScope;
use quorate_domain::state::ClusterSpec;
use quorate_postgres::data_dir::external_dirs;
use quorate_postgres::scratch_space::ScratchSpace;
use tracing::debug;

use super::failed;
use crate::error::Result;
use crate::{PgDatabase, blocking};

/// Size of a new data directory without WAL, rounded up.
const EMPTY_CLUSTER_BYTES: u64 = 32 << 20;
/// WAL segments that each copy of the catalogs may need.
const SEGMENTS_PER_COPY: u64 = 2;

impl PgDatabase {
    fn scratch_space(&self, spec: &ClusterSpec, is_rehearsal: bool) -> ScratchSpace {
        let dir = &self.settings.layout.pgdata;
        let space = if is_rehearsal { ScratchSpace::new(dir) } else { ScratchSpace::urgent(dir) };
        space.with_wal_segments(spec.initdb.wal_segment_bytes)
    }

    /// Describes the lack of disk space for this member's copies of the catalogs, if any.
    pub(super) async fn space_obstacle(
        &self,
        scope: &CheckScope,
        spec: &ClusterSpec,
        catalog_bytes: u64,
    ) -> Result<Option<String>> {
        let copy =
            catalog_bytes + EMPTY_CLUSTER_BYTES + SEGMENTS_PER_COPY * spec.initdb.wal_segment_bytes;
        // Converting needs the skeleton and its result. Linking needs the package and its content.
        let copies = if scope.is_primary || scope.rehearses { 4 } else { 2 };
        let space = self.scratch_space(spec, scope.rehearses);
        let refusal = blocking(move || space.require(copies * copy)).await?.err();
        Ok(refusal.map(|error| format!("{error}; free some space")))
    }

    /// Runs a rehearsal, and cancels it before the running server is short of disk space.
    pub(super) async fn rehearse_within_space(
        &self,
        operation: u64,
        spec: &ClusterSpec,
        work: impl Future<Output = ()>,
    ) -> Result<()> {
        // Its replication slot retains WAL, which may be on another disk.
        let wal = ScratchSpace::urgent(self.settings.layout.wal_dir());
        let work = async { wal.guard(work).await.map_err(failed) };
        self.within_space(operation, self.scratch_space(spec, true), work).await
    }

    /// Runs a conversion, and cancels it while the old data can still be promoted.
    pub(super) async fn convert_within_space<T>(
        &self,
        operation: u64,
        spec: &ClusterSpec,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        self.within_space(operation, self.scratch_space(spec, false), work).await
    }

    async fn within_space<T>(
        &self,
        operation: u64,
        space: ScratchSpace,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let result = space.guard(work).await.map_err(failed).flatten();
        if result.is_err() {
            // The end of the operation removes whatever a terminated process writes meanwhile.
            let dir = self.upgrade_paths(operation).work_dir();
            let removed = blocking(move || external_dirs::remove_any(&dir)).await;
            debug!(?removed, "removed the scratch directory of the upgrade");
        }
        result
    }
}
