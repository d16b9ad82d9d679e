//! Tests of packaging, linking, swapping and cleanup on imitated data directories.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use quorate_domain::member::upgrade::RetainedFiles;
use quorate_domain::state::upgrade::{Package, StopCheckpoint};
use quorate_types::{Epoch, Lsn, SystemId, WallMillis};

use super::link::{self, LinkMode};
use super::package::{self, FileMapping, Manifest};
use super::paths::{UpgradePaths, list_operations};
use super::{cleanup, stage, swap};
use crate::data_dir::external_dirs;
use crate::data_dir::layout::Layout;
use crate::data_dir::restore_swap::ExternalDirs;
use crate::process::os_user::OsUser;
use crate::tools::controldata::{CONTROL_FILE, DISABLED_CONTROL_FILE, stored_system_id};

const OPERATION: u64 = 7;
const AT: WallMillis = WallMillis(0);
const OLD_ID: SystemId = SystemId(1500);
const NEW_ID: SystemId = SystemId(1800);
const SEGMENT: &str = "pg_wal/000000030000000000000002";

fn user() -> OsUser {
    OsUser::current().unwrap()
}

fn put(dir: &Path, name: &str, content: impl AsRef<[u8]>) {
    let path = dir.join(name);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, content).unwrap();
}

fn read(dir: &Path, name: &str) -> String {
    fs::read_to_string(dir.join(name)).unwrap_or_else(|e| panic!("{name}: {e}"))
}

/// Creates a data directory whose catalog version is 1, with one external tablespace.
fn create_data_dir(dir: &Path, major: u32, id: SystemId, tablespace: &Path) {
    put(dir, "PG_VERSION", format!("{major}\n"));
    put(dir, CONTROL_FILE, [&id.0.to_ne_bytes()[..], &[0; 4], &1_u32.to_ne_bytes()].concat());
    put(dir, "base/5/1259", format!("catalog of {major}"));
    fs::create_dir_all(tablespace).unwrap();
    fs::create_dir(dir.join("pg_tblspc")).unwrap();
    symlink(tablespace, dir.join("pg_tblspc/99")).unwrap();
}

/// Returns every file and directory below `dir`, following symlinks.
fn snapshot(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let (mut found, mut todo) = (BTreeMap::new(), vec![dir.to_owned()]);
    while let Some(next) = todo.pop() {
        let content = if next.is_dir() {
            todo.extend(fs::read_dir(&next).unwrap().map(|entry| entry.unwrap().path()));
            Vec::new()
        } else {
            fs::read(&next).unwrap()
        };
        found.insert(next.strip_prefix(dir).unwrap().to_owned(), content);
    }
    found
}

/// A member with external WAL and a tablespace, and its stored package.
struct Member {
    root: tempfile::TempDir,
    layout: Layout,
    paths: UpgradePaths,
    package: Package,
}

impl Member {
    fn new() -> Self {
        Self::create_in(tempfile::tempdir().unwrap())
    }

    fn create_in(root: tempfile::TempDir) -> Self {
        let at = |name: &str| root.path().canonicalize().unwrap().join(name);
        let layout = Layout::new(at("data"), at("run"), at("run"), at("log")).unwrap();
        let (old, paths) = (&layout.pgdata, UpgradePaths::new(&layout, OPERATION));
        create_data_dir(old, 15, OLD_ID, &at("disk/space"));
        fs::set_permissions(old, fs::Permissions::from_mode(0o750)).unwrap();
        fs::create_dir(at("disk/wal")).unwrap();
        symlink(at("disk/wal"), old.join("pg_wal")).unwrap();
        let relations = ["100", "100.1", "100_fsm", "100_vm", "1000", "101_init", "102_init"];
        let others = ["pg_tblspc/99/PG_15_1/5/103", "pg_wal/000000020000000000000001"];
        let own = ["postgresql.auto.conf", "pg_hba.conf", "tls/server.key", "log/1.log"];
        let obsolete = ["quorate.conf", "standby.signal", "pg_replslot/b/state", "postmaster.opts"];
        let relations = relations.map(|name| format!("base/5/{name}"));
        let names = relations.iter().map(String::as_str).chain(others).chain(own).chain(obsolete);
        names.for_each(|name| put(old, name, format!("old {name}")));

        let converted = paths.work_dir().join("converted");
        create_data_dir(&converted, 18, NEW_ID, &paths.work_dir().join("space"));
        let holes = ["base/5/200", "base/5/200_vm", "base/5/201", "pg_tblspc/99/PG_18_1/5/203"];
        holes.iter().for_each(|name| put(&converted, name, "hole"));
        for name in ["base/5/201_init", "base/5/2000", SEGMENT, "pg_hba.conf", "skeleton.conf"] {
            put(&converted, name, "new");
        }
        fs::create_dir(converted.join("pg_replslot")).unwrap();
        let files = [
            ("base/5/100", "base/5/200"),
            ("base/5/101", "base/5/201"),
            ("base/5/102", "base/5/202"),
            ("pg_tblspc/99/PG_15_1/5/103", "pg_tblspc/99/PG_18_1/5/203"),
        ];
        let manifest = manifest(&files);
        let package = package::write(&converted, &manifest, &paths.package_file(), &user());
        assert_eq!(package::read_manifest(&paths.package_file()).unwrap(), manifest);
        Self { root, layout, paths, package: package.unwrap() }
    }

    fn stage(&self) -> LinkMode {
        stage::unpack(&self.layout, OPERATION, &self.package, AT, &user()).unwrap();
        stage::link(&self.layout, OPERATION, &self.package, &user()).unwrap()
    }

    fn forward(&self, shares_files: bool) -> bool {
        swap::forward(&self.layout, OPERATION, NEW_ID, shares_files).unwrap()
    }

    fn back(&self) -> bool {
        swap::back(&self.layout, OPERATION, OLD_ID, AT, &user()).unwrap()
    }

    fn clean(&self, unknown_from: u64, all: &[u64], package: Option<u64>) {
        let retained = RetainedFiles { unknown_from, all: all.iter().copied().collect(), package };
        cleanup::remove_files(&self.layout, &retained, &user()).unwrap();
    }

    fn names(&self, dir: &str) -> String {
        let entries = fs::read_dir(self.root.path().join(dir)).unwrap();
        let names: BTreeSet<_> = entries.map(|e| e.unwrap().file_name()).collect();
        names.iter().map(|name| name.to_str().unwrap()).collect::<Vec<_>>().join(" ")
    }
}

fn manifest(files: &[(&str, &str)]) -> Manifest {
    let mapping =
        |(old, new): &(&str, &str)| FileMapping { old: (*old).into(), new: (*new).into() };
    Manifest {
        format: package::FORMAT,
        from: 15,
        to: 18,
        checkpoint: StopCheckpoint { system_id: OLD_ID, epoch: Epoch(2), lsn: Lsn(40) },
        system_id: NEW_ID,
        start: Lsn(80),
        files: files.iter().map(mapping).collect(),
        slots: Vec::new(),
        primary: package::PrimaryObjects::default(),
    }
}

#[test]
fn new_data_has_the_new_catalogs_and_the_members_files() {
    let member = Member::new();
    let (old, new) = (&member.layout.pgdata, member.paths.staged_dir());
    let before = snapshot(old);
    assert_eq!(link::link_obstacles(&member.layout, &user()).unwrap(), Vec::<String>::new());
    let predicted = link::can_clone(&member.layout, &user());
    let mode = member.stage();
    assert_eq!(predicted, mode == LinkMode::Clone);
    let first = snapshot(&new);
    assert_eq!(member.stage(), mode);
    assert_eq!(snapshot(&new), first, "repeating the steps changes nothing");
    assert_eq!(snapshot(old), before);

    for suffix in ["", ".1", "_fsm", "_vm"] {
        assert_eq!(read(&new, &format!("base/5/200{suffix}")), format!("old base/5/100{suffix}"));
    }
    assert_eq!(read(&new, "pg_tblspc/99/PG_18_1/5/203"), "old pg_tblspc/99/PG_15_1/5/103");
    assert_eq!(read(&new, "base/5/202_init"), "old base/5/102_init");
    assert_eq!(["base/5/201_init", "base/5/2000", SEGMENT].map(|n| read(&new, n)), ["new"; 3]);
    assert_eq!(read(&new, "base/5/1259"), "catalog of 18");
    for name in ["postgresql.auto.conf", "pg_hba.conf", "tls/server.key", "log/1.log"] {
        assert_eq!(read(&new, name), format!("old {name}"));
    }
    let absent = ["base/5/201", "base/5/1000", "quorate.conf", "pg_replslot/b", "skeleton.conf"];
    absent.iter().for_each(|name| assert!(!new.join(name).exists(), "{name}"));
    let meta = |dir: &Path, name: &str| fs::metadata(dir.join(name)).unwrap();
    let is_shared = meta(old, "base/5/100").ino() == meta(&new, "base/5/200").ino();
    assert_eq!(is_shared, mode == LinkMode::HardLink);
    assert_eq!(
        ["", "base", "PG_VERSION"].map(|n| meta(&new, n).mode() & 0o777),
        [0o750, 0o750, 0o640]
    );
    assert_eq!(
        member.names("disk"),
        "space space.quorate-19700101T000000Z wal wal.quorate-19700101T000000Z",
        "pg_rewind must never find one version's files in the other's directories"
    );

    fs::remove_file(old.join("base/5/100")).unwrap();
    let error = stage::link(&member.layout, OPERATION, &member.package, &user()).unwrap_err();
    assert!(matches!(error, link::Error::MissingRelation { .. }), "{error}");
    assert!(!member.forward(true), "an incomplete directory is never installed");
}

#[test]
fn forward_swap_resumes_after_every_step() {
    for (steps, shares_files) in (0..=4).flat_map(|steps| [(steps, true), (steps, false)]) {
        let member = Member::new();
        member.stage();
        let (pgdata, old) = (&member.layout.pgdata, member.paths.old_dir());
        let (before, after) = (snapshot(pgdata), snapshot(&member.paths.staged_dir()));
        if steps >= 1 && shares_files {
            fs::rename(pgdata.join(CONTROL_FILE), pgdata.join(DISABLED_CONTROL_FILE)).unwrap();
        }
        if steps >= 2 {
            fs::rename(pgdata, &old).unwrap();
        }
        match steps {
            3 => fs::create_dir(pgdata).unwrap(),
            4 => fs::rename(member.paths.staged_dir(), pgdata).unwrap(),
            _ => {}
        }
        assert!(member.forward(shares_files) && member.forward(shares_files), "{steps}");
        assert_eq!(snapshot(pgdata), after, "{steps}");
        assert_eq!(old.join(CONTROL_FILE).exists(), !shares_files, "{steps}");
        assert_eq!(member.layout.list_aside_names().unwrap(), []);
        assert!(member.back());
        assert_eq!(snapshot(pgdata), before, "{steps}");
    }
}

#[test]
fn back_swap_resumes_after_every_step() {
    for (steps, shares_files) in (0..=3).flat_map(|steps| [(steps, true), (steps, false)]) {
        let member = Member::new();
        let (layout, pgdata) = (&member.layout, &member.layout.pgdata);
        let before = snapshot(pgdata);
        assert!(member.back(), "a member that was kept back has its old data in place");
        member.stage();
        assert!(member.forward(shares_files));
        layout.mark_incomplete("rewind", &user()).unwrap();
        if steps >= 1 && shares_files {
            fs::rename(pgdata.join(CONTROL_FILE), pgdata.join(DISABLED_CONTROL_FILE)).unwrap();
        }
        match (steps >= 2, shares_files) {
            (true, true) => fs::rename(pgdata, member.paths.discarded_dir()).unwrap(),
            (true, false) => drop(layout.set_aside(AT, swap::REVERTED).unwrap()),
            (false, _) => {}
        }
        if steps >= 3 {
            layout.clear_incomplete().unwrap();
            fs::rename(member.paths.old_dir(), pgdata).unwrap();
        }
        assert!(member.back() && member.back(), "{steps}");
        assert_eq!(layout.incomplete_reason().unwrap(), None);
        assert_eq!(layout.list_aside_names().unwrap().len(), usize::from(!shares_files));
        assert!(!member.paths.discarded_dir().join(CONTROL_FILE).exists());

        member.clean(OPERATION + 1, &[], None);
        layout.free_aside_space(0, &user(), || false).unwrap();
        assert_eq!(snapshot(pgdata), before, "{steps}");
        assert_eq!(
            (member.names(""), member.names("disk")),
            ("data disk".into(), "space wal".into())
        );
    }
}

#[test]
fn swap_without_its_data_leaves_the_other_in_place() {
    let member = Member::new();
    let pgdata = &member.layout.pgdata;
    let before = snapshot(pgdata);
    fs::rename(pgdata.join(CONTROL_FILE), pgdata.join(DISABLED_CONTROL_FILE)).unwrap();
    fs::rename(pgdata, member.paths.old_dir()).unwrap();
    assert!(!member.forward(true));
    assert_eq!(snapshot(pgdata), before);

    put(&member.paths.old_dir(), "PG_VERSION", "left by a removed cluster");
    member.stage();
    let (disk, unmounted) = (member.root.path().join("disk"), member.root.path().join("away"));
    fs::rename(&disk, &unmounted).unwrap();
    let error = swap::forward(&member.layout, OPERATION, NEW_ID, true).unwrap_err();
    assert!(matches!(error, swap::Error::ExternalDirMissing { .. }), "{error}");
    fs::rename(&unmounted, &disk).unwrap();
    assert!(member.forward(true));
    member.clean(OPERATION + 1, &[], None);
    assert!(!member.back());
    assert_eq!(stored_system_id(pgdata).unwrap(), Some(NEW_ID));
}

#[test]
fn cleanup_removes_only_what_is_not_retained() {
    let member = Member::new();
    let (layout, pgdata) = (&member.layout, &member.layout.pgdata);
    member.stage();
    let everything = snapshot(member.root.path());
    member.clean(OPERATION, &[], None);
    member.clean(OPERATION + 1, &[OPERATION], None);
    assert_eq!(snapshot(member.root.path()), everything);

    // An attempt that crashed while unpacking.
    let before = snapshot(pgdata);
    fs::rename(member.paths.staged_dir(), member.paths.unpacking_dir()).unwrap();
    member.clean(OPERATION + 1, &[], Some(OPERATION));
    assert_eq!(member.names(""), "data data.upgrade-7.package disk");
    assert_eq!((member.names("disk"), snapshot(pgdata)), ("space wal".into(), before.clone()));

    // Older releases set aside directories that share their WAL with the next data directory.
    member.stage();
    assert!(member.forward(false));
    let aside = layout.aside_path(AT, "replaced").unwrap();
    fs::create_dir(&aside).unwrap();
    symlink(
        &external_dirs::find_all(&member.paths.old_dir()).unwrap()[0].dir,
        aside.join("pg_wal"),
    )
    .unwrap();
    assert_eq!(layout.free_aside_space(0, &user(), || false).unwrap(), [aside]);
    assert_eq!(snapshot(&member.paths.old_dir()), before);

    let (old, after) = (member.paths.old_dir(), snapshot(pgdata));
    fs::rename(old.join(CONTROL_FILE), old.join(DISABLED_CONTROL_FILE)).unwrap();
    member.clean(OPERATION + 1, &[], None);
    assert_eq!(list_operations(layout).unwrap(), BTreeSet::new());
    assert_eq!((member.names("disk/space"), member.names("disk/wal")), ("".into(), "".into()));
    assert_eq!(snapshot(pgdata), after);
}

#[test]
fn layouts_that_cannot_be_swapped_are_refused() {
    let member = Member::new();
    let pgdata = &member.layout.pgdata;
    fs::create_dir(pgdata.join("inner")).unwrap();
    symlink(pgdata.join("inner"), pgdata.join("pg_tblspc/98")).unwrap();
    symlink(member.root.path().join("disk"), pgdata.join("base/6")).unwrap();
    let found = link::link_obstacles(&member.layout, &user()).unwrap();
    assert_eq!(found.len(), 2, "{found:?}");
    assert!(found[0].contains("base/6 is a symbolic link") && found[1].contains("inner is inside"));
    let error = stage::unpack(&member.layout, OPERATION, &member.package, AT, &user());
    assert!(matches!(error, Err(link::Error::Obstacle(_))), "{error:?}");
}

#[test]
fn invalid_packages_are_refused() {
    let member = Member::new();
    let (file, into) = (member.paths.package_file(), member.root.path().join("into"));
    let mut bytes = fs::read(&file).unwrap();
    bytes[40] ^= 1;
    fs::write(&file, bytes).unwrap();
    let error = stage::unpack(&member.layout, OPERATION, &member.package, AT, &user());
    assert!(matches!(error, Err(link::Error::Package(package::Error::Digest { .. }))), "{error:?}");

    fs::create_dir(&into).unwrap();
    let unpack = |manifest: &Manifest, name: &str, kind| {
        let (mut tar, json) =
            (tar::Builder::new(Vec::new()), serde_json::to_vec(manifest).unwrap());
        let first = ("quorate-upgrade.json", tar::EntryType::Regular, json.as_slice());
        for (name, kind, content) in [first, (name, kind, &[][..])] {
            let mut header = tar::Header::new_gnu();
            header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
            header.set_entry_type(kind);
            header.set_size(content.len() as u64);
            header.set_cksum();
            tar.append(&header, content).unwrap();
        }
        let tar = tar.into_inner().unwrap();
        fs::write(&file, zstd::encode_all(tar.as_slice(), 1).unwrap()).unwrap();
        let result = package::unpack(&file, &into, &ExternalDirs::default(), &user());
        result.map_or_else(|error| error.to_string(), |_| "unpacked".to_owned())
    };
    let (valid, regular) = (manifest(&[]), tar::EntryType::Regular);
    let absolute = member.root.path().join("out");
    assert_eq!(unpack(&valid, "file", regular), "unpacked");
    assert!(unpack(&valid, "../out", regular).contains("outside the data directory"));
    assert!(unpack(&valid, absolute.to_str().unwrap(), regular).contains("outside the data"));
    assert!(unpack(&valid, "link", tar::EntryType::Symlink).contains("not a regular file"));
    assert!(unpack(&manifest(&[("../1", "2")]), "x", regular).contains("outside the data"));
    assert!(unpack(&Manifest { format: 2, ..valid }, "x", regular).contains("has format 2"));
    assert!(!absolute.exists());
}

mod major_upgrade {
    use std::process::Command;

    use super::*;

    /// A loop mount, which is unmounted on drop.
    struct Mount(PathBuf);

    impl Drop for Mount {
        fn drop(&mut self) {
            _ = Command::new("umount").arg(&self.0).status();
        }
    }

    #[test]
    #[ignore = "mounts an XFS image: make test-slow"]
    fn clones_leave_the_old_data_intact() {
        let root = tempfile::tempdir().unwrap();
        let (image, dir) = (root.path().join("image"), root.path().join("mount"));
        fs::File::create(&image).unwrap().set_len(320 << 20).unwrap();
        fs::create_dir(&dir).unwrap();
        let run = |command: &mut Command| command.output().is_ok_and(|out| out.status.success());
        if !run(Command::new("mkfs.xfs").args(["-m", "reflink=1"]).arg(&image))
            || !run(Command::new("mount").args(["-o", "loop"]).arg(&image).arg(&dir))
        {
            quorate_testkit::skip!("an XFS image cannot be created or mounted");
        }
        let mount = Mount(dir);
        let member = Member::create_in(tempfile::tempdir_in(&mount.0).unwrap());
        let pgdata = &member.layout.pgdata;
        let before = snapshot(pgdata);
        assert!(link::can_clone(&member.layout, &user()));
        assert_eq!(member.stage(), LinkMode::Clone);
        assert!(member.forward(false));
        for name in ["base/5/200", "pg_tblspc/99/PG_18_1/5/203"] {
            assert!(read(pgdata, name).starts_with("old "));
            put(pgdata, name, "written by the new version");
        }
        assert!(member.back());
        assert_eq!(snapshot(pgdata), before);

        let found = link::link_obstacles(&member.layout.with_pgdata(&mount.0), &user()).unwrap();
        assert!(found[0].contains("is a mount point"), "{found:?}");
    }
}
