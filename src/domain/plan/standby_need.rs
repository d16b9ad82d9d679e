//! Tells whether commits would wait if a standby stopped streaming.

use quorate_types::MemberName;

use super::replay::standbys_needed;
use crate::state::ClusterState;

/// How much commits depend on one standby.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StandbyNeed {
    /// It is not synchronous, or the others complete the write quorum.
    None,
    /// Commits wait for it until the write quorum shrinks to the others.
    UntilShrunk,
    /// The others are too few for any synchronous commit.
    Essential,
}

impl StandbyNeed {
    pub fn of(
        state: &ClusterState,
        member: &MemberName,
        streams: impl Fn(&MemberName) -> bool,
    ) -> Self {
        let others = other_synchronous(state, member, streams);
        match state.current_sync().filter(|config| config.members.contains(member)) {
            Some(config) if others < config.w as usize => {
                match others >= standbys_needed(&state.spec) {
                    true => Self::UntilShrunk,
                    false => Self::Essential,
                }
            }
            _ => Self::None,
        }
    }
}

/// Whether commits wait, and `member` could acknowledge them if it streamed. One that has been
/// disconnected for long is no longer listed as synchronous.
pub fn commits_wait_for(
    state: &ClusterState,
    member: &MemberName,
    streams: impl Fn(&MemberName) -> bool,
) -> bool {
    let write_quorum = state.current_sync().map_or(0, |config| config.w as usize);
    state.open_tenure().is_some_and(|tenure| state.may_acknowledge(member, &tenure.member))
        && other_synchronous(state, member, streams) < write_quorum
}

/// Counts the synchronous standbys other than `member` that stream.
pub(super) fn other_synchronous(
    state: &ClusterState,
    member: &MemberName,
    streams: impl Fn(&MemberName) -> bool,
) -> usize {
    let members = state.current_sync().into_iter().flat_map(|config| &config.members);
    members.filter(|name| *name != member && streams(name)).count()
}
