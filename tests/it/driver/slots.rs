//! Tests promotion when `max_replication_slots` is exhausted.

use quorate_agent::driver::PrimaryRole;
use quorate_types::Epoch;

use super::harness::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn external_slots_do_not_block_promotion() {
    let env = DriverEnv::new();
    let (a, _, lineage) = first_primary(&env).await;
    let b = env.member("b").await;
    let guard = b.clone_and_start(&a.follow_duty(2, &lineage)).await;
    b.wait_for_streaming(2).await;
    // Use up all replication slots.
    let mut session = b.session();
    let mut tools = 0;
    while session.create_slot(&format!("tool_{tools}"), true).await.is_ok() {
        tools += 1;
    }
    assert!(tools > 3, "{tools}");

    a.kill_and_prove().await;
    b.seal(3).await;
    b.arm(&guard).await;
    let (spec, config) = (spec(), sync_config(3, &["a", "c", "d"]));
    retry_until_ready("promote", || b.db.promote(Epoch(3), &config, &spec)).await;
    let slots = b.session().slots().await.unwrap();
    for member in ["quorate_a", "quorate_c", "quorate_d"] {
        assert!(slots.contains_key(member), "{member}");
    }
    // Only as many external slots as necessary were dropped.
    assert_eq!(slots.keys().filter(|name| name.starts_with("tool_")).count(), tools - 3);
}
