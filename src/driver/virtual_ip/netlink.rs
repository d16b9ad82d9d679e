//! Adds a self-expiring IP address to a network interface with netlink, and announces it with ARP.
//!
//! See rtnetlink(7) and RFC 5227. The address has a lifetime of a few seconds and is refreshed
//! before it expires, so the kernel removes it without any help. The kernel was measured to be up
//! to 0.35 s late.

use std::io;
use std::net::Ipv4Addr;
use std::os::fd::{AsRawFd as _, OwnedFd};

use nix::errno::Errno;
use nix::ifaddrs::getifaddrs;
use nix::net::if_::if_nametoindex;
use nix::sys::socket::{
    AddressFamily, LinkAddr, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, recv, sendto,
    setsockopt, socket, sockopt,
};
use nix::sys::time::{TimeVal, TimeValLike as _};
use quorate_config::VirtualAddress;

/// Netlink message types and flags (linux/rtnetlink.h, linux/netlink.h).
const RTM_NEWADDR: u16 = 20;
const RTM_DELADDR: u16 = 21;
const NLM_F_REQUEST: u16 = 0x01;
const NLM_F_ACK: u16 = 0x04;
const NLM_F_REPLACE: u16 = 0x100;
const NLM_F_CREATE: u16 = 0x400;
const NLMSG_ERROR: u16 = 2;
/// Attributes of an address (linux/if_addr.h).
const IFA_ADDRESS: u16 = 1;
const IFA_LOCAL: u16 = 2;
const IFA_CACHEINFO: u16 = 6;

/// Operations on a virtual IP and its interface.
pub(crate) struct VirtualIpLink<'a>(pub(crate) &'a VirtualAddress);

impl VirtualIpLink<'_> {
    /// Adds the virtual IP to its interface, or refreshes it, with a lifetime of `seconds`.
    pub(crate) fn assign(&self, seconds: u32) -> io::Result<()> {
        self.request(RTM_NEWADDR, NLM_F_CREATE | NLM_F_REPLACE, seconds)
    }

    /// Removes the virtual IP from its interface, if this host has it.
    pub(crate) fn remove(&self) -> io::Result<()> {
        match self.request(RTM_DELADDR, 0, 0) {
            Err(error) if error.raw_os_error() == Some(Errno::EADDRNOTAVAIL as i32) => Ok(()),
            done => done,
        }
    }

    fn message(&self, kind: u16, flags: u16, seconds: u32, index: u32) -> Vec<u8> {
        let mut body = vec![AddressFamily::Inet as u8, self.0.prefix, 0, 0];
        body.extend(index.to_ne_bytes());
        let mut attribute = |kind: u16, value: &[u8]| {
            let length = u16::try_from(4 + value.len()).unwrap_or(u16::MAX);
            body.extend(length.to_ne_bytes());
            body.extend(kind.to_ne_bytes());
            body.extend(value);
        };
        attribute(IFA_LOCAL, &self.0.address.octets());
        attribute(IFA_ADDRESS, &self.0.address.octets());
        if seconds > 0 {
            // Preferred lifetime, valid lifetime, and two timestamps that the kernel fills in.
            let lifetime = [seconds, seconds, 0, 0].map(u32::to_ne_bytes).concat();
            attribute(IFA_CACHEINFO, &lifetime);
        }
        let length = u32::try_from(16 + body.len()).unwrap_or(u32::MAX);
        let mut message = length.to_ne_bytes().to_vec();
        message.extend(kind.to_ne_bytes());
        message.extend((NLM_F_REQUEST | NLM_F_ACK | flags).to_ne_bytes());
        // Sequence number and port ID are zero: there is only one request at a time.
        message.extend([0; 8]);
        message.extend(body);
        message
    }

    fn request(&self, kind: u16, flags: u16, seconds: u32) -> io::Result<()> {
        let index = if_nametoindex(self.0.interface.as_str())?;
        let kernel = socket(
            AddressFamily::Netlink,
            SockType::Raw,
            SockFlag::SOCK_CLOEXEC,
            SockProtocol::NetlinkRoute,
        )?;
        setsockopt(&kernel, sockopt::ReceiveTimeout, &TimeVal::seconds(1))?;
        let message = self.message(kind, flags, seconds, index);
        sendto(kernel.as_raw_fd(), &message, &NetlinkAddr::new(0, 0), MsgFlags::empty())?;
        let mut reply = [0; 1024];
        let length = recv(kernel.as_raw_fd(), &mut reply, MsgFlags::empty())?;
        parse_ack(reply.get(..length).unwrap_or_default())
    }

    /// Sends gratuitous ARP. Until neighbors receive it, they send packets to the previous host.
    pub(crate) fn announce(&self) -> io::Result<()> {
        let own = |a: &nix::ifaddrs::InterfaceAddress| a.interface_name == self.0.interface;
        let links = getifaddrs()?.filter(own).filter_map(|a| a.address);
        let link = links.filter_map(|address| address.as_link_addr().copied()).next();
        let Some((link, from)) = link.and_then(|link| Some((link, link.addr()?))) else {
            // The interface has no neighbors, for example a tunnel.
            return Ok(());
        };
        let packet_socket: OwnedFd =
            socket(AddressFamily::Packet, SockType::Raw, SockFlag::SOCK_CLOEXEC, None)?;
        for operation in [1, 2] {
            self.send_arp(&packet_socket, &link, from, operation)?;
        }
        Ok(())
    }

    /// Sends one ARP frame. Some neighbors honor only requests, others only replies.
    fn send_arp(
        &self,
        packet_socket: &OwnedFd,
        link: &LinkAddr,
        from: [u8; 6],
        operation: u8,
    ) -> io::Result<()> {
        let frame = arp_frame(self.0.address, from, operation);
        sendto(packet_socket.as_raw_fd(), &frame, link, MsgFlags::empty())?;
        Ok(())
    }
}

/// Builds a broadcast ARP frame that maps `address` to the MAC address `from`.
fn arp_frame(address: Ipv4Addr, from: [u8; 6], operation: u8) -> Vec<u8> {
    let mut frame = vec![0xff; 6];
    frame.extend(from);
    // EtherType ARP; hardware type Ethernet; protocol IPv4; address lengths 6 and 4.
    frame.extend([0x08, 0x06, 0, 1, 0x08, 0, 6, 4, 0, operation]);
    frame.extend(from);
    frame.extend(address.octets());
    frame.extend([0xff; 6]);
    frame.extend(address.octets());
    frame
}

/// Parses the kernel's acknowledgment of a netlink request.
fn parse_ack(reply: &[u8]) -> io::Result<()> {
    let part = |at: usize, length: usize| reply.get(at..at + length);
    let kind = part(4, 2).and_then(|b| b.try_into().ok()).map(u16::from_ne_bytes);
    let code = part(16, 4).and_then(|b| b.try_into().ok()).map(i32::from_ne_bytes);
    match (kind, code) {
        (Some(NLMSG_ERROR), Some(0)) => Ok(()),
        (Some(NLMSG_ERROR), Some(code)) => Err(io::Error::from_raw_os_error(code.saturating_neg())),
        _ => {
            Err(io::Error::new(io::ErrorKind::InvalidData, "invalid netlink reply from the kernel"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_length_matches_header() {
        let link = VirtualAddress {
            address: Ipv4Addr::new(10, 0, 0, 9),
            prefix: 24,
            interface: "x".into(),
        };
        for seconds in [0, 2] {
            let message = VirtualIpLink(&link).message(RTM_NEWADDR, NLM_F_CREATE, seconds, 3);
            assert_eq!(
                message.len(),
                u32::from_ne_bytes(message[..4].try_into().unwrap()) as usize
            );
            assert_eq!(message.len() % 4, 0);
        }
        assert_eq!(arp_frame(link.address, [1; 6], 1).len(), 42);
        assert!(VirtualIpLink(&link).assign(1).is_err(), "there is no such interface");
        for short in [&[][..], &[0; 15], &[0; 40]] {
            assert!(parse_ack(short).is_err());
        }
    }
}
