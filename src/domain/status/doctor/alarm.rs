//! Doctor checks for active alarms, with a hint for each alarm code.

use std::time::Duration;

use quorate_types::MemberName;

use super::remedy::remedy;
use super::{Diagnosis, DoctorInput, Severity, Symptom, replay};
use crate::member::source::is_reverted_source_alarm;
use crate::state::alarm::{Alarm, AlarmCode, bounded};

/// Reports each member's alarms: from its report if that is recent, otherwise from the replicated
/// state.
pub(super) fn alarms(input: &DoctorInput<'_>, findings: &mut Vec<Diagnosis>) {
    for name in input.state.members.keys() {
        let reported = input.report_of(name).map(|o| o.report.alarms.as_slice());
        let stored = input.state.alarms.get(name).map(Vec::as_slice);
        for alarm in reported.or(stored).unwrap_or_default() {
            let is_space_alarm =
                matches!(alarm.code, AlarmCode::SpaceLow | AlarmCode::SpaceCritical);
            match alarm.code {
                // Checked separately, against the live status.
                AlarmCode::CommitsWait | AlarmCode::SingleZoneCommits => {}
                // Disk space has its own check, which includes the numbers.
                _ if is_space_alarm
                    && input.report_of(name).is_some_and(|o| o.report.disks.data.is_some()) => {}
                _ => findings.push(diagnosis(input, name, alarm)),
            }
        }
    }
}

/// Reports commits that are blocked waiting for synchronous standbys, which only the Raft leader
/// can detect.
pub(super) fn waiting_commits(input: &DoctorInput<'_>, findings: &mut Vec<Diagnosis>) {
    let Some(primary) = input.primary() else { return };
    let alarm = input.live_status().commit_wait_alarm(primary, Duration::ZERO);
    findings.extend(alarm.map(|alarm| diagnosis(input, primary, &alarm)));
}

pub(super) fn diagnosis(input: &DoctorInput<'_>, name: &MemberName, alarm: &Alarm) -> Diagnosis {
    let message = format!("{name}: {}: {}", alarm.code.name(), bounded(&alarm.text));
    let finding = Diagnosis::warning("member.alarm", message, alarm_hint(input, name, alarm));
    let symptom = match alarm.code {
        AlarmCode::CommitsWait => Some(Symptom::FewStandbys),
        // A stored alarm says nothing about why its member is unreachable.
        _ if input.report_of(name).is_none() => None,
        AlarmCode::SpaceCritical => Some(Symptom::DiskFull),
        AlarmCode::NoRoomForCopy
        | AlarmCode::LocalWrite
        | AlarmCode::PortTaken
        | AlarmCode::ForeignServer
        | AlarmCode::StartStuck
        | AlarmCode::WalMissing
        | AlarmCode::CopyFailing
        | AlarmCode::LocaleMissing => Some(Symptom::of_error(alarm.cause())),
        _ => None,
    };
    Diagnosis { severity: severity(alarm.code), symptom, ..finding }.for_member(name, input.state)
}

/// Hint for alarms whose text already names the fix.
const SEE_ALARM_TEXT: &str = "follow the advice in the alarm; `hactl logs MEMBER` has the details";

/// Returns the hint for a member's alarm.
fn alarm_hint(input: &DoctorInput<'_>, name: &MemberName, alarm: &Alarm) -> String {
    if alarm.code == AlarmCode::PendingRestart
        && let Some(observed) = input.report_of(name)
    {
        let pending = &observed.report.settings.pending;
        let first: Vec<&str> =
            pending.iter().map(|s| s.first.as_str()).filter(|first| !first.is_empty()).collect();
        if !first.is_empty() && first.len() == pending.len() {
            // A restart would change nothing.
            return first.join("; ");
        }
    }
    if alarm.code == AlarmCode::CommitsWait {
        let mut standbys = input.state.syncs.iter().flat_map(|config| &config.members);
        let hint = |m: &MemberName| Some(replay::hint(m, replay::before_streaming(input, m)?));
        if let Some(hint) = standbys.find_map(hint) {
            return hint;
        }
    }
    let names_setting = alarm.code == AlarmCode::ParametersRefused && !alarm.subject.is_empty();
    // The remedies by SQLSTATE are about logins and preloaded libraries.
    match remedy(alarm.cause()).filter(|_| alarm.code != AlarmCode::ReadinessCheck) {
        Some(remedy) => remedy.to_owned(),
        None if names_setting || is_reverted_source_alarm(alarm) => SEE_ALARM_TEXT.to_owned(),
        None => default_hint(alarm.code).to_owned(),
    }
}

fn severity(code: AlarmCode) -> Severity {
    match code {
        AlarmCode::SpaceCritical
        | AlarmCode::HeldConnection
        | AlarmCode::NewConnection
        | AlarmCode::LocalWrite
        | AlarmCode::WalMissing
        | AlarmCode::NoRoomForCopy
        | AlarmCode::CommitsWait
        | AlarmCode::ControllerDown
        | AlarmCode::PortTaken
        | AlarmCode::ChildProcess
        | AlarmCode::AddressMissing
        | AlarmCode::Backup
        | AlarmCode::ArchiveFailing
        | AlarmCode::SourceWritable
        | AlarmCode::StartStuck => Severity::Problem,
        _ => Severity::Warning,
    }
}

#[expect(clippy::too_many_lines, reason = "a table of cases")]
fn default_hint(code: AlarmCode) -> &'static str {
    match code {
        AlarmCode::SpaceLow | AlarmCode::SpaceCritical => {
            "free disk space on that file system; `hactl old-data` lists old data directories \
             that can be deleted"
        }
        AlarmCode::HeldConnection | AlarmCode::NewConnection | AlarmCode::Checkpointer => {
            "fix the PostgreSQL error if the alarm quotes one; otherwise check the host for \
             overload or a stalled disk. A primary that makes no progress is demoted \
             automatically"
        }
        AlarmCode::LocalWrite => {
            "check that node for a stalled disk with `dmesg` and `iostat -x 1`"
        }
        AlarmCode::ConnectionsExhausted => {
            "use connection pooling (see docs/routing.md), terminate idle sessions, or raise \
             max_connections"
        }
        AlarmCode::Wraparound => super::remedy::WRAPAROUND,
        AlarmCode::UpgradeLoss => {
            "recreate a lost slot and resynchronize its consumer, or reload unlogged tables; \
             `hactl upgrade --finish` clears the alarm"
        }
        AlarmCode::StaleData => {
            "run SHOW quorate.stale_data in that database for the whole list, and see \
             docs/reference/major-upgrade.md for how to recompute each kind of object"
        }
        AlarmCode::UnsupportedBuild => {
            "turn WAL encryption off, or move the data to a standard build with logical replication"
        }
        AlarmCode::StaleSubscriptions => {
            "run DROP SUBSCRIPTION for each, empty its tables and create it again; to accept \
             missing rows, run ALTER SUBSCRIPTION with ENABLE"
        }
        AlarmCode::StaleIndexes => {
            "wait while `hactl upgrade` says that indexes are being updated; otherwise fix the \
             error that it shows, and run REINDEX INDEX CONCURRENTLY for each"
        }
        AlarmCode::LostCommits => {
            "recover the rows that you need (see docs/reference/storage.md), then move or delete the \
             directory in the alarm"
        }
        AlarmCode::Impostor => {
            "stop the client or server at the address in the alarm: it uses a member's name as \
             its application_name"
        }
        AlarmCode::PendingRestart => {
            "run `hactl restart --rolling --pending`: it restarts the standbys first, then the \
             primary with a switchover"
        }
        AlarmCode::BinariesReplaced => {
            "run `hactl restart --rolling --pending`; standbys restart automatically if commits can \
             continue without them"
        }
        AlarmCode::ReadinessCheck => {
            "fix the error on that node, so that it has the same PostgreSQL packages, locales and \
             access as its peers; until then other standbys are preferred in a failover"
        }
        AlarmCode::LocaleMissing => {
            "install the locale or the PostgreSQL build that the alarm names on that node; the \
             member then continues automatically"
        }
        AlarmCode::ParametersRefused => {
            "correct the parameters with `hactl config edit`, or revert the change with `hactl \
             config rollback`"
        }
        AlarmCode::NextStart => {
            "fix the certificate, library or pending parameter on that node before PostgreSQL is \
             next stopped"
        }
        AlarmCode::WalMissing => {
            "no action is needed: the member is re-cloned automatically. To prevent this, raise \
             wal_keep_size or max_slot_wal_keep_size"
        }
        AlarmCode::NoRoomForCopy => {
            "free disk space on that node (`hactl old-data` lists old data directories); if the \
             member's own WAL fills the disk, run `hactl reinit MEMBER`"
        }
        AlarmCode::CommitsWait => {
            "fix the standbys that are not streaming, or let commits continue without them: \
             `hactl config set write_quorum_min=N`"
        }
        AlarmCode::SingleZoneCommits => {
            "give every member a zone, and start or add a standby in another zone without the \
             nosync, nofailover, delay_ms and replicatefrom tags; or accept the risk with `hactl \
             config set cross_zone_commit=off`"
        }
        AlarmCode::UpstreamLost => "fix the upstream member, or change the replicatefrom tag",
        AlarmCode::NodeCopy => SEE_ALARM_TEXT,
        AlarmCode::SourceWritable => "stop that server now, and save the rows written to it",
        AlarmCode::ChildProcess => {
            "fix the error on that node (`ss -ltnp` shows which program uses a port); the process \
             is restarted automatically"
        }
        AlarmCode::PortTaken => {
            "stop the program that uses the port (`ss -ltnp` shows it), or configure another \
             address in hanode.toml"
        }
        AlarmCode::ControllerDown => {
            "if the disk was stalled or full, fix it and run `systemctl restart quorate`. If the \
             Raft store is corrupt or lost, replace the controller: run `hanode stop` there, \
             then `hactl node remove NAME --force` and `hactl node add`; move hanode.toml and \
             the raft directory in its data_dir away, and run `hanode join`. Its members keep \
             their data"
        }
        AlarmCode::SlotHoldsWal => {
            "restart the slot's consumer, or drop the slot: SELECT \
             pg_drop_replication_slot('name')"
        }
        AlarmCode::ArchiveFailing => {
            "fix archive_command or its destination: unarchived WAL accumulates in pg_wal and \
             will fill the disk"
        }
        AlarmCode::AddressMissing => {
            "check virtual_ip and virtual_ip_interface against `ip address` on that node; hanode \
             retries at every lease renewal"
        }
        AlarmCode::Backup => {
            "fix the error in the alarm; `hactl backup list` shows which repositories are \
             reachable. WAL is retained until it is archived"
        }
        AlarmCode::Credentials => "fix the file named in the alarm; it is reloaded automatically",
        AlarmCode::StartStuck => {
            "run `hactl logs MEMBER` to see whether PostgreSQL is waiting for a disk, a file or \
             missing WAL. If a standby cannot recover, re-clone it with `hactl reinit MEMBER`, \
             which keeps the old data directory"
        }
        // Weakened commit durability, logical slots, changed settings: the alarm text names the
        // command.
        _ => SEE_ALARM_TEXT,
    }
}
