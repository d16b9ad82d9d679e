//! `hactl backup check`: checks and repairs the repositories without a restore.

use std::sync::atomic::Ordering;

use quorate_backup::base::Progress;
use quorate_backup::check::{self, CheckReport, CopyProblem, Options, RepositoryReport};
use quorate_backup::member::node_config;
use quorate_backup::repositories::OpenRepository;
use serde::Serialize;

use super::list::ranges_text;
use super::{BackupContext, failed, with_progress};
use crate::failure::Failure;
use crate::render::output::{self, Format, bytes};

/// Maximum number of findings printed for one repository. JSON output has more.
const FINDINGS_SHOWN: usize = 10;

#[derive(Debug, Serialize)]
struct CheckOutput {
    cluster: String,
    system: String,
    healthy: bool,
    #[serde(flatten)]
    report: CheckReport,
}

pub(super) async fn check(
    backup_context: &BackupContext,
    cluster: Option<&str>,
    repair: bool,
    format: Format,
) -> Result<(), Failure> {
    // A repository that --repository selects may be empty, and is repaired from the others.
    let repositories = node_config::open_repositories(&backup_context.backup).map_err(failed)?;
    let all = BackupContext { repositories, repository: None, ..backup_context.clone() };
    let mut checked = Vec::new();
    let listed = all.list_clusters(cluster).await?;
    for ((cluster, system), opened) in all.open_readable(listed).await? {
        if all.is_expired(&opened).await? {
            continue;
        }
        let repositories = opened.repositories.widened(&all.repositories).map_err(failed)?;
        let repository = OpenRepository { repositories, ..opened };
        let mut options = Options::all(
            &repository.repositories,
            node_config::backup_policy(&backup_context.backup).window,
        );
        (options.repair, options.bytes_per_second) =
            (repair, backup_context.backup.bytes_per_second_max);
        options
            .repositories
            .retain(|index| backup_context.repository.is_none_or(|one| one == *index));
        let progress = Progress::default();
        let read = || format!("{cluster}: {} read", bytes(progress.done.load(Ordering::Relaxed)));
        let report =
            with_progress(check::check(&repository, &options, &progress), format, read).await;
        let report = report.map_err(failed)?;
        checked.push(CheckOutput { cluster, system, healthy: report.is_healthy(), report });
    }
    if checked.is_empty() {
        return Err(Failure::refused(
            "there are no backups to check",
            "check the repository addresses, and that their disks are mounted",
        ));
    }
    output::value(format, &checked, || checked.iter().map(render).collect())?;
    let Some(CheckOutput { cluster, report, .. }) = checked.iter().find(|one| !one.healthy) else {
        return Ok(());
    };
    let hint = if !report.lost.is_empty() || !report.problems.is_empty() {
        "take a new base backup with `hactl backup now`; `hactl backup list` shows what can still be restored"
    } else if repair {
        "fix the repository, and run `hactl backup check` again"
    } else {
        "run `hactl backup check` without --no-repair"
    };
    Err(Failure::refused(format!("the repositories of {cluster} are not intact"), hint))
}

fn render(CheckOutput { cluster, system, report, .. }: &CheckOutput) -> String {
    let repositories: String = report.repositories.iter().map(repository_text).collect();
    let not_stored =
        report.not_stored.iter().map(|reason| format!("the report was not stored: {reason}"));
    let problems = report.loss().into_iter().chain(not_stored);
    let problems: String = problems.map(|line| line + "\n").collect();
    format!("{cluster} (system identifier {system})\n{repositories}{problems}")
}

fn repository_text(report: &RepositoryReport) -> String {
    let mut lines = vec![report.summary().unwrap_or_else(|| {
        let state = match report.damaged + report.missing {
            0 => "is intact".to_owned(),
            count => format!(
                "has damaged or missing objects that no other repository can replace ({count})"
            ),
        };
        let (name, read) = (&report.repository, bytes(report.bytes));
        format!(
            "repository {name} {state}: {}, {read} read",
            output::counted(report.objects, "object")
        )
    })];
    for finding in report.findings.iter().take(FINDINGS_SHOWN) {
        let problem = if finding.problem == CopyProblem::Damaged { "damaged" } else { "missing" };
        let outcome = match (finding.repaired, finding.detail.as_str()) {
            (true, _) => ", repaired".to_owned(),
            (false, "") => String::new(),
            (false, detail) => format!(" ({detail})"),
        };
        lines.push(format!("  {}: {problem}{outcome}", finding.object));
    }
    if report.error.is_none() {
        lines.push(format!(
            "  recovery window from this repository alone: {}",
            ranges_text(&report.restorable)
        ));
    }
    lines.into_iter().map(|line| line + "\n").collect()
}
