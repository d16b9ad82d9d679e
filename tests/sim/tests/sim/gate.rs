//! The simulations that only the gate runs.

#[test]
fn write_pauses() {
    crate::program::run_plans("pauses");
}

/// Each campaign has its first seed, its last seed in the gate, and its last seed in a full run.
mod profile {
    crate::program::campaigns! {
        all: "--profile all --verify" [3, 7, 12],
        data: "--profile data --verify" [1, 6, 12],
        control: "--profile control --verify" [1, 6, 12],
        crashes: "--profile crashes --verify" [1, 6, 12],
        operator: "--profile operator --verify" [1, 6, 12],
        jobs: "--profile jobs --verify" [1, 6, 12],
        members: "--profile members --verify" [1, 6, 12],
        failsafe: "--profile failsafe --verify" [1, 4, 8],
        early: "--profile early --verify" [1, 4, 8],
        zones: "--profile zones" [1, 3, 6],
        degraded: "--profile degraded --options shipped" [1, 6, 6],
        slow_replies: "--profile degraded --options shipped" [18, 18, 18],
        slow_replies_again: "--profile degraded --options shipped" [36, 36, 36],
        degraded_lease_only: "--profile degraded --options neither --verify" [1, 6, 6],
        overload: "--profile overload --options shipped" [4, 4, 7],
        overload_lease_only: "--profile overload --options neither" [1, 3, 3],
        overload_paced: "--profile overload --options shipped" [13, 13, 15],
        overload_paced_lease_only: "--profile overload --options neither" [8, 8, 8],
        data_fast: "--profile data --fast" [3, 5, 8],
        timing_fast: "--profile timing --fast" [1, 3, 6],
        maintenance_fast: "--profile maintenance --fast" [1, 4, 8],
        upgrade_fast: "--profile upgrade --fast" [1, 4, 8],
        cutover_fast: "--profile cutover --fast" [1, 3, 8],
        settings_fast: "--profile settings --fast" [1, 4, 8],
        rude_fast: "--profile rude --fast" [1, 4, 8],
        operator_fast: "--profile operator --fast" [1, 4, 8],
        failsafe_fast: "--profile failsafe --fast" [1, 4, 8],
        early_fast: "--profile early --fast" [1, 4, 8],
        replay_fast: "--profile replay --fast" [1, 5, 10],
        locks_fast: "--profile locks --fast" [1, 3, 9],
        witnesses_fast: "--profile witnesses --fast" [1, 4, 8],
    }
}

/// The rules that the model checker does not cover, each with the first seed of its search. If a
/// test prints a later seed, record that one.
mod mutant {
    macro_rules! mutants {
        ($($name:ident: $seed:literal,)*) => {$(
            #[test]
            fn $name() {
                crate::program::find_mutant(stringify!($name), $seed);
            }
        )*};
    }

    mutants! {
        asks_one_controller: 13,
        clone_counts: 2,
        contact_rounds_ignored: 1,
        counting_member_leaves: 1,
        death_is_proof: 1,
        early_seal_at_replay_lsn: 1,
        early_seal_keeps_receiver: 1,
        failed_promotion_keeps_rank: 1,
        flush_not_recorded: 1,
        followed_epoch_counts: 5,
        follows_diverged: 2,
        grant_is_lease: 2,
        guard_counts_monotonic: 4,
        guard_not_armed: 2,
        last_commit_not_awaited: 1,
        late_reply_dropped: 6,
        lateness_is_silence: 1,
        names_after_promotion: 1,
        no_admission: 1,
        no_catch_up: 1,
        no_damping: 3,
        no_forwarding: 1,
        old_data_counts: 6,
        opens_with_newest: 8,
        peer_missing: 3,
        promise_forgotten: 1,
        promise_not_kept: 1,
        record_not_synced: 1,
        regressed_counts: 1,
        reopens_after_crash: 29,
        replacing_not_marked: 1,
        restarted_counts: 1,
        reverted_not_resent: 4,
        reverted_votes: 5,
        same_zone_acknowledges: 1,
        timeline_not_epoch: 1,
        timing_shortened_at_once: 2,
        unknown_zone_is_outside: 8,
        unreachable_primary_kept: 2,
        unreadable_wal_counts: 4,
        walsenders_not_refreshed: 1,
    }
}
