//! Keeps a machine that has lost its advertised address from calling other nodes.
//!
//! A copy that resumes with the original's memory presents the same claim and the same guard, so no
//! controller can tell them apart. But at another IP address, it has to open new connections.

use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use quorate_host::resolver;
use quorate_types::lock::MutexExt as _;
use tracing::warn;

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
        let own = Arc::new(Self { advertised, held: Mutex::default(), has_warned: false.into() });
        let tracked = own.clone();
        tokio::spawn(async move { tracked.find_among(&interface_addresses()).await });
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

/// Returns the IP addresses at which other machines can reach this one.
pub fn interface_addresses() -> Vec<IpAddr> {
    let interfaces = nix::ifaddrs::getifaddrs().into_iter().flatten();
    let addresses = interfaces.filter_map(|interface| {
        let address = interface.address?;
        let v6 = address.as_sockaddr_in6().map(|a| a.ip()).filter(|ip| !ip.is_unicast_link_local());
        address.as_sockaddr_in().map(|a| IpAddr::V4(a.ip())).or(v6.map(IpAddr::V6))
    });
    addresses.filter(|ip| !ip.is_loopback()).collect()
}
