//! Gives each node its own network namespace, so that tests can partition them.
//!
//! The test's thread enters a new namespace with a bridge. Each node gets another namespace,
//! attached to the bridge by a veth pair. All namespaces are anonymous, so they disappear with
//! their processes however the test exits.

use std::fs::File;
use std::future::Future;
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::process::CommandExt;
use std::process::Command;

/// Address of the test itself, on the bridge.
const BRIDGE_ADDRESS: &str = "10.99.0.254";

/// The network namespaces of a test cluster.
pub struct PrivateNetwork {
    namespaces: Vec<File>,
}

impl PrivateNetwork {
    /// Runs `test` in a network of `count` nodes, or skips it if namespaces are not permitted.
    /// Returns whether it ran.
    pub fn run<F>(count: usize, test: impl FnOnce(PrivateNetwork) -> F + Send + 'static) -> bool
    where
        F: Future<Output = ()>,
    {
        // Use a dedicated thread, because its namespace must not outlive the test. The runtime's
        // threads inherit the namespace.
        let thread = std::thread::spawn(move || {
            let network = match PrivateNetwork::enter(count) {
                Ok(network) => network,
                Err(reason) => quorate_testkit::skip!("cannot create network namespaces: {reason}"),
            };
            let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
            runtime.expect("build the tokio runtime").block_on(test(network));
            true
        });
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    fn enter(count: usize) -> Result<PrivateNetwork, String> {
        unshare()?;
        ip("link set lo up")?;
        // A fixed MAC address keeps the bridge from changing it when ports are attached.
        ip("link add br0 address 02:00:00:99:00:fe type bridge")?;
        ip(&format!("addr add {BRIDGE_ADDRESS}/24 dev br0"))?;
        ip("link set br0 up")?;
        let mut network = PrivateNetwork { namespaces: Vec::new() };
        for i in 0..count {
            network.add(i)?;
        }
        network.filter(0, "-A INPUT -s 192.0.2.1 -j DROP")?;
        network.filter(0, "-F")?;
        Ok(network)
    }

    pub(crate) fn add(&mut self, i: usize) -> Result<(), String> {
        // A short-lived thread enters a new namespace, and the open file keeps that alive.
        let thread = std::thread::spawn(|| {
            unshare()?;
            ip("link set lo up")?;
            File::open("/proc/thread-self/ns/net").map_err(|e| e.to_string())
        });
        let namespace =
            thread.join().map_err(|_| "the network namespace thread panicked".to_owned())??;
        let path = format!("/proc/{}/fd/{}", std::process::id(), namespace.as_raw_fd());
        ip(&format!("link add v{i} type veth peer name eth0 netns {path}"))?;
        ip(&format!("link set v{i} master br0"))?;
        ip(&format!("link set v{i} up"))?;
        self.namespaces.push(namespace);
        self.run_in_namespace(i, "ip", &format!("addr add {}/24 dev eth0", Self::host(i)))?;
        self.run_in_namespace(i, "ip", "link set eth0 up")
    }

    /// The address of node `i`, from 0.
    pub fn host(i: usize) -> String {
        format!("10.99.0.{}", i + 1)
    }

    /// Returns the number of nodes.
    pub fn count(&self) -> usize {
        self.namespaces.len()
    }

    /// The namespace of node `i`.
    pub fn namespace(&self, i: usize) -> RawFd {
        self.namespaces[i].as_raw_fd()
    }

    /// Checks whether `address` is assigned on node `i`.
    pub fn has_address(&self, i: usize, address: &str) -> bool {
        self.run_in_namespace(i, "grep", &format!("-qw {address} /proc/net/fib_trie")).is_ok()
    }

    /// Replaces the IP address of node `i`, while its processes keep running.
    pub fn set_address(&self, i: usize, address: &str) {
        crate::disturbance::record();
        for change in ["flush".to_owned(), format!("add {address}/24")] {
            self.run_in_namespace(i, "ip", &format!("-4 addr {change} dev eth0")).expect("ip addr");
        }
    }

    /// Drops everything between node `i` and the other nodes; clients still reach all of them.
    pub fn cut_from_peers(&self, i: usize) {
        for peer in (0..self.count()).filter(|p| *p != i) {
            self.cut(i, peer);
        }
    }

    /// Drops everything between two nodes, in both directions.
    pub fn cut(&self, i: usize, peer: usize) {
        let host = Self::host(peer);
        self.filter(i, &format!("-A INPUT -s {host} -j DROP")).expect("iptables");
        self.filter(i, &format!("-A OUTPUT -d {host} -j DROP")).expect("iptables");
    }

    /// Drops packets from node `i` to `peer`. The other direction still works.
    pub fn cut_one_way(&self, i: usize, peer: usize) {
        let host = Self::host(peer);
        self.filter(i, &format!("-A OUTPUT -d {host} -j DROP")).expect("iptables");
    }

    /// Drops large packets from node `i` to its peers, as a wrong MTU does. The rules are on the
    /// peers, so that the sender sees no error.
    pub fn drop_large_packets(&self, i: usize) -> Result<(), String> {
        let rule = format!("-A INPUT -s {} -m length --length 1401:65535 -j DROP", Self::host(i));
        (0..self.count()).filter(|peer| *peer != i).try_for_each(|peer| self.filter(peer, &rule))
    }

    /// Takes the link of node `i` down, without notifying its peers.
    pub fn unplug(&self, i: usize) {
        self.switch(i)(false);
    }

    /// Returns a closure that sets the link of node `i` up or down, for use in background tasks.
    pub fn switch(&self, i: usize) -> impl Fn(bool) + Send + 'static {
        move |on| {
            let state = if on { "up" } else { "down" };
            ip(&format!("link set v{i} {state}")).expect("ip link");
        }
    }

    /// Removes all network faults of node `i`.
    pub fn heal(&self, i: usize) {
        self.filter(i, "-F").expect("iptables");
        self.switch(i)(true);
    }

    /// Runs `iptables` with `arguments` on node `i`.
    pub fn filter(&self, i: usize, arguments: &str) -> Result<(), String> {
        self.run_in_namespace(i, "iptables", &format!("-w {arguments}"))
            .inspect(|()| crate::disturbance::record())
    }

    fn run_in_namespace(&self, i: usize, program: &str, arguments: &str) -> Result<(), String> {
        let fd = self.namespace(i);
        let mut command = Command::new(program);
        // SAFETY: setns is async-signal-safe, and the descriptor is open in the child.
        unsafe {
            command.pre_exec(move || match libc::setns(fd, libc::CLONE_NEWNET) {
                0 => Ok(()),
                _ => Err(std::io::Error::last_os_error()),
            })
        };
        run(&mut command, arguments)
    }
}

/// Moves this thread into a new network namespace.
fn unshare() -> Result<(), String> {
    // SAFETY: `unshare` affects only the calling thread.
    match unsafe { libc::unshare(libc::CLONE_NEWNET) } {
        0 => Ok(()),
        _ => Err(std::io::Error::last_os_error().to_string()),
    }
}

/// Reattaches the interface of node `i` to the shared bridge.
pub(super) fn rejoin(i: usize) {
    ip(&format!("link set v{i} master br0")).expect("ip link");
}

pub(super) fn ip(arguments: &str) -> Result<(), String> {
    run(&mut Command::new("ip"), arguments).inspect(|()| crate::disturbance::record())
}

fn run(command: &mut Command, arguments: &str) -> Result<(), String> {
    let output = command.args(arguments.split_ascii_whitespace()).output();
    let output = output.map_err(|e| format!("{command:?}: {e}"))?;
    if output.status.success() {
        return Ok(());
    }
    Err(format!("{command:?}: {}", String::from_utf8_lossy(&output.stderr).trim()))
}
