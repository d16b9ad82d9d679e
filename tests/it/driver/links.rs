//! Replaces each file and directory of a member with a link to a place that only root may enter.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use quorate_agent::driver::{DataStorage, Maintenance, Monitoring, ProcessControl, StartMode};
use quorate_domain::member::upgrade::RetainedFiles;
use quorate_postgres::data_dir::external_dirs;
use quorate_postgres::files;
use quorate_postgres::process::os_user::OsUser;
use quorate_postgres::upgrade::paths::UpgradePaths;
use quorate_postgres::upgrade::{cleanup, package};
use quorate_postgres::wal::archive_status;
use quorate_testkit::Capability;
use quorate_types::{Epoch, WallMillis};
use tempfile::TempDir;

use super::harness::*;
use crate::file_access::{AccessLog, give_to_postgres, link_as_postgres};

const SEGMENT: &str = "000000010000000000000001";

/// An entry that was moved into a private directory, and replaced with a link to it.
struct PlantedLink {
    path: PathBuf,
    private: TempDir,
    log: AccessLog,
}

impl PlantedLink {
    fn new(path: &Path) -> Self {
        let private = quorate_testkit::scratch::dir();
        fs::set_permissions(private.path(), fs::Permissions::from_mode(0o700)).unwrap();
        let mut target = private.path().join("target");
        fs::rename(path, &target).unwrap();
        if target.is_file() {
            // The server may still have the original open.
            fs::copy(&target, target.with_extension("copy")).unwrap();
            target.set_extension("copy");
        }
        link_as_postgres(&target, path);
        Self { path: path.to_owned(), log: AccessLog::new(&target), private }
    }

    /// Moves the entry back, and asserts that it was not accessed meanwhile.
    fn restore(mut self) {
        let accesses = self.log.take();
        assert!(accesses.is_empty(), "{:?} was followed: {accesses:x?}", self.path);
        external_dirs::remove_any(&self.path).unwrap();
        fs::rename(self.private.path().join("target"), &self.path).unwrap();
    }
}

/// Lists the entries that PostgreSQL's OS user can replace, except relation files.
fn replaceable_entries(dir: &Path, found: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(dir).unwrap().flatten() {
        let path = entry.path();
        if dir.ends_with("global") && !path.ends_with("pg_control") {
            continue;
        }
        if dir.metadata().unwrap().uid() != 0 && !path.is_symlink() {
            found.push(path.clone());
        }
        if entry.file_type().unwrap().is_dir() && !dir.ends_with("base") {
            replaceable_entries(&path, found);
        }
    }
}

async fn replace_each_entry(starts_server: bool) {
    Capability::Root.require();
    let (env, user) = (DriverEnv::new(), OsUser::resolve(None).unwrap());
    let (a, ..) = first_primary(&env).await;
    let (layout, duty) = (&a.settings.layout, maintenance_duty(&[]));
    for name in ["pg_ident.conf", "pg_hba.conf", "quorate.spec.conf"] {
        let link = PlantedLink::new(&layout.pgdata.join(name));
        a.db.maintain(&duty).await.unwrap();
        assert!(!link.path.is_symlink(), "{name} was not repaired");
        link.restore();
    }
    a.kill_and_prove().await;

    let parent = layout.pgdata.parent().unwrap();
    give_to_postgres(parent);
    let mut entries = Vec::new();
    replaceable_entries(parent.parent().unwrap(), &mut entries);
    // A link to a data directory of the same user is a supported layout.
    entries.retain(|path| *path != layout.pgdata);
    assert!(entries.len() > 40, "{entries:?}");
    let upgrade = UpgradePaths::new(layout, 7);
    let dirs = [
        layout.new_dir(),
        layout.restored_dir(),
        layout.pgdata.join("pg_tblspc/1"),
        upgrade.work_dir(),
        upgrade.staged_dir(),
        upgrade.old_dir(),
    ];
    let nothing = RetainedFiles { unknown_from: 8, ..RetainedFiles::default() };
    let ready = layout.wal_dir().join(format!("archive_status/{SEGMENT}.ready"));
    entries.extend(dirs.iter().cloned().chain([
        layout.incomplete_marker(),
        upgrade.package_file(),
        ready,
    ]));
    for path in entries {
        let is_temporary = !path.exists();
        match (is_temporary, dirs.contains(&path)) {
            (true, true) => fs::create_dir(&path).unwrap(),
            (true, false) => fs::write(&path, "private").unwrap(),
            (false, _) => {}
        }
        let link = PlantedLink::new(&path);
        // Any of these may fail.
        _ = a.db.observe().await;
        _ = a.db.inspect().await;
        _ = a.db.control_info().await;
        _ = a.db.scan_disks().await;
        _ = a.db.external_dirs().await;
        _ = a.db.maintain(&duty).await;
        _ = archive_status::mark_ready(&layout.wal_dir(), SEGMENT, &user);
        _ = layout.has_restored();
        _ = layout.allocate_restore_dirs(&BTreeMap::new(), WallMillis(0), &user);
        _ = layout.mark_restore_complete(&user);
        _ = layout.remove_data(&layout.restored_dir(), &user);
        _ = files::ensure_dir(&upgrade.work_dir(), 0o700, &user);
        _ = package::read_manifest(&upgrade.package_file());
        _ = cleanup::remove_files(layout, &nothing, &user);
        _ = layout.make_new_dir(&user);
        _ = layout.remove_new_dir(&user);
        if starts_server {
            _ = a.db.start(&StartMode::Sealed { promise: Epoch(3) }, &spec()).await;
            a.db.kill().await.unwrap();
            _ = a.db.prove_empty().await;
        }
        link.restore();
        for dir in dirs.iter().chain([&upgrade.work_dir().with_extension("discarded")]) {
            external_dirs::remove_any(dir).unwrap();
        }
        if starts_server {
            a.prove_stopped().await;
        }
        if is_temporary {
            external_dirs::remove_any(&path).unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_link_is_followed_as_root() {
    replace_each_entry(false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: make test-slow"]
async fn no_link_is_followed_as_root_at_startup() {
    replace_each_entry(true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn state_directory_works_after_it_was_given_to_postgres() {
    Capability::Root.require();
    let env = DriverEnv::new();
    let a = env.member("a").await;
    a.db.inspect().await.unwrap();
    give_to_postgres(&a.settings.state_dir);
    // The second write reuses the spare file that root created.
    for id in [1, 2, 3].map(quorate_types::SystemId) {
        a.db.save_record(&a.record(id)).await.unwrap();
        assert_eq!(a.db.load_record().await.unwrap().unwrap().system_id, Some(id));
    }
}
