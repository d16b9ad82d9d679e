//! The network paths that a standby has tested.
//!
//! A lease only shows that the primary's small renewals reach the controllers. If its WAL does not
//! reach the standbys, commits wait although the lease is renewed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_types::{BootTime, Epoch, Lsn, MemberName};
use serde::{Deserialize, Serialize};

/// Time without new WAL after which a standby tests the path to the primary. The primary's health
/// probe writes WAL every two seconds.
pub const TEST_DELAY: Duration = Duration::from_secs(3);

/// Results of a standby's connection tests, or a primary's stalled standbys.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Connectivity {
    /// The primary's host refuses connections to `hanode`. The network works, so this is no short
    /// outage.
    #[serde(default)]
    pub agent_refused: bool,
    /// Set while the standby receives no WAL, and the primary may be the cause.
    #[serde(default)]
    pub blocked: Option<BlockedReplication>,
    /// On a primary: see [`crate::member::ack_timer::AckTimer::stalled`].
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub unacknowledged_ms: BTreeMap<MemberName, u64>,
}

impl Connectivity {
    /// Whether the member has no connectivity problem to report.
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// A standby receives no WAL, and it has lost its connection or its tests of the primary fail.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockedReplication {
    /// Epoch of the primary that the standby follows.
    pub epoch: Epoch,
    /// The other members whose PostgreSQL passes this standby's test.
    pub reachable: BTreeSet<MemberName>,
    /// How long this has lasted, in milliseconds; `None` from older versions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stalled_ms: Option<u64>,
    /// Whether the primary passes the test, so that the network is not the cause.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub primary_responds: bool,
}

/// The time that a standby has spent at its current flush LSN, and what it has found out meanwhile.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WalWait {
    pub epoch: Epoch,
    pub flushed: Lsn,
    pub since: BootTime,
    /// Whether the standby was seen not streaming. A WAL receiver that is frozen or waits for its
    /// own disk never times out.
    pub disconnected: bool,
    /// Whether the primary passed the last test, and since when tests have had that result.
    result: Option<(bool, BootTime)>,
    pub blocked: Option<BlockedReplication>,
}

impl WalWait {
    pub fn new(epoch: Epoch, flushed: Lsn, since: BootTime) -> Self {
        Self { epoch, flushed, since, disconnected: false, result: None, blocked: None }
    }

    /// Whether the next test can lead to a report, and so must include the other members.
    pub fn suspects_primary(&self) -> bool {
        self.disconnected || matches!(self.result, Some((false, _)))
    }

    /// Records a test of the primary. `reachable` is `None` if the other members were not tested.
    pub fn record_test(
        &mut self,
        (started, now): (BootTime, BootTime),
        primary_responds: bool,
        reachable: Option<BTreeSet<MemberName>>,
    ) {
        // Before the result changed, the lack of WAL had another cause: an idle primary, or an
        // outage that has ended.
        self.result.take_if(|(passed, _)| *passed != primary_responds);
        let (_, unchanged_since) = *self.result.get_or_insert((primary_responds, started));
        let stalled = now.since(self.since).min(now.since(unchanged_since) + TEST_DELAY);
        self.blocked =
            reachable.filter(|_| self.suspects_primary()).map(|reachable| BlockedReplication {
                epoch: self.epoch,
                reachable,
                stalled_ms: u64::try_from(stalled.as_millis()).ok(),
                primary_responds,
            });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{at_ms, names};

    #[test]
    fn idle_time_does_not_count_as_an_outage() {
        let mut wait = WalWait::new(Epoch(2), Lsn(500), at_ms(0));
        let mut test = |from, to, responds| {
            wait.record_test((at_ms(from), at_ms(to)), responds, Some(names("c")));
            wait.blocked.as_ref().and_then(|blocked| blocked.stalled_ms)
        };
        assert_eq!(test(3_000, 5_000, false), Some(5_000));
        assert_eq!(test(5_000, 5_001, true), None);
        assert_eq!(test(60_000, 62_000, false), Some(5_000));
        assert_eq!(test(62_000, 64_000, false), Some(7_000));
    }
}
