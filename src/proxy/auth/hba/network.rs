//! Operating system lookups for address rules: network interfaces, routes and host names.

use std::ffi::CStr;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _, UdpSocket};
use std::time::Duration;

use socket2::SockAddr;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::rules::Subnet;

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);
/// Limits concurrent DNS lookups, and so the number of threads that an unresponsive resolver can
/// block.
static LOOKUPS: Semaphore = Semaphore::const_new(32);

/// The addresses of this host with their masks.
pub(super) fn interfaces() -> Option<Vec<Subnet>> {
    let mut first = std::ptr::null_mut();
    // SAFETY: the call stores a list in `first`, which is freed below.
    if unsafe { libc::getifaddrs(&raw mut first) } != 0 {
        return None;
    }
    let (mut subnets, mut next) = (Vec::new(), first);
    // SAFETY: each entry, and the addresses that it points to, are valid until the list is freed.
    unsafe {
        while let Some(entry) = next.as_ref() {
            if let (Some(address), Some(mask)) =
                (sockaddr_to_ip(entry.ifa_addr), sockaddr_to_ip(entry.ifa_netmask))
            {
                // An interface without a mask has only its own address.
                let mask = match mask {
                    IpAddr::V4(Ipv4Addr::UNSPECIFIED) => [0xff_u8; 4].into(),
                    IpAddr::V6(Ipv6Addr::UNSPECIFIED) => [0xff_u8; 16].into(),
                    mask => mask,
                };
                subnets.push(Subnet { address, mask });
            }
            next = entry.ifa_next;
        }
        libc::freeifaddrs(first);
    }
    Some(subnets)
}

/// Converts a C socket address to an IP address.
///
/// # Safety
/// `address` is null, or points to a complete socket address of the family that it names.
unsafe fn sockaddr_to_ip(address: *const libc::sockaddr) -> Option<IpAddr> {
    // SAFETY: by the contract of this function.
    unsafe {
        match i32::from(address.as_ref()?.sa_family) {
            libc::AF_INET => {
                let address = address.cast::<libc::sockaddr_in>().read_unaligned();
                Some(address.sin_addr.s_addr.to_ne_bytes().into())
            }
            libc::AF_INET6 => {
                Some(address.cast::<libc::sockaddr_in6>().read_unaligned().sin6_addr.s6_addr.into())
            }
            _ => None,
        }
    }
}

async fn run_lookup<T: Send + 'static>(
    lookup: impl FnOnce() -> Option<T> + Send + 'static,
) -> Option<T> {
    let run = async {
        let permit = LOOKUPS.acquire().await.ok()?;
        // The thread keeps the permit, also after the timeout.
        let task = tokio::task::spawn_blocking(move || (lookup(), permit).0);
        task.await.ok()?
    };
    timeout(LOOKUP_TIMEOUT, run).await.ok()?
}

/// The name of an address in lower case, by reverse lookup: `Some(None)` if it has none, `None` if
/// the lookup failed.
pub(super) async fn host_name(address: IpAddr) -> Option<Option<String>> {
    run_lookup(move || {
        let address = SockAddr::from(SocketAddr::new(address, 0));
        let mut name = [0_u8; libc::NI_MAXHOST as usize];
        // SAFETY: both buffers have the lengths passed to the call, and no service name is
        // requested.
        let status = unsafe {
            libc::getnameinfo(
                address.as_ptr().cast(),
                address.len(),
                name.as_mut_ptr().cast(),
                libc::NI_MAXHOST,
                std::ptr::null_mut(),
                0,
                libc::NI_NAMEREQD,
            )
        };
        match status {
            0 => Some(CStr::from_bytes_until_nul(&name).ok()?.to_str().ok().map(str::to_lowercase)),
            libc::EAI_NONAME => Some(None),
            _ => None,
        }
    })
    .await
}

/// The addresses of `host:port`; `None` if the lookup failed.
pub(super) async fn resolve(server: &str) -> Option<Vec<SocketAddr>> {
    if let Ok(address) = server.parse() {
        return Some(vec![address]);
    }
    let server = server.to_owned();
    run_lookup(move || server.to_socket_addrs().ok().map(Iterator::collect)).await
}

/// The address from which this host connects to `server`. No packet is sent.
pub(super) fn source_address(server: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr = if server.is_ipv4() { [0_u8; 4].into() } else { [0_u8; 16].into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(server).ok()?;
    Some(socket.local_addr().ok()?.ip())
}
