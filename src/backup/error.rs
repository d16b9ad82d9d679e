//! The error type of repository operations.

use quorate_types::Timeline;

/// A failed repository operation.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A request to a repository failed. Its outcome is unknown; in particular, it does not prove
    /// that an object is missing.
    #[error("{repository}: {reason}")]
    Repository {
        /// The repository's configured address.
        repository: String,
        /// The store's error, with a hint if one is known.
        reason: String,
    },
    /// A configured storage location is empty, or holds a different backup repository than the one
    /// previously seen there. Nothing is written to it.
    #[error("{repository}: {reason}")]
    WrongRepository {
        /// The repository's configured address.
        repository: String,
        /// The content found instead of the expected backup repository, with a hint.
        reason: String,
    },
    /// The operation cannot succeed until an operator intervenes. The message says how.
    #[error("{0}")]
    Refused(String),
    /// The cluster was promoted in another data center, so this control plane must stop writing.
    #[error(
        "cluster {cluster} was promoted in the data center of control plane {leader}, and must \
         stop here to prevent split brain. Hint: run `hactl cluster demote {cluster}` to make it \
         a standby cluster. If that control plane is permanently lost and this cluster was \
         restored from its backups, run `hactl backup resume` instead"
    )]
    Deposed {
        cluster: String,
        /// The system identifier whose backups were taken over. It may be of another major version.
        system: String,
        /// Name of the control plane in the other data center, which promoted its standby cluster
        /// and now runs the primary.
        leader: String,
    },
    /// The repositories have WAL that the primary does not descend from, and a restore would
    /// follow it. The hint removes nothing, because the primary may have been replaced meanwhile.
    #[error(
        "timeline {0} in the backup repositories does not match the WAL of this primary. Hint: see \
         docs/reference/backups.md#a-foreign-timeline"
    )]
    ForeignTimeline(Timeline),
    /// An object is corrupt, or was encrypted with another key.
    #[error("could not read {name}: {reason}")]
    Damaged {
        /// Name of the damaged object.
        name: String,
        reason: String,
    },
    /// An object of this name exists with different content. Neither version is touched: names are
    /// used once, so one of the writers is wrong.
    #[error("{repository}: {name} already exists with different content")]
    Conflict {
        /// The repository's configured address.
        repository: String,
        /// Name of the object that already exists with different content.
        name: String,
    },
}
