//! systemd integration: readiness, watchdog and shutdown notifications, and the file descriptor
//! store.
//!
//! Implements the `sd_notify(3)` protocol: datagrams to the socket in `NOTIFY_SOCKET`. Nothing is
//! sent if that variable is unset.

// Uses real time and is never simulated.
#![allow(clippy::disallowed_methods)]

use std::ffi::OsString;
use std::io::IoSlice;
use std::os::fd::{AsRawFd as _, BorrowedFd, FromRawFd as _, OwnedFd, RawFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

use nix::sys::socket::{ControlMessage, MsgFlags, UnixAddr, sendmsg};
use tracing::{debug, warn};

/// Connection to the service manager that started this process, if any.
#[derive(Debug)]
pub struct ServiceManager {
    socket: Option<(UnixDatagram, SocketAddr)>,
    watchdog: Option<Duration>,
}

/// Parses a socket address: a path, or `@` followed by a name in the abstract namespace.
fn parse_address(name: &OsString) -> std::io::Result<SocketAddr> {
    match name.as_bytes() {
        [b'@', rest @ ..] => SocketAddr::from_abstract_name(rest),
        path => SocketAddr::from_pathname(std::ffi::OsStr::from_bytes(path)),
    }
}

/// Returns the watchdog timeout from `WATCHDOG_USEC`, if `WATCHDOG_PID` is unset or names this
/// process (`sd_watchdog_enabled(3)`).
fn watchdog(var: impl Fn(&str) -> Option<String>) -> Option<Duration> {
    let ours = var("WATCHDOG_PID").is_none_or(|pid| pid == std::process::id().to_string());
    let micros: u64 = var("WATCHDOG_USEC")?.parse().ok()?;
    (ours && micros > 0).then(|| Duration::from_micros(micros))
}

/// The first descriptor that the service manager passes (`sd_listen_fds(3)`).
const LISTEN_FDS_START: RawFd = 3;
/// Maximum number of file descriptors taken over from systemd. The daemon never stores more.
const STORED_FDS_MAX: RawFd = 64;

/// Named file descriptors that systemd stored for an earlier run of the daemon.
#[derive(Debug, Default)]
pub struct StoredFds(Vec<(String, OwnedFd)>);

impl StoredFds {
    /// Takes ownership of the file descriptors that systemd passed to this process, and sets
    /// close-on-exec. Call once, before starting any child.
    pub fn from_env() -> Self {
        Self::new(|name| std::env::var(name).ok(), LISTEN_FDS_START)
    }

    fn new(var: impl Fn(&str) -> Option<String>, first: RawFd) -> Self {
        let ours = var("LISTEN_PID").is_some_and(|pid| pid == std::process::id().to_string());
        let count = var("LISTEN_FDS").filter(|_| ours).and_then(|count| count.parse().ok());
        let names = var("LISTEN_FDNAMES").unwrap_or_default();
        let mut names = names.split(':');
        let take = |fd: RawFd| {
            let name = names.next().unwrap_or_default().to_owned();
            // SAFETY: `fcntl` fails on a number that is not an open descriptor.
            if unsafe { libc::fcntl(fd, libc::F_SETFD, libc::FD_CLOEXEC) } < 0 {
                return None;
            }
            // SAFETY: the descriptor is open, was passed to this process, and has no other owner.
            Some((name, unsafe { OwnedFd::from_raw_fd(fd) }))
        };
        let count: RawFd = count.unwrap_or(0).clamp(0, STORED_FDS_MAX);
        Self((first..first + count).filter_map(take).collect())
    }

    /// Removes and returns the file descriptor that systemd passed under `name`.
    pub fn take(&mut self, name: &str) -> Option<OwnedFd> {
        let at = self.0.iter().position(|(stored_name, _)| stored_name == name)?;
        Some(self.0.swap_remove(at).1)
    }

    /// Returns the names of the file descriptors from systemd that have not been taken yet.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|(name, _)| name.as_str())
    }
}

impl ServiceManager {
    /// Creates a client for notifying systemd at the socket in `NOTIFY_SOCKET`.
    pub fn from_env() -> Self {
        let var = |name: &str| std::env::var(name).ok();
        Self::new(std::env::var_os("NOTIFY_SOCKET"), watchdog(var))
    }

    fn new(name: Option<OsString>, watchdog: Option<Duration>) -> Self {
        let socket = name.filter(|name| !name.is_empty()).and_then(|name| {
            let open = || -> std::io::Result<_> {
                let socket = UnixDatagram::unbound()?;
                socket.set_nonblocking(true)?;
                Ok((socket, parse_address(&name)?))
            };
            open().inspect_err(|error| warn!(?name, %error, "could not use NOTIFY_SOCKET")).ok()
        });
        Self { socket, watchdog }
    }

    /// Sends newline-separated `sd_notify` assignments to systemd. Never blocks: the message is
    /// lost if systemd is busy.
    fn send(&self, text: &str) {
        let Some((socket, address)) = &self.socket else { return };
        if let Err(error) = socket.send_to_addr(text.as_bytes(), address) {
            debug!(%error, "could not notify systemd");
        }
    }

    /// Declares this process the main process of the service, and ready.
    pub fn become_main(&self) {
        self.send(&format!("MAINPID={}\nREADY=1", std::process::id()));
    }

    /// Stores a file descriptor with systemd, so that the restarted daemon finds it in
    /// [`StoredFds`]. Requires `FileDescriptorStoreMax` in the unit.
    pub fn store_fd(&self, name: &str, descriptor: BorrowedFd<'_>) {
        let Some((socket, address)) = &self.socket else { return };
        let address = match (address.as_pathname(), address.as_abstract_name()) {
            (Some(path), _) => UnixAddr::new(path),
            (None, name) => UnixAddr::new_abstract(name.unwrap_or_default()),
        };
        let text = format!("FDSTORE=1\nFDNAME={name}");
        let (text, passed) = ([IoSlice::new(text.as_bytes())], [descriptor.as_raw_fd()]);
        let rights = [ControlMessage::ScmRights(&passed)];
        let flags = MsgFlags::MSG_DONTWAIT;
        let sent =
            address.and_then(|to| sendmsg(socket.as_raw_fd(), &text, &rights, flags, Some(&to)));
        if let Err(error) = sent {
            debug!(%error, name, "could not store a file descriptor with systemd");
        }
    }

    /// Removes the descriptor called `name` from systemd's file descriptor store.
    pub fn remove_fd(&self, name: &str) {
        self.send(&format!("FDSTOREREMOVE=1\nFDNAME={name}"));
    }

    /// Tells systemd that the service is ready, with a human-readable status line.
    pub fn ready(&self, status: &str) {
        self.send(&format!("READY=1\nSTATUS={status}"));
    }

    /// Tells systemd that the service has started shutting down.
    pub fn stopping(&self, status: &str) {
        self.send(&format!("STOPPING=1\nSTATUS={status}"));
    }

    /// Asks systemd to wait at least `timeout` from now before it kills the service.
    /// [`Self::stopping`] starts the unit's `TimeoutStopSec`, even if systemd requested no stop.
    pub fn extend_timeout(&self, timeout: Duration) {
        self.send(&format!("EXTEND_TIMEOUT_USEC={}", timeout.as_micros()));
    }

    /// Sends keep-alives to systemd's watchdog twice per watchdog interval, and never returns. Runs
    /// on the main runtime, so that the keep-alives stop if that runtime hangs. Does nothing if no
    /// watchdog is configured.
    pub async fn run_watchdog(&self) {
        let Some(interval) = self.watchdog.filter(|_| self.socket.is_some()) else {
            return std::future::pending().await;
        };
        loop {
            self.send("WATCHDOG=1");
            crate::runtime::sleep_until_tick(interval / 2).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listen() -> (tempfile::TempDir, UnixDatagram, OsString) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify");
        let socket = UnixDatagram::bind(&path).unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        (dir, socket, path.into_os_string())
    }

    fn receive(socket: &UnixDatagram) -> String {
        let mut buffer = [0; 512];
        let n = socket.recv(&mut buffer).unwrap();
        String::from_utf8(buffer[..n].to_vec()).unwrap()
    }

    #[tokio::test]
    async fn sends_ready_and_watchdog_notifications() {
        let (_dir, socket, name) = listen();
        let manager = ServiceManager::new(Some(name), Some(Duration::from_millis(20)));
        manager.ready("node n1");
        assert_eq!(receive(&socket), "READY=1\nSTATUS=node n1");
        let alive = tokio::time::timeout(Duration::from_millis(200), manager.run_watchdog());
        assert!(alive.await.is_err(), "the watchdog task never returns");
        assert_eq!(
            (receive(&socket), receive(&socket)),
            ("WATCHDOG=1".into(), "WATCHDOG=1".into())
        );
    }

    #[test]
    fn descriptors_for_another_process_are_ignored() {
        let vars = |pid: String| {
            move |name: &str| match name {
                "LISTEN_PID" => Some(pid.clone()),
                "LISTEN_FDS" => Some("2".to_owned()),
                "LISTEN_FDNAMES" => Some("one:two".to_owned()),
                _ => None,
            }
        };
        // No descriptor this high is open.
        let high = 60_000;
        assert_eq!(StoredFds::new(vars("1".to_owned()), high).names().count(), 0);
        let file = std::fs::File::open("/dev/null").unwrap();
        // SAFETY: the number is unused, and `StoredFds` becomes the only owner of the duplicate.
        let copy = unsafe { libc::fcntl(file.as_raw_fd(), libc::F_DUPFD, 900) };
        let mut stored = StoredFds::new(vars(std::process::id().to_string()), copy);
        assert_eq!(stored.names().collect::<Vec<_>>(), ["one"]);
        assert!(stored.take("two").is_none() && stored.take("one").is_some());
    }

    #[test]
    fn notifies_an_abstract_socket() {
        let name = format!("quorate-test-{}", std::process::id());
        let at = SocketAddr::from_abstract_name(&name).unwrap();
        let socket = UnixDatagram::bind_addr(&at).unwrap();
        ServiceManager::new(Some(format!("@{name}").into()), None).stopping("ends");
        assert_eq!(receive(&socket), "STOPPING=1\nSTATUS=ends");
    }

    #[test]
    fn timeout_is_extended_in_microseconds() {
        let (_dir, socket, name) = listen();
        ServiceManager::new(Some(name), None).extend_timeout(Duration::from_secs(170));
        assert_eq!(receive(&socket), "EXTEND_TIMEOUT_USEC=170000000");
    }

    #[test]
    fn notifications_are_skipped_without_a_service_manager() {
        for name in [None, Some(OsString::new()), Some("/nonexistent/notify".into())] {
            ServiceManager::new(name, None).ready("nobody listens");
        }
    }

    #[test]
    fn watchdog_of_another_process_is_ignored() {
        let vars = |pid: Option<&str>, usec: &str| {
            let (pid, usec) = (pid.map(str::to_owned), usec.to_owned());
            watchdog(move |name| match name {
                "WATCHDOG_PID" => pid.clone(),
                _ => Some(usec.clone()),
            })
        };
        let own = std::process::id().to_string();
        assert_eq!(vars(None, "3000000"), Some(Duration::from_secs(3)));
        assert_eq!(vars(Some(&own), "3000000"), Some(Duration::from_secs(3)));
        assert_eq!(vars(Some("1"), "3000000"), None);
        assert_eq!(vars(None, "0"), None);
        assert_eq!(vars(None, "soon"), None);
    }
}
