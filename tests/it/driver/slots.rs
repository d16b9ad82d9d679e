//! Tests promotion when `max_replication_slots` is exhausted.

use quorate_agent::driver::Database;
use quorate_types::Epoch;

use super::harness::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slots_of_others_keep_no_member_from_being_promoted() {
    let site = Site::new();
    let (a, _, lineage) = first_primary(&site).await;
    let b = site.member("b").await;
    let guard = b.copy(&a.duty(2, &lineage)).await;
    b.streams(2).await;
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
    let (spec, config) = (spec(), sync(3, &["a", "c", "d"]));
    settled("promote", || b.db.promote(Epoch(3), &config, &spec)).await;
    let slots = b.session().slots().await.unwrap();
    for member in ["quorate_a", "quorate_c", "quorate_d"] {
        assert!(slots.contains_key(member), "{member}");
    }
    // Only as many external slots as necessary were dropped.
    assert_eq!(slots.keys().filter(|name| name.starts_with("tool_")).count(), tools - 3);
}
