//! Tests of `quorate_host::fs` as root, in directories of PostgreSQL's OS user.

use std::ffi::CString;
use std::fs::{File, Permissions};
use std::io::{self, ErrorKind, Read as _};
use std::os::fd::{AsRawFd as _, FromRawFd as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, lchown, symlink};
use std::path::{Path, PathBuf};

use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};
use nix::sys::socket::SockType;
use quorate_host::fs;
use quorate_postgres::data_dir::layout::Layout;
use quorate_postgres::data_dir::volume;
use quorate_postgres::process::os_user::OsUser;
use quorate_testkit::Capability;
use tempfile::TempDir;

/// Records every access to a file, or to a directory and its entries.
pub struct AccessLog(File);

impl AccessLog {
    pub fn new(path: &Path) -> Self {
        let path = CString::new(path.to_str().unwrap()).unwrap();
        // SAFETY: the path is NUL-terminated, and the new descriptor has no other owner.
        unsafe {
            let events = libc::inotify_init1(libc::IN_NONBLOCK | libc::IN_CLOEXEC);
            assert!(libc::inotify_add_watch(events, path.as_ptr(), libc::IN_ALL_EVENTS) >= 0);
            Self(File::from_raw_fd(events))
        }
    }

    /// Returns the inotify masks of the accesses since the last call.
    pub fn take(&mut self) -> Vec<u32> {
        let (mut bytes, mut masks) = (vec![0; 1 << 20], Vec::new());
        let length = self.0.read(&mut bytes).unwrap_or(0);
        let word = |at: usize| u32::from_ne_bytes(bytes[at..at + 4].try_into().unwrap());
        let mut at = 0;
        while at < length {
            masks.push(word(at + 4));
            at += size_of::<libc::inotify_event>() + word(at + 12) as usize;
        }
        masks
    }
}

/// Creates a symbolic link that belongs to PostgreSQL's OS user.
pub fn link_as_postgres(target: &Path, link: &Path) {
    symlink(target, link).unwrap();
    give_to_postgres(link);
}

pub fn give_to_postgres(path: &Path) {
    let user = OsUser::resolve(None).unwrap();
    lchown(path, Some(user.uid()), Some(user.gid())).unwrap();
}

/// Has `home` of PostgreSQL's OS user, a sticky `shared`, and root's `private/dir/file`.
struct Tree(TempDir);

impl Tree {
    fn new() -> Self {
        Capability::Root.require();
        let tree = Self(quorate_testkit::scratch::dir());
        for dir in ["home", "shared", "private/dir/empty"] {
            std::fs::create_dir_all(tree.at(dir)).unwrap();
        }
        std::fs::write(tree.at("private/dir/file"), "secret").unwrap();
        for (name, mode) in
            [("", 0o755), ("shared", 0o1777), ("private", 0o700), ("private/dir/file", 0o640)]
        {
            std::fs::set_permissions(tree.at(name), Permissions::from_mode(mode)).unwrap();
        }
        give_to_postgres(&tree.at("home"));
        tree
    }

    fn at(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }
}

type Operation = fn(&Path) -> io::Result<()>;

const OPERATIONS: &[(&str, Operation)] = &[
    ("read", |path| fs::read(path).map(drop)),
    ("read_own", |path| fs::read_own(path).map(drop)),
    ("write", |path| fs::write(path, "changed")),
    ("create_new", |path| fs::create_new(path).map(drop)),
    ("copy from", |path| fs::copy(path, path.with_extension("copy")).map(drop)),
    ("copy to", |path| fs::copy("/proc/version", path).map(drop)),
    ("read_dir", |path| fs::read_dir(path).map(drop)),
    ("chmod", |path| fs::set_permissions(path, Permissions::from_mode(0o777))),
    ("chown", |path| fs::chown(path, 1, 1)),
    ("set_dir_access", |path| fs::set_dir_access(path, 0o777, Some((1, 1)))),
    ("create_dir_all", |path| fs::create_dir_all(path.join("a/b"))),
    ("symlink", |path| fs::symlink("target", path)),
    ("hard_link", |path| fs::hard_link(path, path.with_extension("linked"))),
    ("rename", |path| fs::rename(path, path.with_extension("renamed"))),
    ("remove_file", |path| fs::remove_file(path)),
    ("remove_dir", |path| fs::remove_dir(path)),
    ("remove_dir_all", |path| fs::remove_dir_all(path)),
];

#[test]
fn no_operation_follows_a_link_as_root() {
    let tree = Tree::new();
    let held = File::open(tree.at("private/dir")).unwrap();
    let descriptor = PathBuf::from(format!("/proc/self/fd/{}", held.as_raw_fd()));
    let mut log = AccessLog::new(&tree.at("private/dir"));
    for link in [tree.at("home/link"), tree.at("shared/link")] {
        for dir in [&tree.at("private/dir"), Path::new("../private/dir"), &descriptor] {
            for name in ["file", "empty", "missing"] {
                for (target, path) in
                    [(dir.join(name), link.clone()), (dir.into(), link.join(name))]
                {
                    for (operation, run) in OPERATIONS {
                        link_as_postgres(&target, &link);
                        _ = run(&path);
                        assert!(log.take().is_empty(), "{operation} {path:?} -> {target:?}");
                        _ = std::fs::remove_file(&link);
                    }
                }
            }
        }
    }
    fs::read(tree.at("private/dir/file")).expect("the thread is root again");
    assert!(!log.take().is_empty());
}

#[test]
fn a_file_of_root_that_was_moved_or_hard_linked_stays_private() {
    let tree = Tree::new();
    let (file, planted) = (tree.at("private/dir/file"), tree.at("home/file"));
    let is_denied =
        |read: io::Result<_>| read.is_err_and(|e| e.kind() == ErrorKind::PermissionDenied);
    symlink(&file, tree.at("home/roots-link")).unwrap();
    assert!(is_denied(fs::read(tree.at("home/roots-link"))));
    std::fs::hard_link(&file, &planted).unwrap();
    assert!(is_denied(fs::read(&planted)) && is_denied(fs::read_own(&planted)));
    std::fs::remove_file(&file).unwrap();
    assert!(is_denied(fs::read(&planted)));
    assert_eq!(fs::read_own(&planted).unwrap(), b"secret");
}

#[test]
fn a_directory_that_is_swapped_for_a_link_is_never_followed() {
    let tree = Tree::new();
    let (dir, link) = (tree.at("home/dir"), tree.at("home/link"));
    std::fs::create_dir(&dir).unwrap();
    link_as_postgres(&tree.at("private/dir"), &link);
    std::thread::scope(|scope| {
        let reader = scope.spawn(|| (0..3000).all(|_| fs::read(dir.join("file")).is_err()));
        while !reader.is_finished() {
            renameat2(AT_FDCWD, &dir, AT_FDCWD, &link, RenameFlags::RENAME_EXCHANGE).unwrap();
        }
        assert!(reader.join().unwrap());
    });
}

#[test]
fn ordinary_layouts_work() {
    let tree = Tree::new();
    // The daemon's own directory, inside the user's home or behind root's link there.
    symlink(tree.at("private"), tree.at("home/moved")).unwrap();
    for dir in [tree.at("home/quorate/state"), tree.at("home/moved/state")] {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&dir).unwrap();
        fs::write(dir.join("file"), "state").unwrap();
        assert_eq!(fs::read(dir.join("../state/./file")).unwrap(), b"state");
        assert_eq!(fs::metadata(&dir).unwrap().uid(), 0);
        assert_eq!(fs::canonicalize(&dir).unwrap(), dir.canonicalize().unwrap());
        assert_eq!(fs::read_dir(&dir).unwrap().next().unwrap().unwrap().path(), dir.join("file"));
    }
    // WAL on another disk.
    link_as_postgres(&tree.at("shared"), &tree.at("home/pg_wal"));
    fs::write(tree.at("home/pg_wal/partial"), "WAL").unwrap();
    fs::rename(tree.at("home/pg_wal/partial"), tree.at("home/pg_wal/segment")).unwrap();
    assert_ne!(fs::metadata(tree.at("shared/segment")).unwrap().uid(), 0);
    // A shell's process substitution.
    let (reader, _writer) = io::pipe().unwrap();
    fs::open(format!("/dev/fd/{}", reader.as_raw_fd())).unwrap();
    for dir in ["/", ".", "..", "/proc"] {
        assert_eq!(fs::canonicalize(dir).unwrap(), Path::new(dir).canonicalize().unwrap());
    }
}

#[test]
fn a_linked_data_directory_must_belong_to_the_links_owner() {
    let tree = Tree::new();
    let (link, target) = (tree.at("home/main"), tree.at("disk"));
    link_as_postgres(&target, &link);
    volume::resolve_data_dir(&link).unwrap_err();
    std::fs::create_dir(&target).unwrap();
    volume::resolve_data_dir(&link).unwrap_err();
    give_to_postgres(&target);
    volume::resolve_data_dir(&link).unwrap();
    std::fs::rename(&target, tree.at("disk.new")).unwrap();
    volume::resolve_data_dir(&link).expect("an interrupted replacement continues");
}

#[test]
fn a_directory_of_root_that_was_renamed_into_the_data_stays_private() {
    let tree = Tree::new();
    let layout = Layout::new(tree.at("home/main"), "/run".into(), "/run".into(), "/log".into());
    let layout = layout.unwrap().for_existing_data().unwrap();
    let user = OsUser::resolve(None).unwrap();
    let (new, private) = (layout.make_new_dir(&user).unwrap(), tree.at("private"));
    symlink(&private, &layout.pgdata).unwrap();
    volume::resolve_data_dir(&layout.pgdata).unwrap_err();
    let mut log = AccessLog::new(&private.join("dir"));
    let mut assert_private = |dir: &Path| {
        fs::set_dir_access(dir, 0o700, Some((user.uid(), user.gid()))).unwrap_err();
        // These three are for files that the caller knows to be its own.
        let is_for_data = |name: &str| !["read_own", "chmod", "chown"].contains(&name);
        for (operation, run) in OPERATIONS.iter().filter(|(name, _)| is_for_data(name)) {
            for name in ["dir/file", "dir/empty", "dir/missing"] {
                assert!(run(&dir.join(name)).is_err(), "{operation} {name} in {dir:?}");
            }
        }
        assert!(log.take().is_empty(), "{dir:?}");
    };
    symlink(&private, new.join("pg_wal")).unwrap();
    assert_private(&new.join("pg_wal"));
    std::fs::rename(&private, layout.restored_dir()).unwrap();
    assert_private(&layout.restored_dir());
    std::fs::rename(layout.restored_dir(), new.join("global")).unwrap();
    assert_private(&new.join("global"));

    fs::DirBuilder::new().mode(0o700).create(new.join("lost+found")).unwrap();
    std::fs::write(new.join("server.key"), "of root").unwrap();
    let kept = tree.at(&format!("home/quorate-kept-{}", new.metadata().unwrap().ino()));
    fs::remove_dir_all(&new).unwrap();
    assert!(!new.exists() && kept.join("global/dir/file").exists());
    assert_eq!(kept.read_dir().unwrap().count(), 1);
}

#[test]
fn fifos_and_links_to_foreign_sockets_are_refused() {
    let tree = Tree::new();
    let (fifo, socket, link) = (tree.at("home/fifo"), tree.at("socket"), tree.at("home/socket"));
    nix::unistd::mkfifo(&fifo, nix::sys::stat::Mode::S_IRWXU).unwrap();
    give_to_postgres(&fifo);
    let _both_ends = File::options().read(true).write(true).open(&fifo).unwrap();
    assert_eq!(fs::open(&fifo).unwrap_err().kind(), ErrorKind::InvalidInput);

    let _server = std::os::unix::net::UnixListener::bind(&socket).unwrap();
    std::fs::set_permissions(&socket, Permissions::from_mode(0o777)).unwrap();
    link_as_postgres(&socket, &link);
    fs::connect(&socket, SockType::Stream).unwrap();
    fs::connect(&link, SockType::Stream).unwrap_err();
    give_to_postgres(&socket);
    fs::connect(&link, SockType::Stream).unwrap();
}

#[test]
fn directories_of_libraries_cannot_be_redirected() {
    let tree = Tree::new();
    let (raft, moved) = (tree.at("home/raft"), tree.at("home/moved"));
    std::fs::create_dir(&raft).unwrap();
    give_to_postgres(&raft);
    let dir = fs::PrivateDir::new(&raft).unwrap();
    std::fs::rename(&raft, &moved).unwrap();
    link_as_postgres(&tree.at(""), &raft);
    std::fs::write(dir.path().join("LOG"), "").unwrap();
    assert!(moved.join("LOG").exists() && moved.metadata().unwrap().uid() == 0);
    fs::PrivateDir::new(&raft).unwrap_err();
    link_as_postgres(&tree.at("private/dir/file"), &moved.join("CURRENT"));
    fs::PrivateDir::new(&moved).unwrap_err();

    fs::canonicalize_for_writing(&raft).unwrap_err();
    let shared = fs::canonicalize_for_writing(raft.join("shared")).unwrap();
    assert_eq!(shared, tree.at("shared").canonicalize().unwrap());
}
