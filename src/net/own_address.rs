//! Keeps a machine that has lost its advertised address from calling other nodes.
//!
//! A copy that resumes with the original's memory presents the same claim and the same guard, so no
//! controller can tell them apart. But at another IP address, it has to open new connections.

use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_host::resolver;
use quorate_types::backoff;
use quorate_types::lock::MutexExt as _;
use tracing::warn;

/// Bounds of the interval between lookups of an address that the machine does not have yet.
const BACKOFF_MIN: Duration = Duration::from_millis(500);
const BACKOFF_MAX: Duration = Duration::from_secs(30);

#[derive(Debug, thiserror::Error)]
#[error("this machine no longer has the node's address {0}")]
pub(crate) struct AddressLost(String);

pub(crate) struct OwnAddress {
    advertised: String,
    /// The machine's IP addresses that `advertised` last resolved to. Empty behind NAT.
    held: Mutex<Vec<IpAddr>>,
    has_warned: AtomicBool,
}

impl OwnAddress {
    /// Looks the address up in the background, because DNS must not delay the first lease renewal.
    pub(crate) fn track(advertised: String) -> Arc<Self> {
        Self::track_among(advertised, interface_addresses)
    }

    /// Keeps trying, because the DNS record or the interface may appear after the node has started.
    fn track_among(
        advertised: String,
        mut interfaces: impl FnMut() -> Vec<IpAddr> + Send + 'static,
    ) -> Arc<Self> {
        let own = Arc::new(Self { advertised, held: Mutex::default(), has_warned: false.into() });
        let tracked = Arc::downgrade(&own);
        tokio::spawn(async move {
            for failures in 0..u32::MAX {
                let Some(own) = tracked.upgrade() else { return };
                if own.find_among(&interfaces()).await {
                    return;
                }
                tokio::time::sleep(backoff::exponential(BACKOFF_MIN, BACKOFF_MAX, failures)).await;
            }
        });
        own
    }

    /// Checks that a new connection from `source` may speak for the node.
    pub(crate) async fn check(&self, source: IpAddr) -> Result<(), AddressLost> {
        let held = self.held.lock_unpoisoned().clone();
        if source.is_loopback() {
            return Ok(());
        }
        let is_held = held.is_empty() || held.contains(&source) || {
            let interfaces = interface_addresses();
            held.iter().any(|ip| interfaces.contains(ip)) || self.find_among(&interfaces).await
        };
        let has_warned = self.has_warned.swap(!is_held, Ordering::Relaxed);
        if is_held {
            return Ok(());
        }
        let error = AddressLost(self.advertised.clone());
        if !has_warned {
            let hint = "if it is a copy, stop hanode on it; otherwise restore the address, update \
                        its DNS record, or see `hactl node move --help`";
            warn!(hint, "{error}, and calls no other node");
        }
        Err(error)
    }

    /// Checks whether the advertised address resolves to one of `interfaces`, and remembers which.
    async fn find_among(&self, interfaces: &[IpAddr]) -> bool {
        let resolved = resolver::resolve_socket_addrs(&self.advertised).await.unwrap_or_default();
        let found: Vec<IpAddr> =
            resolved.iter().map(|at| at.ip()).filter(|ip| interfaces.contains(ip)).collect();
        let is_found = !found.is_empty();
        if is_found {
            *self.held.lock_unpoisoned() = found;
        }
        is_found
    }
}

/// Returns the IP addresses of all interfaces.
pub fn local_addresses() -> impl Iterator<Item = IpAddr> {
    nix::ifaddrs::getifaddrs().into_iter().flatten().filter_map(|interface| {
        let address = interface.address?;
        let v6 = address.as_sockaddr_in6().map(|a| IpAddr::V6(a.ip()));
        address.as_sockaddr_in().map(|a| IpAddr::V4(a.ip())).or(v6)
    })
}

/// Returns the IP addresses at which other machines can reach this one.
pub fn interface_addresses() -> Vec<IpAddr> {
    let is_link_local = |ip: &IpAddr| matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
    local_addresses().filter(|ip| !ip.is_loopback() && !is_link_local(ip)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_address_that_appears_after_the_start_is_missed_by_a_copy() {
        let [original, copy] = [201, 202].map(|host| IpAddr::from([203, 0, 113, host]));
        let mut interfaces = [vec![], vec![original]].into_iter();
        let own = OwnAddress::track_among(format!("{original}:7400"), move || {
            interfaces.next().unwrap_or_default()
        });
        let refused = async {
            while own.check(copy).await.is_ok() {
                tokio::time::sleep(BACKOFF_MIN / 10).await;
            }
        };
        tokio::time::timeout(BACKOFF_MAX, refused).await.expect("the copy is refused");
        own.check(original).await.unwrap();
    }
}
