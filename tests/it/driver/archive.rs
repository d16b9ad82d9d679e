//! Tests of the files that a new primary queues for `archive_command`.

use quorate_agent::driver::{Database, StartMode};
use quorate_types::Epoch;

use super::harness::*;

/// Recovery finds the newest timeline by probing consecutive IDs. If the archive received the new
/// history file before those of the skipped IDs, a restore would miss the new timeline.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn histories_of_unused_epochs_are_handed_over_before_a_promotion() {
    let site = Site::new();
    let (a, _, _) = first_primary(&site).await;
    a.kill_and_prove().await;
    let mut spec = spec();
    for (name, value) in [("archive_mode", "on"), ("archive_command", "false")] {
        spec.parameters.insert(name.to_owned(), value.to_owned());
    }
    let promise = Epoch(6);
    let guard = a.db.start(&StartMode::Sealed { promise }, &spec).await.unwrap().guard;
    settled("seal", || a.db.seal(promise, &spec)).await;
    a.arm(&guard).await;
    let alone = sync(6, &[]);
    settled("promote", || a.db.promote(promise, &alone, &spec)).await;
    let status = a.settings.layout.wal_dir().join("archive_status");
    for timeline in 3..=6 {
        let mark = status.join(format!("{timeline:08X}.history.ready"));
        assert!(mark.exists(), "{}", mark.display());
    }
}
