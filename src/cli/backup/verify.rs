//! `hactl backup verify`: a test restore on this node.

use quorate_backup::check::{CheckReport, RepositoryReport};
use quorate_backup::daemon;
use quorate_backup::daemon::test_restore::{TestRestoreEnv, TestRestoreProgress};
use quorate_backup::member::node_config;
use quorate_backup::repositories;
use quorate_backup::test_restore::{RepositorySelection, TestRestoreRecord};
use serde::Serialize;

use super::{BackupContext, failed, select_member, with_progress};
use crate::failure::Failure;
use crate::render::output::{self, Format};

#[derive(Debug, Serialize)]
struct VerifyOutput<'a> {
    #[serde(flatten)]
    trial: &'a TestRestoreRecord,
    check: &'a CheckReport,
}

pub(super) async fn verify(
    backup_context: &BackupContext,
    cluster: Option<&str>,
    whole: bool,
    format: Format,
) -> Result<(), Failure> {
    let member = select_member(backup_context, cluster)?;
    let of =
        backup_context.node.iter().flat_map(|node| node.members.iter().map(move |of| (node, of)));
    let mut of = of
        .filter(|(_, of)| of.name.as_str() == member.name && of.cluster.as_str() == member.cluster);
    let Some((node, settings)) = of.next() else {
        return Err(failed("the member is no longer in this node's configuration"));
    };
    let env = TestRestoreEnv::new(settings, node, &backup_context.backup);
    // The result is recorded in all repositories, whichever are read.
    let repositories = node_config::open_repositories(&backup_context.backup).map_err(failed)?;
    let repository = repositories::open_repository(&member, &repositories).await.map_err(failed)?;
    let selection = match backup_context.repository {
        Some(index) => RepositorySelection::One(index),
        None if whole => RepositorySelection::All,
        None => RepositorySelection::InTurn,
    };
    let progress = TestRestoreProgress::default();
    let tested =
        daemon::test_restore::verify(&member, &repository, &env, (selection, whole), &progress);
    let (record, report) =
        with_progress(tested, format, || progress.summary()).await.map_err(failed)?;
    let failure = failure(&record, &report);
    output::value(format, &VerifyOutput { trial: &record, check: &report }, || {
        let found = report.repositories.iter().filter_map(RepositoryReport::summary);
        let found = found.chain(report.loss());
        found.chain(result_text(&record, failure.is_none())).map(|line| line + "\n").collect()
    })?;
    failure.map_or(Ok(()), Err)
}

/// Describes what a test restore verified, if it succeeded.
fn result_text(record: &TestRestoreRecord, is_pass: bool) -> Option<String> {
    let checked: String = record.checked.iter().map(|what| format!(", {what}")).collect();
    let mut verified = format!("all files, WAL up to {}{checked}", record.until.1);
    if !record.verified_repositories.is_empty() {
        verified += &format!("; read from {}", record.verified_repositories.join(" and "));
    }
    let backup = &record.backup;
    record.damage.is_none().then(|| match &record.skipped {
        Some(skipped) => format!(
            "backup {backup} was restored ({verified}), but its TABLES WERE NOT CHECKED: {}",
            skipped.why
        ),
        None if is_pass => format!("backup {backup} passed the test restore: {verified}"),
        None => format!("backup {backup} was restored: {verified}"),
    })
}

fn failure(record: &TestRestoreRecord, report: &CheckReport) -> Option<Failure> {
    let backup = &record.backup;
    if let Some(damage) = &record.damage {
        return Some(Failure::refused(
            format!("backup {backup} failed the test restore: {damage}"),
            "a full base backup will be taken automatically; to take it immediately, run `hactl \
             backup now`",
        ));
    }
    if let Some(loss) = report.loss().filter(|_| report.has_new_loss()) {
        return Some(Failure::refused(
            loss,
            "`hactl backup list` shows what can still be restored",
        ));
    }
    if let Some(one) = report.repositories.iter().find(|one| !one.is_complete()) {
        let message = format!("repository {} is not verified", one.repository);
        return Some(Failure::refused(message, "run `hactl backup check` for the details"));
    }
    let skipped = record.skipped.as_ref().filter(|skipped| skipped.failed)?;
    Some(Failure::refused(
        format!("the tables of backup {backup} were not checked: {}", skipped.why),
        "fix the cause, then run `hactl backup verify` again",
    ))
}
