//! Mutants: rules that the simulations disable, one at a time, to prove that they detect the
//! resulting bug.

/// A deliberate bug that the backup simulations inject to prove that they detect it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mutant {
    /// A new primary does not upload the WAL that its predecessors had not.
    AncestorWalNotUploaded,
    /// A new primary does not upload its timeline history.
    HistoryNotUploaded,
    /// A new primary uploads its first segment only from the switch point on.
    FirstSegmentTruncated,
    /// Injected bug: WAL that still exists locally is not archived if the start of its upload slice
    /// was removed.
    PartialSliceSkipped,
    /// Injected bug: recovery reads WAL that a deposed primary uploaded.
    DeposedWalReplayed,
    /// The end of a timeline counts as missing if only its successor's first segment has it.
    EndOfParentNeeded,
    /// Nothing is uploaded while one repository is unreachable.
    AllRepositoriesRequired,
    /// Members release their WAL without checking the archive for gaps.
    GapsNotBackfilled,
    /// A gap is backfilled by a member whose WAL does not reach that far yet.
    BackfilledTooEarly,
    /// A backup with damaged pages can be the base of the recovery window.
    DamagedIsBase,
    /// A backup counts for a timeline that forked before the backup's end.
    DivergedBackupCounts,
    /// Injected bug: retention keeps only the timeline with the highest number.
    NewestTimelineAlone,
    /// WAL is retained from the needed LSN instead of the start of its segment.
    SegmentStartExpired,
    /// The last verified backup expires like any other.
    VerifiedBackupExpires,
    /// A repository whose owner never changed accepts any writer.
    ForeignAdmitted,
    /// The first repository determines the owner, even if it has missed a change.
    FirstRepositoryDecidesOwner,
    /// A repository that has missed an ownership change is never updated.
    StaleOwnerNotUpdated,
    /// A former owner never rechecks its ownership.
    OwnerNotConfirmed,
    /// A write that a repository has missed is forgotten.
    MissedWriteForgotten,
    /// Injected bug: comparing the repositories never finds a difference.
    NothingCompared,
    /// Injected bug: comparing the repositories brings deleted objects back.
    DeletedObjectRestored,
    /// A damaged object is not repaired.
    DamageNotRepaired,
    /// A failed read counts as a missing object.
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
