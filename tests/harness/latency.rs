//! Injects network latency between one node and the others.
//!
//! The kernel may lack netem. So the node's veth interface is removed from the shared bridge, and
//! threads relay its frames through two TAP devices, delayed and in order.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{ErrorKind, Read as _, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crate::nemesis::Xorshift;
use crate::net::{ip, rejoin};

/// Buffer size in bytes. The kernel segments larger frames for a TAP device.
const FRAME_MAX: usize = 4096;
/// Maximum number of frames in flight. Further frames are dropped, as on a real link.
const IN_FLIGHT_MAX: usize = 10_000;
/// Interval between checks of the stop flag.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Layer 2, without the packet information header.
const TAP_FLAGS: i16 = (libc::IFF_TAP | libc::IFF_NO_PI) as i16;

/// Delays a node's traffic in both directions until dropped.
pub struct DelayedLink {
    node: usize,
    stopped: Arc<AtomicBool>,
    relays: Vec<JoinHandle<()>>,
}

impl DelayedLink {
    /// Delays each frame in both directions by `delay` plus up to `jitter`. Must be called in the
    /// test's network namespace.
    pub fn install(node: usize, delay: Duration, jitter: Duration) -> Result<DelayedLink, String> {
        // A node can have only one such link at a time.
        let (near, far) = (tap(&format!("near{node}"))?, tap(&format!("far{node}"))?);
        let stopped = Arc::new(AtomicBool::new(false));
        let mut line = DelayedLink { node, stopped, relays: Vec::new() };
        // The node's interface gets its own bridge. That bridge must not answer ARP, because the
        // test's address is on the shared one.
        ip(&format!("link add line{node} type bridge"))?;
        ip(&format!("link set line{node} arp off"))?;
        ip(&format!("link set near{node} master line{node}"))?;
        ip(&format!("link set far{node} master br0"))?;
        for device in ["near", "far", "line"] {
            ip(&format!("link set {device}{node} up"))?;
        }
        let (near, far) = (Arc::new(near), Arc::new(far));
        for (seed, from, to) in [(1, near.clone(), far.clone()), (2, far, near)] {
            let stopped = line.stopped.clone();
            let times = (delay, jitter, Xorshift::new(seed));
            line.relays.push(std::thread::spawn(move || relay_frames(&from, &to, times, &stopped)));
        }
        // The node moves last. Frames that are lost during the setup would look like an outage, and
        // get a slow Raft leader replaced.
        ip(&format!("link set v{node} master line{node}"))?;
        Ok(line)
    }
}

impl Drop for DelayedLink {
    fn drop(&mut self) {
        self.stopped.store(true, Relaxed);
        for relay in self.relays.drain(..) {
            let _ = relay.join();
        }
        rejoin(self.node);
        // The bridge does not exist if the setup failed early.
        let _ = ip(&format!("link del line{}", self.node));
    }
}

/// Relays frames in one direction until stopped.
fn relay_frames(
    from: &File,
    to: &File,
    times: (Duration, Duration, Xorshift),
    stopped: &AtomicBool,
) {
    let (delay, jitter, mut rng) = times;
    let mut in_flight: VecDeque<(Instant, Vec<u8>)> = VecDeque::new();
    let mut frame = [0; FRAME_MAX];
    while !stopped.load(Relaxed) {
        let due = in_flight.front().map(|(at, _)| at.saturating_duration_since(Instant::now()));
        wait(from, due.unwrap_or(POLL_INTERVAL).min(POLL_INTERVAL));
        loop {
            match (&mut &*from).read(&mut frame) {
                Ok(length) if in_flight.len() < IN_FLIGHT_MAX => {
                    let more = rng.below(jitter.as_micros() as u64 + 1);
                    let at = Instant::now() + delay + Duration::from_micros(more);
                    // Preserve the order of frames.
                    let at = in_flight.back().map_or(at, |(last, _)| at.max(*last));
                    in_flight.push_back((at, frame[..length].to_vec()));
                }
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(_) => break,
            }
        }
        while in_flight.front().is_some_and(|(at, _)| *at <= Instant::now()) {
            let Some((_, frame)) = in_flight.pop_front() else { break };
            // A frame that does not fit is dropped.
            let _ = (&mut &*to).write(&frame);
        }
    }
}

/// Waits for a frame, for at most `longest`.
fn wait(device: &File, longest: Duration) {
    let mut poll_fd = libc::pollfd { fd: device.as_raw_fd(), events: libc::POLLIN, revents: 0 };
    let longest = libc::timespec {
        tv_sec: longest.as_secs() as libc::time_t,
        tv_nsec: libc::c_long::from(longest.subsec_nanos()),
    };
    // SAFETY: both structs outlive the call, and the count matches the one descriptor.
    unsafe { libc::ppoll(&raw mut poll_fd, 1, &raw const longest, std::ptr::null()) };
}

/// Creates a TAP device, which is removed when the returned file is closed.
fn tap(name: &str) -> Result<File, String> {
    let mut options = File::options();
    let options = options.read(true).write(true).custom_flags(libc::O_NONBLOCK);
    let file = options.open("/dev/net/tun").map_err(|e| format!("/dev/net/tun: {e}"))?;
    // SAFETY: a zeroed `ifreq` is valid.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (to, from) in request.ifr_name.iter_mut().zip(name.bytes()) {
        *to = from as libc::c_char;
    }
    request.ifr_ifru.ifru_flags = TAP_FLAGS;
    // SAFETY: the request outlives the call and has the name and flags that `TUNSETIFF` reads.
    match unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, &raw mut request) } {
        0 => Ok(file),
        _ => Err(format!("{name}: {}", std::io::Error::last_os_error())),
    }
}
