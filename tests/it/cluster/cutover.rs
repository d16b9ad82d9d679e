//! Cutovers between a cluster and a real source, on hosts that are network and mount namespaces.

use std::process::Command;

use quorate_testkit::Capability;

/// Runs a function of `cutover/scenarios.py`.
fn run(scenario: &str) {
    Capability::Root.require();
    Capability::Mounts.require();
    let probe = "id postgres && setpriv -V && ip link add lan type bridge && ip link add type veth";
    let probed = Command::new("unshare")
        .args(["--net", "--ipc", "--pid", "--fork", "sh", "-c", probe])
        .output();
    if !probed.is_ok_and(|output| output.status.success()) {
        quorate_testkit::skip!(
            "needs network namespaces with bridges, setpriv and the user postgres"
        );
    }
    let mut command = Command::new("python3");
    command.args(["-B", "tests/it/cluster/cutover/scenarios.py", scenario]);
    command.args([quorate_harness::hanode_bin(), quorate_harness::hactl_bin()]);
    command.arg(quorate_harness::postgres_program("postgres").parent().expect("a directory"));
    assert!(command.current_dir(env!("CARGO_MANIFEST_DIR")).status().expect("python3").success());
}

#[test]
fn a_single_server_is_replaced_only_when_that_is_safe() {
    run("single_server");
}

#[test]
#[ignore = "slow: make test-slow"]
fn inherited_settings_are_imported_or_refused() {
    run("inherited_settings");
}

#[test]
#[ignore = "slow: make test-slow"]
fn a_serializable_source_is_replaced_and_restored() {
    run("serializable_source");
}

#[test]
#[ignore = "slow: make test-slow"]
fn a_source_with_a_later_timeline_is_not_demoted() {
    run("later_timeline");
}

#[test]
#[ignore = "slow: make test-slow"]
fn a_later_timeline_in_the_archive_of_a_standby_is_refused() {
    run("standby_archive");
}

#[test]
#[ignore = "slow: make test-slow"]
fn a_source_that_lost_replayed_wal_is_not_demoted() {
    run("reverted_source");
}

#[test]
#[ignore = "slow: make test-slow"]
fn unsafe_settings_of_a_source_are_refused_and_reported() {
    run("unsafe_source");
}

#[test]
#[ignore = "slow: make test-slow"]
fn event_triggers_do_not_stop_a_cutover() {
    run("audited_source");
}

#[test]
#[ignore = "slow: make test-slow"]
fn a_source_with_pending_settings_restarts_or_is_refused() {
    run("pending_settings");
}

#[test]
#[ignore = "slow: make test-slow"]
fn no_demotion_for_a_source_that_could_not_commit() {
    run("unready_source");
}

#[test]
#[ignore = "slow: make test-slow"]
fn a_nofailover_member_must_not_lower_the_quorum() {
    run("nofailover_member");
}

#[test]
fn members_follow_a_failover_of_the_source() {
    run("source_failover");
}

#[test]
#[ignore = "slow: make test-slow"]
fn the_manual_migrates_patroni_on_the_same_hosts() {
    run("patroni_same_hosts");
}

#[test]
#[ignore = "slow: make test-slow"]
fn the_manual_migrates_patroni_to_new_hosts() {
    run("patroni_new_hosts");
}

#[test]
#[ignore = "slow: make test-slow"]
fn recovery_settings_of_patroni_are_checked() {
    run("patroni_recovery_settings");
}

#[test]
#[ignore = "slow: make test-slow"]
fn another_control_plane_is_followed_without_a_repository() {
    run("quorate_source");
}

#[test]
#[ignore = "slow: make test-slow"]
fn a_slow_demotion_ends_with_a_primary() {
    run("slow_demotion");
}

#[test]
#[ignore = "slow: make test-slow"]
fn a_source_whose_archiver_falls_behind_is_not_stopped() {
    run("slow_archiver");
}

#[test]
#[ignore = "slow: make test-slow"]
fn a_follower_with_other_collations_rejects_clients() {
    run("other_collations");
}

#[test]
#[ignore = "slow: make test-slow"]
fn objects_that_are_created_during_a_cutover_are_checked() {
    run("late_objects");
}

#[test]
#[ignore = "slow: make test-slow"]
fn hactl_is_killed_at_each_step() {
    run("kill_hactl");
}

#[test]
#[ignore = "slow: make test-slow"]
fn the_raft_leader_is_killed_at_each_step() {
    run("kill_leader");
}

#[test]
#[ignore = "slow: make test-slow"]
fn the_candidate_is_killed_at_each_step() {
    run("kill_candidate");
}

#[test]
#[ignore = "slow: make test-slow"]
fn the_source_is_killed_at_each_step() {
    run("kill_source");
}

#[test]
#[ignore = "slow: make test-slow"]
fn a_follower_stays_out_of_the_tablespaces_of_a_server_on_its_host() {
    run("shared_host");
}

#[test]
#[ignore = "slow: make test-slow"]
fn two_data_centers_switch_over_without_a_client_error() {
    run("sites_switchover");
}

#[test]
#[ignore = "slow: make test-slow"]
fn a_standby_cluster_keeps_its_readers_and_undoes_a_manual_promotion() {
    run("sites_faults");
}

#[test]
#[ignore = "slow: make test-slow"]
fn a_standby_cluster_is_no_weaker_than_its_primary() {
    run("sites_inherited_rules");
}

#[test]
#[ignore = "slow: make test-slow"]
fn the_raft_leader_is_killed_beside_patroni() {
    run("patroni_kill_leader");
}

#[test]
#[ignore = "slow: make test-slow"]
fn the_candidate_is_killed_beside_patroni() {
    run("patroni_kill_candidate");
}

#[test]
#[ignore = "slow: make test-slow"]
fn the_source_is_killed_beside_patroni() {
    run("patroni_kill_source");
}
