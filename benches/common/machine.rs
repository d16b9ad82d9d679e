//! Describes the hardware and software that a benchmark ran on.

use std::fs;
use std::io::Write as _;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use quorate_harness::{hactl_bin, hanode_bin};
use serde_json::{Value, json};

use crate::since_ms;
use crate::stats::Series;

/// Returns the directory of the PostgreSQL binaries: `PGBIN` if set, else the newest Debian
/// installation, else the one from `pg_config`.
pub fn postgres_bin() -> PathBuf {
    if let Some(dir) = std::env::var_os("PGBIN") {
        return dir.into();
    }
    let versions = fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let newest = versions
        .filter_map(|e| Some((e.file_name().to_str()?.parse::<u32>().ok()?, e.path().join("bin"))))
        .filter(|(_, bin)| bin.join("postgres").exists())
        .max();
    match newest {
        Some((_, bin)) => bin,
        None => first_line("pg_config", &["--bindir"]).into(),
    }
}

/// Returns the first line of a program's output.
pub fn first_line(program: &str, arguments: &[&str]) -> String {
    let output = Command::new(program).args(arguments).output();
    let text = output.map(|o| String::from_utf8_lossy(&o.stdout).into_owned()).unwrap_or_default();
    text.lines().next().unwrap_or("unknown").trim().to_owned()
}

/// Returns the rest of the first line in `file` that starts with `key`.
fn field(file: &str, key: &str) -> String {
    let text = fs::read_to_string(file).unwrap_or_default();
    let line = text.lines().find_map(|l| l.strip_prefix(key));
    line.unwrap_or("unknown").trim_matches(|c: char| c.is_whitespace() || c == ':').to_owned()
}

/// Returns the CPU time of the process with the given `/proc` directory: fields 14 and 15 of
/// proc_pid_stat(5), which cover all threads, including exited ones.
pub fn cpu_time(dir: &str) -> Duration {
    let text = fs::read_to_string(format!("{dir}/stat")).unwrap_or_default();
    let Some((_, rest)) = text.rsplit_once(')') else { return Duration::ZERO };
    let fields: Vec<u64> =
        rest.split_ascii_whitespace().skip(11).take(2).filter_map(|f| f.parse().ok()).collect();
    // SAFETY: `sysconf` only takes and returns an integer.
    let ticks_per_second = unsafe { libc::sysconf(libc::_SC_CLK_TCK) }.max(1);
    Duration::from_secs_f64(fields.iter().sum::<u64>() as f64 / ticks_per_second as f64)
}

/// Returns the CPU time of all threads of a process, including exited ones, or zero if it has
/// exited. Unlike [`cpu_time`], it is not rounded to clock ticks, of which an idle process uses few.
pub fn precise_cpu_time(pid: i32) -> Duration {
    let mut clock: libc::clockid_t = 0;
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: both calls only write to the variables that they are given.
    let is_read = unsafe {
        libc::clock_getcpuclockid(pid, &raw mut clock) == 0
            && libc::clock_gettime(clock, &raw mut time) == 0
    };
    if is_read { Duration::new(time.tv_sec as u64, time.tv_nsec as u32) } else { Duration::ZERO }
}

/// Raises the limit on open files to the hard limit, for this process and its future children.
/// Returns the limit in effect.
pub fn raise_open_file_limit() -> u64 {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: the calls only read and write `limit`.
    unsafe {
        if libc::getrlimit(libc::RLIMIT_NOFILE, &raw mut limit) == 0 {
            limit.rlim_cur = limit.rlim_max;
            libc::setrlimit(libc::RLIMIT_NOFILE, &raw const limit);
            libc::getrlimit(libc::RLIMIT_NOFILE, &raw mut limit);
        }
    }
    limit.rlim_cur
}

/// Measures an 8 kB `fdatasync` on the clusters' file system, in milliseconds. This is the lower
/// bound of commit latency.
fn fdatasync_ms() -> Series {
    let mut series = Series::default();
    let Ok(mut file) = tempfile::tempfile_in("/tmp") else { return series };
    for _ in 0..200 {
        let started = Instant::now();
        if file.write_all(&[7; 8192]).and_then(|()| file.sync_data()).is_err() {
            break;
        }
        series.0.push(since_ms(started));
    }
    series
}

/// Prints a description of the machine and settings, and returns it as JSON.
pub fn describe(settings: &[(&str, String)]) -> Value {
    let cores = std::thread::available_parallelism().map_or(0, usize::from);
    let load = fs::read_to_string("/proc/loadavg").unwrap_or_default();
    let load = load.split_ascii_whitespace().take(3).collect::<Vec<_>>().join(" ");
    let sync = fdatasync_ms();
    let profile = if cfg!(debug_assertions) { "development" } else { "release" };
    let postgres = postgres_bin().join("postgres");
    let mut facts = vec![
        ("hanode", first_line(hanode_bin(), &["--version"])),
        ("program", hanode_bin().to_owned()),
        ("hactl", first_line(hactl_bin(), &["--version"])),
        ("benchmark built for", profile.to_owned()),
        ("PostgreSQL", first_line(&postgres.to_string_lossy(), &["--version"])),
        ("kernel", first_line("uname", &["-srm"])),
        ("processor", field("/proc/cpuinfo", "model name")),
        ("cores", cores.to_string()),
        ("memory", field("/proc/meminfo", "MemTotal")),
        ("load average at the end", load),
        (
            "fdatasync of 8 kB",
            format!("median {:.3} ms, p99 {:.3} ms", sync.median(), sync.quantile(0.99)),
        ),
    ];
    facts.extend(settings.iter().cloned());
    println!("\nMeasured on");
    for (what, value) in &facts {
        println!("  {what:<24}{value}");
    }
    facts.iter().map(|(what, value)| ((*what).to_owned(), json!(value))).collect()
}
