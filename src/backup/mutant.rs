//! Mutants: rules that the simulations disable, one at a time, to prove that they detect the
//! resulting bug.

/// A deliberate bug that the backup simulations inject to prove that they detect it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mutant {
    /// Injected bug: a new primary does not archive the WAL that earlier primaries left unarchived.
    AncestorWalNotUploaded,
    /// Injected bug: a new primary does not upload its timeline history.
    HistoryNotUploaded,
    /// Injected bug: a new primary uploads its first WAL segment only from the timeline switch
    /// point on.
    FirstSegmentTruncated,
    /// Injected bug: WAL that still exists locally is not archived if the start of its slice (the
    /// fixed-size WAL range uploaded as one object) was already removed.
    PartialSliceSkipped,
    /// Injected bug: a WAL chunk can appear in a repository before the chunk that precedes it.
    UploadsUnordered,
    /// Injected bug: recovery reads WAL that a deposed primary uploaded.
    DeposedWalReplayed,
    /// Injected bug: the last WAL of a timeline counts as missing if only the next timeline's first
    /// segment has it.
    EndOfParentNeeded,
    /// Injected bug: nothing is uploaded while one repository is unreachable.
    AllRepositoriesRequired,
    /// Injected bug: members let PostgreSQL remove their WAL without checking the archive for gaps.
    GapsNotBackfilled,
    /// Injected bug: a gap in the WAL archive is backfilled by a member whose WAL does not reach
    /// that far yet.
    BackfilledTooEarly,
    /// Injected bug: retention may rely on a backup with damaged pages as the start of the recovery
    /// window.
    DamagedIsBase,
    /// Injected bug: a backup counts as restorable on a timeline that forked before the backup's
    /// end.
    DivergedBackupCounts,
    /// Injected bug: retention keeps only the timeline with the highest number.
    NewestTimelineAlone,
    /// Injected bug: WAL is retained from the needed LSN instead of the start of its segment.
    SegmentStartExpired,
    /// Injected bug: the last backup that passed a test restore expires like any other.
    VerifiedBackupExpires,
    /// Injected bug: a repository whose owner (the control plane allowed to write to it) never
    /// changed accepts any writer.
    ForeignAdmitted,
    /// Injected bug: the first repository alone determines which control plane may write backups,
    /// even if it has missed a change of that owner.
    FirstRepositoryDecidesOwner,
    /// Injected bug: a repository that has missed a change of owner (the control plane allowed to
    /// write to it) is never updated.
    StaleOwnerNotUpdated,
    /// Injected bug: a control plane never rechecks that it is still the one allowed to write to
    /// the repositories.
    OwnerNotConfirmed,
    /// Injected bug: a failed write to one repository is not recorded for a later retry.
    MissedWriteForgotten,
    /// Injected bug: comparing the repositories' object listings with each other never finds a
    /// missing object.
    NothingCompared,
    /// Injected bug: synchronizing the repositories with each other copies deleted objects back.
    DeletedObjectRestored,
    /// Injected bug: a damaged repository object is not repaired.
    DamageNotRepaired,
    /// Injected bug: a failed read counts as a missing object.
    ErrorIsMissing,
}

#[cfg(test)]
thread_local! {
    pub(crate) static ACTIVE_MUTANT: std::cell::Cell<Option<Mutant>> = const { std::cell::Cell::new(None) };
}

#[cfg(test)]
pub(crate) fn without(mutant: Mutant) -> bool {
    ACTIVE_MUTANT.get() == Some(mutant)
}

#[cfg(not(test))]
pub(crate) const fn without(_: Mutant) -> bool {
    false
}
