//! The configured limits that apply to one pool.

use quorate_config::{PoolOverride, PoolSettings};

use super::group::{LOGINS_MAX, PoolGroup};

/// The purpose of a pool's connections. All kinds count against the limits that pools share.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PoolKind {
    /// Transactions of pooled clients.
    Shared,
    /// Logins of clients that the proxy has authenticated.
    Login,
    /// Logins of clients that the server has yet to authenticate.
    Authentication,
    /// Sessions that cannot be pooled.
    Dedicated,
    /// The proxy's own queries.
    Internal,
}

impl PoolKind {
    /// Names the kind among the processes of a proxy, which may run different versions.
    pub(super) fn key(self) -> &'static str {
        match self {
            Self::Shared => "shared",
            Self::Login => "login",
            Self::Authentication => "authentication",
            Self::Dedicated => "dedicated",
            Self::Internal => "internal",
        }
    }
}

/// A limit on the connections of several pools together, at one member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SharedLimit {
    /// Name of the configuration option that sets this connection limit.
    pub(super) option: &'static str,
    /// The user that the connection limit applies to; `None` for every user.
    user: Option<String>,
    /// The database that the connection limit applies to; `None` for every database.
    database: Option<String>,
    /// The kind of connection that the limit applies to; `None` for every kind.
    pub(super) kind: Option<PoolKind>,
    pub(super) max: usize,
}

impl SharedLimit {
    pub(super) const UNLIMITED: usize = u32::MAX as usize;

    /// Names the connections that the limit covers, like [`PoolKind::key`].
    pub(super) fn key(&self) -> String {
        let [user, database] = [&self.user, &self.database].map(|n| n.as_deref().unwrap_or(""));
        format!("{}\0{user}\0{database}", self.kind.map_or("all", PoolKind::key))
    }

    pub(super) fn with_max(&self, max: usize) -> Self {
        Self { max, ..self.clone() }
    }

    pub(super) fn covers(&self, group: &PoolGroup) -> bool {
        matches(self.user.as_deref(), self.database.as_deref(), group)
    }
}

/// Whether a group of connection pools is for this user and this database. `None` matches any.
pub(super) fn matches(user: Option<&str>, database: Option<&str>, group: &PoolGroup) -> bool {
    user.is_none_or(|user| user == group.user) && database.is_none_or(|name| name == group.database)
}

pub(super) fn min_pool_size(settings: &PoolSettings, group: &PoolGroup) -> usize {
    let applies = |o: &&PoolOverride| matches(o.user.as_deref(), o.database.as_deref(), group);
    let particular = settings.overrides.iter().filter(applies).find_map(|o| o.min_pool_size);
    particular.unwrap_or(settings.min_pool_size)
}

#[derive(Debug)]
pub(super) struct PoolLimits {
    pub(super) kind: PoolKind,
    pub(super) size: usize,
    pub(super) pinned_max: usize,
    pub(super) shared: Vec<SharedLimit>,
}

impl PoolLimits {
    pub(super) fn new(pool_size: usize, settings: &PoolSettings, group: &PoolGroup) -> Self {
        let applies = |o: &&PoolOverride| matches(o.user.as_deref(), o.database.as_deref(), group);
        let overrides = || settings.overrides.iter().filter(applies);
        let general = [
            ("servers_max", None, None, settings.servers_max),
            ("user_servers_max", Some(&group.user), None, settings.user_servers_max),
            ("database_servers_max", None, Some(&group.database), settings.database_servers_max),
        ];
        let particular = overrides().map(|o| {
            ("servers_max of [[proxy.pool]]", o.user.as_ref(), o.database.as_ref(), o.servers_max)
        });
        let shared =
            general.into_iter().chain(particular).filter_map(|(option, user, database, max)| {
                Some(SharedLimit {
                    option,
                    user: user.cloned(),
                    database: database.cloned(),
                    kind: None,
                    max: max?,
                })
            });
        Self {
            size: overrides().find_map(|o| o.pool_size).unwrap_or(pool_size),
            pinned_max: overrides().find_map(|o| o.pinned_max).unwrap_or(settings.pinned_max),
            shared: shared.collect(),
            kind: PoolKind::Shared,
        }
    }

    /// Returns the lowest limit for each set of pools that includes this one. Sets without a limit
    /// are included, because a newer process may have one.
    pub(super) fn scopes(&self, group: &PoolGroup) -> Vec<SharedLimit> {
        let (user, database) = (Some(&group.user), Some(&group.database));
        let unlimited = [(None, None), (user, None), (None, database), (user, database)];
        let unlimited = unlimited.map(|(user, database)| SharedLimit {
            option: "servers_max",
            user: user.cloned(),
            database: database.cloned(),
            kind: None,
            max: SharedLimit::UNLIMITED,
        });
        let mut scopes: Vec<SharedLimit> = Vec::new();
        for limit in self.shared.iter().cloned().chain(unlimited) {
            match scopes.iter_mut().find(|known| known.key() == limit.key()) {
                Some(known) if limit.max < known.max => *known = limit,
                Some(_) => {}
                None => scopes.push(limit),
            }
        }
        scopes
    }

    /// Derives the limits for a kind of connection from those of the shared pool.
    pub(super) fn for_kind(mut self, kind: PoolKind) -> Self {
        self.size = match kind {
            PoolKind::Shared => return self,
            PoolKind::Login | PoolKind::Authentication | PoolKind::Internal => {
                self.size.max(LOGINS_MAX)
            }
            PoolKind::Dedicated => self.size + self.pinned_max,
        };
        if matches!(kind, PoolKind::Authentication | PoolKind::Dedicated) {
            // The client decides how long these stay open, so they must leave room for the others.
            // The halves come first: closing a shared connection does not help against them.
            let half = |limit: &SharedLimit| SharedLimit {
                kind: Some(kind),
                max: (limit.max.saturating_sub(usize::from(kind == PoolKind::Authentication)) / 2)
                    .max(1),
                ..limit.clone()
            };
            self.shared = self.shared.iter().map(half).chain(self.shared.clone()).collect();
        }
        Self { kind, ..self }
    }
}
