//! Tests that a promotion keeps all the WAL for which the member was chosen, and its unlogged tables.

use std::time::Duration;

use quorate_domain::member::member_record::DataMark;
use quorate_domain::protocol::lease::HolderLease;
use quorate_domain::protocol::lineage::Lineage;
use quorate_domain::protocol::sync_config::SyncConfig;

use super::mock::{Harness, TestWorker};
use crate::driver::SealedWalEnd;
use crate::worker::*;

const EPOCH: Epoch = Epoch(3);

/// Returns a member that has accepted a grant for its WAL up to LSN 100, and whose server will
/// fork at `fork`.
async fn holder(fork: u64) -> (Harness, TestWorker) {
    let (harness, mut worker) = Harness::started().await;
    worker.seal(EPOCH, harness.bench.state()).await.unwrap();
    worker.accept_epoch(EPOCH).await.unwrap();
    let end = harness.shared.clock.now().plus(Duration::from_secs(3600));
    harness.shared.lock().postmaster.lease =
        Some(HolderLease { epoch: EPOCH, stop_at: end, kill_at: end, renewed_at: None });
    harness.database.lock().promoted = Lineage::root(Epoch(1)).with(EPOCH, Lsn(fork));
    (harness, worker)
}

#[tokio::test]
async fn a_timeline_that_forks_before_the_sealed_lsn_is_not_reported() {
    for (fork, is_complete) in [(99, false), (100, true), (101, true)] {
        let (harness, mut worker) = holder(fork).await;
        let state = harness.bench.state();
        let sync = state.current_sync().unwrap();
        let sync = SyncConfig { epoch: EPOCH, ..sync.clone() };
        let outcome = worker.promote(EPOCH, &sync, state).await;
        assert_eq!(outcome.is_ok(), is_complete, "fork at {fork}: {outcome:?}");
        assert_eq!(harness.shared.lock().postmaster.lineage.is_some(), is_complete);
    }
}

#[tokio::test]
async fn a_promotion_that_restores_unlogged_tables_is_retried() {
    let timeout = Error::TimedOut { what: "a statement".to_owned(), seconds: 2 };
    let failure = Error::Failed("a test".to_owned());
    let lost = Error::NotReady("connection lost".to_owned());
    // With a count of 0, the write of the run state fails instead.
    for (error, count, has_rows, has_exited, is_promoted) in [
        (&timeout, 1, true, false, true),
        (&timeout, 1, false, false, false),
        (&timeout, 0, true, false, true),
        (&timeout, 0, false, false, false),
        (&failure, 1, true, false, true),
        (&failure, 100, true, false, false),
        (&lost, 1, true, false, true),
        (&lost, 1, true, true, false),
    ] {
        let (harness, mut worker) = holder(100).await;
        let mut state = harness.bench.state().clone();
        state.epoch = EPOCH;
        let sync = SyncConfig { epoch: EPOCH, ..state.current_sync().unwrap().clone() };
        harness.database.lock().restores_unlogged = has_rows;
        harness.database.lock().promotion_errors = vec![error.clone(); count];
        harness.database.lock().run_state_error = (count == 0).then(|| error.clone());
        if has_exited {
            harness.database.exit();
        }
        let outcome = worker.promote(EPOCH, &sync, &state).await;
        let case = format!("{error}, {count}, {has_rows}, {has_exited}");
        assert_eq!(outcome.is_ok(), is_promoted, "{case}: {outcome:?}");
    }
}

/// The new timeline would otherwise outrank every member that has the missing WAL.
#[tokio::test]
async fn a_timeline_that_forks_before_the_sealed_lsn_counts_in_no_quorum_after_a_crash() {
    for (fork, counts) in [(99, false), (100, true)] {
        let (harness, mut worker) = holder(fork).await;
        harness.crash(&mut worker).await;
        worker.reattach().await.unwrap();
        {
            let database = &mut *harness.database.lock();
            let (before, lineage) = (database.sealed.clone().unwrap(), database.promoted.clone());
            database.sealed =
                Ok(SealedWalEnd { wal_epoch: EPOCH, lsn: Lsn(200), lineage, ..before });
        }
        harness.start(&mut worker).await;
        worker.seal(EPOCH.next(), harness.bench.state()).await.unwrap();
        assert_eq!(harness.shared.lock().record.data == DataMark::Intact, counts, "fork at {fork}");
    }
}
