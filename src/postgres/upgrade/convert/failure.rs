//! Explains a failure of `pg_upgrade`, whose own output only refers to log and report files.

use std::io::{Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

use quorate_host::fs;

use super::Error;
use crate::process::os_user::Output;

/// Amount that is read from the end of each file.
const TAIL_BYTES: u64 = 1 << 20;
const LINES_MAX: usize = 12;
/// Depth of the logs below `pg_upgrade_output.d`: `<time>/log/`.
const DEPTH_MAX: usize = 2;
/// Beginnings of output lines that only refer to a file.
const FILLER: [&str; 5] =
    ["Consult the last", "the probable cause", "Failure, exiting", "*failure*", "/"];
/// Text that `pg_dump` and `pg_restore` log only when they fail on planner statistics.
const STATISTICS_FAILURES: [&str; 2] = [" 0 0 STATISTICS DATA ", "EXECUTE getAttributeStats("];

pub(super) fn explain(output: &Output, log_dirs: &[PathBuf]) -> Error {
    let summary = summarize(output, log_dirs);
    let is_on_statistics = |path: &PathBuf| {
        let log = read_tail(path);
        STATISTICS_FAILURES.iter().any(|failure| log.contains(failure))
    };
    let mut logs = relevant_files(output, log_dirs);
    logs.retain(|path| is_job_log(path));
    match logs.iter().any(is_on_statistics) {
        true => Error::Statistics { summary },
        false => Error::PgUpgrade { summary },
    }
}

pub(super) fn log_files(log_dirs: &[PathBuf]) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for (dir, depth) in log_dirs.iter().zip([0, DEPTH_MAX]) {
        find_files(dir, depth, &mut files);
    }
    files.sort();
    files
}

/// Whether this is the log of dumping and restoring one database.
fn is_job_log(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    name.starts_with("pg_upgrade_dump_") && path.extension().is_some_and(|e| e == "log")
}

/// Lists the reports and logs that can explain a failure. After one database fails, `pg_upgrade`
/// stops the server, and the others fail on whatever object they have reached.
fn relevant_files(output: &Output, log_dirs: &[PathBuf]) -> Vec<PathBuf> {
    let mut files = log_files(log_dirs);
    let is_cause = |path: &Path| read_tail(path).contains("ERROR:");
    if files.iter().any(|path| is_job_log(path) && is_cause(path)) {
        files.retain(|path| is_job_log(path) && is_cause(path));
    }
    // The report of an earlier step is only a warning.
    let steps = output.stdout.rsplit_once(" ok\n").map_or("", |(succeeded, _)| succeeded);
    files.retain(|path| {
        path.extension().is_none_or(|e| e != "txt")
            || !steps.contains(&*path.file_name().unwrap_or_default().to_string_lossy())
    });
    files
}

/// Returns one line with the failed step, the objects at fault and `pg_upgrade`'s advice. The most
/// specific parts come first, because the text may be truncated.
fn summarize(output: &Output, log_dirs: &[PathBuf]) -> String {
    let files = relevant_files(output, log_dirs);
    let details = |is_wanted: &dyn Fn(&str) -> bool, extract: fn(&str) -> Vec<String>| {
        let name =
            |path: &Path| path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let wanted = files.iter().filter(|path| is_wanted(&name(path)));
        wanted.flat_map(|path| extract(&read_tail(path))).take(LINES_MAX).collect::<Vec<_>>()
    };
    let mut found = details(&|name| name.ends_with(".txt"), report_lines);
    found.extend(details(&|name| name.ends_with(".log") && !name.contains("server"), log_errors));
    if found.is_empty() {
        found = details(&|name| name.contains("server"), log_errors);
    }
    let text = format!("{}\n{}", output.stdout, output.stderr);
    let mut message = failed_step(&text).into_iter();
    let step = message.next().unwrap_or_else(|| output.status.clone());
    let parts = [step, found.join("; "), message.collect::<Vec<_>>().join(" ")];
    parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join(": ")
}

fn find_files(dir: &Path, depth: usize, found: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        match entry.file_type() {
            Ok(kind) if kind.is_file() => found.push(entry.path()),
            Ok(kind) if kind.is_dir() && depth > 0 => find_files(&entry.path(), depth - 1, found),
            _ => {}
        }
    }
}

pub(super) fn read_tail(path: &Path) -> String {
    let mut bytes = Vec::new();
    // Without this file, the summary is only less specific.
    let _ = fs::open(path).and_then(|mut file| {
        file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(TAIL_BYTES)))?;
        file.read_to_end(&mut bytes)
    });
    String::from_utf8_lossy(&bytes).into_owned()
}

fn squeeze(line: &str) -> String {
    line.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Returns the output after the last step that succeeded.
fn failed_step(output: &str) -> Vec<String> {
    let lines: Vec<_> = output.lines().map(squeeze).collect();
    let is_done = |line: &String| line == "ok" || line.ends_with(" ok") || line.starts_with("---");
    let rest = lines.iter().skip(lines.iter().rposition(is_done).map_or(0, |at| at + 1));
    rest.filter(|line| !FILLER.iter().any(|filler| line.starts_with(filler)))
        .map(|line| line.trim_end_matches("*failure*").trim_end_matches("fatal").trim().to_owned())
        .filter(|line| !line.is_empty())
        .collect()
}

pub(super) fn report_lines(text: &str) -> Vec<String> {
    text.lines().map(squeeze).filter(|line| !line.is_empty()).collect()
}

/// Returns the errors in a log, with the database and object that `pg_restore` was working on.
fn log_errors(text: &str) -> Vec<String> {
    let (mut database, mut object, mut errors) = (None, None, Vec::new());
    // After one job fails, `pg_upgrade` stops the server, which terminates the others.
    for line in text.lines().filter(|line| !line.contains("due to administrator command")) {
        if let Some(name) = line.strip_prefix("pg_restore: connecting to new database ") {
            database = Some(name);
        } else if let Some(name) = line.strip_prefix("pg_restore: creating ") {
            object = Some(name);
        } else if let Some(at) = line.find(" 0 0 STATISTICS DATA ") {
            // Statistics have no "creating" line.
            object =
                Some(line[at..].trim_start_matches([' ', '0']).trim_end_matches(" (no owner)"));
        } else if let Some(at) =
            ["ERROR:", "FATAL:", "PANIC:", "error:"].iter().find_map(|level| line.find(level))
        {
            let object = object.take().map(|name| format!("{name}: ")).unwrap_or_default();
            let database = database.take().map(|name| format!("database {name}: "));
            errors.push(format!(
                "{}{object}{}",
                database.unwrap_or_default(),
                squeeze(&line[at..])
            ));
        }
    }
    errors
}

#[cfg(test)]
mod tests {
    use super::*;

    fn summary(stdout: &str, file: &str, content: &str) -> String {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("time/log")).unwrap();
        fs::write(dir.path().join(file), content).unwrap();
        let (status, stdout) = ("exit status: 1".to_owned(), stdout.to_owned());
        let output = Output { success: false, status, stdout, stderr: String::new() };
        summarize(&output, &[dir.path().join("none"), dir.path().to_owned()])
    }

    #[test]
    fn failed_check_names_the_objects_in_its_report() {
        let stdout = "Checking A   ok\nChecking for reg* types   fatal\n\nDrop the columns.\n    \
                      /x/tables_using_reg.txt\nFailure, exiting\n";
        assert_eq!(
            summary(stdout, "time/tables_using_reg.txt", "In database: app\n  public.t.c\n"),
            "Checking for reg* types: In database: app; public.t.c: Drop the columns."
        );
    }

    #[test]
    fn failed_restore_names_the_database_and_object() {
        let stdout = "Restoring roles   ok\nRestoring schemas   \n*failure*\n\nConsult the last \
                      few lines of \"x\" for\nthe probable cause of the failure.\n";
        let log = "pg_restore: connecting to new database \"app\"\npg_restore: creating TABLE \
                   \"public.t\"\npg_restore: creating VIEW \"public.v\"\npg_restore: error: could \
                   not execute query: ERROR:  column c does not exist\n";
        assert_eq!(
            summary(stdout, "time/log/pg_upgrade_dump_5.log", log),
            "Restoring schemas: database \"app\": VIEW \"public.v\": ERROR: column c does not exist"
        );
    }

    #[test]
    fn failed_statistics_blame_neither_the_previous_object_nor_another_database() {
        let dir = tempfile::tempdir().unwrap();
        let bystander = "pg_restore: creating SEQUENCE \"public.s\"\npg_restore: error: could not \
                         execute query: server closed the connection unexpectedly\n";
        let cause = "pg_restore: creating TABLE \"public.u\"\npg_restore: from TOC entry 36; 0 0 \
                     STATISTICS DATA a (no owner)\npg_restore: error: ERROR:  unknown code\n";
        fs::write(dir.path().join("pg_upgrade_dump_1.log"), bystander).unwrap();
        fs::write(dir.path().join("pg_upgrade_dump_2.log"), cause).unwrap();
        let (status, stdout) = (String::new(), "Restoring schemas\n".to_owned());
        let output = Output { success: false, status, stdout, stderr: String::new() };
        let error = explain(&output, &[dir.path().to_owned()]);
        let Error::Statistics { summary } = error else { panic!("{error}") };
        assert_eq!(summary, "Restoring schemas: STATISTICS DATA a: ERROR: unknown code");
    }
}
