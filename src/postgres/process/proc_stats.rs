//! Process and disk activity counters from `/proc/PID/stat`, `/proc/PID/status` and
//! `/sys/dev/block` (proc(5), and "iostats" of the kernel's block layer).
//!
//! Reading these files never blocks on the process or device, so a hung process can be inspected
//! safely. `/proc/PID/cmdline` can block and is never read here.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use quorate_host::fs;
use quorate_types::BootTime;

/// A sample of one process's counters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProcessSample {
    /// State letter, as in `ps`.
    pub state: char,
    /// Start time in clock ticks since boot.
    pub started: u64,
    /// CPU time in clock ticks plus the number of context switches. Grows whenever the process
    /// runs.
    pub activity: u64,
    /// CPU time in clock ticks.
    pub cpu: u64,
    /// PID in the innermost PID namespace.
    pub inner_pid: i32,
}

/// Samples a process. Returns `None` if it does not exist or is not a PostgreSQL process.
///
/// # Errors
/// Its files in `/proc` cannot be read or parsed.
pub fn sample_process(pid: i32) -> io::Result<Option<ProcessSample>> {
    let (Some(stat), Some(status)) = (read(pid, "stat")?, read(pid, "status")?) else {
        return Ok(None);
    };
    let parse_error = || io::Error::other(format!("could not parse /proc/{pid}"));
    let (process, is_postgres) = parse(&stat, &status).ok_or_else(parse_error)?;
    Ok(is_postgres.then_some(process))
}

pub(super) fn read(pid: i32, file: &str) -> io::Result<Option<String>> {
    match fs::read_to_string(format!("/proc/{pid}/{file}")) {
        Ok(text) => Ok(Some(text)),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(e) if e.raw_os_error() == Some(libc::ESRCH) => Ok(None),
        Err(e) => Err(e),
    }
}

/// Parses a process's `stat` and `status` files. The flag says whether it is a PostgreSQL process.
pub fn parse(stat: &str, status: &str) -> Option<(ProcessSample, bool)> {
    // The command name may contain any character, including `)`.
    let (front, rest) = stat.rsplit_once(") ")?;
    let name = front.split_once('(')?.1;
    let fields: Vec<&str> = rest.split_ascii_whitespace().collect();
    // `fields` starts at the state, which is field 3 in proc(5).
    let number = |field: usize| fields.get(field - 3)?.parse::<u64>().ok();
    let line = |name: &str| {
        let value = status.lines().find_map(|l| l.strip_prefix(name)?.strip_prefix(':'))?;
        value.split_ascii_whitespace().last()?.parse::<u64>().ok()
    };
    let switches =
        line("voluntary_ctxt_switches")?.wrapping_add(line("nonvoluntary_ctxt_switches")?);
    let cpu = number(14)?.wrapping_add(number(15)?);
    let process = ProcessSample {
        state: fields.first()?.chars().next()?,
        started: number(22)?,
        activity: cpu.wrapping_add(switches),
        cpu,
        inner_pid: i32::try_from(line("NSpid")?).ok()?,
    };
    Some((process, matches!(name, "postgres" | "postmaster")))
}

/// Returns the child PIDs of a single-threaded process.
///
/// # Errors
/// The kernel does not provide the list, or the process has exited.
pub fn children(pid: i32) -> io::Result<Vec<i32>> {
    let text = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children"))?;
    Ok(text.split_ascii_whitespace().filter_map(|pid| pid.parse().ok()).collect())
}

/// Sums the [`ProcessSample::activity`] of any program and its descendants. The sum changes whenever
/// one of them runs. A process that cannot be inspected adds nothing.
pub fn tree_activity(pid: i32) -> u64 {
    let file = |name| read(pid, name).ok().flatten();
    let own = file("stat").zip(file("status")).and_then(|(stat, status)| parse(&stat, &status));
    let descendants = children(pid).unwrap_or_default().into_iter().map(tree_activity);
    descendants.fold(own.map_or(0, |(process, _)| process.activity), u64::wrapping_add)
}

/// The PostgreSQL processes on this machine, each with the link to its working directory, which is
/// its data directory.
pub fn postgres_processes() -> impl Iterator<Item = (u32, PathBuf)> {
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    processes.filter_map(|entry| {
        let process = entry.file_name().to_str()?.parse().ok()?;
        let program = fs::read_to_string(entry.path().join("comm")).ok()?;
        (program.starts_with("postgres") || program.trim() == "postmaster")
            .then(|| (process, entry.path().join("cwd")))
    })
}

/// Returns the data directories of the servers that run on this host.
pub fn running_data_dirs() -> std::collections::BTreeSet<PathBuf> {
    postgres_processes().filter_map(|(_, cwd)| read_as_owner(&cwd, Path::read_link)).collect()
}

/// Reads a link of a process in `/proc`. Without `CAP_SYS_PTRACE`, as in a container, even root may
/// do that only under the IDs of the process.
pub fn read_as_owner<T: Send>(link: &Path, read: fn(&Path) -> io::Result<T>) -> Option<T> {
    read(link).ok().or_else(|| {
        let owner = fs::symlink_metadata(link).ok()?;
        let switched = || {
            // SAFETY: both calls take only integers, and affect only this short-lived thread.
            unsafe {
                libc::setfsgid(owner.gid());
                libc::setfsuid(owner.uid());
            }
            read(link).ok()
        };
        std::thread::scope(|scope| scope.spawn(switched).join().ok()?)
    })
}

/// Converts an instant to clock ticks since boot, rounded down like [`ProcessSample::started`].
pub fn ticks(at: BootTime) -> u64 {
    static PER_SECOND: OnceLock<u64> = OnceLock::new();
    let per_second = *PER_SECOND.get_or_init(|| {
        // SAFETY: `sysconf` takes and returns only integers.
        let n = unsafe { libc::sysconf(libc::_SC_CLK_TCK) };
        u64::try_from(n).ok().filter(|n| *n > 0).unwrap_or(100)
    });
    let ticks = u128::from(at.as_nanos()) * u128::from(per_second) / 1_000_000_000;
    u64::try_from(ticks).unwrap_or(u64::MAX)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BlockDevice {
    major: u32,
    minor: u32,
}

impl BlockDevice {
    /// Returns the device that holds `path`, or `None` if that is not a single block device. May
    /// block on the file system.
    ///
    /// # Errors
    /// `stat` fails for `path`.
    pub fn for_path(path: &Path) -> io::Result<Option<BlockDevice>> {
        let dev = fs::metadata(path)?.dev();
        let device = BlockDevice { major: libc::major(dev), minor: libc::minor(dev) };
        Ok((device.major != 0).then_some(device))
    }

    /// Returns the number of writes that this block device has completed since boot. Never blocks.
    pub fn completed_writes(self) -> Option<u64> {
        let BlockDevice { major, minor } = self;
        let text = fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/stat")).ok()?;
        text.split_ascii_whitespace().nth(4)?.parse().ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_stat_and_status() {
        let stat = "12 (postgres) D 7 1 1 0 -1 4194560 1 2 3 4 50 6 7 8 20 0 1 0 4321 99 1";
        let status = "Name:\tpostgres\nNSpid:\t812\t3\nvoluntary_ctxt_switches:\t20\n\
                      nonvoluntary_ctxt_switches:\t4\n";
        let process =
            ProcessSample { state: 'D', started: 4321, activity: 80, cpu: 56, inner_pid: 3 };
        assert_eq!(parse(stat, status), Some((process, true)));
        assert_eq!(parse(&stat.replace("(postgres)", "(a) (b)"), status), Some((process, false)));
        assert_eq!(parse("12 (postgres) D 7", status), None);
        assert_eq!(parse(stat, "NSpid:\t812\n"), None);
    }

    #[test]
    fn reads_real_proc_files() {
        let me = i32::try_from(std::process::id()).unwrap();
        assert_eq!(
            sample_process(me).unwrap(),
            None,
            "the test process is not a PostgreSQL process"
        );
        assert!(children(me).is_ok());
        assert_eq!(sample_process(i32::MAX).unwrap(), None);
        assert!(BlockDevice::for_path(Path::new("/nonexistent")).is_err());
        assert_eq!(BlockDevice::for_path(Path::new("/proc")).unwrap(), None);
        assert_eq!(ticks(BootTime::from_nanos(2_500_000_000)), 250);
    }
}
