//! The source's servers, and the steps of its own failover manager.

use super::wal::Wal;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    Primary,
    /// A primary that has stopped. Its WAL may still be on the way to standbys.
    Down,
    Standby,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Server {
    pub role: Role,
    pub wal: Wal,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Source {
    /// The primary, or the server that streams from the cluster.
    pub leader: Server,
    pub other: Option<Server>,
    /// Whether the leader has the second address.
    is_swapped: bool,
    pub is_demoted: bool,
    /// Whether the running primary has a `standby.signal`.
    pub has_signal: bool,
    /// Whether the stopped leader starts as a primary even if the source is demoted.
    pub restarts_writable: bool,
}

impl Server {
    fn promoted(self) -> Self {
        Self { role: Role::Primary, wal: self.wal.with_timeline(self.wal.epoch().next()) }
    }

    /// Starts as a standby, or else streams all of `upstream`, after a rewind if necessary.
    fn following(self, upstream: Option<Wal>) -> Self {
        let newer = upstream.filter(|wal| self.role == Role::Standby && wal.end() > self.wal.end());
        Self { role: Role::Standby, wal: newer.unwrap_or(self.wal) }
    }
}

impl Source {
    pub fn new(servers: usize, wal: Wal) -> Self {
        let other = (servers > 1).then_some(Server { role: Role::Standby, wal });
        Self {
            leader: Server { role: Role::Primary, wal },
            other,
            is_swapped: false,
            is_demoted: false,
            has_signal: false,
            restarts_writable: false,
        }
    }

    pub fn by_address(self) -> [Option<Server>; 2] {
        let leader = Some(self.leader);
        if self.is_swapped { [self.other, leader] } else { [leader, self.other] }
    }

    pub fn servers(self) -> impl Iterator<Item = Server> {
        self.by_address().into_iter().flatten()
    }

    pub fn is_writable(self) -> bool {
        self.leader.role == Role::Primary
    }

    pub fn is_standby_cluster(self) -> bool {
        self.is_demoted && self.servers().all(|server| server.role == Role::Standby)
    }

    pub fn stopped(self, is_clean: bool) -> Self {
        let wal = if is_clean { self.leader.wal.with_shutdown() } else { self.leader.wal };
        Self { leader: Server { role: Role::Down, wal }, has_signal: false, ..self }
    }

    /// Begins a restart that somebody else has requested.
    pub fn restarting(self) -> Self {
        Self { restarts_writable: !self.has_signal, ..self.stopped(true) }
    }

    /// Promotes the other server, if it runs.
    pub fn failed_over(self) -> Option<Self> {
        let leader = self.other.filter(|other| other.role == Role::Standby)?.promoted();
        Some(Self {
            leader,
            other: Some(self.leader),
            is_swapped: !self.is_swapped,
            is_demoted: false,
            has_signal: false,
            restarts_writable: false,
        })
    }

    /// Returns what the manager may do next. `upstream` is the WAL of the cluster's primary.
    pub fn steps(self, upstream: Option<Wal>, acknowledged: Wal) -> Vec<(&'static str, Self)> {
        let Self { leader, is_demoted, .. } = self;
        let with = |leader| Self { leader, restarts_writable: false, ..self };
        let first = match (leader.role, is_demoted && !self.restarts_writable) {
            (Role::Primary, true) => ("the source shuts down", self.stopped(true)),
            (_, true) => ("the source follows the cluster", with(leader.following(upstream))),
            (Role::Standby, false) => ("the source is promoted", with(leader.promoted())),
            (_, false) => ("the source restarts", with(Server { role: Role::Primary, ..leader })),
        };
        let other = self.other.map(|other| other.following(Some(leader.wal)));
        let mut steps = vec![first, ("the source's standby follows", Self { other, ..self })];
        let is_fit = |other: Server| {
            other.wal.starts_with(acknowledged) && other.wal.epoch() == leader.wal.epoch()
        };
        if leader.role == Role::Down && !is_demoted && self.other.is_some_and(is_fit) {
            steps.extend(self.failed_over().map(|next| ("the source fails over", next)));
        }
        steps
    }
}
