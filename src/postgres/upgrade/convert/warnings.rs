//! Collects the warnings of a successful `pg_upgrade`, with the report files that they refer to.

use std::path::{Path, PathBuf};

use super::failure::{log_files, read_tail, report_lines};

/// Beginnings of the lines that follow the last step of a phase.
const PHASE_ENDS: [&str; 3] = ["If pg_upgrade fails", "Performing Upgrade", "Upgrade Complete"];

/// A step of `pg_upgrade` that ended with a warning.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UpgradeWarning {
    pub message: String,
    /// The lines of its report file.
    pub report: Vec<String>,
}

pub(super) fn collect(stdout: &str, log_dirs: &[PathBuf]) -> Vec<UpgradeWarning> {
    let (lines, files) = (report_lines(stdout), log_files(log_dirs));
    let is_text = |line: &&String| {
        !matches!(line.rsplit(' ').next(), Some("ok" | "notice" | "warning"))
            && !PHASE_ENDS.iter().any(|end| line.starts_with(end))
    };
    let warning = |(at, line): (usize, &String)| {
        let mut message = format!("{}:", line.strip_suffix("warning")?.trim_end());
        let mut report = Vec::new();
        for line in lines[at + 1..].iter().take_while(is_text) {
            let name = Path::new(line).file_name().unwrap_or_default();
            message.push(' ');
            match files.iter().find(|file| file.file_name() == Some(name)) {
                Some(file) => {
                    message.push_str(&name.to_string_lossy());
                    report.extend(report_lines(&read_tail(file)));
                }
                None => message.push_str(line),
            }
        }
        Some(UpgradeWarning { message, report })
    };
    lines.iter().enumerate().filter_map(warning).collect()
}
