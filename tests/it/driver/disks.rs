//! Tests of data directories behind symlinks, on separate disks and at mount points, of
//! host-specific files, and of a rewind source that disappears.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use quorate_agent::driver::{DataStorage, ProcessControl, RewindOutcome, StandbyRole, StartMode};
use quorate_domain::member::data_identity::find_unmounted;
use quorate_domain::member::desired::StandbyDuty;
use quorate_domain::member::member_record::DataMark;
use quorate_domain::protocol::lineage::Lineage;
use quorate_domain::state::observation::DataDirState;
use quorate_harness::SmallDisk;
use quorate_types::Epoch;
use tokio::net::{TcpListener, TcpStream};

use super::harness::*;

/// Moves a PostgreSQL directory and leaves a symlink in its place, as an operator would.
fn move_behind_link(from: &Path, to: &Path) {
    fs::create_dir_all(to.parent().unwrap()).unwrap();
    let copied = Command::new("cp").arg("-a").arg(from).arg(to).status().unwrap();
    assert!(copied.success());
    fs::remove_dir_all(from).unwrap();
    symlink(to, from).unwrap();
}

/// Creates `dir` with the same owner as `like`.
fn create_dir_owned_like(like: &Path, dir: &Path) {
    fs::create_dir_all(dir).unwrap();
    let meta = fs::metadata(like).unwrap();
    chown(dir, Some(meta.uid()), Some(meta.gid())).unwrap();
}

async fn stop(member: &DriverMember) {
    member.db.stop().await.unwrap();
    member.prove_stopped().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clone_keeps_the_disk_layout() {
    let env = DriverEnv::new();
    let (a, _, lineage) = first_primary(&env).await;
    let duty = a.follow_duty(2, &lineage);
    let spaces = a.settings.layout.pgdata.parent().unwrap().join("spaces");
    for dir in [&spaces, &spaces.join("one")] {
        create_dir_owned_like(&a.settings.layout.pgdata, dir);
    }
    let sql = format!("CREATE TABLESPACE one LOCATION '{}'", spaces.join("one").display());
    let mut session = a.session();
    session.query(&sql).await.unwrap();
    session.query("CREATE TABLE public.far (n int) TABLESPACE one").await.unwrap();
    session.query("INSERT INTO public.far VALUES (1)").await.unwrap();

    // The data directory is a symlink to its own disk. Its WAL is later moved to another disk.
    let mut settings = env.settings("b");
    settings.aside_count_max = 1;
    let configured = settings.layout.pgdata.clone();
    let disk = |name: &str| configured.parent().unwrap().parent().unwrap().join(name);
    let (Some(_data), Some(_wal)) =
        (SmallDisk::mount(&disk("disk"), 500), SmallDisk::mount(&disk("waldisk"), 300))
    else {
        quorate_testkit::skip!("cannot mount a file system");
    };
    let real = disk("disk").join("main");
    fs::create_dir_all(configured.parent().unwrap()).unwrap();
    symlink(&real, &configured).unwrap();
    let b = DriverMember::new(settings).await;
    assert!(b.db.inspect().await.is_err(), "a dangling symlink is not an empty directory");
    create_dir_owned_like(&a.settings.layout.pgdata, &real);
    assert_eq!(b.db.inspect().await.unwrap(), DataDirState::Empty);
    b.clone_and_start(&duty).await;
    b.wait_for_streaming(2).await;
    assert_eq!(fs::read_link(&configured).unwrap(), real);
    assert_eq!(b.row_count("far").await, Some(1));
    stop(&b).await;
    let wal = disk("waldisk").join("wal");
    move_behind_link(&real.join("pg_wal"), &wal);
    fs::write(real.join("server.key"), "of b").unwrap();
    let tablespace_dir = |pgdata: &Path| {
        let link = fs::read_dir(pgdata.join("pg_tblspc")).unwrap().next().unwrap().unwrap();
        fs::read_link(link.path()).unwrap()
    };
    let (old_space, device) = (tablespace_dir(&real), fs::metadata(&wal).unwrap().dev());

    // Each clone gets its own directories on those disks. The old ones are removed with the old
    // data.
    fs::write(a.settings.layout.pgdata.join("server.key"), "of a").unwrap();
    for round in 0..2 {
        let estimate = b.db.space_for_copy(&duty).await.unwrap();
        assert!(estimate.free_bytes >= estimate.needed_bytes, "{estimate:?}");
        b.clone_and_start(&duty).await;
        b.wait_for_streaming(2).await;
        assert_eq!(b.row_count("far").await, Some(1));
        assert_eq!(fs::read_link(&configured).unwrap(), real, "the operator's symlink is kept");
        let now = fs::canonicalize(real.join("pg_wal")).unwrap();
        assert_eq!(fs::metadata(&now).unwrap().dev(), device, "{}", now.display());
        assert_eq!(fs::read_to_string(real.join("server.key")).unwrap(), "of b");
        if round == 0 {
            assert!(wal.join("archive_status").exists() && now != wal, "the old WAL is kept");
            assert!(tablespace_dir(&real) != old_space && old_space.join(".").exists());
        } else {
            eventually("the first WAL and tablespace directories are removed", || async {
                (!old_space.exists() && !wal.join("archive_status").exists()).then_some(())
            })
            .await;
        }
        stop(&b).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_data_directory_is_a_mount_point() {
    let env = DriverEnv::new();
    let (a, _, lineage) = first_primary(&env).await;
    let duty = a.follow_duty(2, &lineage);
    let settings = env.settings("b");
    let mount = settings.layout.pgdata.clone();
    let Some(_disk) = SmallDisk::mount(&mount, 500) else {
        quorate_testkit::skip!("cannot mount a file system");
    };
    fs::create_dir(mount.join("lost+found")).unwrap();
    let b = DriverMember::new(settings.clone()).await;
    assert_eq!(b.db.inspect().await.unwrap(), DataDirState::Empty);
    b.clone_and_start(&duty).await;
    b.wait_for_streaming(2).await;
    assert!(mount.join("pgdata/PG_VERSION").exists());
    stop(&b).await;

    // An existing installation has its data directly in the mount point. It runs there, and its
    // replacement gets a subdirectory.
    let meta = fs::metadata(mount.join("pgdata")).unwrap();
    for entry in fs::read_dir(mount.join("pgdata")).unwrap() {
        let entry = entry.unwrap();
        fs::rename(entry.path(), mount.join(entry.file_name())).unwrap();
    }
    fs::remove_dir(mount.join("pgdata")).unwrap();
    chown(&mount, Some(meta.uid()), Some(meta.gid())).unwrap();
    fs::set_permissions(&mount, meta.permissions()).unwrap();
    let b = DriverMember::new(settings).await;
    assert!(matches!(b.db.inspect().await.unwrap(), DataDirState::Present { .. }));
    b.start(StartMode::Following(duty.clone())).await;
    b.wait_for_streaming(2).await;
    stop(&b).await;
    b.clone_and_start(&duty).await;
    b.wait_for_streaming(2).await;
    assert!(!mount.join("PG_VERSION").exists() && mount.join("lost+found").exists());
    let aside = b.db.scan_disks().await.unwrap().aside;
    assert_eq!(aside.len(), 1, "{aside:?}");
    assert!(PathBuf::from(&aside[0].path).join("PG_VERSION").exists());
    assert!(matches!(b.db.inspect().await.unwrap(), DataDirState::Present { .. }));
    stop(&b).await;
}

/// A volume is mounted after `hanode` starts, and the data directory is a symlink to it. Later the
/// WAL volume is missing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_mounted_volume_is_used() {
    let env = DriverEnv::new();
    let a = env.member("a").await;
    let configured = a.settings.layout.pgdata.clone();
    let base_dir = configured.parent().unwrap().parent().unwrap().to_owned();
    assert_eq!(a.db.inspect().await.unwrap(), DataDirState::Empty);
    let (real, wal) = (base_dir.join("disk/main"), base_dir.join("waldisk/wal"));
    fs::create_dir_all(configured.parent().unwrap()).unwrap();
    fs::create_dir_all(real.parent().unwrap()).unwrap();
    create_dir_owned_like(&a.settings.layout.run_dir, &real);
    symlink(&real, &configured).unwrap();
    assert_eq!(a.db.inspect().await.unwrap(), DataDirState::Empty);
    let id = a.db.initialize(&spec()).await.unwrap();
    assert!(real.join("PG_VERSION").exists(), "PGDATA is created at the symlink's target");
    assert_eq!(fs::read_link(&configured).unwrap(), real);
    assert!(a.db.external_dirs().await.unwrap().is_empty());

    move_behind_link(&real.join("pg_wal"), &wal);
    let parts = a.db.external_dirs().await.unwrap();
    assert!(parts.len() == 1 && parts[0].wal && parts[0].holds, "{parts:?}");
    let record = a.record(id);
    assert_eq!(find_unmounted(&record, &parts), None);
    fs::rename(base_dir.join("waldisk"), base_dir.join("elsewhere")).unwrap();
    fs::create_dir_all(wal.join("archive_status")).unwrap();
    let parts = a.db.external_dirs().await.unwrap();
    assert_eq!(
        find_unmounted(&record, &parts),
        parts.first(),
        "a recreated, empty WAL directory counts as unmounted"
    );
}

/// Forwards the first `connections` connections to `address`. Later ones are refused or left
/// hanging.
async fn relay(address: String, connections: usize, refuses: bool) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let own = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        for _ in 0..connections {
            let (mut client, _) = listener.accept().await.unwrap();
            let mut server = TcpStream::connect(&address).await.unwrap();
            tokio::spawn(async move {
                let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
            });
        }
        if !refuses {
            std::future::pending::<()>().await;
        }
        drop(listener);
    });
    own
}

/// Returns a primary, and a stopped standby that was promoted manually.
async fn diverged_pair(
    env: &DriverEnv,
) -> (DriverMember, DriverMember, StandbyDuty, quorate_types::SystemId) {
    let (a, _, lineage): (_, _, Lineage) = first_primary(env).await;
    let b = env.member("b").await;
    let duty = a.follow_duty(2, &lineage);
    b.clone_and_start(&duty).await;
    b.wait_for_streaming(2).await;
    let id = b.db.load_record().await.unwrap().unwrap().system_id.unwrap();
    // A rewind needs WAL back to the last common checkpoint, and this setup retains none.
    a.session().checkpoint(TEST_TIMEOUT).await.unwrap();
    a.session().query("INSERT INTO public.t VALUES (1)").await.unwrap();
    let end = a.session().primary_status().await.unwrap().flush.unwrap();
    eventually("the standby replays the insert", || async {
        (b.session().standby_status().await.ok()?.replay? >= end).then_some(())
    })
    .await;
    b.session().query("SELECT pg_promote(true)").await.unwrap();
    b.kill_and_prove().await;
    let mut record = b.record(id);
    record.data = DataMark::Foreign;
    b.db.save_record(&record).await.unwrap();
    a.session().checkpoint(TEST_TIMEOUT).await.unwrap();
    (a, b, duty, id)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_rewind_over_other_files_in_a_tablespace_location() {
    let env = DriverEnv::new();
    let (_a, b, duty, _) = diverged_pair(&env).await;
    let pgdata = &b.settings.layout.pgdata;
    let location = pgdata.ancestors().nth(2).unwrap().join("space");
    create_dir_owned_like(pgdata, &location);
    symlink(&location, pgdata.join("pg_tblspc/99999")).unwrap();
    fs::write(location.join("dump.sql"), "theirs").unwrap();
    let outcome = b.db.rewind(&duty, &spec()).await.unwrap();
    assert!(location.join("dump.sql").exists());
    assert!(
        matches!(&outcome, RewindOutcome::Impossible { reason } if reason.contains("dump.sql"))
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rewind_spares_other_files_behind_a_linked_wal_directory() {
    let env = DriverEnv::new();
    let (_a, b, duty, id) = diverged_pair(&env).await;
    let wal = b.settings.layout.wal_dir();
    let shared = wal.ancestors().nth(3).unwrap().join("waldisk/wal");
    move_behind_link(&wal, &shared);
    create_dir_owned_like(&shared, &shared.join("archive"));
    let archived = shared.join("archive/000000010000000000000001");
    fs::write(&archived, "theirs").unwrap();
    assert_eq!(b.db.rewind(&duty, &spec()).await.unwrap(), RewindOutcome::Done);
    assert!(archived.exists());
    assert!(fs::read_link(&wal).unwrap().starts_with(shared.parent().unwrap()));
    b.db.save_record(&b.record(id)).await.unwrap();
    b.start(StartMode::Following(duty)).await;
    b.wait_for_streaming(2).await;
}

/// Adds a read-only key, a key of root and linked certificates, which contain `text`.
fn add_inherited_files(member: &DriverMember, text: &str) {
    let pgdata = &member.settings.layout.pgdata;
    let (owner, renewed) = (fs::metadata(pgdata).unwrap(), pgdata.with_file_name("renewed.crt"));
    for (path, uid, mode) in [
        (&pgdata.join("own.key"), Some(owner.uid()), 0o400),
        (&pgdata.join("root.key"), None, 0o640),
        (&renewed, Some(owner.uid()), 0o644),
    ] {
        fs::write(path, text).unwrap();
        chown(path, uid, Some(owner.gid())).unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
    }
    symlink(renewed, pgdata.join("linked.crt")).unwrap();
    symlink("../renewed.crt", pgdata.join("relative.crt")).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rewind_keeps_read_only_and_linked_keys() {
    let env = DriverEnv::new();
    let (a, b, duty, _) = diverged_pair(&env).await;
    add_inherited_files(&a, "a");
    add_inherited_files(&b, "b");
    let path = |name| b.settings.layout.pgdata.join(name);
    let gone = StandbyDuty { address: relay(a.address(), 1, true).await, ..duty.clone() };
    for (duty, succeeds) in [(gone, false), (duty, true)] {
        let outcome = b.db.rewind(&duty, &spec()).await.unwrap();
        assert_eq!(outcome == RewindOutcome::Done, succeeds, "{outcome:?}");
        for name in ["own.key", "root.key", "linked.crt"] {
            assert_eq!(fs::read_to_string(path(name)).unwrap(), "b", "{name}");
        }
        assert!(path("linked.crt").is_symlink() && path("relative.crt").is_symlink());
    }
}

/// PostgreSQL accepts group access to a key only if root owns it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cloned_key_of_root_loses_its_group_access() {
    let env = DriverEnv::new();
    let (a, _, lineage) = first_primary(&env).await;
    add_inherited_files(&a, "PRIVATE KEY");
    let b = env.member("b").await;
    b.clone_and_start(&a.follow_duty(2, &lineage)).await;
    let key = fs::metadata(b.settings.layout.pgdata.join("root.key")).unwrap();
    assert_eq!(key.mode() & 0o777, 0o600);
}

/// The rewind source passes the check but is gone when `pg_rewind` connects. The data is unchanged,
/// so it is not discarded.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rewind_survives_loss_of_its_source() {
    let env = DriverEnv::new();
    let (a, b, duty, id) = diverged_pair(&env).await;
    let present = DataDirState::Present { system_id: id };
    let gone = StandbyDuty { address: relay(a.address(), 1, true).await, ..duty.clone() };
    let outcome = b.db.rewind(&gone, &spec()).await.unwrap();
    assert!(
        matches!(&outcome, RewindOutcome::Untouched { reason: why } if why.contains("refused")),
        "{outcome:?}"
    );
    assert_eq!(b.db.inspect().await.unwrap(), present);

    // The source hangs, and the rewind is canceled.
    let hanging = StandbyDuty { address: relay(a.address(), 1, false).await, ..duty.clone() };
    let spec = spec();
    let attempt = tokio::time::timeout(Duration::from_secs(3), b.db.rewind(&hanging, &spec)).await;
    assert!(attempt.is_err(), "{attempt:?}");
    assert_eq!(b.db.inspect().await.unwrap(), present);

    // The WAL disk is full and no space can be freed, so the WAL is moved off it.
    let wal = b.settings.layout.wal_dir();
    let base_dir = wal.parent().unwrap().parent().unwrap().parent().unwrap().join("waldisk");
    let disk = SmallDisk::mount(&base_dir, 300);
    if let Some(disk) = &disk {
        move_behind_link(&wal, &base_dir.join("wal"));
        disk.fill_to(20 << 20);
    } else {
        quorate_testkit::skip_part!("cannot mount a file system");
    }
    assert_eq!(b.db.rewind(&duty, &spec).await.unwrap(), RewindOutcome::Done);
    assert!(!fs::symlink_metadata(&wal).unwrap().is_symlink());
    b.db.save_record(&b.record(id)).await.unwrap();
    b.start(StartMode::Following(duty)).await;
    b.wait_for_streaming(2).await;
}

/// The agent marks the data as being replaced before the rewind. The driver must still remember
/// that it was foreign.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn foreign_data_is_remembered_during_rewind() {
    let env = DriverEnv::new();
    let (a, _, lineage) = first_primary(&env).await;
    let b = env.member("b").await;
    let duty = a.follow_duty(2, &lineage);
    b.clone_and_start(&duty).await;
    b.wait_for_streaming(2).await;
    let id = b.db.load_record().await.unwrap().unwrap().system_id.unwrap();
    b.session().query("SELECT pg_promote(true)").await.unwrap();
    stop(&b).await;
    a.session().checkpoint(TEST_TIMEOUT).await.unwrap();
    let mut record = b.record(id);
    for mark in [DataMark::Foreign, DataMark::Replacing] {
        record.data = mark;
        b.db.save_record(&record).await.unwrap();
        if mark == DataMark::Foreign {
            b.db.may_rewind(&duty).await.unwrap();
        }
    }
    let end = a.session().primary_status().await.unwrap().flush.unwrap();
    let granted = a.follow_duty(2, &lineage.with(Epoch(3), end));
    let outcome = b.db.rewind(&granted, &spec()).await.unwrap();
    assert!(
        matches!(&outcome, RewindOutcome::Impossible { reason: why } if why.contains("same ID")),
        "{outcome:?}"
    );
}

/// The shared memory of a killed server is removed even if the server is never restarted.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_server_leaves_no_shared_memory() {
    let env = DriverEnv::new();
    let (a, _, _) = first_primary(&env).await;
    let lock = fs::read_to_string(a.settings.layout.pgdata.join("postmaster.pid")).unwrap();
    let of_a = || {
        let all = fs::read_dir("/dev/shm").unwrap().map(|e| e.unwrap().path());
        let names = all.filter(|p| p.to_string_lossy().contains("/PostgreSQL."));
        names.collect::<std::collections::BTreeSet<_>>()
    };
    let mapped: Vec<PathBuf> = {
        let mut pgrep = Command::new("pgrep");
        pgrep.arg("-f").arg(&a.settings.layout.pgdata);
        let pids = pids_of(&mut pgrep);
        let maps = pids.iter().filter_map(|p| fs::read_to_string(format!("/proc/{p}/maps")).ok());
        let maps: String = maps.collect();
        of_a().into_iter().filter(|p| maps.contains(&*p.to_string_lossy())).collect()
    };
    assert!(!mapped.is_empty(), "{lock}");
    a.kill_and_prove().await;
    let left: Vec<_> = mapped.iter().filter(|path| path.exists()).collect();
    assert!(left.is_empty(), "{left:?}");
}

fn pids_of(command: &mut Command) -> Vec<u32> {
    let output = command.output().unwrap();
    String::from_utf8_lossy(&output.stdout).lines().filter_map(|l| l.parse().ok()).collect()
}
