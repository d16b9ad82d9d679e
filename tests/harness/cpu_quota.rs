//! Starves processes of CPU time, with cgroup v1 or v2.

use std::fs;
use std::path::{Path, PathBuf};

/// A CPU quota for a process tree. Dropping it lifts the quota.
pub struct CpuQuota(PathBuf);

impl CpuQuota {
    /// Limits these processes and their children to a tenth of one CPU. Returns `None` if that is
    /// not permitted.
    pub fn apply(pids: &[i32]) -> Option<CpuQuota> {
        Self::percent(10, pids)
    }

    /// Like [`Self::apply`], with another share of one CPU.
    pub fn percent(percent: u32, pids: &[i32]) -> Option<CpuQuota> {
        let mounts = fs::read_to_string("/proc/self/mounts").ok()?;
        let quota =
            mounts.lines().find_map(|line| match line.split(' ').collect::<Vec<_>>()[..] {
                [_, root, "cgroup2", ..] => Self::create(root, "cpu.max", percent),
                [_, root, "cgroup", options, ..] if options.split(',').any(|o| o == "cpu") => {
                    Self::create(root, "cpu.cfs_quota_us", percent)
                }
                _ => None,
            })?;
        // Some of the processes may have exited meanwhile.
        let moved = pids.iter().filter(|pid| move_to(&quota.0, &pid.to_string())).count();
        (moved > 0).then_some(quota)
    }

    fn create(root: &str, quota_file: &str, percent: u32) -> Option<CpuQuota> {
        let root = Path::new(root);
        // With cgroup v2, systemd enables the controller only once a unit needs it.
        let _ = fs::write(root.join("cgroup.subtree_control"), "+cpu");
        let dir = root.join(format!("quorate-test-quota-{}", std::process::id()));
        fs::create_dir(&dir).ok()?;
        let quota = CpuQuota(dir);
        // Microseconds in each period of 100 ms.
        fs::write(quota.0.join(quota_file), (percent * 1000).to_string()).ok()?;
        Some(quota)
    }
}

fn move_to(cgroup: &Path, pid: &str) -> bool {
    fs::write(cgroup.join("cgroup.procs"), pid).is_ok()
}

impl Drop for CpuQuota {
    fn drop(&mut self) {
        let root = self.0.parent().expect("a parent cgroup");
        // The processes may fork while they are being moved.
        for _ in 0..100 {
            for pid in fs::read_to_string(self.0.join("cgroup.procs")).unwrap_or_default().lines() {
                move_to(root, pid);
            }
            if fs::remove_dir(&self.0).is_ok() {
                return;
            }
        }
    }
}
