//! `hactl report`: collects the data needed to analyze an incident from all reachable nodes into
//! one archive.

mod collect;
mod redact;
mod tarball;
mod timeline;

use std::path::PathBuf;

use clap::Args;
use quorate_host::clock::{BootClock, Clock as _};
use quorate_host::fs;
use serde::Serialize;

use crate::CommandContext;
use crate::datetime::{UnixMillis, parse_since};
use crate::failure::Failure;
use crate::render::output::{self, bytes, time};
use tarball::Tarball;

/// Period of logs that `hactl report` includes by default, in milliseconds.
const DEFAULT_LOG_PERIOD_MS: u64 = 3_600_000;

/// Arguments of `hactl report`.
#[derive(Debug, Args)]
pub(crate) struct ReportArgs {
    /// The archive to create; it must not exist. Default: a timestamped name in the current
    /// directory
    #[arg(value_name = "FILE")]
    file: Option<PathBuf>,
    /// Include logs since this time: 15m, 2h or 1d ago, or a date and time (UTC unless it has a
    /// zone). Default: 1h
    #[arg(long, value_name = "TIME", value_parser = parse_since, allow_hyphen_values = true)]
    since: Option<UnixMillis>,
    /// Keep SQL statements and user data in PostgreSQL's logs. They can contain confidential
    /// information
    #[arg(long)]
    statements: bool,
}

/// The output of `hactl report`.
#[derive(Debug, Serialize)]
struct ReportSummary<'a> {
    file: String,
    bytes: u64,
    missing: &'a [String],
}

pub(crate) async fn run(context: CommandContext, args: &ReportArgs) -> Result<(), Failure> {
    let now_ms = BootClock.wall().0;
    let name = format!("quorate-report-{}", file_timestamp(now_ms));
    let file = args.file.clone().unwrap_or_else(|| PathBuf::from(format!("{name}.tar.gz")));
    if file.exists() {
        return Err(Failure::Usage(format!(
            "{} already exists: give another file name",
            file.display()
        )));
    }
    let since_ms = args.since.map_or(now_ms.saturating_sub(DEFAULT_LOG_PERIOD_MS), |since| since.0);
    let format = context.format;
    let mut archive = Tarball::new(name, now_ms / 1000);
    let missing = collect::collect_report(context, since_ms, args.statements, &mut archive).await?;
    archive.write(&file).map_err(|error| {
        Failure::refused(
            format!("{}: {error}", file.display()),
            "give a file name in a writable directory",
        )
    })?;
    let size = fs::metadata(&file).map_or(0, |metadata| metadata.len());
    let file = file.display().to_string();
    let summary = ReportSummary { file, bytes: size, missing: &missing };
    output::value(format, &summary, || {
        let mut out = format!("{}: {}\n", summary.file, bytes(size));
        for missing in &missing {
            out.push_str(&format!("- missing: {missing}\n"));
        }
        out.push_str("Review the archive before you share it, starting with README.txt.");
        out
    })
}

/// Formats a UTC timestamp for a file name: `20261122-014507`.
fn file_timestamp(unix_ms: u64) -> String {
    let time = time(unix_ms);
    let digits: String = time.chars().filter(char::is_ascii_digit).collect();
    let (day, of_day) = digits.split_at(8);
    format!("{day}-{}", of_day.get(..6).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    #[test]
    fn file_timestamp_is_compact_utc() {
        assert_eq!(super::file_timestamp(1_795_309_507_250), "20261122-010507");
    }
}
