//! Measures the memory, CPU time and wake-ups of a set of processes.

use std::collections::BTreeMap;
use std::fs;
use std::time::{Duration, Instant};

use quorate_bench::{machine, pause_for};
use quorate_harness::Proc;

/// Interval at which the context switches are read. The count of a thread disappears with it.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// Resource use of one process, or the sum for several.
#[derive(Debug, Clone, Copy, Default)]
pub struct Usage {
    pub rss_kb: u64,
    pub pss_kb: u64,
    /// CPU time, in percent of one core.
    pub cpu_percent: f64,
    /// Voluntary context switches of all threads, per second.
    pub wakeups: f64,
}

impl Usage {
    pub fn plus(self, other: Usage) -> Usage {
        Usage {
            rss_kb: self.rss_kb + other.rss_kb,
            pss_kb: self.pss_kb + other.pss_kb,
            cpu_percent: self.cpu_percent + other.cpu_percent,
            wakeups: self.wakeups + other.wakeups,
        }
    }
}

/// Measures all `processes` during the same period. Returns their usage by PID.
pub async fn measure(processes: &[Proc], period: Duration) -> BTreeMap<i32, Usage> {
    let pids: Vec<i32> = processes.iter().map(|process| process.pid()).collect();
    let first_cpu: Vec<Duration> = pids.iter().map(|pid| machine::precise_cpu_time(*pid)).collect();
    let first: Vec<_> = pids.iter().map(|pid| context_switches(*pid)).collect();
    let (mut last, started) = (first.clone(), Instant::now());
    while started.elapsed() < period {
        pause_for(SAMPLE_INTERVAL).await;
        for (pid, threads) in pids.iter().zip(&mut last) {
            threads.extend(context_switches(*pid));
        }
    }
    let seconds = started.elapsed().as_secs_f64();
    let usage = |(i, pid): (usize, &i32)| {
        let cpu = machine::precise_cpu_time(*pid).saturating_sub(first_cpu[i]);
        let switches = last[i].values().sum::<u64>().saturating_sub(first[i].values().sum::<u64>());
        let memory = fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).unwrap_or_default();
        let usage = Usage {
            rss_kb: field(&memory, "Rss:").unwrap_or(0),
            pss_kb: field(&memory, "Pss:").unwrap_or(0),
            cpu_percent: 100.0 * cpu.as_secs_f64() / seconds,
            wakeups: switches as f64 / seconds,
        };
        (*pid, usage)
    };
    pids.iter().enumerate().map(usage).collect()
}

/// Returns `voluntary_ctxt_switches` from proc_pid_status(5), by thread ID.
fn context_switches(pid: i32) -> BTreeMap<u64, u64> {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let count = |thread: fs::DirEntry| {
        let text = fs::read_to_string(thread.path().join("status")).ok()?;
        Some((field(&text, "Pid:")?, field(&text, "voluntary_ctxt_switches:")?))
    };
    threads.filter_map(count).collect()
}

/// Returns the number that follows `key` at the start of a line.
fn field(text: &str, key: &str) -> Option<u64> {
    text.lines()
        .find_map(|line| line.strip_prefix(key))?
        .split_ascii_whitespace()
        .next()?
        .parse()
        .ok()
}
