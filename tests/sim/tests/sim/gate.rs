//! The simulations that only the gate runs.

mod profile {
    crate::program::campaigns! {
        all: "--profile all --from 3 --seeds 10 --verify",
        data: "--profile data --seeds 12 --verify",
        control: "--profile control --seeds 12 --verify",
        crashes: "--profile crashes --seeds 12 --verify",
        operator: "--profile operator --seeds 12 --verify",
        jobs: "--profile jobs --seeds 12 --verify",
        members: "--profile members --seeds 12 --verify",
        failsafe: "--profile failsafe --seeds 8 --verify",
        early: "--profile early --seeds 8 --verify",
        zones: "--profile zones --seeds 6",
        degraded: "--profile degraded --seeds 6 --options shipped",
        degraded_lease_only: "--profile degraded --seeds 6 --options neither --verify",
        overload: "--profile overload --from 4 --seeds 4 --options shipped",
        overload_lease_only: "--profile overload --seeds 3 --options neither",
        overload_paced: "--profile overload --from 13 --seeds 3 --options shipped",
        overload_paced_lease_only: "--profile overload --from 8 --seeds 1 --options neither",
        data_fast: "--profile data --from 3 --seeds 6 --fast",
        timing_fast: "--profile timing --seeds 6 --fast",
        maintenance_fast: "--profile maintenance --seeds 8 --fast",
        upgrade_fast: "--profile upgrade --seeds 8 --fast",
        settings_fast: "--profile settings --seeds 8 --fast",
        rude_fast: "--profile rude --seeds 8 --fast",
        operator_fast: "--profile operator --seeds 8 --fast",
        failsafe_fast: "--profile failsafe --seeds 8 --fast",
        early_fast: "--profile early --seeds 8 --fast",
        witnesses_fast: "--profile witnesses --seeds 8 --fast",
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
        asks_one_controller: 1,
        clone_counts: 2,
        counting_member_leaves: 1,
        death_is_proof: 1,
        failed_promotion_keeps_rank: 1,
        followed_epoch_counts: 1,
        follows_diverged: 1,
        grant_is_lease: 1,
        guard_counts_monotonic: 1,
        guard_not_armed: 1,
        late_reply_dropped: 6,
        lateness_is_silence: 1,
        names_after_promotion: 1,
        no_admission: 1,
        no_catch_up: 1,
        no_damping: 3,
        no_forwarding: 1,
        old_data_counts: 1,
        opens_with_newest: 1,
        peer_missing: 1,
        promise_forgotten: 1,
        promise_not_kept: 1,
        record_not_synced: 1,
        regressed_counts: 1,
        reopens_after_crash: 1,
        reverted_not_resent: 4,
        reverted_votes: 5,
        same_zone_acknowledges: 1,
        timeline_not_epoch: 1,
        timing_shortened_at_once: 1,
        unknown_zone_is_outside: 2,
        unreachable_primary_kept: 2,
        unreadable_wal_counts: 4,
        walsenders_not_refreshed: 1,
    }
}
