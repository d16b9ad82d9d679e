//! The process tree of a member: its guard, its init process and everything in that PID namespace.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crate::process::{self, Proc};
use crate::{STEP_TIMEOUT, poll_until};

/// One guard process and the processes under it.
#[derive(Debug, Clone)]
pub struct Tree {
    pub guard: Proc,
    /// PID 1 of the namespace.
    pub init: Proc,
    namespace: PathBuf,
    data_dir: PathBuf,
}

impl Tree {
    /// Returns the tree recorded in the guard directory, if it is running.
    pub fn find(guard_dir: &Path, data_dir: &Path) -> Option<Tree> {
        let record = fs::read(guard_dir.join("guard.json")).ok()?;
        let record: serde_json::Value = serde_json::from_slice(&record).ok()?;
        let process = |role: &str| {
            let pid = i32::try_from(record[format!("{role}_pid")].as_i64()?).ok()?;
            let process = Proc::from_record(pid, record[format!("{role}_starttime")].as_u64()?);
            process.is_alive().then_some(process)
        };
        let (guard, init) = (process("guard")?, process("init")?);
        let namespace = init.pid_namespace()?;
        Some(Tree { guard, init, namespace, data_dir: data_dir.to_path_buf() })
    }

    /// Returns the live processes in the namespace.
    pub fn processes(&self) -> Vec<Proc> {
        let ours = |p: &Proc| p.is_alive() && p.pid_namespace().as_ref() == Some(&self.namespace);
        let found: Vec<Proc> = process::all().into_iter().filter(ours).collect();
        // The kernel reuses the IDs of destroyed namespaces. A successor is recognized by its
        // different PID 1.
        let another = |p: &Proc| *p != self.init && p.inner_pid() == Some(1);
        if found.iter().any(another) { Vec::new() } else { found }
    }

    /// Returns the process with this PID inside the namespace, as reported by `pg_backend_pid()`.
    pub fn find_by_inner_pid(&self, inner_pid: i32) -> Option<Proc> {
        self.processes().into_iter().find(|p| p.inner_pid() == Some(inner_pid))
    }

    pub fn postmaster(&self) -> Proc {
        let file = self.data_dir.join("postmaster.pid");
        let text = fs::read_to_string(&file).expect("postmaster.pid");
        let inner = text.lines().next().and_then(|l| l.parse().ok()).expect("parse the PID");
        self.find_by_inner_pid(inner)
            .unwrap_or_else(|| panic!("no postmaster in {:?}", self.processes()))
    }

    /// Freezes the guard and then the namespace, starting with the postmaster so that it forks no
    /// new process.
    pub async fn freeze(&self) {
        self.guard.freeze().await;
        self.freeze_inside().await;
    }

    /// Freezes every process in the namespace except init, which ignores the signal.
    pub async fn freeze_inside(&self) {
        for _ in 0..2 {
            for process in self.processes() {
                if process != self.init {
                    process.freeze().await;
                }
            }
        }
    }

    /// Resumes all processes.
    pub fn thaw(&self) {
        for process in self.processes() {
            process.thaw();
        }
        self.guard.thaw();
    }

    /// Waits until the namespace is empty.
    pub async fn wait_for_exit(&self, limit: Duration) {
        poll_until("the process tree exits", limit, || self.processes().is_empty().then_some(()))
            .await;
    }

    /// Records in the background the time at which the namespace becomes empty.
    pub fn watch_exit(&self) -> TreeExitWatch {
        let (tree, stop) = (self.clone(), Arc::new(AtomicBool::new(false)));
        let (stopped, started) = (stop.clone(), Instant::now());
        // Use a thread, so that scanning all processes does not delay the test's clients.
        let thread = std::thread::spawn(move || {
            let init = tree.init;
            let mut seen_alive = started;
            loop {
                let checked = Instant::now();
                // Init exits last, so the cheap check for it comes before the full scan.
                if !init.is_alive() && tree.processes().is_empty() {
                    return Some(seen_alive);
                }
                seen_alive = checked;
                if stopped.load(Ordering::SeqCst) {
                    return None;
                }
                std::thread::sleep(Duration::from_millis(2));
            }
        });
        TreeExitWatch { thread: Some(thread), stop }
    }
}

/// Background watcher for the exit of a tree.
pub struct TreeExitWatch {
    thread: Option<std::thread::JoinHandle<Option<Instant>>>,
    stop: Arc<AtomicBool>,
}

impl TreeExitWatch {
    /// Waits until the tree has exited, and returns when it was last seen running. That is within
    /// milliseconds of the exit, and a stall of the watcher cannot make the exit look late.
    pub async fn exit_time(mut self) -> Instant {
        let thread = self.thread.take().expect("the exit time is requested only once");
        poll_until("the process tree exits", STEP_TIMEOUT, || thread.is_finished().then_some(()))
            .await;
        thread
            .join()
            .expect("the watcher thread does not panic")
            .expect("the watcher was not canceled")
    }
}

impl Drop for TreeExitWatch {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::SeqCst);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}
