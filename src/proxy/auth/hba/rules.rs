//! Parses `pg_hba.conf` (PostgreSQL manual, "The pg_hba.conf File").
//!
//! Names are bytes, because PostgreSQL compares them before it knows an encoding.

use std::net::IpAddr;

use quorate_config::hba::{COLLATION_MISMATCH_DATABASE, Token, tokenize};

use super::certificate::{CertificatePolicy, NoPolicy};
use super::pattern::Pattern;

/// The `pg_hba.conf` rules for TCP connections, in file order.
#[derive(Debug)]
pub(super) struct HbaRules {
    pub(super) rules: Vec<HbaRule>,
    /// Whether the `pg_hba.conf` rules include all authentication options. The control plane omits
    /// those that may be secret.
    pub(super) has_options: bool,
    pub(super) certificates: Result<CertificatePolicy, NoPolicy>,
}

#[derive(Debug)]
pub(super) struct HbaRule {
    pub(super) transport: Transport,
    pub(super) databases: Vec<NameEntry>,
    pub(super) users: Vec<NameEntry>,
    pub(super) address: AddressEntry,
    pub(super) method: AuthMethod,
    pub(super) options: Vec<Vec<u8>>,
}

/// The connection type of a `pg_hba.conf` rule. The proxy never uses GSSAPI encryption.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Transport {
    Any,
    Tls,
    Plain,
}

/// One entry in the database or user field of a `pg_hba.conf` rule.
#[derive(Debug)]
pub(super) enum NameEntry {
    All,
    SameUser,
    SameRole,
    Replication,
    /// A `+role` entry in `pg_hba.conf`, which matches the members of that role.
    MemberOf(Vec<u8>),
    Exact(Vec<u8>),
    /// A `/expression` entry in `pg_hba.conf`; `None` if the regular expression uses syntax that
    /// the proxy does not implement.
    Pattern(Option<Box<Pattern>>),
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum AddressEntry {
    All,
    SameHost,
    SameNet,
    Subnet(Subnet),
    /// A host name in a `pg_hba.conf` rule, in lower case. If it begins with a dot, it matches as a
    /// suffix.
    Host(String),
    /// The `pg_hba.conf` line could not be parsed, so it may match any connection.
    Unreadable,
}

/// The IP address and netmask of a `pg_hba.conf` rule. The mask need not be contiguous.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Subnet {
    pub(super) address: IpAddr,
    pub(super) mask: IpAddr,
}

impl Subnet {
    pub(super) fn contains(&self, other: IpAddr) -> bool {
        use IpAddr::{V4, V6};
        match (self.address, self.mask, other) {
            (V4(address), V4(mask), V4(other)) => address & mask == other & mask,
            (V6(address), V6(mask), V6(other)) => address & mask == other & mask,
            _ => false,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AuthMethod {
    Reject,
    Trust,
    Password,
    Md5,
    Scram,
    Cert,
    Ident,
    /// The name of an authentication method that only PostgreSQL can apply, not the proxy.
    External(&'static str),
}

impl AuthMethod {
    const EXTERNAL: [&str; 7] = ["gss", "sspi", "ldap", "radius", "pam", "bsd", "oauth"];

    fn parse(name: &[u8]) -> Option<Self> {
        let own = [
            Self::Reject,
            Self::Trust,
            Self::Password,
            Self::Md5,
            Self::Scram,
            Self::Cert,
            Self::Ident,
        ];
        let mut all = own.into_iter().chain(Self::EXTERNAL.map(Self::External));
        all.find(|method| method.name().as_bytes() == name)
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Reject => "reject",
            Self::Trust => "trust",
            Self::Password => "password",
            Self::Md5 => "md5",
            Self::Scram => "scram-sha-256",
            Self::Cert => "cert",
            Self::Ident => "ident",
            Self::External(name) => name,
        }
    }
}

impl HbaRule {
    /// The value of an authentication option. As in PostgreSQL, the last one counts.
    pub(super) fn option(&self, name: &str) -> Option<&[u8]> {
        self.options.iter().rev().find_map(|o| o.strip_prefix(name.as_bytes())?.strip_prefix(b"="))
    }

    pub(super) fn requires_certificate(&self) -> bool {
        // PostgreSQL 13 and older accept these two values for "not required".
        let requires = |value: &[u8]| !matches!(value, b"0" | b"no-verify");
        self.method == AuthMethod::Cert
            || self.options.iter().any(|o| o.strip_prefix(b"clientcert=").is_some_and(requires))
    }

    fn unreadable() -> Self {
        Self {
            transport: Transport::Any,
            databases: vec![NameEntry::All, NameEntry::Replication],
            users: vec![NameEntry::All],
            address: AddressEntry::Unreadable,
            method: AuthMethod::External("unknown"),
            options: Vec::new(),
        }
    }
}

/// Options for parsing `pg_hba.conf` rules, which depend on where the rules come from.
#[derive(Debug, Clone, Copy)]
pub(super) struct Dialect {
    /// Whether a name that begins with a slash is a regular expression, as from PostgreSQL 16 on.
    pub(super) has_patterns: bool,
    pub(super) has_options: bool,
}

impl HbaRules {
    /// Parses `pg_hba.conf`. A line that cannot be parsed becomes a rule that may match anything,
    /// and is never skipped.
    pub(super) fn parse(text: &[u8], dialect: Dialect) -> Self {
        let mut rules = Vec::new();
        for fields in split_lines(text) {
            let Some([kind, ..]) = fields.first().map(Vec::as_slice) else { continue };
            let mut databases = fields.get(1).into_iter().flatten();
            let is_for_member =
                databases.any(|name| name.text == COLLATION_MISMATCH_DATABASE.as_bytes());
            if !is_for_member && !matches!(kind.text.as_slice(), b"local" | b"hostgssenc") {
                rules.push(parse_rule(&fields, dialect).unwrap_or_else(HbaRule::unreadable));
            }
        }
        Self { rules, has_options: dialect.has_options, certificates: Err(NoPolicy::NoMember) }
    }

    pub(super) fn is_complete(&self) -> bool {
        self.rules.iter().all(|rule| rule.address != AddressEntry::Unreadable)
    }
}

/// Splits `pg_hba.conf` or `pg_ident.conf` into the fields of each line, joining continued lines.
pub(super) fn split_lines(text: &[u8]) -> Vec<Vec<Vec<Token>>> {
    let (mut lines, mut line) = (Vec::new(), Vec::new());
    for part in text.split(|b| *b == b'\n').chain([&b""[..]]) {
        let part = part.strip_suffix(b"\r").unwrap_or(part);
        if let Some(continued) = part.strip_suffix(b"\\") {
            line.extend(continued);
            continue;
        }
        line.extend(part);
        lines.push(tokenize(&std::mem::take(&mut line)));
    }
    lines
}

fn parse_rule(fields: &[Vec<Token>], dialect: Dialect) -> Option<HbaRule> {
    let includes = |token: &Token| !token.is_quoted && matches!(token.text[..], [b'@', _, ..]);
    if fields.iter().flatten().any(includes) {
        return None;
    }
    let [kind, databases, users, rest @ ..] = fields else { return None };
    let transport = match single_token(kind)?.text.as_slice() {
        b"host" | b"hostnogssenc" => Transport::Any,
        b"hostssl" => Transport::Tls,
        b"hostnossl" => Transport::Plain,
        _ => return None,
    };
    let mut rest = rest.iter();
    let address = address(&mut rest.by_ref().map(|field| single_token(field)))?;
    let method = AuthMethod::parse(&single_token(rest.next()?)?.text)?;
    Some(HbaRule {
        transport,
        databases: databases.iter().map(|token| parse_database(token, dialect)).collect(),
        users: users.iter().map(|token| parse_user(token, dialect)).collect(),
        address,
        method,
        options: rest.flatten().map(|token| token.text.clone()).collect(),
    })
}

fn single_token(field: &[Token]) -> Option<&Token> {
    field.first().filter(|_| field.len() == 1)
}

fn parse_database(token: &Token, dialect: Dialect) -> NameEntry {
    match (token.is_quoted, token.text.as_slice()) {
        (false, b"sameuser") => NameEntry::SameUser,
        (false, b"samerole" | b"samegroup") => NameEntry::SameRole,
        (false, b"replication") => NameEntry::Replication,
        _ => name(token, dialect),
    }
}

pub(super) fn parse_user(token: &Token, dialect: Dialect) -> NameEntry {
    match (token.is_quoted, token.text.as_slice()) {
        (false, [b'+', role @ ..]) => NameEntry::MemberOf(role.to_vec()),
        _ => name(token, dialect),
    }
}

fn name(token: &Token, dialect: Dialect) -> NameEntry {
    match token.text.as_slice() {
        b"all" if !token.is_quoted => NameEntry::All,
        [b'/', pattern @ ..] if dialect.has_patterns => {
            NameEntry::Pattern(Pattern::compile(pattern).map(Box::new))
        }
        name => NameEntry::Exact(name.to_vec()),
    }
}

/// Parses the address field of a `pg_hba.conf` rule, and the mask if that is a separate field.
fn address<'a>(fields: &mut impl Iterator<Item = Option<&'a Token>>) -> Option<AddressEntry> {
    let token = fields.next()??;
    let text = std::str::from_utf8(&token.text).ok()?;
    match text {
        "all" if !token.is_quoted => return Some(AddressEntry::All),
        "samehost" if !token.is_quoted => return Some(AddressEntry::SameHost),
        "samenet" if !token.is_quoted => return Some(AddressEntry::SameNet),
        _ => {}
    }
    if let Some((address, bits)) = text.split_once('/') {
        let (address, bits): (IpAddr, u32) = (address.parse().ok()?, bits.parse().ok()?);
        let mask = match address {
            IpAddr::V4(_) if bits <= 32 => (!u32::MAX.unbounded_shr(bits)).to_be_bytes().into(),
            IpAddr::V6(_) if bits <= 128 => (!u128::MAX.unbounded_shr(bits)).to_be_bytes().into(),
            _ => return None,
        };
        return Some(AddressEntry::Subnet(Subnet { address, mask }));
    }
    if let Ok(address) = text.parse::<IpAddr>() {
        let mask: IpAddr = std::str::from_utf8(&fields.next()??.text).ok()?.parse().ok()?;
        return Some(AddressEntry::Subnet(Subnet { address, mask }));
    }
    // An address in a notation that only libc knows is followed by its mask, which is then no
    // method.
    Some(AddressEntry::Host(text.to_ascii_lowercase()))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn parse(text: &str) -> HbaRules {
        HbaRules::parse(text.as_bytes(), Dialect { has_patterns: true, has_options: true })
    }

    #[test]
    fn comments_continuations_and_other_transports_yield_no_rules() {
        let text = "# host all all all trust\nlocal all all peer\nhostgssenc all all all gss\n\n\
                    hostssl a, \\\r\n b all ::/0 ldap ldapport=1 \"ldapprefix=a #b\" # why\n";
        let [rule] = &parse(text).rules[..] else { panic!("expected one rule") };
        assert_eq!((rule.databases.len(), rule.method), (2, AuthMethod::External("ldap")));
        assert_eq!(rule.options, [&b"ldapport=1"[..], b"ldapprefix=a #b"]);
    }

    #[test]
    fn a_line_that_cannot_be_parsed_is_not_skipped() {
        for line in [
            "include other.conf",
            "host all @names all reject",
            "host all all 10.1/16 reject",
            "host all all 10.1 255.255.0.0 reject",
            "host all all 10.0.0.0/33 reject",
            "host all all all",
        ] {
            assert!(!parse(line).is_complete(), "{line}");
        }
    }

    #[test]
    fn subnets_are_of_one_address_family() {
        let contains = |subnet: &str, address: &str| match parse(&format!(
            "host all all {subnet} trust"
        ))
        .rules[0]
            .address
        {
            AddressEntry::Subnet(subnet) => subnet.contains(address.parse().unwrap()),
            ref other => panic!("{other:?}"),
        };
        assert!(contains("0.0.0.0/0", "10.1.2.3") && !contains("0.0.0.0/0", "::1"));
        assert!(contains("::/0", "fd00::1") && !contains("::/0", "10.1.2.3"));
        assert!(contains("fd00::/9", "fd7f::1") && !contains("fd00::/9", "fd80::1"));
        assert!(contains("::1/128", "::1") && !contains("::1/128", "::"));
        assert!(contains("fd00::1 ffff::", "fd00::2") && !contains("10.0.0.1/32", "10.0.0.0"));
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..<_>::default() })]

        #[test]
        fn any_host_line_yields_one_rule(rest in "[a-c0-9 ,\"#/+@.:(\\[*]{0,40}") {
            prop_assert_eq!(parse(&format!("host {rest}")).rules.len(), 1);
        }
    }
}
