//! Access rules that are unsafe in combination with a proxy.

// From `core`: address types only, no sockets.
use core::net::{IpAddr, Ipv4Addr};

use super::{Diagnosis, DoctorInput};
use crate::spec::hba::split_fields;
use crate::state::alarm::bounded;

/// Maximum number of proxies that a finding names.
const LISTED_PROXIES_MAX: usize = 5;

/// A rule of `pg_hba.conf` for TCP connections.
struct HostRule {
    /// Fields of the `pg_hba.conf` rule up to the authentication method. Options are left out
    /// because they can hold secrets.
    fields: Vec<String>,
}

/// Whether a rule matches the address that a proxy connects from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AddressMatch {
    No,
    Unknown,
    Yes,
}

/// Known facts about a proxy's host.
struct ProxyHost<'a> {
    /// IP address or host name, if the proxy shares a node with a member or a controller.
    host: Option<&'a str>,
    has_member: bool,
}

/// Reports each `trust` or `ident` rule that matches one of the cluster's proxies, given by name.
pub fn proxies(input: &DoctorInput<'_>, names: &[&str]) -> Vec<Diagnosis> {
    let rules: Vec<(usize, HostRule)> = (1..)
        .zip(&input.state.spec.hba)
        .filter_map(|(number, line)| Some((number, HostRule::parse(line)?)))
        .collect();
    let mut findings = Vec::new();
    for (index, (number, rule)) in rules.iter().enumerate() {
        let method = rule.method();
        if !matches!(method, "trust" | "ident") {
            continue;
        }
        let coverage = |name: &str| {
            let proxy = ProxyHost::new(input, name);
            let hides = |(_, earlier): &(usize, HostRule)| {
                earlier.shadows(rule) && earlier.covers(&proxy) == AddressMatch::Yes
            };
            if rules[..index].iter().any(hides) { AddressMatch::No } else { rule.covers(&proxy) }
        };
        let list = |wanted, verb: &str| {
            let mut names: Vec<&str> =
                names.iter().copied().filter(|n| coverage(n) == wanted).collect();
            // A proxy that was reloaded reports once per process.
            names.sort_unstable();
            names.dedup();
            let more = if names.len() > LISTED_PROXIES_MAX { " and others" } else { "" };
            names.truncate(LISTED_PROXIES_MAX);
            (!names.is_empty()).then(|| format!("{verb} the proxy on {}{more}", names.join(", ")))
        };
        let matched =
            [list(AddressMatch::Yes, "matches"), list(AddressMatch::Unknown, "may match")];
        let matched: Vec<String> = matched.into_iter().flatten().collect();
        if matched.is_empty() {
            continue;
        }
        findings.push(Diagnosis::warning(
            "cluster.proxy-trust",
            format!(
                "hba rule {number} ({}) {}, so that proxy's clients need no password if it has \
                 enforce_hba = false, if it or the Raft leader runs a version that does not \
                 enforce hba, or if they connect over loopback to a proxy on a host without a \
                 member",
                bounded(&rule.fields.join(" ")),
                matched.join(" and "),
            ),
            format!("replace {method} with scram-sha-256, or exclude the proxies' addresses from the rule"),
        ));
    }
    findings
}

impl<'a> ProxyHost<'a> {
    fn new(input: &DoctorInput<'a>, name: &str) -> Self {
        let member = input.state.members.values().find(|member| member.node.as_str() == name);
        let of_member = member.and_then(|member| Some(member.address.rsplit_once(':')?.0));
        let of_voter = || Some(input.voters.iter().find(|voter| voter.name == name)?.host.as_str());
        let host = of_member.or_else(of_voter).map(|host| host.trim_matches(['[', ']']));
        Self { host, has_member: member.is_some() }
    }

    /// Returns the source address of the proxy's connections, if the configuration shows it.
    fn address(&self) -> Option<IpAddr> {
        match self.host? {
            "localhost" => Some(Ipv4Addr::LOCALHOST.into()),
            host => match host.parse().ok()? {
                IpAddr::V4(address) if address.is_loopback() => Some(Ipv4Addr::LOCALHOST.into()),
                address => Some(address),
            },
        }
    }
}

impl HostRule {
    fn parse(line: &str) -> Option<Self> {
        let mut fields = split_fields(line)?;
        // The proxy never uses GSSAPI encryption.
        if matches!(fields.first()?.as_str(), "local" | "hostgssenc") {
            return None;
        }
        let length = 5 + usize::from(fields.get(3)?.parse::<IpAddr>().is_ok());
        fields.truncate(length);
        (fields.len() == length).then_some(Self { fields })
    }

    fn method(&self) -> &str {
        self.fields.last().map_or("", String::as_str)
    }

    /// Whether this `pg_hba.conf` rule matches every connection that `later` would, by type,
    /// database and user.
    fn shadows(&self, later: &Self) -> bool {
        let (own, later) = (&self.fields, &later.fields);
        let replicates = later[1].split(',').any(|database| database == "replication");
        (own[0] == "host" || own[0] == later[0])
            && ((own[1] == "all" && !replicates) || own[1] == later[1])
            && (own[2] == "all" || own[2] == later[2])
    }

    /// Returns the address and mask of the `pg_hba.conf` rule, if it has an IP range.
    fn range(&self) -> Option<(IpAddr, u128)> {
        match self.fields[3].split_once('/') {
            Some((address, length)) => {
                let address: IpAddr = address.parse().ok()?;
                let width: u32 = if address.is_ipv4() { 32 } else { 128 };
                Some((address, u128::MAX.unbounded_shl(width.checked_sub(length.parse().ok()?)?)))
            }
            None => Some((self.fields[3].parse().ok()?, bits(self.fields[4].parse().ok()?))),
        }
    }

    fn covers(&self, proxy: &ProxyHost<'_>) -> AddressMatch {
        let from_bool = |matches| if matches { AddressMatch::Yes } else { AddressMatch::No };
        let address = self.fields[3].to_ascii_lowercase();
        match (address.as_str(), self.range(), proxy.address()) {
            ("all", ..) => AddressMatch::Yes,
            ("samehost", ..) => from_bool(proxy.has_member),
            ("samenet", ..) if proxy.has_member => AddressMatch::Yes,
            (_, Some((range, mask)), Some(own)) => {
                from_bool(range.is_ipv4() == own.is_ipv4() && (bits(range) ^ bits(own)) & mask == 0)
            }
            // A proxy connects to the address that a member advertises, also on its own host.
            (_, Some((range, _)), None) if range.is_loopback() => AddressMatch::No,
            ("localhost", _, own) => from_bool(own.is_some_and(|own| own.is_loopback())),
            (name, ..) if proxy.host.is_some_and(|host| host.eq_ignore_ascii_case(name)) => {
                AddressMatch::Yes
            }
            _ => AddressMatch::Unknown,
        }
    }
}

fn bits(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.to_bits().into(),
        IpAddr::V6(address) => address.to_bits(),
    }
}
