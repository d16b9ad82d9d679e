//! Conformance tests: check every rule of the simulated PostgreSQL against both the model and a
//! real server.
//!
//! Each rule is a *scenario*: a function over [`Servers`], written once. [`conformance`] generates
//! two tests for each, `real::name` and `model::name`. If they disagree, the model is wrong.
//!
//! The real servers come from `PGBIN`, or else from the newest installed version.
//! PostgreSQL refuses to run as root, so under root they run as the user `postgres`.

mod live;
mod scenarios;
mod servers;
mod simulated;

/// Generates both sets of tests from one list of scenarios.
macro_rules! conformance {
    ($($file:ident { $($name:ident),+ $(,)? })+) => {
        /// Scenarios on real servers.
        mod real {
            $($(
                #[test]
                fn $name() {
                    crate::scenarios::$file::$name(&mut crate::live::RealServers::new());
                }
            )+)+
        }

        /// Scenarios on the model.
        mod model {
            $($(
                #[test]
                fn $name() {
                    crate::scenarios::$file::$name(&mut crate::simulated::SimulatedServers::new());
                }
            )+)+
        }

        /// The scenarios that have tests, by file.
        const LISTED: &[(&str, &str, &[&str])] = &[$((
            stringify!($file),
            include_str!(concat!("scenarios/", stringify!($file), ".rs")),
            &[$(stringify!($name)),+],
        )),+];
    };
}

conformance! {
    wal {
        recovery_stops_at_torn_record,
        records_after_corrupt_record_are_lost,
        standby_streams_torn_wal_again,
        unflushed_wal_is_not_sent,
        unflushed_wal_is_lost_in_a_crash,
        restarted_primary_exposes_unacknowledged_commits,
        base_backup_is_consistent_only_after_backup_end,
        inconsistent_base_backup_cannot_be_promoted,
        standby_waits_for_wal_up_to_min_recovery_point,
        base_backup_can_be_taken_from_standby,
    }
    waiters {
        any_k_releases_at_kth_highest_flush_lsn,
        first_k_waits_for_highest_priority_standbys,
        first_k_replaces_disconnected_standby,
        walsender_with_old_list_counts_toward_new_quorum,
        new_standby_names_apply_at_next_reply,
        empty_standby_names_release_all_waiters,
        checkpointer_publishes_whether_standby_names_are_set,
        canceled_wait_commits_with_warning,
        released_wait_ignores_cancel_request,
        terminated_wait_commits_without_reply,
        waiting_commit_is_visible_only_on_standbys,
        local_commit_waits_for_no_standby,
    }
    walsenders {
        stuck_walsender_keeps_its_sync_priority,
        two_walsenders_of_one_standby_count_twice,
        half_open_walsender_counts_with_its_last_lsn,
        slot_held_by_half_open_walsender_refuses_reconnect,
        inactive_slot_stays_at_last_flush_lsn,
        slot_retains_wal_for_disconnected_standby,
    }
    timelines {
        standby_switches_timeline_when_upstream_is_promoted,
        promotion_replays_all_received_wal,
        stopped_walreceiver_blocks_promotion,
        standby_session_can_write_after_promotion,
        standby_names_set_before_promotion_apply_after_it,
        two_promotions_pick_same_timeline_id,
        other_history_with_same_timeline_id_is_accepted,
        timeline_forked_before_replay_lsn_is_not_followed,
        diverged_standby_acknowledges_commits_it_lacks,
        standby_diverged_by_a_segment_is_refused,
        standby_ahead_of_primary_acknowledges_commits_it_lacks,
        standby_ahead_by_a_segment_is_refused,
        upstream_on_older_timeline_is_not_followed,
        history_files_raise_timeline_id_up_to_first_gap,
        unrelated_history_file_only_prevents_startup,
    }
    rewinds {
        rewind_before_first_checkpoint_does_nothing,
        rewind_treats_equal_timeline_ids_as_same_history,
        rewind_of_server_behind_fork_does_nothing,
        interrupted_rewind_corrupts_data_directory,
    }
    orphans {
        waiting_commit_gets_no_reply_when_postmaster_dies,
        orphaned_backend_acknowledges_released_commit,
        orphaned_backend_executes_pending_statement,
        orphaned_backend_ignores_later_statement,
        orphaned_backend_never_completes_sync_wait,
        orphaned_standby_backend_cannot_write,
        orphaned_backend_blocks_new_postmaster,
        stopped_checkpointer_blocks_new_postmaster,
        fast_shutdown_waits_for_standbys,
        shutdown_continues_after_walsender_is_terminated,
        fast_shutdown_terminates_waiting_commits,
        killed_backend_terminates_server,
        restart_after_crash_exposes_unreplicated_commits,
        open_sessions_continue_while_postmaster_is_stopped,
        stopped_postmaster_reloads_settings_on_resume,
        stopped_checkpointer_blocks_shutdown,
    }
    replay {
        walreceiver_restarts_only_after_local_wal_is_replayed,
        recovery_conflict_postpones_change_of_upstream,
        recovery_conflict_postpones_promotion,
        conflicting_query_is_canceled_after_standby_delay,
        catalog_lock_blocks_logins_until_promotion,
    }
    standbys {
        standby_without_upstream_receives_no_wal,
        restarted_standby_keeps_flushed_wal,
        session_can_override_default_read_only,
        standby_refuses_writes,
    }
}

/// Checks that no scenario is missing from the list. The macro already ensures that `real` and
/// `model` have the same tests.
#[test]
fn every_scenario_is_listed() {
    for (file, source, listed) in LISTED {
        let written: Vec<&str> = source
            .lines()
            .filter_map(|line| line.strip_prefix("pub fn ")?.split_once(['<', '(']))
            .map(|(name, _)| name)
            .collect();
        assert_eq!(&written, listed, "scenarios/{file}.rs");
    }
}
