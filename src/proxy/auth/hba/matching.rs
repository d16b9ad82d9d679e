//! Finds the rule that PostgreSQL would apply to a connection.
//!
//! Some facts may be unavailable, such as role membership while the local member is down. A rule
//! that depends on one is neither applied nor skipped: it becomes a candidate, and the search
//! continues.

use std::collections::BTreeSet;
use std::net::IpAddr;

use tokio::sync::OnceCell;

use super::network;
use super::rules::{AddressEntry, HbaRule, HbaRules, NameEntry, Subnet, Transport};
use crate::auth::local_catalog::LocalCatalog;
use crate::frontend::startup::{ReplicationMode, StartupMessage};

/// Why the proxy cannot tell whether a `pg_hba.conf` rule matches a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum Uncertainty {
    #[error("role membership is unknown without a running, current member on the proxy's host")]
    Membership,
    #[error("a regular expression uses syntax that the proxy does not support")]
    Pattern,
    #[error("user and database are encrypted")]
    Login,
    #[error("the lookup of a host name failed")]
    HostName,
    #[error("the networks of the server are unknown on the proxy's host")]
    Networks,
    #[error("a line cannot be parsed")]
    Syntax,
}

impl Uncertainty {
    /// Whether the unknown `pg_hba.conf` match depends on the source address, and so can differ
    /// between the client's connection and the proxy's.
    fn depends_on_address(self) -> bool {
        matches!(self, Self::HostName | Self::Networks | Self::Syntax)
    }
}

type MatchResult = Result<bool, Uncertainty>;

/// The user and database of a connection attempt.
#[derive(Debug)]
pub(super) struct LoginAttempt {
    pub(super) user: Vec<u8>,
    pub(super) database: Vec<u8>,
    /// Whether the connection is for physical replication. One for logical replication matches
    /// `pg_hba.conf` rules like an ordinary connection.
    pub(super) is_replication: bool,
    verifiers: Option<LocalCatalog>,
    /// The user and every role of which it is a member; `None` if unknown.
    roles: OnceCell<Option<BTreeSet<Vec<u8>>>>,
}

impl LoginAttempt {
    pub(super) fn new(start: &StartupMessage, verifiers: Option<LocalCatalog>) -> Self {
        let (user, database) = start.names();
        Self {
            user: user.to_vec(),
            database: database.to_vec(),
            is_replication: start.replication == ReplicationMode::Physical,
            verifiers,
            roles: OnceCell::new(),
        }
    }

    /// The SQLSTATE of a refusal for `reason`. While a node's member is down or lags, the client should
    /// try its next host, and not be banned.
    pub(super) fn sqlstate(&self, reason: Uncertainty) -> &'static str {
        match reason {
            Uncertainty::Membership if self.verifiers.is_some() => "57P03",
            _ => "28000",
        }
    }

    async fn is_member_of(&self, role: &[u8]) -> MatchResult {
        let fetch = || async {
            self.verifiers.as_ref()?.memberships(std::str::from_utf8(&self.user).ok()?).await
        };
        let roles = self.roles.get_or_init(fetch).await.as_ref();
        roles.map(|roles| roles.contains(role)).ok_or(Uncertainty::Membership)
    }

    /// Whether an entry in a `pg_hba.conf` list of users or databases matches the connection's
    /// name, `own`.
    pub(super) async fn is_listed(&self, list: &[NameEntry], own: &[u8]) -> MatchResult {
        let mut found = Ok(false);
        for name in list {
            let matches = match name {
                NameEntry::All => Ok(true),
                NameEntry::Replication => Ok(false),
                NameEntry::SameUser => Ok(self.user == self.database),
                NameEntry::SameRole => self.is_member_of(&self.database).await,
                NameEntry::MemberOf(role) => self.is_member_of(role).await,
                NameEntry::Exact(name) => Ok(name == own),
                NameEntry::Pattern(pattern) => {
                    pattern.as_ref().and_then(|p| p.matches(own)).ok_or(Uncertainty::Pattern)
                }
            };
            match matches {
                Ok(true) => return Ok(true),
                Ok(false) => {}
                unknown => found = unknown,
            }
        }
        found
    }

    async fn matches(&self, rule: &HbaRule) -> MatchResult {
        let database = match self.is_replication {
            true => Ok(rule.databases.iter().any(|name| matches!(name, NameEntry::Replication))),
            false => self.is_listed(&rule.databases, &self.database).await,
        };
        if database == Ok(false) {
            return database;
        }
        both(database, self.is_listed(&rule.users, &self.user).await)
    }
}

/// Logical AND of two results that may be unknown. If both are unknown, the second reason is kept.
fn both(first: MatchResult, second: MatchResult) -> MatchResult {
    match (first, second) {
        (Ok(false), _) | (_, Ok(false)) => Ok(false),
        (_, Err(unknown)) | (Err(unknown), _) => Err(unknown),
        (Ok(true), Ok(true)) => Ok(true),
    }
}

/// The host that `samehost` and `samenet` refer to.
#[derive(Debug)]
pub(super) enum ServerHost {
    /// The proxy's own host, which also runs a member.
    Local,
    /// The hosts of remote PostgreSQL servers, given as `host:port`.
    Remote(Vec<String>),
}

/// Source address and encryption of a connection.
#[derive(Debug)]
pub(super) struct ConnectionOrigin {
    pub(super) address: IpAddr,
    pub(super) is_encrypted: bool,
    server: ServerHost,
    host_name: OnceCell<Option<Option<String>>>,
}

impl ConnectionOrigin {
    pub(super) fn new(address: IpAddr, is_encrypted: bool, server: ServerHost) -> Self {
        // PostgreSQL listens on each address family separately, so it never sees an IPv4-mapped
        // address.
        Self { address: address.to_canonical(), is_encrypted, server, host_name: OnceCell::new() }
    }

    async fn matches(&self, address: &AddressEntry) -> MatchResult {
        match address {
            AddressEntry::All => Ok(true),
            AddressEntry::Subnet(subnet) => Ok(subnet.contains(self.address)),
            AddressEntry::SameHost => self.is_near_server(false).await,
            AddressEntry::SameNet => self.is_near_server(true).await,
            AddressEntry::Host(name) => self.has_name(name).await,
            AddressEntry::Unreadable => Err(Uncertainty::Syntax),
        }
    }

    async fn is_near_server(&self, whole_subnet: bool) -> MatchResult {
        let interfaces = network::interfaces().ok_or(Uncertainty::Networks)?;
        let ServerHost::Remote(servers) = &self.server else {
            let covers = |own: &Subnet| match whole_subnet {
                true => own.contains(self.address),
                false => own.address == self.address,
            };
            return Ok(interfaces.iter().any(covers));
        };
        // A remote server's subnets are known only if this host is in them too.
        let mut found = if whole_subnet { Err(Uncertainty::Networks) } else { Ok(false) };
        for server in servers {
            let Some(addresses) = network::resolve(server).await else {
                found = Err(Uncertainty::HostName);
                continue;
            };
            for server in addresses.iter().map(|address| address.ip().to_canonical()) {
                let shared = |own: &Subnet| own.contains(server) && own.contains(self.address);
                if server == self.address || (whole_subnet && interfaces.iter().any(shared)) {
                    return Ok(true);
                }
            }
        }
        found
    }

    /// Checks whether the connection's source address has the host name `wanted`. The name must
    /// resolve back to the address, because the owner of an address controls its reverse lookup.
    async fn has_name(&self, wanted: &str) -> MatchResult {
        let found = self.host_name.get_or_init(|| network::host_name(self.address)).await;
        let Some(name) = found.as_ref().ok_or(Uncertainty::HostName)? else { return Ok(false) };
        if !(name == wanted || (wanted.starts_with('.') && name.ends_with(wanted))) {
            return Ok(false);
        }
        let addresses =
            network::resolve(&format!("{name}:0")).await.ok_or(Uncertainty::HostName)?;
        Ok(addresses.iter().any(|address| address.ip().to_canonical() == self.address))
    }
}

/// Indexes of the `pg_hba.conf` rules that could be the first to match a connection.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct CandidateRules {
    /// Indexes of the `pg_hba.conf` rules that may match, each with the reason why that is unknown.
    pub(super) uncertain: Vec<(usize, Uncertainty)>,
    /// Index of the first `pg_hba.conf` rule that definitely matches. It follows all uncertain
    /// ones.
    pub(super) certain: Option<usize>,
}

impl CandidateRules {
    /// Finds the `pg_hba.conf` rules that could be the first to match a connection. `login` is
    /// `None` if TLS passthrough hides the user and database.
    pub(super) async fn find(
        rules: &HbaRules,
        origin: &ConnectionOrigin,
        login: Option<&LoginAttempt>,
    ) -> Self {
        let excluded = if origin.is_encrypted { Transport::Plain } else { Transport::Tls };
        let mut found = Self::default();
        for (index, rule) in rules.rules.iter().enumerate() {
            let is_elsewhere =
                matches!(rule.address, AddressEntry::Subnet(s) if !s.contains(origin.address));
            if rule.transport == excluded || is_elsewhere {
                continue;
            }
            let is_for_all =
                |list: &[NameEntry]| list.iter().any(|name| matches!(name, NameEntry::All));
            let names = match login {
                Some(login) => login.matches(rule).await,
                // `all` does not cover physical replication, which the server checks for the
                // proxy's address.
                None if is_for_all(&rule.databases) && is_for_all(&rule.users) => Ok(true),
                None => Err(Uncertainty::Login),
            };
            if names == Ok(false) {
                continue;
            }
            match both(names, origin.matches(&rule.address).await) {
                Ok(true) => return Self { certain: Some(index), ..found },
                Ok(false) => {}
                Err(unknown) => found.uncertain.push((index, unknown)),
            }
        }
        found
    }

    pub(super) fn indexes(&self) -> impl Iterator<Item = usize> {
        self.uncertain.iter().map(|(index, _)| *index).chain(self.certain)
    }

    /// Returns a reason, if any, why it is uncertain which `pg_hba.conf` rule matches that depends
    /// on the client's address. PostgreSQL cannot resolve such a case either, because it sees only
    /// the proxy's address.
    pub(super) fn address_uncertainty(&self) -> Option<Uncertainty> {
        self.uncertain.iter().map(|(_, reason)| *reason).find(|reason| reason.depends_on_address())
    }
}
