//! IP address ranges in CIDR notation.

use std::net::IpAddr;
use std::str::FromStr;

/// An IP network in CIDR notation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Network {
    /// Any address in the network.
    pub address: IpAddr,
    /// Prefix length.
    pub bits: u8,
}

impl Network {
    pub fn contains(&self, address: IpAddr) -> bool {
        let (own, other, length) = match (self.address.to_canonical(), address.to_canonical()) {
            (IpAddr::V4(a), IpAddr::V4(b)) => (a.to_bits().into(), b.to_bits().into(), 32),
            (IpAddr::V6(a), IpAddr::V6(b)) => (a.to_bits(), b.to_bits(), 128),
            _ => return false,
        };
        let host_bits = u32::from(length - self.bits.min(length));
        (own ^ other).checked_shr(host_bits).unwrap_or_default() == 0
    }
}

impl FromStr for Network {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (address, bits) = text.split_once('/').map_or((text, None), |(a, b)| (a, Some(b)));
        let address: IpAddr = address.parse().map_err(|_| "is not an IP address")?;
        let max_bits = if address.is_ipv4() { 32 } else { 128 };
        let bits = bits.map_or(Ok(max_bits), str::parse).ok().filter(|bits| *bits <= max_bits);
        Ok(Self { address, bits: bits.ok_or("has an invalid prefix length")? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn network_contains_addresses_with_its_prefix() {
        let has = |address: &str, bits, other: &str| {
            Network { address: address.parse().unwrap(), bits }.contains(other.parse().unwrap())
        };
        assert!(has("10.0.0.0", 8, "10.255.1.2") && !has("10.0.0.0", 8, "11.0.0.1"));
        assert!(has("10.0.0.5", 32, "10.0.0.5") && !has("10.0.0.5", 32, "10.0.0.4"));
        assert!(has("10.0.0.5", 32, "::ffff:10.0.0.5") && has("0.0.0.0", 0, "8.8.8.8"));
        assert!(has("fd00::", 8, "fd12::1") && !has("fd00::", 8, "fe80::1"));
        assert!(has("::", 0, "fd12::1") && !has("::", 0, "10.0.0.1"));
    }
}
