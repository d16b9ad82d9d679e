//! Tests of the files that a new primary queues for `archive_command`.

use quorate_agent::driver::{PrimaryRole, ProcessControl, StandbyRole, StartMode};
use quorate_types::Epoch;

use super::harness::*;

/// Recovery finds the newest timeline by probing consecutive IDs. If the archive received the new
/// history file before those of the skipped IDs, a restore would miss the new timeline.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn history_files_of_unused_epochs_are_queued_before_promotion() {
    let env = DriverEnv::new();
    let (a, _, _) = first_primary(&env).await;
    a.kill_and_prove().await;
    let mut spec = spec();
    for (name, value) in [("archive_mode", "on"), ("archive_command", "false")] {
        spec.parameters.insert(name.to_owned(), value.to_owned());
    }
    let promise = Epoch(6);
    let guard = a.db.start(&StartMode::Sealed { promise }, &spec).await.unwrap().guard;
    retry_until_ready("seal", || a.db.seal(promise, &spec)).await;
    a.arm(&guard).await;
    let alone = sync_config(6, &[]);
    retry_until_ready("promote", || a.db.promote(promise, &alone, &spec)).await;
    let status = a.settings.layout.wal_dir().join("archive_status");
    for timeline in 3..=6 {
        let mark = status.join(format!("{timeline:08X}.history.ready"));
        assert!(mark.exists(), "{}", mark.display());
    }
}
