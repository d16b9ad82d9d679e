//! Detects that this virtual machine has resumed with the memory of a snapshot.
//!
//! A hypervisor changes the VM generation ID when it reverts or clones a machine. Most keep it in a
//! live migration. Linux 5.18 and later reseed their random number generator after a change, and the
//! kernel log's record of that is the only sign that a process gets.

use std::io::{self, BufRead as _, BufReader, ErrorKind};
use std::os::fd::AsFd as _;
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use tracing::warn;

use crate::{container, fs, priority};

pub const KERNEL_LOG: &str = "/dev/kmsg";
const RESUME_MESSAGE: &str = "random: crng reseeded due to virtual machine fork";
/// A read fails unless the longest record fits into its buffer.
const RECORD_BYTES_MAX: usize = 8192;
/// Priorities from this one on belong to records that a process has written.
const FIRST_USER_PRIORITY: u32 = 8;
/// Interval between reads of a file that is mounted over the device, and so is always readable.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A reader of the kernel log, which starts at its oldest record.
pub struct KernelLog(BufReader<fs::File>);

impl KernelLog {
    /// Returns `None` in a container, and if this process may not read the kernel log.
    pub fn open() -> Option<Self> {
        if container::is_inside() {
            return None;
        }
        let file =
            fs::OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK).open(KERNEL_LOG);
        Some(Self(BufReader::with_capacity(RECORD_BYTES_MAX, file.ok()?)))
    }

    /// Reads the remaining records, and returns the sequence number of the last resume among them.
    pub fn last_resume(&mut self) -> io::Result<Option<u64>> {
        let mut last = None;
        loop {
            let mut record = Vec::new();
            match self.0.read_until(b'\n', &mut record) {
                Ok(0) => return Ok(last),
                Ok(_) => last = parse_resume(&String::from_utf8_lossy(&record)).or(last),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(last),
                // Unread records were overwritten. The next read returns the oldest one.
                Err(error) if error.kind() == ErrorKind::BrokenPipe => {}
                Err(error) => return Err(error),
            }
        }
    }

    // This thread is never simulated.
    #[allow(clippy::disallowed_methods)]
    fn wait_for_resume(&mut self) -> io::Result<()> {
        while self.last_resume()?.is_none() {
            let mut readable = [PollFd::new(self.0.get_ref().as_fd(), PollFlags::POLLIN)];
            match poll(&mut readable, PollTimeout::NONE) {
                Ok(_) | Err(nix::Error::EINTR) => {}
                Err(error) => return Err(error.into()),
            }
            if self.0.fill_buf().is_ok_and(<[u8]>::is_empty) {
                std::thread::sleep(POLL_INTERVAL);
            }
        }
        Ok(())
    }
}

/// Parses `PRIORITY,SEQUENCE,TIME,FLAGS;MESSAGE`, and returns the sequence number of a resume.
fn parse_resume(record: &str) -> Option<u64> {
    let (header, _) =
        record.split_once(';').filter(|(_, text)| text.trim_end() == RESUME_MESSAGE)?;
    let mut fields = header.split(',');
    let priority: u32 = fields.next()?.parse().ok()?;
    fields.next().filter(|_| priority < FIRST_USER_PRIORITY)?.parse().ok()
}

/// Makes this process exit as soon as the machine resumes from a snapshot.
///
/// It neither shuts down nor logs first: a copy must not report a stop in the name of an original
/// that keeps running, and a write can block. The next start gives the reason.
pub fn exit_on_resume() -> io::Result<()> {
    let Some(mut log) = KernelLog::open() else { return Ok(()) };
    log.last_resume()?;
    let watch = move || {
        // The threads that must be stopped have this priority.
        priority::raise_daemon_thread();
        match log.wait_for_resume() {
            // SAFETY: a plain system call.
            Ok(()) => unsafe { libc::_exit(1) },
            Err(error) => warn!(%error, "could not read {KERNEL_LOG} to detect snapshots"),
        }
    };
    std::thread::Builder::new().name("vm-resume".to_owned()).spawn(watch).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_kernels_own_record_is_a_resume() {
        for (header, text, expected) in [
            ("5,341,1270013,-", RESUME_MESSAGE, Some(341)),
            ("5,7,1270013,-,caller=T12", RESUME_MESSAGE, Some(7)),
            ("13,341,1270013,-", RESUME_MESSAGE, None),
            ("5,341,65043,-", "random: crng init done", None),
            ("4,341,65043,-", &format!("x;{RESUME_MESSAGE}"), None),
        ] {
            assert_eq!(parse_resume(&format!("{header};{text}\n")), expected, "{header};{text}");
        }
    }
}
