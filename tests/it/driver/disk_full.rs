//! Tests of a member with a full disk: writes that must still succeed, and clones that do not fit.

use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;

use quorate_agent::driver::{DataStorage, DiskUsage, Error, ProcessControl, StandbyRole};
use quorate_domain::state::observation::DataDirState;
use quorate_harness::SmallDisk;
use quorate_postgres::scratch_space::{self, ScratchSpace};
use quorate_types::Epoch;
use quorate_types::disk_space::SpaceLevel;

use super::harness::*;

async fn disk_level(member: &DriverMember) -> SpaceLevel {
    member.db.scan_disks().await.unwrap().disks.level()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_survives_a_full_disk() {
    let env = DriverEnv::new();
    let (a, _, lineage) = first_primary(&env).await;
    let duty = a.follow_duty(2, &lineage);
    let mut settings = env.settings("b");
    settings.aside_count_max = 2;
    let layout = settings.layout.clone();
    // All of the member's files are on this disk.
    let mount_point = layout.pgdata.parent().unwrap().parent().unwrap().to_owned();
    let Some(disk) = SmallDisk::mount(&mount_point, 300) else {
        quorate_testkit::skip!("cannot mount a file system");
    };
    let b = DriverMember::new(settings).await;
    let DiskUsage { disks, aside, .. } = b.db.scan_disks().await.unwrap();
    assert_eq!(disks.data.unwrap().total_bytes, 300 << 20);
    assert_eq!((disks.wal, aside.len()), (None, 0));

    // Lack of space is reported before anything is changed, and a clone that is started anyway
    // leaves nothing behind.
    disk.fill_to(20 << 20);
    assert_eq!(disk_level(&b).await, SpaceLevel::Critical);
    let estimate = b.db.space_for_copy(&duty).await.unwrap();
    assert!(estimate.needed_bytes > 80 << 20, "data plus reserve: {estimate:?}");
    assert!(
        estimate.free_bytes < estimate.needed_bytes && estimate.removed.is_empty(),
        "{estimate:?}"
    );
    let free = disk.free();
    let error = b.db.clone_from(&duty, &spec(), Arc::new(|_, _| {})).await.unwrap_err();
    assert!(
        matches!(&error, Error::CopyFailed(reason) if reason.contains("No space left")),
        "{error}"
    );
    assert_eq!(b.db.inspect().await.unwrap(), DataDirState::Empty);
    assert!(!layout.new_dir().exists(), "the partial clone is removed");
    assert!(disk.free() + (1 << 20) > free, "disk space is freed: {} of {free}", disk.free());

    // Directories kept aside are removed oldest first, but only those that the limits would remove
    // anyway.
    disk.remove_ballast();
    for (stamp, mib) in [("20200101T000000Z", 50), ("20210101T000000Z", 100)] {
        let aside_dir = format!("{}.aside-{stamp}-diverged", layout.pgdata.display());
        std::fs::create_dir_all(&aside_dir).unwrap();
        std::fs::write(format!("{aside_dir}/file"), vec![1; mib << 20]).unwrap();
    }
    disk.fill_to(60 << 20);
    let aside = eventually("the old data directories are measured", || async {
        let aside = b.db.scan_disks().await.unwrap().aside;
        aside.iter().all(|a| a.bytes > 0).then_some(aside)
    })
    .await;
    assert_eq!((aside[0].bytes >> 20, aside[1].bytes >> 20), (50, 100));
    assert_eq!((aside[0].reason.as_str(), aside[0].at_unix_ms), ("diverged", 1_577_836_800_000));
    let estimate = b.db.space_for_copy(&duty).await.unwrap();
    assert_eq!(estimate.removed, [aside[0].path.clone()], "{estimate:?}");
    assert_eq!(b.db.scan_disks().await.unwrap().aside.len(), 1);
    disk.remove_ballast();
    let estimate = b.db.space_for_copy(&duty).await.unwrap();
    assert!(
        estimate.free_bytes >= estimate.needed_bytes && estimate.removed.is_empty(),
        "{estimate:?}"
    );
    b.clone_and_start(&duty).await;
    b.wait_for_streaming(2).await;

    // Saving the record and sealing need no free space once the record has been written with space
    // available.
    let mut record = b.db.load_record().await.unwrap().unwrap();
    b.db.save_record(&record).await.unwrap();
    assert!(
        disk_level(&b).await > SpaceLevel::Critical,
        "the reserve is created when there is enough disk space"
    );
    disk.fill_to(0);
    assert_eq!(disk.free(), 0);
    for promised in 3..9 {
        record.promised = Epoch(promised);
        b.db.save_record(&record).await.unwrap();
        assert_eq!(b.db.load_record().await.unwrap().unwrap(), record);
    }
    assert_eq!(disk.free(), 0);
    let position = b.seal(9).await;
    assert_eq!(position.wal_epoch, Epoch(2));
    assert_eq!(disk_level(&b).await, SpaceLevel::Critical);

    // PostgreSQL's own out-of-space error is detected in the server log.
    assert!(!b.db.logged_disk_full().await.unwrap());
    let mut log = std::fs::read_dir(&layout.log_dir).unwrap().map(|e| e.unwrap().path());
    let log = log.find(|p| p.extension().is_some_and(|e| e == "log")).unwrap();
    disk.remove_ballast();
    let mut file = std::fs::File::options().append(true).open(log).unwrap();
    std::io::Write::write_all(&mut file, b"PANIC: No space left on device\n").unwrap();
    assert!(b.db.logged_disk_full().await.unwrap());
    b.db.stop().await.unwrap();
    b.prove_stopped().await;
}

#[tokio::test]
async fn scratch_work_is_canceled_before_the_disk_is_full() {
    let dir = quorate_testkit::scratch::dir();
    let mount_point = dir.path().join("disk");
    let Some(disk) = SmallDisk::mount(&mount_point, 80) else {
        quorate_testkit::skip!("cannot mount a file system");
    };
    let path = mount_point.join("not/yet/created");
    let space = ScratchSpace::new(&path);
    space.require(1 << 20).unwrap();
    let work = space.guard(async {
        disk.fill_to(60 << 20);
        std::future::pending::<()>().await;
    });
    let canceled = tokio::time::timeout(TEST_TIMEOUT, work).await.unwrap();
    assert!(matches!(canceled, Err(scratch_space::Error::Bytes { .. })), "{canceled:?}");
    scratch_space::require_for_file(&path, 20 << 20).unwrap();
    scratch_space::require_for_file(&path, 30 << 20).unwrap_err();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_clone_needs_no_space_for_what_is_not_copied() {
    let env = DriverEnv::new();
    let (a, _, lineage) = first_primary(&env).await;
    let (duty, pgdata) = (a.follow_duty(2, &lineage), &a.settings.layout.pgdata);
    let tables = "CREATE UNLOGGED TABLE public.cache (); CREATE TABLE public.kept ()";
    a.session().query(tables).await.unwrap();
    let logs = pgdata.with_file_name("logs");
    std::fs::create_dir(&logs).unwrap();
    std::os::unix::fs::symlink(&logs, pgdata.join("pg_log")).unwrap();
    std::fs::create_dir_all(pgdata.join("base/pgsql_tmp")).unwrap();
    let space = pgdata.with_file_name("disk/space");
    std::fs::create_dir_all(space.join("PG_12_201909212/1")).unwrap();
    let owner = std::fs::metadata(pgdata).unwrap();
    for dir in space.ancestors().take(2) {
        std::os::unix::fs::chown(dir, Some(owner.uid()), Some(owner.gid())).unwrap();
    }
    a.session()
        .query(&format!("CREATE TABLESPACE s LOCATION '{}'", space.display()))
        .await
        .unwrap();
    for file in [
        format!("{}/PG_12_201909212/1/20000", space.display()),
        "pg_log/old.log".to_owned(),
        "base/pgsql_tmp/pgsql_tmp1.0".to_owned(),
        "base/1/t3_20000".to_owned(),
        a.value("pg_relation_filepath('public.cache') || '.1'").await,
        a.value("pg_relation_filepath('public.kept') || '.1'").await,
    ] {
        std::fs::File::create(pgdata.join(file)).unwrap().set_len(1 << 40).unwrap();
    }
    let estimate = env.member("b").await.db.space_for_copy(&duty).await.unwrap();
    assert_eq!(estimate.needed_bytes >> 40, 1, "{estimate:?}");
}
