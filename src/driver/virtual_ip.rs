//! Virtual IP that follows the primary.
//!
//! This host holds the address while its member is a writable primary, and only as long as the
//! lease allows: every renewal gives the kernel a new lifetime for it. It therefore expires before
//! another primary can exist, even if no Quorate process is left. A dedicated thread talks to the
//! kernel, so a renewal never blocks.

pub(crate) mod netlink;

use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

use quorate_config::VirtualAddress;
use quorate_domain::state::alarm::{Alarm, AlarmCode};
use quorate_host::clock::{BootClock, Clock as _};
use quorate_types::BootTime;
use quorate_types::lock::MutexExt;
use tracing::{info, warn};

use crate::PgDatabase;
use crate::virtual_ip::netlink::VirtualIpLink;

/// Maximum delay with which the kernel removes an expired address.
const KERNEL_EXPIRY_DELAY: Duration = Duration::from_millis(400);
/// Number of ARP announcements sent after the address is added.
const ANNOUNCEMENTS: u32 = 5;

/// Handle to the virtual IP thread. Clones share the state.
#[derive(Clone, Default)]
pub(super) struct VirtualIp(Arc<(Mutex<VirtualIpState>, Condvar)>);

#[derive(Default)]
struct VirtualIpState {
    /// Whether the local member is a primary that accepts writes, so that this host should hold the
    /// virtual IP.
    open: bool,
    /// Lease deadline that limits the virtual IP's lifetime: PostgreSQL is killed at this time
    /// unless the lease is renewed.
    until: BootTime,
    /// Whether the desired state has changed since the virtual IP thread last read it.
    changed: bool,
    /// Error that keeps this host from holding the virtual IP.
    problem: Option<String>,
}

impl VirtualIp {
    /// Spawns the thread that manages the virtual IP `link` for the lifetime of this process.
    pub(super) fn spawn(link: VirtualAddress) -> Self {
        let address = Self::default();
        let shared = address.0.clone();
        let run = move || run(&link, &shared);
        if let Err(error) = std::thread::Builder::new().name("address".to_owned()).spawn(run) {
            address.change(|wanted| wanted.problem = Some(error.to_string()));
        }
        address
    }

    fn change(&self, change: impl FnOnce(&mut VirtualIpState)) {
        let (wanted, wakeup) = &*self.0;
        let mut wanted = wanted.lock_unpoisoned();
        change(&mut wanted);
        wanted.changed = true;
        wakeup.notify_one();
    }

    /// Extends the virtual IP's lifetime to the new lease deadline.
    pub(super) fn extend(&self, until: BootTime) {
        self.change(|wanted| wanted.until = wanted.until.max(until));
    }

    /// Records whether the member is a primary that accepts writes.
    pub(super) fn set_writable(&self, open: bool) {
        self.change(|wanted| wanted.open = open);
    }

    fn problem(&self) -> Option<String> {
        self.0.0.lock_unpoisoned().problem.clone()
    }
}

/// Returns the virtual IP's lifetime in seconds, allowing for the kernel's delay in removing an
/// expired address.
fn lifetime_seconds(until: BootTime, now: BootTime) -> u32 {
    let left = until.remaining_from(now).saturating_sub(KERNEL_EXPIRY_DELAY);
    u32::try_from(left.as_secs()).unwrap_or(u32::MAX)
}

fn run(link: &VirtualAddress, (wanted, wakeup): &(Mutex<VirtualIpState>, Condvar)) {
    let mut held = false;
    let mut announcements = 0;
    loop {
        let (open, until) = {
            let mut now = wanted.lock_unpoisoned();
            while !now.changed {
                now = wakeup.wait(now).unwrap_or_else(PoisonError::into_inner);
            }
            now.changed = false;
            (now.open, now.until)
        };
        let seconds = lifetime_seconds(until, BootClock.now());
        let done = match open {
            true if seconds > 0 => VirtualIpLink(link).assign(seconds).and_then(|()| {
                if !held {
                    info!(
                        address = %link.address, interface = link.interface,
                        "assigned the virtual IP"
                    );
                    (held, announcements) = (true, ANNOUNCEMENTS);
                }
                if announcements > 0 {
                    announcements -= 1;
                    VirtualIpLink(link).announce()?;
                }
                Ok(())
            }),
            // The kernel removes the address when its lifetime expires.
            true => Ok(()),
            false if held => {
                held = false;
                info!(
                    address = %link.address, interface = link.interface,
                    "releasing the virtual IP"
                );
                VirtualIpLink(link).remove()
            }
            false => Ok(()),
        };
        let problem = done.err().map(|error| error.to_string());
        let mut now = wanted.lock_unpoisoned();
        if problem.is_some() && now.problem != problem {
            warn!(
                address = %link.address, interface = link.interface, ?problem,
                "could not update the virtual IP"
            );
        }
        now.problem = problem;
    }
}

impl PgDatabase {
    /// Adds or removes the virtual IP, depending on whether this member accepts writes.
    pub(super) fn set_virtual_ip_active(&self, open: bool) {
        if let Some(address) = &self.virtual_ip {
            address.set_writable(open);
        }
    }

    /// Returns an alarm if this host should hold the virtual IP but does not.
    pub(super) fn virtual_ip_alarm(&self) -> Option<Alarm> {
        let link = self.settings.virtual_address.as_ref()?;
        let problem = self.virtual_ip.as_ref()?.problem()?;
        let text = format!(
            "could not assign virtual IP {} to interface {}: {problem}; clients that use this \
             address cannot reach the primary",
            link.address, link.interface
        );
        Some(Alarm::new(AlarmCode::AddressMissing, text))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_expires_before_the_server_is_killed() {
        let now = BootTime::from_nanos(1_000_000_000_000);
        let at = |ms: u64| lifetime_seconds(now.plus(Duration::from_millis(ms)), now);
        assert_eq!([0, 1399, 1400, 2399, 2800, 60_000].map(at), [0, 0, 1, 1, 2, 59]);
        assert_eq!(lifetime_seconds(BootTime::from_nanos(0), now), 0);
    }
}
