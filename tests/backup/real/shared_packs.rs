//! Tests of a backup that uses the packs of another prefix, as after a major version upgrade.

use std::fs;

use quorate_backup::member::BackupMember;
use quorate_backup::repositories::{OpenRepository, open_repository};
use quorate_backup::retention::manual;
use quorate_backup::wal::{WalSource, WalUploader};
use quorate_backup::{check, export};

use super::*;
use crate::outage::{directory_repository, member};

#[tokio::test(flavor = "multi_thread")]
async fn shared_packs_are_copied_exported_repaired_and_required() {
    let a = Postgres::primary();
    a.psql("SELECT pg_create_physical_replication_slot('keep_wal', true)");
    a.psql("CREATE TABLE t AS SELECT g, md5(g::text) FROM generate_series(1, 20000) g");
    let dirs = ["north", "south"].map(|name| create_server_dir(a.root.path().join(name)));
    let configs = ["north", "south"].map(|name| directory_repository(&a, name));
    let new =
        open_repository(&member(&a), &Repositories::open(&configs, 1).unwrap()).await.unwrap();
    let (old, BackupMember { cluster, user, .. }) = (new.for_system("7"), member(&a));
    let take = async |to: &OpenRepository, predecessor| {
        let (job, progress) = (base::BackupJob { predecessor, ..backup_job(&a) }, Arc::default());
        base::take_backup(&job, a.client().await, &to.repositories, &to.cipher, &progress)
            .await
            .unwrap()
    };
    let full = take(&old, None).await;
    a.psql("UPDATE t SET md5 = 'first' WHERE g = 1");
    take(&new, Some(base::Predecessor { system: "7".to_owned(), renamed: BTreeMap::new() })).await;
    a.psql("UPDATE t SET md5 = 'second' WHERE g = 10000");
    let backup = take(&new, None).await;
    let source = WalSource { wal: a.data.join("pg_wal"), user, segment_bytes: 16 << 20 };
    let (repositories, cipher) = (new.repositories.clone(), new.cipher.clone());
    let uploader = WalUploader::start(repositories, cipher, source, Timeline(1), backup.stop);
    let mut uploader = uploader.await.unwrap();
    while uploader.archived_lsn() < backup.stop {
        uploader.upload_next(backup.stop).await.unwrap();
    }

    // Only older versions take the retention lock for a backup.
    let listed = base::BackupList::read(&old.repositories, &old.cipher).await.unwrap();
    assert_eq!((listed.readable, listed.unreadable.len()), (vec![full], 0));
    let lock = old.repositories.list("backup", "").await.unwrap().remove(1).name;
    let expired = manual::expire(&old, lock.trim_start_matches("backup/")).await;
    assert!(matches!(expired, Err(manual::HoldError::UnknownBackup(_))), "{expired:?}");

    // The packs go from north to south by a copy, and back by a repair.
    let [north, south] = dirs.map(|dir| dir.join(&cluster).join("7"));
    fs::remove_dir_all(&south).unwrap();
    old.repositories.compare(|_| true).await.unwrap();
    new.repositories.catch_up().await.unwrap();
    assert!(south.join(lock).exists());
    fs::remove_dir_all(north.join("pack")).unwrap();
    let options = check::Options::all(&new.repositories, WAIT_TIMEOUT);
    let options = check::Options { upload_delay: Duration::ZERO, ..options };
    let check = async || check::check(&new, &options, &Progress::default()).await.unwrap();
    assert_eq!(check().await.lost.len(), 0);
    fs::remove_dir_all(&south).unwrap();

    let tar = a.root.path().join("backup.tar");
    let export = async || {
        let file = fs::File::create(&tar).unwrap();
        export::archive(&new, &backup.id, file, &Arc::default()).await.map(drop)
    };
    export().await.unwrap();
    let data = create_server_dir(a.root.path().join("unpacked"));
    let arguments = ["-xf", path_str(&tar), "-C", path_str(&data)];
    assert!(std::process::Command::new("tar").args(arguments).status().unwrap().success());
    assert_eq!(start_and_verify(&a, data.clone()), table_digests(&a));

    // Without the packs everything fails, and a restore leaves its destination intact.
    fs::remove_dir_all(&north).unwrap();
    export().await.unwrap_err();
    manual::keep(&new.repositories, &new.cipher, &backup.id).await.unwrap_err();
    assert!(check().await.broken_backups.contains(&backup.id));
    let job = restore_job(&a, &backup, data.clone());
    restore::restore(&job, &new.repositories, &new.cipher, &Arc::default()).await.unwrap_err();
    assert!(data.join("global/pg_control").exists());
    let next = take(&new, None).await;
    manual::keep(&new.repositories, &new.cipher, &next.id).await.unwrap();
}
