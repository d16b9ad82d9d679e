//! The address that moves with the primary.
//!
//! This machine has it while its member is an open primary, and only for as long as the lease allows:
//! with every renewal the kernel is told until when. So it is gone before another primary can be there,
//! also where nobody of us is left. A thread of its own talks to the kernel: a renewal never waits.

use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

use quorate_config::VirtualAddress;
use quorate_domain::alarm::{Alarm, AlarmCode};
use quorate_host::clock::{BootClock, Clock as _};
use quorate_types::BootTime;
use tracing::{info, warn};

use crate::PgDatabase;
use crate::link::Link;

/// The kernel takes an address away so much too late at the most.
const LATE: Duration = Duration::from_millis(400);
/// So often it is announced after it has come.
const ANNOUNCEMENTS: u32 = 5;

/// What is known of it. Clones share it.
#[derive(Clone, Default)]
pub(super) struct Address(Arc<(Mutex<Wanted>, Condvar)>);

#[derive(Default)]
struct Wanted {
    /// Whether the member is an open primary.
    open: bool,
    /// When its process tree is killed without another renewal.
    until: BootTime,
    /// Whether there is news for the thread.
    news: bool,
    /// Why it is not held.
    problem: Option<String>,
}

impl Address {
    /// Looks after `link` for as long as this process lives.
    pub(super) fn keep(link: VirtualAddress) -> Self {
        let address = Self::default();
        let shared = address.0.clone();
        let run = move || run(&link, &shared);
        if let Err(error) = std::thread::Builder::new().name("address".to_owned()).spawn(run) {
            address.change(|wanted| wanted.problem = Some(error.to_string()));
        }
        address
    }

    fn change(&self, change: impl FnOnce(&mut Wanted)) {
        let (wanted, news) = &*self.0;
        let mut wanted = wanted.lock().unwrap_or_else(PoisonError::into_inner);
        change(&mut wanted);
        wanted.news = true;
        news.notify_one();
    }

    /// The member may live until then.
    pub(super) fn extend(&self, until: BootTime) {
        self.change(|wanted| wanted.until = wanted.until.max(until));
    }

    /// Whether the member is an open primary.
    pub(super) fn open(&self, open: bool) {
        self.change(|wanted| wanted.open = open);
    }

    fn problem(&self) -> Option<String> {
        self.0.0.lock().unwrap_or_else(PoisonError::into_inner).problem.clone()
    }
}

/// For how many seconds it may be held.
fn seconds(until: BootTime, now: BootTime) -> u32 {
    let left = until.until_from(now).saturating_sub(LATE);
    u32::try_from(left.as_secs()).unwrap_or(u32::MAX)
}

fn run(link: &VirtualAddress, (wanted, news): &(Mutex<Wanted>, Condvar)) {
    let mut held = false;
    let mut announcements = 0;
    loop {
        let (open, until) = {
            let mut now = wanted.lock().unwrap_or_else(PoisonError::into_inner);
            while !now.news {
                now = news.wait(now).unwrap_or_else(PoisonError::into_inner);
            }
            now.news = false;
            (now.open, now.until)
        };
        let seconds = seconds(until, BootClock.now());
        let done = match open {
            true if seconds > 0 => Link(link).hold(seconds).and_then(|()| {
                if !held {
                    info!(address = %link.address, interface = link.interface, "this machine has it");
                    (held, announcements) = (true, ANNOUNCEMENTS);
                }
                if announcements > 0 {
                    announcements -= 1;
                    Link(link).announce()?;
                }
                Ok(())
            }),
            // The kernel takes it away by itself.
            true => Ok(()),
            false if held => {
                held = false;
                info!(address = %link.address, interface = link.interface, "this machine gives it up");
                Link(link).leave()
            }
            false => Ok(()),
        };
        let problem = done.err().map(|error| error.to_string());
        let mut now = wanted.lock().unwrap_or_else(PoisonError::into_inner);
        if problem.is_some() && now.problem != problem {
            warn!(address = %link.address, interface = link.interface, ?problem, "an address");
        }
        now.problem = problem;
    }
}

impl PgDatabase {
    /// Whether this member is an open primary: then clients are to find it by the address.
    pub(super) fn show_address(&self, open: bool) {
        if let Some(address) = &self.address {
            address.open(open);
        }
    }

    /// Tells where this machine should have the address, and has it not.
    pub(super) fn address_alarm(&self) -> Option<Alarm> {
        let link = self.settings.virtual_address.as_ref()?;
        let problem = self.address.as_ref()?.problem()?;
        let text = format!(
            "the address {} cannot be held on {}: {problem}; clients that know the primary by it do not \
             find it",
            link.address, link.interface
        );
        Some(Alarm::new(AlarmCode::AddressMissing, text))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_is_gone_before_the_server() {
        let now = BootTime::from_nanos(1_000_000_000_000);
        let at = |ms: u64| seconds(now.plus(Duration::from_millis(ms)), now);
        assert_eq!([0, 1399, 1400, 2399, 2800, 60_000].map(at), [0, 0, 1, 1, 2, 59]);
        assert_eq!(seconds(BootTime::from_nanos(0), now), 0);
    }
}
