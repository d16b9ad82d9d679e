//! Small file systems that tests can fill up or freeze.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::Duration;

const BLOCK_BYTES: usize = 64 << 10;

/// A size-limited file system that is unmounted on drop.
pub struct SmallDisk(PathBuf);

impl SmallDisk {
    /// Mounts a tmpfs of `mib` MiB. Returns `None` if mounting is not permitted.
    pub fn mount(at: &Path, mib: u32) -> Option<SmallDisk> {
        std::fs::create_dir_all(at).expect("create the mount point");
        let mut command = Command::new("mount");
        let options = format!("size={mib}m,mode=0755");
        command.args(["-t", "tmpfs", "-o", &options, "tmpfs"]).arg(at);
        command.status().is_ok_and(|s| s.success()).then(|| SmallDisk(at.to_path_buf()))
    }

    /// Mounts an XFS file system of `mib` MiB, which can clone files. Its image is a sparse file
    /// beside `at`. Returns `None` if `mkfs.xfs` is missing or mounting is not permitted.
    pub fn mount_xfs(at: &Path, mib: u32) -> Option<SmallDisk> {
        std::fs::create_dir_all(at).expect("create the mount point");
        let image = format!("{}.img", at.display());
        let file = std::fs::File::create(&image).expect("create the disk image");
        file.set_len(u64::from(mib) << 20).expect("set the size of the disk image");
        let is_mounted = run(Command::new("mkfs.xfs").args(["-q", "-m", "reflink=1", &image]))
            && run(Command::new("mount").args(["-o", "loop", &image]).arg(at));
        is_mounted.then(|| SmallDisk(at.to_path_buf()))
    }

    /// Returns the free space in bytes.
    pub fn free(&self) -> u64 {
        free(&self.0)
    }

    /// Grows a ballast file until only `left` bytes are free.
    pub fn fill_to(&self, left: u64) {
        fill_to(&self.0, left);
    }

    /// Removes the ballast file.
    pub fn remove_ballast(&self) {
        empty(&self.0);
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Unmount lazily, because the processes that use it are killed later.
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}

/// A loop-mounted file system that can be frozen: writes block while reads continue.
pub struct HangingDisk {
    at: PathBuf,
    /// Process that thaws and unmounts the file system, even if this process is killed.
    cleanup: Child,
}

/// Cleanup script, which first waits for EOF on stdin.
const CLEANUP_SCRIPT: &str = r#"
cat >/dev/null
fsfreeze -u "$1" 2>/dev/null
umount -l "$1"
"#;

impl HangingDisk {
    /// Creates a file system in `image` and mounts it. Returns `None` if that is not permitted.
    pub fn mount(image: &Path, at: &Path) -> Option<HangingDisk> {
        use std::os::unix::process::CommandExt;
        std::fs::create_dir_all(at).expect("create the mount point");
        let file = std::fs::File::create(image).expect("create the disk image");
        file.set_len(2 << 30).expect("set the size of the disk image");
        let mut mkfs = Command::new("mkfs.ext4");
        mkfs.args(["-q", "-F", "-m", "0"]).arg(image);
        let mut mount = Command::new("mount");
        mount.args(["-o", "loop"]).arg(image).arg(at);
        if !run(&mut mkfs) || !run(&mut mount) {
            return None;
        }
        std::fs::remove_dir(at.join("lost+found")).expect("remove lost+found");
        let mut cleanup = Command::new("/bin/sh");
        cleanup.args(["-c", CLEANUP_SCRIPT, "disk-keeper"]).arg(at);
        cleanup.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        // SAFETY: setsid is async-signal-safe, and touches nothing of this process.
        unsafe {
            cleanup.pre_exec(|| {
                libc::setsid();
                Ok(())
            })
        };
        let cleanup = cleanup.spawn().expect("start /bin/sh");
        Some(HangingDisk { at: at.to_path_buf(), cleanup })
    }

    /// Blocks all writes until thawed.
    pub fn freeze(&self) {
        assert!(
            run(Command::new("fsfreeze").arg("-f").arg(&self.at)),
            "could not freeze the file system"
        );
    }

    pub fn thaw(&self) {
        assert!(
            run(Command::new("fsfreeze").arg("-u").arg(&self.at)),
            "could not thaw the file system"
        );
    }

    /// Delays every write by up to `delay` until the returned guard is dropped.
    pub fn stutter(&self, delay: Duration) -> SlowDiskGuard {
        let (at, (stop_sender, stop_receiver)) = (self.at.clone(), mpsc::channel());
        let thread = std::thread::spawn(move || {
            while stop_receiver.recv_timeout(delay / 10) == Err(RecvTimeoutError::Timeout) {
                run(Command::new("fsfreeze").arg("-f").arg(&at));
                let _ = stop_receiver.recv_timeout(delay);
                run(Command::new("fsfreeze").arg("-u").arg(&at));
            }
        });
        SlowDiskGuard(Some((stop_sender, thread)))
    }

    /// Fills all free space with a ballast file.
    pub fn fill(&self) {
        fill_to(&self.at, 0);
    }

    /// Removes the ballast file.
    pub fn remove_ballast(&self) {
        empty(&self.at);
    }
}

impl Drop for HangingDisk {
    fn drop(&mut self) {
        drop(self.cleanup.stdin.take());
        let _ = self.cleanup.wait();
    }
}

/// Keeps a disk slow until dropped.
pub struct SlowDiskGuard(Option<(mpsc::Sender<()>, JoinHandle<()>)>);

impl Drop for SlowDiskGuard {
    fn drop(&mut self) {
        if let Some((stop_sender, thread)) = self.0.take() {
            drop(stop_sender);
            let _ = thread.join();
        }
    }
}

fn run(command: &mut Command) -> bool {
    command.status().is_ok_and(|status| status.success())
}

fn ballast(at: &Path) -> PathBuf {
    at.join("operators-file")
}

fn free(at: &Path) -> u64 {
    let path =
        std::ffi::CString::new(at.to_str().expect("UTF-8")).expect("the path has no NUL byte");
    // SAFETY: a zeroed statvfs is valid, and the path is a C string.
    let mut found: libc::statvfs = unsafe { std::mem::zeroed() };
    // SAFETY: both pointers live for the call.
    let done = unsafe { libc::statvfs(path.as_ptr(), &raw mut found) };
    assert_eq!(done, 0, "statvfs");
    found.f_bavail * found.f_frsize
}

fn fill_to(at: &Path, left: u64) {
    let mut options = std::fs::File::options();
    let mut file =
        options.create(true).append(true).open(ballast(at)).expect("open the ballast file");
    let block = vec![0; BLOCK_BYTES];
    while free(at) > left + BLOCK_BYTES as u64 {
        if file.write_all(&block).is_err() {
            break;
        }
    }
    if left == 0 {
        while file.write_all(&block).is_ok() {}
        // Fill the rest of the last block too.
        while file.write_all(&block[..512]).is_ok() {}
    }
}

fn empty(at: &Path) {
    std::fs::remove_file(ballast(at)).expect("remove the ballast file");
}
