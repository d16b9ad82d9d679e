//! Messages between simulated clients and servers, and their encoding.
//!
//! A message is a type code followed by integers. It is not the PostgreSQL protocol, because
//! nothing here depends on the wire format.

use crate::check::RowId;

/// A server's role as reported in a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SessionRole {
    /// Whether the server is in recovery.
    pub standby: bool,
    /// Whether transactions of this session are read-only.
    pub read_only: bool,
    /// Timeline ID.
    pub timeline: u64,
}

impl SessionRole {
    /// Returns the epoch in which the server accepts writes, if it does.
    pub fn writable_epoch(self) -> Option<u64> {
        (!self.standby && !self.read_only).then_some(self.timeline)
    }
}

/// A client's request. The first on a connection is `Hello`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ClientMessage {
    /// Opens a session.
    Hello { override_read_only: bool },
    /// Asks for the role.
    Role,
    /// Asks for all rows.
    Rows,
    /// Inserts a row.
    Insert(RowId),
    /// Cancels the current statement. It has no response.
    Cancel,
}

/// A server's response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ServerMessage {
    /// Response to `Hello` and `Role`.
    Role(SessionRole),
    /// Response to `Rows`.
    Rows(SessionRole, Vec<(RowId, RowId)>),
    /// The insert was acknowledged on this timeline.
    Acknowledged(u64),
    /// The insert was committed locally, with a notice.
    Unconfirmed,
    /// The request was not executed, for this reason.
    Refused(String),
}

fn numbers(kind: u64, rest: &[u64]) -> Vec<u8> {
    std::iter::once(&kind).chain(rest).flat_map(|n| n.to_le_bytes()).collect()
}

fn parse(bytes: &[u8]) -> Option<(u64, Vec<u64>)> {
    let mut all = bytes.chunks_exact(8).map(|c| c.try_into().map(u64::from_le_bytes));
    let kind = all.next()?.ok()?;
    Some((kind, all.collect::<Result<_, _>>().ok()?))
}

impl ClientMessage {
    pub(super) fn encode(&self) -> Vec<u8> {
        match self {
            ClientMessage::Hello { override_read_only } => {
                numbers(0, &[u64::from(*override_read_only)])
            }
            ClientMessage::Role => numbers(1, &[]),
            ClientMessage::Rows => numbers(2, &[]),
            ClientMessage::Insert(value) => numbers(3, &[*value]),
            ClientMessage::Cancel => numbers(4, &[]),
        }
    }

    pub(super) fn parse(bytes: &[u8]) -> Option<Self> {
        let (kind, rest) = parse(bytes)?;
        Some(match (kind, rest.as_slice()) {
            (0, [override_read_only]) => {
                ClientMessage::Hello { override_read_only: *override_read_only != 0 }
            }
            (1, []) => ClientMessage::Role,
            (2, []) => ClientMessage::Rows,
            (3, [value]) => ClientMessage::Insert(*value),
            (4, []) => ClientMessage::Cancel,
            _ => return None,
        })
    }
}

impl SessionRole {
    fn numbers(self) -> [u64; 3] {
        [u64::from(self.standby), u64::from(self.read_only), self.timeline]
    }

    fn from_numbers(numbers: &[u64]) -> Option<Self> {
        let [standby, read_only, timeline] = *numbers else { return None };
        Some(Self { standby: standby != 0, read_only: read_only != 0, timeline })
    }
}

impl ServerMessage {
    pub(super) fn encode(&self) -> Vec<u8> {
        match self {
            ServerMessage::Role(role) => numbers(0, &role.numbers()),
            ServerMessage::Rows(role, ranges) => {
                let mut all = role.numbers().to_vec();
                all.extend(ranges.iter().flat_map(|(first, last)| [*first, *last]));
                numbers(1, &all)
            }
            ServerMessage::Acknowledged(timeline) => numbers(2, &[*timeline]),
            ServerMessage::Unconfirmed => numbers(3, &[]),
            ServerMessage::Refused(reason) => {
                let mut bytes = numbers(4, &[]);
                bytes.extend(reason.as_bytes());
                bytes
            }
        }
    }

    pub(super) fn parse(bytes: &[u8]) -> Option<Self> {
        if bytes.starts_with(&4u64.to_le_bytes()) {
            return Some(ServerMessage::Refused(String::from_utf8(bytes[8..].to_vec()).ok()?));
        }
        let (kind, rest) = parse(bytes)?;
        Some(match (kind, rest.as_slice()) {
            (0, role) => ServerMessage::Role(SessionRole::from_numbers(role)?),
            (1, rest) => {
                let (role, ranges) = rest.split_at_checked(3)?;
                let ranges = ranges.chunks_exact(2).map(|pair| (pair[0], pair[1])).collect();
                ServerMessage::Rows(SessionRole::from_numbers(role)?, ranges)
            }
            (2, [timeline]) => ServerMessage::Acknowledged(*timeline),
            (3, []) => ServerMessage::Unconfirmed,
            _ => return None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_round_trip() {
        for request in [
            ClientMessage::Hello { override_read_only: true },
            ClientMessage::Hello { override_read_only: false },
            ClientMessage::Role,
            ClientMessage::Rows,
            ClientMessage::Insert(77),
            ClientMessage::Cancel,
        ] {
            assert_eq!(ClientMessage::parse(&request.encode()), Some(request));
        }
        let role = SessionRole { standby: false, read_only: true, timeline: 9 };
        for response in [
            ServerMessage::Role(role),
            ServerMessage::Rows(role, vec![]),
            ServerMessage::Rows(role, vec![(1, 2), (7, 7)]),
            ServerMessage::Acknowledged(3),
            ServerMessage::Unconfirmed,
            ServerMessage::Refused("a read-only transaction".to_owned()),
            ServerMessage::Refused(String::new()),
        ] {
            assert_eq!(ServerMessage::parse(&response.encode()), Some(response));
        }
        assert_eq!(ClientMessage::parse(&[]), None);
        assert_eq!(ServerMessage::parse(&[9; 8]), None);
    }
}
