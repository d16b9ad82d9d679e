//! A long line between a node and the others: whatever is on it takes its time.
//!
//! The kernel here may have no such thing itself. So the node's end of its cable is taken out of the common bridge, and
//! frames are carried between both by threads that hold them back, in their order.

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

use crate::nemesis::Draw;
use crate::net::{ip, rejoin};

/// Longer than any frame: the kernel cuts larger ones up for such a device.
const FRAME_MAX: usize = 4096;
/// So many frames are on the way. More are lost, as on a real line.
const ON_THE_WAY_MAX: usize = 10_000;
/// How often is looked whether it is over.
const LOOK: Duration = Duration::from_millis(20);
/// Layer 2, without the kernel's own header.
const MODE: i16 = (libc::IFF_TAP | libc::IFF_NO_PI) as i16;

/// Holds back what a node sends and hears, until it is dropped.
pub struct LongLine {
    node: usize,
    is_over: Arc<AtomicBool>,
    carriers: Vec<JoinHandle<()>>,
}

impl LongLine {
    /// Each frame takes `delay`, and up to `jitter` more. Both directions do. To be called in the test's own network.
    pub fn lay(node: usize, delay: Duration, jitter: Duration) -> Result<LongLine, String> {
        // There is one at a time.
        let (near, far) = (tap(&format!("near{node}"))?, tap(&format!("far{node}"))?);
        let is_over = Arc::new(AtomicBool::new(false));
        let mut line = LongLine { node, is_over, carriers: Vec::new() };
        // A bridge of its own for the cable. It answers nobody itself: the test's own address is on the other one.
        ip(&format!("link add line{node} type bridge"))?;
        ip(&format!("link set line{node} arp off"))?;
        for port in [format!("near{node}"), format!("v{node}")] {
            ip(&format!("link set {port} master line{node}"))?;
        }
        ip(&format!("link set far{node} master br0"))?;
        for device in ["near", "far", "line"] {
            ip(&format!("link set {device}{node} up"))?;
        }
        let (near, far) = (Arc::new(near), Arc::new(far));
        for (seed, from, to) in [(1, near.clone(), far.clone()), (2, far, near)] {
            let is_over = line.is_over.clone();
            let times = (delay, jitter, Draw::new(seed));
            line.carriers.push(std::thread::spawn(move || carry(&from, &to, times, &is_over)));
        }
        Ok(line)
    }
}

impl Drop for LongLine {
    fn drop(&mut self) {
        self.is_over.store(true, Relaxed);
        for carrier in self.carriers.drain(..) {
            let _ = carrier.join();
        }
        rejoin(self.node);
        // It is not there if the line was never whole.
        let _ = ip(&format!("link del line{}", self.node));
    }
}

/// Carries frames one way until it is over.
fn carry(from: &File, to: &File, times: (Duration, Duration, Draw), is_over: &AtomicBool) {
    let (delay, jitter, mut draw) = times;
    let mut on_the_way: VecDeque<(Instant, Vec<u8>)> = VecDeque::new();
    let mut frame = [0; FRAME_MAX];
    while !is_over.load(Relaxed) {
        let due = on_the_way.front().map(|(at, _)| at.saturating_duration_since(Instant::now()));
        wait(from, due.unwrap_or(LOOK).min(LOOK));
        loop {
            match (&mut &*from).read(&mut frame) {
                Ok(length) if on_the_way.len() < ON_THE_WAY_MAX => {
                    let more = draw.below(jitter.as_micros() as u64 + 1);
                    let at = Instant::now() + delay + Duration::from_micros(more);
                    // None overtakes another.
                    let at = on_the_way.back().map_or(at, |(last, _)| at.max(*last));
                    on_the_way.push_back((at, frame[..length].to_vec()));
                }
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(_) => break,
            }
        }
        while on_the_way.front().is_some_and(|(at, _)| *at <= Instant::now()) {
            let Some((_, frame)) = on_the_way.pop_front() else { break };
            // What has no room is lost.
            let _ = (&mut &*to).write(&frame);
        }
    }
}

/// Waits for a frame, but no longer than this.
fn wait(device: &File, longest: Duration) {
    let mut asked = libc::pollfd { fd: device.as_raw_fd(), events: libc::POLLIN, revents: 0 };
    let longest = libc::timespec {
        tv_sec: longest.as_secs() as libc::time_t,
        tv_nsec: libc::c_long::from(longest.subsec_nanos()),
    };
    // SAFETY: both live for the call, and one descriptor is given.
    unsafe { libc::ppoll(&raw mut asked, 1, &raw const longest, std::ptr::null()) };
}

/// A network device whose other end is this file. It goes with it.
fn tap(name: &str) -> Result<File, String> {
    let mut options = File::options();
    let options = options.read(true).write(true).custom_flags(libc::O_NONBLOCK);
    let file = options.open("/dev/net/tun").map_err(|e| format!("/dev/net/tun: {e}"))?;
    // SAFETY: zeros are a valid request.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (to, from) in request.ifr_name.iter_mut().zip(name.bytes()) {
        *to = from as libc::c_char;
    }
    request.ifr_ifru.ifru_flags = MODE;
    // SAFETY: the request lives for the call, and has the name and the mode that it asks for.
    match unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, &raw mut request) } {
        0 => Ok(file),
        _ => Err(format!("{name}: {}", std::io::Error::last_os_error())),
    }
}
