//! Options of the Raft layer and their mapping to openraft's configuration: elections, snapshots
//! and limits.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use openraft::{Config, ConfigError, SnapshotPolicy};
use quorate_domain::mutant::{Mutant, without};
use quorate_domain::state::feature_level::FeatureLevel;
use quorate_types::{ZoneName, millis};

use crate::commit_floor;
use crate::types::Peer;

/// Upper limit of the automatic heartbeat interval of an idle leader. A dead leader is probed only
/// after a heartbeat is overdue.
const IDLE_HEARTBEAT_MAX: Duration = Duration::from_millis(200);

/// Raft options of one controller.
#[derive(Debug, Clone)]
pub struct Options {
    /// This node's ID. Must be in `members`, and is never reused for another store.
    pub node_id: u64,
    /// Initial members, including this node; identical on all of them. After the group has formed,
    /// used only for their addresses.
    pub members: BTreeMap<u64, Peer>,
    /// Controllers beyond the initial members that this node has learned of. A node with an empty
    /// store must query them too before it creates or joins the Raft group.
    pub learned: BTreeMap<u64, Peer>,
    /// Whether this node may create a new Raft group. Must be false if it joins an existing group,
    /// or knows of an earlier group with nodes other than `members`.
    pub may_found: bool,
    /// Name of the control plane. Peers with another name are rejected.
    pub control_plane: String,
    /// Interval between the leader's heartbeats.
    pub heartbeat: Duration,
    /// Whether `heartbeat` also applies while all members respond promptly. Otherwise the leader
    /// then uses a longer interval.
    pub is_heartbeat_fixed: bool,
    /// Minimum time without a leader before an election.
    pub election_min: Duration,
    /// Maximum time without a leader before an election. A leader also steps down if its own append
    /// takes longer.
    pub election_max: Duration,
    /// Number of entries between snapshots.
    pub snapshot_entries: u64,
    /// Number of entries to retain although a snapshot covers them. Generous, because openraft has
    /// a race between purging and applying under heavy writes, and so that a lagging follower needs
    /// no snapshot.
    pub keep_entries: u64,
    /// Maximum size of a serialized command, in bytes.
    pub command_bytes_max: usize,
    /// Highest feature level that this version supports.
    pub level: FeatureLevel,
    /// Zone of this node, which it tells its peers.
    pub zone: Option<ZoneName>,
    /// The last contact round that this node saved before it started.
    pub contact_round: Option<u64>,
}

impl Options {
    /// Returns the default options for `node_id` among `members`.
    pub fn new(
        node_id: u64,
        members: BTreeMap<u64, Peer>,
        control_plane: impl Into<String>,
    ) -> Self {
        Self {
            node_id,
            members,
            learned: BTreeMap::new(),
            may_found: true,
            control_plane: control_plane.into(),
            heartbeat: Duration::from_millis(100),
            is_heartbeat_fixed: false,
            election_min: Duration::from_millis(500),
            election_max: Duration::from_millis(1000),
            snapshot_entries: 2000,
            keep_entries: 5000,
            command_bytes_max: 1 << 20,
            level: FeatureLevel::KNOWN,
            zone: None,
            contact_round: None,
        }
    }

    /// Builds openraft's configuration, which validates the ordering of the timeouts.
    pub(super) fn config(&self) -> Result<Arc<Config>, ConfigError> {
        let config = Config {
            cluster_name: self.control_plane.clone(),
            heartbeat_interval: millis(self.heartbeat),
            election_timeout_min: millis(self.vote_timeout()),
            election_timeout_max: millis(self.election_max) / 2,
            // A rejoining follower must not force a healthy leader out.
            enable_pre_vote: Some(true),
            // A leader that resumes without an election may have lost an entry that it had already
            // sent, and would write a different one under the same log ID.
            enable_leader_restore: Some(without(Mutant::LeaderRestored)),
            // Resend the log to a follower that was reverted to a snapshot. `commit_floor` keeps it
            // from electing a candidate that lacks the entries it lost.
            allow_log_reversion: Some(
                !without(Mutant::RevertedNotResent) && !commit_floor::is_testing_durability(),
            ),
            install_snapshot_timeout: 10_000,
            max_payload_entries: 256,
            snapshot_policy: SnapshotPolicy::LogsSinceLast(self.snapshot_entries),
            max_in_snapshot_log_to_keep: self.keep_entries,
            replication_lag_threshold: self.snapshot_entries + self.keep_entries,
            purge_batch_size: 256,
            backoff: "100ms 200ms ...500ms".to_owned(),
            api_channel_size: Some(4096),
            // A bound gives no backpressure here: the core itself sends on this channel and would
            // deadlock. Unused capacity takes no memory.
            notification_channel_size: None,
            state_machine_channel_size: Some(1024),
            ..Config::default()
        };
        Ok(Arc::new(config.validate()?))
    }

    /// Returns openraft's minimum election timeout, which is also the time limit for a vote,
    /// including the voter's disk write.
    ///
    /// An openraft follower waits for the leader's lease, which equals the maximum timeout, and
    /// then for a random timeout. With half of `election_max` as the maximum, the sum never exceeds
    /// `election_max`; only a node that was rejected for a shorter log waits twice as long once
    /// more. The minimum only has to leave enough randomness to avoid split votes. A voter whose
    /// disk is slower writes its vote in advance: see `health::slow_disks`.
    pub(super) fn vote_timeout(&self) -> Duration {
        (self.election_max / 2 * 7 / 10).max(self.election_min / 2)
    }

    /// Interval between heartbeats while all members respond promptly.
    pub(super) fn idle_heartbeat(&self) -> Duration {
        if self.is_heartbeat_fixed { self.heartbeat } else { self.longest_heartbeat() }
    }

    /// Time after a leader's message at which its next one is overdue. The leader's options may
    /// differ from this node's.
    pub(super) fn heartbeat_overdue(&self) -> Duration {
        self.longest_heartbeat() * 5 / 4
    }

    /// A fifth of `election_max` lets two heartbeats fit into the leader's lease, and four into a
    /// follower's timeout.
    fn longest_heartbeat(&self) -> Duration {
        (self.election_max / 5).min(IDLE_HEARTBEAT_MAX).max(self.heartbeat)
    }

    /// Timeout of one append or heartbeat. A read barrier takes at most `election_max`.
    pub(super) fn append_timeout(&self) -> Duration {
        self.election_max * 3 / 4
    }

    /// Digest of the initial members, for comparison between nodes.
    pub(super) fn members_digest(&self) -> u32 {
        let mut digest = 0;
        for (id, peer) in &self.members {
            digest = crc32c::crc32c_append(digest, &id.to_le_bytes());
            for text in [&peer.name, &peer.address] {
                digest = crc32c::crc32c_append(digest, text.as_bytes());
                digest = crc32c::crc32c_append(digest, &[0]);
            }
        }
        digest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_profile_is_valid_and_safe() {
        let options = Options::new(1, BTreeMap::new(), "cp");
        let config = options.config().unwrap();
        assert_eq!(config.enable_leader_restore, Some(false));
        assert_eq!(config.enable_pre_vote, Some(true));
        // A voter must write to disk first, so most of the election time is reserved for that.
        assert_eq!((config.election_timeout_min, config.election_timeout_max), (350, 500));
        let ms = Duration::from_millis;
        let wrong = Options { election_min: ms(50), election_max: ms(100), ..options };
        assert!(wrong.config().is_err());
    }
}
