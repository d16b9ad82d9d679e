//! Tests that state about one server, data directory or cluster does not carry over to the next.

use std::time::Duration;

use quorate_agent_rpc::wire::{LeaseClaim, Renewal};
use quorate_domain::fixture::{SYSTEM, cluster, m, standby_duty};
use quorate_domain::member::member_record::DataMark;
use quorate_domain::protocol::lease::LeaseTiming;
use quorate_domain::state::adoption::AdoptedData;
use quorate_domain::state::alarm::{Alarm, AlarmCode, NoticeCode};
use quorate_domain::state::observation::{MemberCondition, ReloadResult};
use quorate_host::runtime::BootRuntime;

use super::mock::{Harness, volume};
use crate::hooks::HookRole;
use crate::worker::*;
use crate::{disk_usage, lease_renewal};

#[tokio::test]
async fn server_problems_are_cleared_on_exit() {
    let (harness, mut worker) = Harness::started().await;
    for key in ["settings", "maintenance", "handover"] {
        harness.shared.set_problem(key, Some("a test".to_owned()));
    }
    harness.crash(&mut worker).await;
    let problems = harness.shared.lock().problems.clone();
    assert_eq!(problems.keys().collect::<Vec<_>>(), [&"end"]);
}

#[tokio::test]
async fn out_of_space_exit_raises_alarm() {
    let (harness, mut worker) = Harness::started().await;
    worker.seal(Epoch(2), harness.bench.state()).await.unwrap();
    harness.database.lock().out_of_space = true;
    harness.crash(&mut worker).await;
    let scan = disk_usage::run::<BootRuntime, _, _>(harness.shared.clone());
    assert!(BootRuntime::timeout(Duration::from_millis(50), scan).await.is_err());
    let alarms = harness.shared.lock().alarms.clone();
    assert!(alarms.keys().any(|(code, _)| *code == AlarmCode::SpaceCritical), "{alarms:?}");
}

#[tokio::test]
async fn seal_timeout_resets_on_restart() {
    let (harness, mut worker) = Harness::started().await;
    harness.shared.lock().record.data = DataMark::Copied { source: Epoch(1), until: None };
    harness.database.lock().sealed = Err(Error::Failed("a test".to_owned()));
    let state = harness.bench.state();
    assert!(worker.seal(Epoch(2), state).await.is_err());
    // Pretend that the seal started long ago.
    worker.running.sealing.as_mut().unwrap().since = BootTime::default();
    harness.crash(&mut worker).await;
    harness.start(&mut worker).await;
    assert!(worker.seal(Epoch(2), state).await.is_err());
    let inner = harness.shared.lock();
    assert!(matches!(inner.process, ProcessState::Sealed { .. }) && !inner.findings.unstartable);
}

#[tokio::test]
async fn successful_seal_clears_unstartable() {
    let (harness, mut worker) = Harness::started().await;
    harness.shared.lock().findings.unstartable = true;
    worker.seal(Epoch(2), harness.bench.state()).await.unwrap();
    assert!(!harness.shared.lock().findings.unstartable);
}

#[tokio::test]
async fn clone_clears_symptoms_of_old_data() {
    let (harness, mut worker) = Harness::new();
    harness.shared.lock().findings.wrong_timeline_count = 1;
    let spec = harness.bench.state().spec.clone();
    worker.clone_from(&standby_duty(2), &spec).await.unwrap();
    assert_eq!(harness.shared.lock().findings.wrong_timeline_count, 0);
}

#[tokio::test]
async fn volume_mounted_between_starts_is_recorded() {
    let (harness, mut worker) = Harness::started().await;
    worker.persist_progress(harness.bench.state()).await;
    assert_eq!(harness.shared.lock().record.place, Some(volume("old")));
    harness.crash(&mut worker).await;
    harness.database.lock().disk = "new";
    harness.start(&mut worker).await;
    worker.persist_progress(harness.bench.state()).await;
    // Otherwise an empty mount point would look like the volume of deleted data.
    assert_eq!(harness.shared.lock().record.place, Some(volume("new")));
}

#[tokio::test]
async fn ineffective_restart_backs_off() {
    let (harness, mut worker) = Harness::new();
    for _ in 0..20 {
        worker.step().await;
    }
    let inner = harness.shared.lock();
    assert!(matches!(inner.process, ProcessState::Following { .. }), "{:?}", inner.process);
    let restarts = inner.notices.iter().filter(|n| n.code == NoticeCode::SettingsRepaired);
    assert_eq!(restarts.count(), 1);
}

#[tokio::test]
async fn maintenance_clears_virtual_ip_alarm() {
    let (harness, mut worker) = Harness::new();
    for _ in 0..20 {
        worker.step().await;
    }
    harness.shared.raise_alarm(Alarm::new(AlarmCode::AddressMissing, "a test"));
    worker.running.maintenance_inputs = None;
    worker.step().await;
    assert!(worker.running.maintenance_inputs.is_some(), "no maintenance round ran");
    let alarms = harness.shared.lock().alarms.clone();
    assert!(alarms.keys().all(|(code, _)| *code != AlarmCode::AddressMissing), "{alarms:?}");
}

#[tokio::test]
async fn start_clears_bootstrap_failure() {
    let (harness, mut worker) = Harness::new();
    harness.shared.lock().busy =
        Some(MemberCondition::BootstrapFailed { why: "a test".to_owned() });
    harness.start(&mut worker).await;
    assert_eq!(harness.shared.lock().busy, None);
}

#[tokio::test]
async fn foreign_wal_mark_survives_stop() {
    let (harness, mut worker) = Harness::started().await;
    harness.shared.lock().findings.distrusted = Some((None, "a test".to_owned()));
    worker.stop_server().await.unwrap();
    worker.step().await;
    assert_eq!(harness.shared.lock().record.data, DataMark::Foreign);
}

#[tokio::test]
async fn primary_with_untrusted_data_claims_no_lease() {
    let (harness, mut worker) = Harness::started().await;
    worker.seal(Epoch(2), harness.bench.state()).await.unwrap();
    worker.accept_epoch(Epoch(3)).await.unwrap();
    worker.distrust_data("a test").await.unwrap();
    assert_eq!(harness.shared.lock().postmaster.claim, None);
    worker.step().await;
    assert_eq!(harness.shared.lock().record.ended, Epoch(3));
}

/// Gives the member the record and the empty data directory left by a removed cluster.
fn remove_cluster(harness: &Harness) {
    let inner = &mut *harness.shared.lock();
    inner.record.system_id = Some(SystemId(9));
    inner.data = DataDirState::Empty;
}

#[tokio::test]
async fn recreated_cluster_resets_epoch_state() {
    let (harness, mut worker) = Harness::new();
    remove_cluster(&harness);
    {
        let inner = &mut *harness.shared.lock();
        inner.epoch_memory.primary_end = Some((Epoch(7), Lsn(7000)));
        inner.epoch_memory.promotion_hook_epoch = Some(Epoch(2));
        inner.epoch_memory.role_ended = Some((HookRole::Stopped, Epoch(2)));
        inner.epoch_memory.reloaded = Some(ReloadResult { operation: 9, problem: String::new() });
    }
    worker.reset_stale_record(harness.bench.state()).await;
    let inner = harness.shared.lock();
    assert_eq!((inner.epoch_memory.primary_end, inner.epoch_memory.role_ended), (None, None));
    assert_eq!(
        (&inner.epoch_memory.reloaded, inner.epoch_memory.promotion_hook_epoch),
        (&None, None)
    );
}

#[tokio::test]
async fn lease_of_removed_cluster_does_not_block_next() {
    let (harness, mut worker) = Harness::started().await;
    worker.accept_epoch(Epoch(7)).await.unwrap();
    let renew = async || {
        let (epoch, guard) = harness.shared.lock().postmaster.claim.clone().unwrap();
        let claim = LeaseClaim { cluster: cluster(), member: m("a"), guard, epoch };
        let (now, timing) = (harness.shared.clock.now(), LeaseTiming::default());
        let renewal = Renewal::Acknowledged;
        lease_renewal::apply_renewal::<BootRuntime, _, _>(
            &harness.shared,
            &claim,
            renewal,
            now,
            &timing,
        )
        .await;
        harness.shared.lock().postmaster.lease.map(|lease| lease.epoch)
    };
    assert_eq!(renew().await, Some(Epoch(7)));
    harness.crash(&mut worker).await;
    remove_cluster(&harness);
    worker.reset_stale_record(harness.bench.state()).await;
    harness.start(&mut worker).await;
    worker.accept_epoch(Epoch(2)).await.unwrap();
    assert_eq!(renew().await, Some(Epoch(2)));
}

#[tokio::test]
async fn data_is_adopted_again_in_new_incarnation() {
    let (harness, mut worker) = Harness::new();
    {
        let record = &mut harness.shared.lock().record;
        (record.held, record.ended, record.life) = (Epoch(1), Epoch(1), 1);
    }
    let mut state = harness.bench.state().clone();
    for (life, tried) in [(1, false), (2, true)] {
        state.adopted = Some(AdoptedData {
            life,
            member: m("a"),
            system_id: SYSTEM,
            epoch: Epoch(1),
            lineage: Lineage::root(Epoch(1)),
            end: Lsn(100),
            base: Epoch(1),
        });
        worker.adopt(SYSTEM, Epoch(1), &state).await;
        // Adoption fails because the member is not configured for it.
        let busy = harness.shared.lock().busy.clone();
        assert_eq!(
            matches!(busy, Some(MemberCondition::BootstrapFailed { .. })),
            tried,
            "{busy:?}"
        );
    }
}

#[tokio::test]
async fn foreign_data_problem_clears_after_removal() {
    let (harness, mut worker) = Harness::new();
    harness.shared.lock().data = DataDirState::Present { system_id: SystemId(9) };
    worker.step().await;
    assert!(harness.shared.lock().problems.contains_key("foreign"));
    // The cluster's own data is present now.
    worker.step().await;
    let inner = harness.shared.lock();
    assert!(!inner.problems.contains_key("foreign") && inner.process != ProcessState::Down);
}

#[tokio::test]
async fn obsolete_action_failure_is_cleared() {
    let (harness, mut worker) = Harness::started().await;
    worker.seal(Epoch(2), harness.bench.state()).await.unwrap();
    harness.shared.set_problem("action", Some("a test".to_owned()));
    let nothing = Action::Nothing { why: "a test" };
    worker.execute(nothing, harness.bench.state(), &AgentSnapshot::default()).await;
    assert_eq!(harness.shared.lock().problems.get("action"), None);
}

#[tokio::test]
async fn bootstrap_hook_runs_for_each_cluster() {
    let (harness, mut worker) = Harness::new();
    {
        let inner = &mut *harness.shared.lock();
        (inner.epoch_memory.bootstrap_hook_ran, inner.epoch_memory.bootstrap_hook_done) =
            (true, true);
    }
    worker.initialize(harness.bench.state()).await;
    let inner = harness.shared.lock();
    assert!(!inner.epoch_memory.bootstrap_hook_ran && !inner.epoch_memory.bootstrap_hook_done);
}
