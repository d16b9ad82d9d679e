//! Tests the checkpoint that precedes a clean shutdown.

use quorate_agent::driver::Database;

use super::harness::*;
use super::trouble::{Frozen, process};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_checkpoint_before_a_stop_is_named_and_waited_for_while_it_gets_on() {
    let site = Site::new();
    let (a, ..) = first_primary(&site).await;
    let frozen = Frozen::new(process(&a, "checkpointer"));
    let waits = a.db.get_ready().await.unwrap().expect("the checkpoint is not done");
    assert!(waits.what.contains("a checkpoint is written") && !waits.moves, "{waits:?}");
    // The wait for a checkpoint that makes no progress times out.
    let error = eventually("it is left", || async { a.db.get_ready().await.err() }).await;
    assert!(error.to_string().contains("does nothing"), "{error}");
    a.session().query("INSERT INTO public.t VALUES (2)").await.unwrap();
    drop(frozen);
    eventually("it can be stopped", || async {
        matches!(a.db.get_ready().await, Ok(None)).then_some(())
    })
    .await;
}
