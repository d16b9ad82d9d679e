//! Rules that simulations leave out, one at a time, to show that they would miss them.

/// A rule that is left out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mutant {
    /// A new primary does not send what its predecessors had not.
    AncestorsNotSent,
    /// It does not send its history.
    HistoryNotSent,
    /// It sends its first segment only from where its timeline begins.
    FirstSegmentCut,
    /// Log that is still here is given up with the beginning of its slice.
    SliceIsAll,
    /// What a deposed primary has sent is read.
    NoCut,
    /// The end of a timeline counts as missing where only its successor's first segment has it.
    EndOfParentNeeded,
    /// Nothing is sent while a site is away.
    EverySiteNeeded,
    /// Members give up their log without a look for holes at the sites.
    HolesNotFilled,
    /// A hole is filled by a member whose log does not go so far yet.
    FilledAhead,
    /// A backup with damaged pages is the one that the window begins with.
    DamagedIsBase,
    /// A backup counts for a timeline that left it before its end.
    DivergedLeads,
    /// Only the timeline with the highest number is kept.
    NewestTimelineAlone,
    /// The log is kept from where it is needed, and not from the beginning of that segment.
    SegmentCut,
    /// The backup that was verified last goes like any other.
    VerifiedGoes,
    /// A place that never changed its owner is everybody's.
    ForeignAdmitted,
    /// The first site says who the owner is, also if it has missed a change.
    FirstSiteNamesOwner,
    /// A site that has missed a change of the owner is never told.
    AbsentSiteNotTold,
    /// Whoever was the owner once takes itself for it.
    OwnerNotConfirmed,
    /// It is forgotten that a site has missed a write.
    LackForgotten,
    /// A comparison of the sites finds nothing.
    NothingCompared,
    /// A comparison brings back what was removed.
    RemovedComesBack,
    /// A damaged object is left as it is.
    DamageStays,
    /// What a site does not give counts as missing there.
    ErrorIsMissing,
}

#[cfg(test)]
thread_local! {
    pub(crate) static LEFT_OUT: std::cell::Cell<Option<Mutant>> = const { std::cell::Cell::new(None) };
}

#[cfg(test)]
pub(crate) fn without(mutant: Mutant) -> bool {
    LEFT_OUT.get() == Some(mutant)
}

#[cfg(not(test))]
pub(crate) const fn without(_: Mutant) -> bool {
    false
}
