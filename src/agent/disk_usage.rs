//! Monitors a member's disk space and the old data directories that were set aside.
//!
//! Scans are infrequent unless space is low. A hanging file system delays only the next scan.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_domain::member::commits::LOST_COMMITS;
use quorate_domain::member::source::reverted_source_alarm;
use quorate_domain::state::ClusterPhase;
use quorate_domain::state::alarm::{Alarm, AlarmCode};
use quorate_host::clock::Clock;
use quorate_host::runtime::{self, Runtime};
use quorate_types::disk_space::{DiskSpace, Disks, SpaceLevel};

use crate::driver::{Database, DiskUsage};
use crate::shared::MemberContext;

/// Intervals between disk usage scans: with enough free space, and with low space.
const SCAN_INTERVAL: Duration = Duration::from_secs(5);
const LOW_SPACE_SCAN_INTERVAL: Duration = Duration::from_secs(1);
const SCAN_TIMEOUT: Duration = Duration::from_secs(3);
/// Number of failed disk usage scans after which the previous result is discarded.
const FAILED_SCANS_MAX: u32 = 3;
/// Alarms that the disk usage monitor raises and clears.
const ALARMS: &[AlarmCode] = &[
    AlarmCode::SpaceLow,
    AlarmCode::SpaceCritical,
    AlarmCode::ControllerDown,
    AlarmCode::PortTaken,
    AlarmCode::NodeCopy,
    AlarmCode::ChildProcess,
    AlarmCode::StartsByItself,
    AlarmCode::StartStuck,
    AlarmCode::Credentials,
    AlarmCode::LostCommits,
];

const MIB: u64 = 1 << 20;

pub(super) async fn run<RT: Runtime, D: Database, C: Clock>(shared: Arc<MemberContext<D, C>>) {
    let mut node_alarms = shared.options.node_alarms.clone();
    let mut disk_alarms = Vec::new();
    let mut levels = BTreeMap::new();
    let mut failed_scans = 0;
    loop {
        let result = RT::timeout(SCAN_TIMEOUT, shared.database.scan_disks()).await;
        match result.map_err(|_| format!("timed out after {} s", SCAN_TIMEOUT.as_secs())) {
            Ok(Ok(scan)) => {
                failed_scans = 0;
                shared.set_problem("disks", None);
                disk_alarms = apply_scan(&shared, scan, &mut levels);
            }
            Ok(Err(_)) | Err(_) if failed_scans < FAILED_SCANS_MAX => failed_scans += 1,
            Ok(Err(error)) => mark_unknown(&shared, &error.to_string()),
            Err(error) => mark_unknown(&shared, &error),
        }
        let mut wanted = disk_alarms.clone();
        wanted.extend(node_alarms.borrow_and_update().iter().cloned());
        let ahead = shared.lock().record.ahead_of_source;
        wanted.extend(ahead.map(|own| reverted_source_alarm(&shared.member.name, own)));
        shared.set_alarms(ALARMS, wanted);
        let low_space = levels.values().any(|level| *level < SpaceLevel::Enough);
        let interval = if low_space { LOW_SPACE_SCAN_INTERVAL } else { SCAN_INTERVAL };
        runtime::first_of(vec![
            Box::pin(shared.wake_disk_scanner.notified()),
            Box::pin(async {
                if node_alarms.changed().await.is_err() {
                    // The sender of node alarms is gone.
                    std::future::pending().await
                }
            }),
            Box::pin(RT::sleep(shared.clock.until_tick(interval))),
        ])
        .await;
    }
}

/// Marks disk usage as unknown, which counts as neither full nor empty.
fn mark_unknown<D: Database, C: Clock>(shared: &MemberContext<D, C>, reason: &str) {
    shared.set_problem("disks", Some(format!("could not determine free disk space: {reason}")));
    shared.lock().disks = Disks::default();
}

/// Stores the result of a disk usage scan and returns the active disk alarms.
fn apply_scan<D: Database, C: Clock>(
    shared: &MemberContext<D, C>,
    scan: DiskUsage,
    levels: &mut BTreeMap<String, SpaceLevel>,
) -> Vec<Alarm> {
    let DiskUsage {
        disks,
        data_path,
        wal_path,
        aside,
        autostart_steps: starters,
        autostart_error: starters_unclear,
        stuck_start,
    } = scan;
    let aside_bytes: u64 = aside.iter().map(|a| a.bytes).sum();
    let hint = match aside.len() {
        0 => String::new(),
        count => {
            format!(
                "; old data directories use {} MiB ({count} in total, see `hactl old-data`)",
                aside_bytes / MIB
            )
        }
    };
    let lost_commits = aside.iter().rfind(|dir| dir.reason == LOST_COMMITS).map(|dir| {
        let text = format!(
            "a failover lost commits that this member may have acknowledged; they are kept in {}",
            dir.path
        );
        Alarm::with_subject(AlarmCode::LostCommits, &dir.path, text)
    });
    let (out_of_space_logged, changed) = {
        let mut inner = shared.lock();
        let changed = inner.disks.level() != disks.level() || inner.aside != aside;
        (inner.disks, inner.aside) = (disks, aside);
        // The server is running, so there was enough space to start.
        inner.exited_disk_full &= !inner.postmaster.was_ready;
        (inner.exited_disk_full, changed)
    };
    let mut alarms: Vec<Alarm> =
        stuck_start.map(|text| Alarm::new(AlarmCode::StartStuck, text)).into_iter().collect();
    alarms.extend(lost_commits);
    for (path, space, hint) in [(&data_path, disks.data, hint.as_str()), (&wal_path, disks.wal, "")]
    {
        let Some(space) = space else {
            levels.remove(path);
            continue;
        };
        let level =
            space.level_with_hysteresis(levels.get(path).copied().unwrap_or(SpaceLevel::Enough));
        levels.insert(path.clone(), level);
        alarms.extend(space_alarm(path, &space, level, hint));
    }
    if out_of_space_logged && !alarms.iter().any(|a| a.code == AlarmCode::SpaceCritical) {
        let text = format!(
            "PostgreSQL exited because it ran out of disk space, although {data_path} appears to \
             have free space; check for a disk quota and for deleted files that are still open"
        );
        alarms.push(Alarm::with_subject(AlarmCode::SpaceCritical, data_path.clone(), text));
    }
    // Data that awaits adoption is not managed by Quorate yet.
    let managed = shared.state().is_some_and(|state| state.phase == ClusterPhase::Running);
    shared.set_problem("starters", starters_unclear.filter(|_| managed));
    if managed && !starters.is_empty() {
        let text = format!(
            "this host could start a second PostgreSQL server on {data_path}, at boot or as a \
             service: {}",
            starters.join(", ")
        );
        alarms.push(Alarm::with_subject(AlarmCode::StartsByItself, String::new(), text));
    }
    if changed {
        shared.wake_reporter.notify_one();
    }
    alarms
}

/// Returns the disk space alarm, if any, for a file system whose free space is at this severity
/// level.
fn space_alarm(path: &str, space: &DiskSpace, level: SpaceLevel, hint: &str) -> Option<Alarm> {
    let (free, total) = (space.free_bytes / MIB, space.total_bytes / MIB);
    let (code, what) = match level {
        SpaceLevel::Enough => return None,
        SpaceLevel::Low => {
            (AlarmCode::SpaceLow, "free disk space before PostgreSQL runs out of it")
        }
        SpaceLevel::Critical => (
            AlarmCode::SpaceCritical,
            "this member will not be promoted, and PostgreSQL stops when the disk is full; free \
             disk space now",
        ),
    };
    let left = match space.scarce_inodes() {
        Some(inodes) => format!("{} of {} inodes free", inodes.free, inodes.total),
        None => format!("{free} MiB of {total} MiB free"),
    };
    let text = format!("the file system of {path} has {left}: {what}{hint}");
    Some(Alarm::with_subject(code, path, text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn space_alarms_include_sizes_and_path() {
        let space = DiskSpace {
            free_bytes: 900 * MIB,
            total_bytes: 100 * 1024 * MIB,
            inodes: None,
            wal_segment_bytes: None,
        };
        assert_eq!(space_alarm("/d", &space, SpaceLevel::Enough, ""), None);
        let low = space_alarm("/d", &space, SpaceLevel::Low, "; hint").unwrap();
        assert_eq!((low.code, low.subject.as_str()), (AlarmCode::SpaceLow, "/d"));
        assert!(low.text.contains("900 MiB of 102400 MiB free") && low.text.ends_with("hint"));
        let critical = space_alarm("/d", &space, SpaceLevel::Critical, "").unwrap();
        assert_eq!(critical.code, AlarmCode::SpaceCritical);
    }
}
