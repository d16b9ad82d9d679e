//! `hactl ps`: lists the PostgreSQL process trees on this host.
//!
//! PostgreSQL runs in its own PID namespace, so the PIDs in its server log, in `postmaster.pid` and
//! in `pg_stat_activity` differ from those on the host. This command lists both.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use clap::Args;
use quorate_config::Config;
use quorate_host::fs;
use serde::{Deserialize, Serialize};

use crate::failure::Failure;
use crate::render::output::{self, Format};
use crate::render::table::{CellText, Column, Screen, render};

/// Path of hanode's configuration file as installed by the packages.
pub(crate) const DEFAULT_CONFIG_PATH: &str = "/etc/quorate/hanode.toml";
/// File name extension of the run directory of a guard; see `Config::guard_dir`.
const GUARD_DIR_EXTENSION: &str = "guard";

/// Arguments of `hactl ps`.
#[derive(Debug, Args)]
pub(crate) struct PsArgs {
    /// This node's hanode.toml
    #[arg(long, value_name = "FILE", default_value = DEFAULT_CONFIG_PATH, conflicts_with = "run_dirs")]
    config: PathBuf,
    /// Use a run directory instead, of the node (`node.run_dir`) or of one member. May be repeated
    #[arg(long = "run-dir", value_name = "DIR")]
    run_dirs: Vec<PathBuf>,
}

/// The fields that `hactl ps` needs from `guard.json`, the record of the guard process that
/// supervises PostgreSQL.
#[derive(Debug, Deserialize)]
struct GuardRecord {
    guard_pid: i32,
    guard_starttime: u64,
    init_pid: Option<i32>,
    init_starttime: Option<u64>,
}

#[derive(Debug, PartialEq, Eq, Serialize)]
struct ProcessInfo {
    run_dir: PathBuf,
    /// PID on the host.
    pid: i32,
    /// PID inside PostgreSQL's PID namespace; `None` for a process outside it.
    inner_pid: Option<i32>,
    /// Parent PID on the host.
    parent: i32,
    /// State letter as in `ps` (proc(5)): D is uninterruptible, T is stopped, Z is a zombie.
    state: char,
    command: String,
}

/// Fields of `/proc/PID/stat`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ProcStat {
    state: char,
    parent: i32,
    starttime: u64,
}

const COLUMNS: [Column; 5] = [
    Column::new("PID").right(),
    Column::new("NAMESPACE PID").right(),
    Column::new("PARENT").right().optional(1),
    Column::new("STATE"),
    Column::new("COMMAND").prose(),
];

pub(crate) fn run(args: &PsArgs, format: Format) -> Result<(), Failure> {
    let dirs = match args.run_dirs.as_slice() {
        [] => configured_guard_dirs(&args.config)?,
        given => {
            given.iter().map(|dir| find_guard_dirs(dir)).collect::<Result<Vec<_>, _>>()?.concat()
        }
    };
    let mut all = Vec::new();
    let mut table = String::new();
    for dir in &dirs {
        let processes = process_tree(dir)?;
        table.push_str(&format!("{}\n", dir.display()));
        if processes.is_empty() {
            table.push_str("no processes: neither the guard nor PostgreSQL is running\n");
        } else {
            let rows: Vec<Vec<CellText>> = processes.iter().map(row).collect();
            table.push_str(&render(&COLUMNS, &rows, Screen::stdout()));
        }
        all.extend(processes);
    }
    output::value(format, &all, || table)
}

/// Returns the run directory of each member's guard for a node configuration file.
fn configured_guard_dirs(file: &Path) -> Result<Vec<PathBuf>, Failure> {
    let config = Config::load(file).map_err(|error| {
        Failure::Usage(format!(
            "{error}; give hanode's configuration file with --config, or its run directory with \
             --run-dir"
        ))
    })?;
    if config.members.is_empty() {
        let message = format!("{}: this node has no members", file.display());
        return Err(Failure::refused(message, "run this command on the node of a member"));
    }
    Ok(config.members.iter().map(|member| config.guard_dir(member)).collect())
}

/// Resolves a run directory given to `hactl ps` to the directories of the guards. Finding none is an
/// error: reporting that nothing runs in a wrong directory could lead the operator to start a
/// second server.
fn find_guard_dirs(dir: &Path) -> Result<Vec<PathBuf>, Failure> {
    let is_guard = |path: &Path| path.extension().is_some_and(|e| e == GUARD_DIR_EXTENSION);
    if is_guard(dir) || dir.join("guard.json").exists() {
        return Ok(vec![dir.to_owned()]);
    }
    let mut guard_dir = dir.as_os_str().to_owned();
    guard_dir.push(format!(".{GUARD_DIR_EXTENSION}"));
    if Path::new(&guard_dir).is_dir() {
        return Ok(vec![guard_dir.into()]);
    }
    let listed = fs::read_dir(dir).and_then(|entries| {
        entries.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<PathBuf>>>()
    });
    let hint =
        "give the directory that `node.run_dir` names in hanode.toml, or that file with --config";
    let mut found = listed
        .map_err(|e| Failure::refused(format!("could not read {}: {e}", dir.display()), hint))?;
    found.retain(|path| is_guard(path));
    found.sort();
    match found.is_empty() {
        true => {
            let message = format!("{} is not the run directory of a node", dir.display());
            Err(Failure::refused(message, hint))
        }
        false => Ok(found),
    }
}

fn row(p: &ProcessInfo) -> Vec<CellText> {
    let inner = p.inner_pid.map_or_else(|| "-".to_owned(), |i| i.to_string());
    vec![
        p.pid.to_string().into(),
        inner.into(),
        p.parent.to_string().into(),
        p.state.to_string().into(),
        p.command.clone().into(),
    ]
}

/// Returns one member's process tree: the guard that supervises PostgreSQL, the init process of its
/// PID namespace, and all descendants of init. The result is empty if `guard.json` is missing from
/// the run directory, as after a reboot, or if the processes have exited.
fn process_tree(run_dir: &Path) -> Result<Vec<ProcessInfo>, Failure> {
    let path = run_dir.join("guard.json");
    let failed = |e: &dyn std::fmt::Display, hint| {
        Failure::refused(format!("could not read {}: {e}", path.display()), hint)
    };
    let bytes = match fs::read(&path) {
        Ok(bytes) => bytes,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(e) => {
            return Err(failed(&e, "run this command on the node, as the user that runs hanode"));
        }
    };
    let record: GuardRecord = serde_json::from_slice(&bytes)
        .map_err(|e| failed(&e, "check that hactl and hanode are the same version"))?;

    let stats = read_all_stats()?;
    // A PID may have been reused, so compare the start time too.
    let same = |pid: i32, start: u64| stats.get(&pid).is_some_and(|s| s.starttime == start);
    let mut pids = Vec::new();
    if same(record.guard_pid, record.guard_starttime) {
        pids.push(record.guard_pid);
    }
    if let (Some(init), Some(start)) = (record.init_pid, record.init_starttime)
        && same(init, start)
    {
        pids.extend(descendants(init, &stats));
    }
    let guard_pid = record.guard_pid;
    let process = |pid: &i32| {
        let stat = stats.get(pid)?;
        let inner_pid = if *pid == guard_pid { None } else { inner_pid(*pid) };
        Some(ProcessInfo {
            run_dir: run_dir.to_owned(),
            pid: *pid,
            inner_pid,
            parent: stat.parent,
            state: stat.state,
            command: command_line(*pid),
        })
    };
    Ok(pids.iter().filter_map(process).collect())
}

/// Returns `root` and its descendants, parents first, siblings in PID order.
fn descendants(root: i32, stats: &BTreeMap<i32, ProcStat>) -> Vec<i32> {
    let mut out = vec![root];
    let mut next = 0;
    while let Some(parent) = out.get(next).copied() {
        next += 1;
        for (pid, stat) in stats {
            // `/proc` is not read atomically, so the parent links may contain a cycle.
            if stat.parent == parent && !out.contains(pid) {
                out.push(*pid);
            }
        }
    }
    out
}

fn read_all_stats() -> io::Result<BTreeMap<i32, ProcStat>> {
    let mut stats = BTreeMap::new();
    for entry in fs::read_dir("/proc")? {
        let name = entry?.file_name();
        let Some(pid) = name.to_str().and_then(|n| n.parse::<i32>().ok()) else { continue };
        // The process may have exited since the directory was listed.
        let Ok(text) = fs::read_to_string(format!("/proc/{pid}/stat")) else { continue };
        if let Some(stat) = parse_stat(&text) {
            stats.insert(pid, stat);
        }
    }
    Ok(stats)
}

/// Parses `PID (NAME) STATE PARENT ...`; see proc(5). The name may contain any character, including
/// `)`.
fn parse_stat(text: &str) -> Option<ProcStat> {
    let (_, rest) = text.rsplit_once(") ")?;
    let mut fields = rest.split_ascii_whitespace();
    let state = fields.next()?.chars().next()?;
    let parent = fields.next()?.parse().ok()?;
    // The start time is field 22, and the state is field 3.
    let starttime = fields.nth(17)?.parse().ok()?;
    Some(ProcStat { state, parent, starttime })
}

/// Returns the PID in the innermost namespace, or `None` if the process is not in a nested one.
fn inner_pid(pid: i32) -> Option<i32> {
    let text = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    parse_inner_pid(&text)
}

fn parse_inner_pid(status: &str) -> Option<i32> {
    let numbers = status.lines().find_map(|l| l.strip_prefix("NSpid:"))?;
    let mut numbers = numbers.split_ascii_whitespace();
    let _outer = numbers.next()?;
    numbers.last()?.parse().ok()
}

fn command_line(pid: i32) -> String {
    let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let words: Vec<_> = line.split(|b| *b == 0).filter(|w| !w.is_empty()).collect();
    if words.is_empty() {
        let name = fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
        return format!("[{}]", name.trim());
    }
    let words: Vec<_> = words.into_iter().map(String::from_utf8_lossy).collect();
    // A process title is arbitrary text. Keep control characters away from the terminal.
    words.join(" ").chars().map(|c| if c.is_control() { '?' } else { c }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_proc_stat_and_status() {
        let line = "12 (a) (b c) S 7 1 1 0 -1 4194560 1 2 3 4 5 6 7 8 20 0 1 0 4321 99 1";
        assert_eq!(parse_stat(line), Some(ProcStat { state: 'S', parent: 7, starttime: 4321 }));
        assert_eq!(parse_stat("12 (a"), None);
        assert_eq!(parse_inner_pid("Name:\tx\nNSpid:\t812\t3\n"), Some(3));
        assert_eq!(parse_inner_pid("NSpid:\t812\n"), None);
    }

    #[test]
    fn descendants_terminates_on_a_cycle() {
        let stat = |parent| ProcStat { state: 'S', parent, starttime: 0 };
        let stats = BTreeMap::from([(2, stat(4)), (3, stat(2)), (4, stat(3)), (9, stat(1))]);
        assert_eq!(descendants(2, &stats), [2, 3, 4]);
    }

    #[test]
    fn process_tree_ignores_reused_pids() {
        let dir = tempfile::tempdir().unwrap();
        assert!(process_tree(dir.path()).unwrap().is_empty());
        let me = i32::try_from(std::process::id()).unwrap();
        let start = read_all_stats().unwrap()[&me].starttime;
        let write = |start: u64| {
            let record = serde_json::json!({
                "guard_pid": 1, "guard_starttime": u64::MAX,
                "init_pid": me, "init_starttime": start, "more": true,
            });
            fs::write(dir.path().join("guard.json"), record.to_string()).unwrap();
        };
        write(start);
        let found = process_tree(dir.path()).unwrap();
        assert_eq!(found.first().map(|p| p.pid), Some(me));
        assert!(!found[0].command.is_empty());
        write(start + 1);
        assert!(process_tree(dir.path()).unwrap().is_empty());
        assert!(process_tree(&dir.path().join("none")).unwrap().is_empty());
    }

    #[test]
    fn a_directory_that_holds_no_member_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let run = dir.path().join("run");
        let guard_dir = run.join("main.a.guard");
        fs::create_dir_all(run.join("main.a")).unwrap();
        assert!(matches!(find_guard_dirs(&run), Err(Failure::Refused { .. })));
        assert!(matches!(find_guard_dirs(&run.join("main.b")), Err(Failure::Refused { .. })));
        fs::create_dir(&guard_dir).unwrap();
        for given in [&run, &run.join("main.a"), &guard_dir] {
            assert_eq!(
                find_guard_dirs(given).unwrap(),
                std::slice::from_ref(&guard_dir),
                "{}",
                given.display()
            );
        }
    }
}
