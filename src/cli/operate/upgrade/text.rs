//! Human-readable output of `hactl upgrade`.

use quorate_pb::v1;

use crate::operate::operation::format_operation;
use crate::render::output::{age, bytes, counted, time};

/// Formats the result of a check.
pub(super) fn check(check: &v1::UpgradeCheck) -> String {
    let v1::UpgradeCheck { from_major: from, to_major: to, .. } = check;
    let verdict = match check.obstacles.len() {
        0 => "no obstacles".to_owned(),
        count => counted(count, "obstacle"),
    };
    let mut lines = vec![format!("Upgrade from PostgreSQL {from} to {to}: {verdict}")];
    lines.extend(section("Obstacles", &check.obstacles));
    lines.extend(consequences(check));
    let (pause, copied) = match check.pause_ms {
        0 => ("unknown, because the rehearsal did not finish".to_owned(), "unknown".to_owned()),
        ms => (format!("about {}", age(ms)), bytes(check.package_bytes)),
    };
    let recloned = match check.recloned.as_slice() {
        [] => "none".to_owned(),
        members => members.join(", "),
    };
    let way_back = match check.way_back.as_slice() {
        [] => format!(
            "none, except restoring a backup. To get one, add --keep-back STANDBY, which keeps \
             that standby on {from}, or use a file system that clones files (XFS, Btrfs)"
        ),
        members => format!(
            "`hactl upgrade --back`, from the old data on {}; it discards all later writes",
            members.join(", ")
        ),
    };
    lines.extend([
        String::new(),
        format!("Write pause:        {pause}"),
        format!("Sent per standby:   {copied}"),
        format!("Re-cloned members:  {recloned}"),
        format!("Way back:           {way_back}"),
    ]);
    lines.join("\n")
}

/// Formats the sections of a check that do not prevent the upgrade.
pub(super) fn consequences(check: &v1::UpgradeCheck) -> impl Iterator<Item = String> {
    let update =
        |v1::ExtensionUpdate { name, from_version, to_version, skipped }: &v1::ExtensionUpdate| {
            let skipped = if *skipped { " (skipped)" } else { "" };
            format!("{name}: {from_version} to {to_version}{skipped}")
                .replace(char::is_control, " ")
        };
    let updates: Vec<String> = check.extension_updates.iter().map(update).collect();
    let sections = [
        section("Warnings", &check.warnings),
        section("Extension updates (see --skip-extension)", &updates),
        section("Sessions that would be terminated", &check.ending_sessions),
    ];
    sections.into_iter().flatten()
}

fn section(title: &str, entries: &[String]) -> Option<String> {
    let each = entries.iter().map(|entry| format!("\n  - {}", entry.replace('\n', "\n    ")));
    (!entries.is_empty()).then(|| format!("\n{title}:{}", each.collect::<String>()))
}

/// Formats the line that reports a successful upgrade.
pub(super) fn completion(operation: &v1::Operation, paused_ms: Option<u64>) -> String {
    let pause = paused_ms.map(|ms| format!("; writes were paused for {}", age(ms)));
    let v1::Operation { primary, to_major, .. } = operation;
    format!("done: {primary} is primary on PostgreSQL {to_major}{}", pause.unwrap_or_default())
}

/// Lists what a committed upgrade has lost.
pub(super) fn losses(upgrade: &v1::Upgrade) -> Option<String> {
    let mut all: Vec<_> =
        upgrade.lost_slots.iter().map(|n| format!("replication slot {n}")).collect();
    all.extend(upgrade.lost_unlogged_tables.then(|| "the rows of unlogged tables".to_owned()));
    (!all.is_empty()).then(|| all.join(", "))
}

/// Describes what follows a committed upgrade, and what is left for the operator.
pub(super) fn next_steps(upgrade: &v1::Upgrade, starts_backup: bool) -> String {
    let mut lines = Vec::from_iter(losses(upgrade).map(|losses| format!("Lost: {losses}.")));
    if !upgrade.reverted {
        lines.push(match upgrade.finalized {
            true => "Statistics and extensions are updated.".to_owned(),
            false => "Statistics, extensions and indexes are still being updated; `hactl upgrade` \
                      shows when that is done."
                .to_owned(),
        });
        lines.extend(upgrade.remarks.iter().map(|remark| format!("  - {remark}")));
    }
    if starts_backup {
        lines.push("A base backup follows automatically; see `hactl backup list`.".to_owned());
    }
    if !upgrade.late_members.is_empty() {
        let members = upgrade.late_members.join(", ");
        lines.push(match upgrade.reverted {
            true => format!("Still to be reverted or re-cloned automatically: {members}."),
            false => format!("Still to be linked or re-cloned automatically: {members}."),
        });
    }
    if !upgrade.reverted {
        lines.extend(old_data(upgrade));
    }
    lines.join("\n")
}

fn old_data(upgrade: &v1::Upgrade) -> Vec<String> {
    let v1::Upgrade { from_major: from, kept_back, .. } = upgrade;
    if upgrade.finished {
        return vec!["The upgrade is finished: the old data was released.".to_owned()];
    }
    let mut lines = Vec::new();
    if !kept_back.is_empty() {
        lines.push(format!(
            "{kept_back} is kept back: it stays stopped on PostgreSQL {from}, and is no failover \
             candidate."
        ));
    }
    let keeps_data = !kept_back.is_empty() || !upgrade.old_data_members.is_empty();
    lines.push(match upgrade.way_back.as_slice() {
        [] if keeps_data => {
            "`hactl upgrade --back` is not possible now: no promotable member with \
                             the old data is reporting."
                .to_owned()
        }
        [] => format!("No member has the data of PostgreSQL {from}; only a backup restores it."),
        members => format!(
            "`hactl upgrade --back` returns to the old data on {}, and discards all later writes.",
            members.join(", ")
        ),
    });
    if keeps_data {
        let line = "Once the application works, run `hactl upgrade --finish` to release the old \
                    data.";
        lines.push(line.to_owned());
    }
    lines
}

/// Formats the output of `hactl upgrade` without options.
pub(super) fn status(cluster: &str, status: &v1::GetUpgradeResponse) -> String {
    let mut lines = vec![match status.postgres_version.as_str() {
        "" => format!("Cluster {cluster} has no reporting primary."),
        version => format!("Cluster {cluster} runs PostgreSQL {version}."),
    }];
    lines.extend(status.operation.as_ref().map(format_operation));
    if let Some(upgrade) = &status.upgrade {
        let v1::Upgrade { operation, from_major: from, to_major: to, .. } = upgrade;
        let pause = status.paused_ms.map(|ms| format!("; writes were paused for {}", age(ms)));
        lines.push(format!(
            "It was upgraded from {from} to {to} at {} (operation {operation}){}.",
            time(upgrade.committed_unix_ms),
            pause.unwrap_or_default()
        ));
        if upgrade.reverted {
            lines.push("That upgrade was reverted.".to_owned());
        }
        lines.extend(Some(next_steps(upgrade, false)).filter(|text| !text.is_empty()));
    }
    let upgraded_by = status.upgrade.as_ref().map_or(0, |upgrade| upgrade.operation);
    match status.check.as_ref().filter(|last| last.operation > upgraded_by) {
        Some(last) => {
            lines.push(format!("\nLast check (operation {}):\n{}", last.operation, check(last)));
        }
        None if status.upgrade.is_none() && status.operation.is_none() => {
            lines
                .push("To rehearse an upgrade, run `hactl upgrade --to MAJOR --check`.".to_owned());
        }
        None => {}
    }
    lines.join("\n")
}

/// States the consequences of `--back`.
pub(super) fn revert_effects(upgrade: &v1::Upgrade, recloned: &[String]) -> String {
    let recloned = match recloned {
        [] => "No member is re-cloned.".to_owned(),
        members => format!(
            "Re-cloned members: {}. Writes stay paused until enough standbys are streaming.",
            members.join(", ")
        ),
    };
    format!(
        "ALL WRITES SINCE {}, the time of the upgrade, ARE DISCARDED, and all sessions are \
         terminated. The old data is on {}. {recloned} Logical replication slots are dropped, and \
         subscriptions are disabled, because they must copy their tables again. \
         Unlogged tables may be empty.",
        time(upgrade.committed_unix_ms),
        upgrade.way_back.join(", ")
    )
}

pub(super) fn finish_question(cluster: &str, upgrade: &v1::Upgrade) -> String {
    let v1::Upgrade { from_major: from, to_major: to, .. } = upgrade;
    format!(
        "Finish the upgrade of cluster {cluster} to PostgreSQL {to}? The data of PostgreSQL {from} \
         is deleted, and `hactl upgrade --back` is no longer possible."
    )
}

/// Reports that the old data of `upgrade`, which is its state from before, was released.
pub(super) fn finished(upgrade: &v1::Upgrade) -> String {
    if upgrade.to_major == 0 || upgrade.reverted {
        return "done: the alarm of the aborted upgrade is cleared".to_owned();
    }
    let done = format!("done: the upgrade to PostgreSQL {} is finished", upgrade.to_major);
    match upgrade.kept_back.as_str() {
        "" => done,
        member => format!("{done}; {member} is now linked or re-cloned, see `hactl status`"),
    }
}
