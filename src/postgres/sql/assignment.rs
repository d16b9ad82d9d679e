//! The role and epoch that the agent has written into a server's configuration.
//!
//! PostgreSQL's own state does not show whether its timeline is the cluster's. A standby that is
//! promoted manually takes the ID of the next epoch, and its cascading standbys follow it. Nothing of
//! that timeline may reach a backup repository or a standby cluster.

use quorate_types::Timeline;

/// SQL expression for the text that [`Assignment::parse`] reads. It is NULL on a server that is not
/// a member.
pub const ASSIGNMENT_SQL: &str =
    "current_setting('quorate.role', true) || ' ' || current_setting('quorate.epoch', true)";

/// A server is on a timeline that no primary of the cluster has started.
#[derive(Debug, thiserror::Error)]
#[error(
    "PostgreSQL is on timeline {0} after a promotion outside Quorate, so its data is not backed up. \
     Hint: run `hactl status`, and check that hanode runs on this node"
)]
pub struct UnassignedTimeline(Timeline);

/// The role and the newest timeline that a server may have.
#[derive(Debug, Clone, Copy)]
pub struct Assignment {
    may_be_primary: bool,
    newest: Timeline,
}

impl Assignment {
    /// Parses the result of [`ASSIGNMENT_SQL`]. An invalid one permits nothing.
    pub fn parse(text: Option<&str>) -> Self {
        let Some(text) = text else {
            return Self { may_be_primary: true, newest: Timeline(u32::MAX) };
        };
        let (role, epoch) = text.split_once(' ').unwrap_or_default();
        Self { may_be_primary: role == "primary", newest: Timeline(epoch.parse().unwrap_or(0)) }
    }

    /// Checks that a server in this state holds only the cluster's WAL. The agent writes a role
    /// before the server takes it.
    pub fn check(self, is_standby: bool, timeline: Timeline) -> Result<(), UnassignedTimeline> {
        match timeline <= self.newest && (is_standby || self.may_be_primary) {
            true => Ok(()),
            false => Err(UnassignedTimeline(timeline)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_assigned_timelines_are_permitted() {
        for (text, is_standby, timeline, is_permitted) in [
            (Some("primary 4"), false, 4, true),
            (Some("primary 4"), true, 3, true),
            (Some("standby 4"), true, 4, true),
            (None, false, 4, true),
            // Promoted manually, also after the promise for the next epoch.
            (Some("standby 4"), false, 5, false),
            (Some("sealed 5"), false, 5, false),
            (Some("primary 4"), false, 5, false),
            // Started without `standby.signal`.
            (Some("standby 4"), false, 4, false),
            // Cascading from a standby that was promoted manually.
            (Some("standby 4"), true, 5, false),
            (Some(" "), true, 1, false),
        ] {
            let checked = Assignment::parse(text).check(is_standby, Timeline(timeline));
            assert_eq!(checked.is_ok(), is_permitted, "{text:?} {is_standby} {timeline}");
        }
    }
}
