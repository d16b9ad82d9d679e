//! Decides whether a base backup or test restore is due, and which member runs it. Performs no I/O.

use std::time::Duration;

use quorate_types::WallMillis;

/// Age at which a work marker is considered left behind by a killed process.
const BUSY_MAX: Duration = Duration::from_secs(24 * 3600);
/// Time that the primary leaves standbys to start. A standby that polls does so every ten minutes.
const PRIMARY_WAITS: Duration = Duration::from_secs(15 * 60);
const PRIMARY_WAITS_FIRST: Duration = Duration::from_secs(30);
/// Stagger between standbys, so that the second sees the work marker of the first.
const APART: Duration = Duration::from_secs(5);
const PLACES: u64 = 4;

/// The cluster-wide facts that decide whether work is due.
#[derive(Debug, Clone, Copy)]
pub struct Look {
    pub now: WallMillis,
    /// End time of the newest backup that a restore could use.
    pub newest: Option<WallMillis>,
    /// Since when no usable backup is known to exist.
    pub none_since: WallMillis,
    /// Time of another member's work marker, if there is one.
    pub busy: Option<WallMillis>,
}

/// The member's role, which decides how long it waits before it starts due work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Turn {
    Primary,
    Standby,
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Whether this member is to take a backup now.
pub fn is_due(look: &Look, every: Duration, turn: Turn, member: &str) -> bool {
    !is_busy(look) && look.now >= backup_turn(look, every, turn, member)
}

/// When this member takes the next backup if no other has.
pub(super) fn backup_turn(look: &Look, every: Duration, turn: Turn, member: &str) -> WallMillis {
    // Without a usable backup, the member waits only for its turn.
    let (due, primary_waits) = match look.newest {
        Some(newest) => (newest.0.saturating_add(millis(every)), PRIMARY_WAITS),
        None => (look.none_since.0, PRIMARY_WAITS_FIRST),
    };
    WallMillis(due.saturating_add(millis(waits(turn, member, primary_waits))))
}

/// When this member starts a test restore that is due at `due`, if no other has.
pub(super) fn trial_turn(due: WallMillis, turn: Turn, member: &str) -> WallMillis {
    WallMillis(due.0.saturating_add(millis(waits(turn, member, PRIMARY_WAITS))))
}

/// Time from `now` to `at`, or zero if that has passed.
pub(super) fn until(at: WallMillis, now: WallMillis) -> Duration {
    Duration::from_millis(at.0.saturating_sub(now.0))
}

/// Checks whether a test restore is overdue by a whole interval.
pub fn is_long_due(due: WallMillis, now: WallMillis, every: Duration) -> bool {
    now.0 >= due.0.saturating_add(millis(every))
}

fn waits(turn: Turn, member: &str, primary_waits: Duration) -> Duration {
    let place = member.bytes().map(u64::from).sum::<u64>() % PLACES;
    match turn {
        Turn::Standby => APART * u32::try_from(place).unwrap_or_default(),
        Turn::Primary => primary_waits,
    }
}

/// Whether another member is doing the work.
pub(super) fn is_busy(look: &Look) -> bool {
    look.busy.is_some_and(|at| until(look.now, at) < BUSY_MAX)
}

/// Builds the name of a work marker.
pub(super) fn name(member: &str, now: WallMillis) -> String {
    format!("{:013}-{member}", now.0)
}

/// Parses the name of a work marker into its member and time.
pub(super) fn mark(name: &str) -> Option<(&str, WallMillis)> {
    let (since, who) = name.rsplit('/').next()?.split_once('-')?;
    Some((who, WallMillis(since.parse().ok()?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: Duration = Duration::from_secs(86_400);

    #[test]
    fn standbys_come_before_the_primary_and_one_at_a_time() {
        let day = millis(DAY);
        let look = |newest: Option<u64>, busy: Option<u64>| Look {
            now: WallMillis(10 * day),
            newest: newest.map(WallMillis),
            none_since: WallMillis(10 * day - 10_000),
            busy: busy.map(WallMillis),
        };
        // The name "d" gets the first stagger slot.
        assert!(is_due(&look(Some(9 * day), None), DAY, Turn::Standby, "d"));
        assert!(!is_due(&look(Some(9 * day + 1), None), DAY, Turn::Standby, "d"));
        assert!(!is_due(&look(Some(9 * day), None), DAY, Turn::Standby, "a"), "a comes later");
        assert!(!is_due(&look(Some(9 * day - 800_000), None), DAY, Turn::Primary, "d"));
        assert!(is_due(&look(Some(9 * day - 900_000), None), DAY, Turn::Primary, "d"));
        // Another member's recent marker blocks the backup; one that is days old does not.
        assert!(!is_due(&look(None, Some(10 * day - 1)), DAY, Turn::Standby, "d"));
        assert!(is_due(&look(None, Some(8 * day)), DAY, Turn::Standby, "d"));
        assert!(!is_due(&look(None, None), DAY, Turn::Primary, "d"), "standbys come first");
        assert_eq!(trial_turn(WallMillis(day), Turn::Standby, "d"), WallMillis(day));
        assert_eq!(trial_turn(WallMillis(day), Turn::Primary, "d"), WallMillis(day + 900_000));
    }

    #[test]
    fn a_mark_says_whose_it_is() {
        let name = name("pg-1", WallMillis(12));
        assert_eq!(mark(&format!("busy/{name}")), Some(("pg-1", WallMillis(12))));
        assert_eq!(mark("busy/x"), None);
    }
}
