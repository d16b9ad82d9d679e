//! Background load: `pgbench` with eight clients, restarted whenever an outage terminates it.

use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use quorate_harness::{Conn, Endpoint};

use crate::{PASSWORD, USER, machine};

/// Number of `pgbench` clients.
pub const CLIENTS: u32 = 8;
/// Scale factor of `pgbench`, in units of 100,000 accounts.
pub const SCALE: u32 = 5;

/// A running background load. Dropping it stops the load.
pub struct BackgroundLoad {
    started: Instant,
    stop: Arc<AtomicBool>,
    thread: Option<std::thread::JoinHandle<()>>,
}

impl BackgroundLoad {
    /// Initializes the `pgbench` tables and starts the load.
    pub async fn start(endpoints: &[Endpoint]) -> BackgroundLoad {
        let mut init = pgbench(endpoints);
        init.args(["-i", "-q", "-s", &SCALE.to_string()]).stderr(Stdio::piped());
        let output = tokio::task::spawn_blocking(move || init.output()).await;
        let output = output.expect("the task did not panic").expect("run pgbench");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let stop = Arc::new(AtomicBool::new(false));
        let (stopped, endpoints) = (stop.clone(), endpoints.to_vec());
        let thread = std::thread::spawn(move || run(&endpoints, &stopped));
        BackgroundLoad { started: Instant::now(), stop, thread: Some(thread) }
    }

    /// Stops the load. Returns the average transactions per second, outages included.
    pub async fn stop(mut self, primary: &Conn) -> f64 {
        let seconds = self.started.elapsed().as_secs_f64();
        self.stop_thread();
        let count = primary.must("SELECT count(*) FROM pgbench_history").await;
        count.parse::<f64>().unwrap_or(f64::NAN) / seconds
    }

    fn stop_thread(&mut self) {
        self.stop.store(true, Ordering::SeqCst);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

impl Drop for BackgroundLoad {
    fn drop(&mut self) {
        self.stop_thread();
    }
}

/// Builds a `pgbench` command that connects to whichever endpoint accepts writes.
pub fn pgbench(endpoints: &[Endpoint]) -> Command {
    let list = |f: fn(&Endpoint) -> String| endpoints.iter().map(f).collect::<Vec<_>>().join(",");
    let mut command = Command::new(machine::postgres_bin().join("pgbench"));
    command.env("PGHOST", list(|e| e.host.clone())).env("PGPORT", list(|e| e.port.to_string()));
    command.env("PGUSER", USER).env("PGPASSWORD", PASSWORD).env("PGDATABASE", "postgres");
    command.env("PGTARGETSESSIONATTRS", "read-write").env("PGCONNECT_TIMEOUT", "1");
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    // Kill the child when this process exits for any reason.
    let parent = std::process::id();
    // SAFETY: both calls are async-signal-safe.
    unsafe {
        use std::os::unix::process::CommandExt;
        command.pre_exec(move || {
            libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL);
            match libc::getppid() as u32 == parent {
                true => Ok(()),
                false => Err(std::io::ErrorKind::BrokenPipe.into()),
            }
        })
    };
    command
}

fn run(endpoints: &[Endpoint], stop: &AtomicBool) {
    while !stop.load(Ordering::SeqCst) {
        let mut command = pgbench(endpoints);
        command.args(["-n", "-c", &CLIENTS.to_string(), "-j", "2", "-T", "3600"]);
        let Ok(child) = command.spawn() else { return };
        let mut child = KillOnDrop(child);
        while !stop.load(Ordering::SeqCst) && matches!(child.0.try_wait(), Ok(None)) {
            std::thread::sleep(Duration::from_millis(20));
        }
        drop(child);
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// Child process that is killed on drop.
struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
