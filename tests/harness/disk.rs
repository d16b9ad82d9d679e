//! File systems of a bounded size, that can be full or stand still.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::Duration;

const BLOCK: usize = 64 << 10;

/// One in memory. Dropping it takes it away.
pub struct SmallDisk(PathBuf);

impl SmallDisk {
    /// Mounts one with so many MiB; `None` where the machine does not permit that.
    pub fn mount(at: &Path, mib: u32) -> Option<SmallDisk> {
        std::fs::create_dir_all(at).expect("a directory");
        let mut command = Command::new("mount");
        let options = format!("size={mib}m,mode=0755");
        command.args(["-t", "tmpfs", "-o", &options, "tmpfs"]).arg(at);
        command.status().is_ok_and(|s| s.success()).then(|| SmallDisk(at.to_path_buf()))
    }

    /// Bytes that are free.
    pub fn free(&self) -> u64 {
        free(&self.0)
    }

    /// An operator's file grows until so many bytes are left, or until nothing is.
    pub fn fill_to(&self, left: u64) {
        fill_to(&self.0, left);
    }

    /// The operator removes it.
    pub fn empty(&self) {
        empty(&self.0);
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // At once, whoever still uses it: the processes are ended after it.
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}

/// One in a file, which can be made to stand still: every write to it waits, reads go on.
pub struct HangingDisk {
    at: PathBuf,
    /// Lets it go on and takes it away, also where this process is killed.
    keeper: Child,
}

/// Waits for the end of its standard input.
const KEEPER: &str = r#"
cat >/dev/null
fsfreeze -u "$1" 2>/dev/null
umount -l "$1"
"#;

impl HangingDisk {
    /// A file system in `image`, mounted; `None` where the machine does not permit that.
    pub fn mount(image: &Path, at: &Path) -> Option<HangingDisk> {
        use std::os::unix::process::CommandExt;
        std::fs::create_dir_all(at).expect("a directory");
        let file = std::fs::File::create(image).expect("an image");
        file.set_len(2 << 30).expect("a sparse file");
        let mut mkfs = Command::new("mkfs.ext4");
        mkfs.args(["-q", "-F", "-m", "0"]).arg(image);
        let mut mount = Command::new("mount");
        mount.args(["-o", "loop"]).arg(image).arg(at);
        if !run(&mut mkfs) || !run(&mut mount) {
            return None;
        }
        std::fs::remove_dir(at.join("lost+found")).expect("an empty directory");
        let mut keeper = Command::new("/bin/sh");
        keeper.args(["-c", KEEPER, "disk-keeper"]).arg(at);
        keeper.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        // SAFETY: setsid is async-signal-safe, and touches nothing of this process.
        unsafe {
            keeper.pre_exec(|| {
                libc::setsid();
                Ok(())
            })
        };
        let keeper = keeper.spawn().expect("/bin/sh can be started");
        Some(HangingDisk { at: at.to_path_buf(), keeper })
    }

    /// From now on it stands still.
    pub fn freeze(&self) {
        assert!(run(Command::new("fsfreeze").arg("-f").arg(&self.at)), "it stands still");
    }

    /// It goes on.
    pub fn thaw(&self) {
        assert!(run(Command::new("fsfreeze").arg("-u").arg(&self.at)), "it goes on");
    }

    /// Has every write wait for up to `delay`, until the answer is dropped.
    pub fn stutter(&self, delay: Duration) -> Stutter {
        let (at, (goes_on, ends)) = (self.at.clone(), mpsc::channel());
        let thread = std::thread::spawn(move || {
            while ends.recv_timeout(delay / 10) == Err(RecvTimeoutError::Timeout) {
                run(Command::new("fsfreeze").arg("-f").arg(&at));
                let _ = ends.recv_timeout(delay);
                run(Command::new("fsfreeze").arg("-u").arg(&at));
            }
        });
        Stutter(Some((goes_on, thread)))
    }

    /// An operator's file takes all that is free.
    pub fn fill(&self) {
        fill_to(&self.at, 0);
    }

    /// The operator removes it.
    pub fn empty(&self) {
        empty(&self.at);
    }
}

impl Drop for HangingDisk {
    fn drop(&mut self) {
        drop(self.keeper.stdin.take());
        let _ = self.keeper.wait();
    }
}

/// Keeps a disk slow.
pub struct Stutter(Option<(mpsc::Sender<()>, JoinHandle<()>)>);

impl Drop for Stutter {
    fn drop(&mut self) {
        if let Some((goes_on, thread)) = self.0.take() {
            drop(goes_on);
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
    let path = std::ffi::CString::new(at.to_str().expect("UTF-8")).expect("no NUL");
    // SAFETY: a zeroed statvfs is valid, and the path is a C string.
    let mut found: libc::statvfs = unsafe { std::mem::zeroed() };
    // SAFETY: both pointers live for the call.
    let done = unsafe { libc::statvfs(path.as_ptr(), &raw mut found) };
    assert_eq!(done, 0, "statvfs");
    found.f_bavail * found.f_frsize
}

fn fill_to(at: &Path, left: u64) {
    let mut options = std::fs::File::options();
    let mut file = options.create(true).append(true).open(ballast(at)).expect("a file");
    let block = vec![0; BLOCK];
    while free(at) > left + BLOCK as u64 {
        if file.write_all(&block).is_err() {
            break;
        }
    }
    if left == 0 {
        while file.write_all(&block).is_ok() {}
        // The last bytes of the last block too.
        while file.write_all(&block[..512]).is_ok() {}
    }
}

fn empty(at: &Path) {
    std::fs::remove_file(ballast(at)).expect("it is removed");
}
