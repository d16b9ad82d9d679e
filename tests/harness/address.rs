//! Allocates loopback addresses and cluster permits so that concurrent tests do not collide.

use std::cell::RefCell;
use std::fs::File;
use std::net::TcpListener;
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::sync::{Arc, Weak};

/// API port of every node. It is below the ephemeral range (`ip_local_port_range`), so no outgoing
/// connection can take it while a node is down.
pub const API_PORT: u16 = 17_400;
/// PostgreSQL port of every member.
pub const SQL_PORT: u16 = 15_432;

/// Permit to run a cluster. Many clusters on few cores would make each other's leases expire, so
/// there is one permit per core and at most two, whatever the test runner's own limit.
pub struct ClusterPermit(Arc<File>);

thread_local! {
    /// All clusters of one test share a permit. Otherwise two tests that each need a second one
    /// would deadlock.
    static TAKEN: RefCell<Weak<File>> = const { RefCell::new(Weak::new()) };
}

impl ClusterPermit {
    /// Blocks until a permit is free.
    pub fn acquire() -> ClusterPermit {
        if let Some(taken) = TAKEN.with_borrow(Weak::upgrade) {
            return ClusterPermit(taken);
        }
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let lock_files: Vec<File> =
            (0..cores.min(2)).map(|n| lock_file(&format!("turn-{n}"))).collect();
        loop {
            let free = |file: &File| {
                // SAFETY: the descriptor is open.
                unsafe { libc::flock(file.as_raw_fd(), libc::LOCK_EX | libc::LOCK_NB) == 0 }
            };
            if let Some(index) = lock_files.iter().position(free) {
                let taken =
                    Arc::new(lock_files.into_iter().nth(index).expect("the index is in range"));
                TAKEN.set(Arc::downgrade(&taken));
                return ClusterPermit(taken);
            }
            std::thread::sleep(std::time::Duration::from_millis(50));
        }
    }
}

/// Opens a lock file. The kernel releases its locks however the process exits.
fn lock_file(name: &str) -> File {
    let dir: PathBuf = std::env::temp_dir().join("quorate-test-locks");
    std::fs::create_dir_all(&dir).expect("create the lock directory");
    let mut options = File::options();
    options.write(true).create(true).truncate(false);
    options.open(dir.join(name)).expect("open the lock file")
}

/// A loopback subnet, `127.x.y.0/24`, reserved for this process until dropped.
pub struct Loopback {
    prefix: String,
    _lock: File,
}

impl Loopback {
    /// Reserves an unused subnet.
    pub fn take() -> Loopback {
        let first = std::process::id();
        for i in 0..40_000u32 {
            let n = first.wrapping_add(i) % 40_000;
            let prefix = format!("127.{}.{}", 64 + n / 250, 1 + n % 250);
            let file = lock_file(&prefix);
            // SAFETY: the descriptor is open.
            let locked = unsafe { libc::flock(file.as_raw_fd(), libc::LOCK_EX | libc::LOCK_NB) };
            // Skip subnets in which leftover processes of an earlier test still listen.
            let free = (1..=9).all(|host| {
                [API_PORT, SQL_PORT]
                    .iter()
                    .all(|port| TcpListener::bind(format!("{prefix}.{host}:{port}")).is_ok())
            });
            if locked == 0 && free {
                return Loopback { prefix, _lock: file };
            }
        }
        panic!("no loopback subnet is free");
    }

    /// Returns the address of host `n`, counted from 1.
    pub fn host(&self, n: usize) -> String {
        format!("{}.{n}", self.prefix)
    }
}
