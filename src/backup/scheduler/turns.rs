//! Decides whether a base backup or test restore is due, and which member runs it. Performs no I/O.

use std::time::Duration;

use quorate_types::{WallMillis, millis};

/// Age at which a member's announcement of running work is considered left behind by a killed
/// process or a lost node.
const BUSY_TTL: Duration = Duration::from_secs(24 * 3600);
/// Interval at which a running backup command is announced again. It allows for an hour of clock
/// skew, and is no shorter because the API shows the announcement as the command's start.
pub(crate) const BUSY_RENEW_INTERVAL: Duration = Duration::from_secs(BUSY_TTL.as_secs() - 3600);
/// Time that the primary waits for a standby to start a due backup or test restore. A standby that
/// polls does so every ten minutes.
const PRIMARY_DELAY: Duration = Duration::from_secs(15 * 60);
const PRIMARY_FIRST_BACKUP_DELAY: Duration = Duration::from_secs(30);
/// Delay between the start times of two standbys, so that the second sees the first one's marker
/// for a running backup or test restore.
const STAGGER_DELAY: Duration = Duration::from_secs(5);
const STAGGER_SLOTS: u64 = 4;
/// Time for which the first base backup after an upgrade is left to a better suited member.
const UPGRADE_DELAY: Duration = Duration::from_secs(30);

/// The cluster-wide facts that decide whether a base backup or test restore is due.
#[derive(Debug, Clone, Copy)]
pub struct ScheduleInput {
    pub now: WallMillis,
    /// End time of the newest backup that a restore could use.
    pub newest: Option<WallMillis>,
    /// Since when no usable backup is known to exist.
    pub needed_since: WallMillis,
    /// Time of the marker by which another member announces that it is running the backup or test
    /// restore, if there is one.
    pub busy: Option<WallMillis>,
}

/// The member's role, which decides how long it waits before it starts due work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WorkerRole {
    Primary,
    Standby,
    /// A standby whose replay is delayed or paused. Its backup is older than its time says, so it
    /// comes after the primary. It may be the only member that is configured to take backups.
    DelayedStandby,
}

/// Whether this member is to take a backup now.
pub fn is_due(input: &ScheduleInput, interval: Duration, role: WorkerRole, member: &str) -> bool {
    !is_busy(input) && input.now >= backup_start_time(input, interval, role, member)
}

/// When this member takes the next backup if no other has.
pub(super) fn backup_start_time(
    input: &ScheduleInput,
    interval: Duration,
    role: WorkerRole,
    member: &str,
) -> WallMillis {
    // Without a usable backup, the member waits only for its turn.
    let (due, primary_delay) = match input.newest {
        Some(newest) => (newest.0.saturating_add(millis(interval)), PRIMARY_DELAY),
        None => (input.needed_since.0, PRIMARY_FIRST_BACKUP_DELAY),
    };
    WallMillis(due.saturating_add(millis(start_delay(role, member, primary_delay))))
}

/// Returns how long this member leaves the first backup after an upgrade to others. `previous` took
/// the last backup before it, and has the least to upload: hint bits differ between members.
pub(super) fn upgrade_delay(role: WorkerRole, member: &str, previous: Option<&str>) -> Duration {
    let roles_ahead = match role {
        WorkerRole::Primary => 0,
        WorkerRole::Standby => 1,
        WorkerRole::DelayedStandby => 2,
    };
    let ahead = u32::from(previous.is_some()) + roles_ahead;
    match previous == Some(member) && role != WorkerRole::DelayedStandby {
        true => Duration::ZERO,
        false => UPGRADE_DELAY * ahead + start_delay(role, member, Duration::ZERO),
    }
}

/// When this member starts a test restore that is due at `due`, if no other has.
pub(super) fn test_restore_start_time(
    due: WallMillis,
    role: WorkerRole,
    member: &str,
) -> WallMillis {
    WallMillis(due.0.saturating_add(millis(start_delay(role, member, PRIMARY_DELAY))))
}

/// Time from `now` to `at`, or zero if that has passed.
pub(super) fn until(at: WallMillis, now: WallMillis) -> Duration {
    Duration::from_millis(at.0.saturating_sub(now.0))
}

/// Checks whether a test restore is overdue by a whole interval.
pub fn is_overdue(due: WallMillis, now: WallMillis, interval: Duration) -> bool {
    now.0 >= due.0.saturating_add(millis(interval))
}

fn start_delay(role: WorkerRole, member: &str, primary_delay: Duration) -> Duration {
    let slot = member.bytes().map(u64::from).sum::<u64>() % STAGGER_SLOTS;
    let stagger = STAGGER_DELAY * u32::try_from(slot).unwrap_or_default();
    match role {
        WorkerRole::Standby => stagger,
        WorkerRole::Primary => primary_delay,
        WorkerRole::DelayedStandby => 2 * primary_delay + stagger,
    }
}

/// Checks whether another member is already running the backup or test restore.
pub(super) fn is_busy(input: &ScheduleInput) -> bool {
    input.busy.is_some_and(|at| until(input.now, at) < BUSY_TTL)
}

/// Builds the name of the repository marker that announces a member's running backup or test
/// restore.
pub(super) fn marker_name(member: &str, now: WallMillis) -> String {
    format!("{:013}-{member}", now.0)
}

/// Parses the name of a work marker into its member and time.
pub(super) fn parse_marker(name: &str) -> Option<(&str, WallMillis)> {
    let (since, member) = name.rsplit('/').next()?.split_once('-')?;
    Some((member, WallMillis(since.parse().ok()?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: Duration = Duration::from_secs(86_400);

    #[test]
    fn the_member_with_the_last_backup_comes_first_after_an_upgrade() {
        let members =
            [(WorkerRole::Standby, "c"), (WorkerRole::Primary, "a"), (WorkerRole::Standby, "b")];
        let [c, a, b] = members.map(|(role, name)| upgrade_delay(role, name, Some("c")));
        assert!(c.is_zero() && c < a && a < b);
        assert!(upgrade_delay(WorkerRole::Primary, "a", None).is_zero());
        assert!(upgrade_delay(WorkerRole::DelayedStandby, "d", Some("d")) > b);
    }

    #[test]
    fn standbys_come_before_the_primary_and_one_at_a_time() {
        let day = millis(DAY);
        let input = |newest: Option<u64>, busy: Option<u64>| ScheduleInput {
            now: WallMillis(10 * day),
            newest: newest.map(WallMillis),
            needed_since: WallMillis(10 * day - 10_000),
            busy: busy.map(WallMillis),
        };
        // The name "d" gets the first stagger slot.
        assert!(is_due(&input(Some(9 * day), None), DAY, WorkerRole::Standby, "d"));
        assert!(!is_due(&input(Some(9 * day + 1), None), DAY, WorkerRole::Standby, "d"));
        assert!(
            !is_due(&input(Some(9 * day), None), DAY, WorkerRole::Standby, "a"),
            "it is not yet the turn of standby a"
        );
        assert!(!is_due(&input(Some(9 * day - 800_000), None), DAY, WorkerRole::Primary, "d"));
        assert!(is_due(&input(Some(9 * day - 900_000), None), DAY, WorkerRole::Primary, "d"));
        let delayed = WorkerRole::DelayedStandby;
        assert!(!is_due(&input(Some(9 * day - 1_700_000), None), DAY, delayed, "d"));
        assert!(is_due(&input(Some(9 * day - 1_800_000), None), DAY, delayed, "d"));
        // Another member's recent marker blocks the backup; one that is days old does not.
        assert!(!is_due(&input(None, Some(10 * day - 1)), DAY, WorkerRole::Standby, "d"));
        assert!(is_due(&input(None, Some(8 * day)), DAY, WorkerRole::Standby, "d"));
        assert!(!is_due(&input(None, None), DAY, WorkerRole::Primary, "d"), "standbys come first");
        assert_eq!(
            test_restore_start_time(WallMillis(day), WorkerRole::Standby, "d"),
            WallMillis(day)
        );
        assert_eq!(
            test_restore_start_time(WallMillis(day), WorkerRole::Primary, "d"),
            WallMillis(day + 900_000)
        );
    }

    #[test]
    fn marker_name_round_trips() {
        let name = marker_name("pg-1", WallMillis(12));
        assert_eq!(parse_marker(&format!("busy/{name}")), Some(("pg-1", WallMillis(12))));
        assert_eq!(parse_marker("busy/x"), None);
    }
}
