//! Doctor checks for active alarms, with a hint for each alarm code.

use std::time::Duration;

use quorate_types::MemberName;

use super::remedy::remedy;
use super::{Diagnosis, DoctorInput, Severity};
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
                AlarmCode::CommitsWait => {}
                // Disk space has its own check, which includes the numbers.
                _ if is_space_alarm
                    && input.report_of(name).is_some_and(|o| o.report.disks.data.is_some()) => {}
                _ => findings.push(diagnosis(input, name, alarm)),
            }
        }
    }
}

/// Reports waiting commits, which only the leader can detect.
pub(super) fn waiting_commits(input: &DoctorInput<'_>, findings: &mut Vec<Diagnosis>) {
    let Some(primary) = input.primary() else { return };
    let alarm = input.live_status().commit_wait_alarm(primary, Duration::ZERO);
    findings.extend(alarm.map(|alarm| diagnosis(input, primary, &alarm)));
}

fn diagnosis(input: &DoctorInput<'_>, name: &MemberName, alarm: &Alarm) -> Diagnosis {
    let message = format!("{name}: {}: {}", alarm.code.name(), bounded(&alarm.text));
    let finding = Diagnosis::warning("member.alarm", message, alarm_hint(input, name, alarm));
    Diagnosis { severity: severity(alarm.code), ..finding }.for_member(name, input.state)
}

/// Hint for alarms whose text already names the fix.
const SEE_ALARM_TEXT: &str = "do what the alarm says";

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
    let names_setting = alarm.code == AlarmCode::ParametersRefused && !alarm.subject.is_empty();
    // The remedies by SQLSTATE are about logins and preloaded libraries.
    match remedy(&alarm.text).filter(|_| alarm.code != AlarmCode::ReadinessCheck) {
        Some(remedy) => remedy.to_owned(),
        None if names_setting => SEE_ALARM_TEXT.to_owned(),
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
        | AlarmCode::AddressMissing
        | AlarmCode::Backup
        | AlarmCode::ArchiveFailing
        | AlarmCode::StartStuck => Severity::Problem,
        _ => Severity::Warning,
    }
}

fn default_hint(code: AlarmCode) -> &'static str {
    match code {
        AlarmCode::SpaceLow | AlarmCode::SpaceCritical => {
            "make room on that file system; `hactl aside` lists data directories that were replaced"
        }
        AlarmCode::HeldConnection | AlarmCode::NewConnection | AlarmCode::Checkpointer => {
            "mend what PostgreSQL says, where the alarm has it; else see whether the machine is \
             overloaded or a disk hangs: a member on which nothing moves any more is given up \
             without your help"
        }
        AlarmCode::LocalWrite => {
            "see whether the disk of that node hangs: the kernel's log and `iostat` show it"
        }
        AlarmCode::ConnectionsExhausted => {
            "let clients use a pool, end idle sessions, or raise max_connections"
        }
        AlarmCode::Wraparound => super::remedy::WRAPAROUND,
        AlarmCode::Impostor => "find out who connects under the name of a member, and stop it",
        AlarmCode::PendingRestart => {
            "`hactl restart --rolling --pending` restarts the members that wait: the standbys first, \
             then the primary by a switchover"
        }
        AlarmCode::BinariesReplaced => {
            "run `hactl restart --rolling --pending`; standbys restart automatically if commits can \
             continue without them"
        }
        AlarmCode::ReadinessCheck => {
            "fix the error on that node, so that it has the same PostgreSQL packages, locales and \
             access as its peers; until then other standbys are preferred in a failover"
        }
        AlarmCode::ParametersRefused => {
            "correct the parameters with `hactl config edit`, or go back with `hactl config rollback`"
        }
        AlarmCode::NextStart => {
            "mend it on that node before its PostgreSQL is stopped: a certificate, a library, or a \
             setting that waits for a restart"
        }
        AlarmCode::WalMissing => {
            "nothing, the member is copied; a larger wal_keep_size or max_slot_wal_keep_size \
             prevents it"
        }
        AlarmCode::NoRoomForCopy => {
            "make room on that node: `hactl aside` lists data directories that were replaced; where \
             only the member's own log fills the disk, `hactl reinit` replaces it"
        }
        AlarmCode::CommitsWait => {
            "see why the standbys do not stream, and bring them back; with a lower write_quorum_min \
             commits go on without them"
        }
        AlarmCode::UpstreamLost => "mend the member that it streams from, or change replicatefrom",
        AlarmCode::PortTaken => "free the port of `node.listen`, or name another address there",
        AlarmCode::ControllerDown => {
            "where its disk only hung or was full: mend that, then restart hanode. Where its store is \
             damaged or lost no restart helps, and the node comes back as a new controller: `hanode \
             stop` there, `hactl node remove --force`, `hactl node add`; then move `raft` in its data \
             directory and its hanode.toml away, and run `hanode join`. Its members keep their data"
        }
        AlarmCode::SlotHoldsWal => {
            "let its consumer read on, or drop it: SELECT pg_drop_replication_slot('name')"
        }
        AlarmCode::ArchiveFailing => {
            "mend archive_command or its target: PostgreSQL keeps its log until it is archived, and \
             that fills the disk"
        }
        AlarmCode::AddressMissing => {
            "mend `virtual_address` or the interface: it is tried with every renewal"
        }
        AlarmCode::Backup => {
            "mend what the alarm names: the log is kept until it is there, and `hactl backup list` shows \
             what can be reached"
        }
        AlarmCode::Credentials => "mend the file that the alarm names: it is read again by itself",
        AlarmCode::StartStuck => {
            "look on that node for what it waits for: a disk, a file, or log that is gone. If it cannot \
             be had, `hactl reinit` copies a standby anew, and keeps the old data aside"
        }
        // Weakened commit durability, logical slots, changed settings: the alarm text names the
        // command.
        _ => SEE_ALARM_TEXT,
    }
}
