//! Mount namespaces in which the files of other clusters do not exist, as on another machine.

use std::ffi::CString;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;
use std::ptr::null;

use quorate_testkit::Capability;

/// Makes `command` run in a mount namespace in which the directory of every test cluster is empty
/// and read-only, except the one that contains `own`.
pub fn isolate(command: &mut Command, own: Option<&Path>) {
    Capability::Mounts.require();
    let entries =
        std::fs::read_dir(quorate_testkit::scratch::root()).expect("list the scratch directory");
    let entries = entries.flatten().map(|entry| entry.path());
    let is_cluster = |dir: &Path| {
        dir.file_name().is_some_and(|name| name.as_bytes().starts_with(b"quo-"))
            && dir.join("n1.toml").exists()
    };
    let hidden: Vec<CString> = entries
        .filter(|dir| is_cluster(dir) && own.is_none_or(|own| !own.starts_with(dir)))
        .map(|dir| c_path(&dir))
        .collect();
    // SAFETY: only system calls run between fork and exec, on strings that were allocated before.
    unsafe {
        command.pre_exec(move || {
            enter_mount_namespace()?;
            for dir in &hidden {
                let tmpfs = c"tmpfs".as_ptr();
                match check(libc::mount(tmpfs, dir.as_ptr(), tmpfs, libc::MS_RDONLY, null())) {
                    // The cluster of another test, which has finished since.
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                    mounted => mounted?,
                }
            }
            Ok(())
        });
    }
}

/// Makes `command` run in a mount namespace in which `source` is mounted on `target`.
pub fn bind_privately(command: &mut Command, source: &Path, target: &Path) {
    Capability::Mounts.require();
    let (source, target) = (c_path(source), c_path(target));
    // SAFETY: only system calls run between fork and exec, on strings that were allocated before.
    unsafe {
        command.pre_exec(move || {
            enter_mount_namespace()?;
            check(libc::mount(source.as_ptr(), target.as_ptr(), null(), libc::MS_BIND, null()))
        });
    }
}

fn enter_mount_namespace() -> io::Result<()> {
    let flags = libc::MS_REC | libc::MS_SLAVE;
    // SAFETY: the only pointer that is not null is a static string.
    unsafe {
        check(libc::unshare(libc::CLONE_NEWNS))?;
        check(libc::mount(null(), c"/".as_ptr(), null(), flags, null()))
    }
}

fn c_path(path: &Path) -> CString {
    CString::new(path.as_os_str().as_bytes()).expect("the path has no NUL byte")
}

fn check(code: libc::c_int) -> io::Result<()> {
    if code == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}
