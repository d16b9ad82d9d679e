//! Tests the checkpoint that precedes a clean shutdown.

use quorate_agent::driver::PrimaryRole;

use super::faults::{FrozenProcess, find_pid};
use super::harness::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pre_checkpoint_is_awaited_only_while_it_progresses() {
    let env = DriverEnv::new();
    let (a, ..) = first_primary(&env).await;
    let frozen = FrozenProcess::new(find_pid(&a, "checkpointer"));
    let pending = a.db.prepare_shutdown().await.unwrap().expect("the checkpoint is still pending");
    // Proxies recognize this step by its wording.
    assert!(
        pending.description.contains("a checkpoint is written") && !pending.is_progressing,
        "{pending:?}"
    );
    // The wait for a checkpoint that makes no progress times out.
    let error = eventually("the wait for the checkpoint times out", || async {
        a.db.prepare_shutdown().await.err()
    })
    .await;
    assert!(error.to_string().contains("stalled checkpoint"), "{error}");
    a.session().query("INSERT INTO public.t VALUES (2)").await.unwrap();
    drop(frozen);
    eventually("the primary is ready to shut down", || async {
        matches!(a.db.prepare_shutdown().await, Ok(None)).then_some(())
    })
    .await;
}
