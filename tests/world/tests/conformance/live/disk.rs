//! File operations on real servers: reading the control file, zeroing WAL, base backups and
//! rewinds.

use std::collections::BTreeSet;
use std::fs::{self, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use super::sandbox::SEGMENT_SIZE;
use super::throttle::Throttle;
use super::{RealServers, conf};
use crate::servers::{ControlData, Lsn, Name, RewindResult, ServersExt};

/// Number of bytes withheld from a rewind in order to interrupt it.
const WITHHELD_BYTES: u64 = 1 << 20;

impl RealServers {
    /// Reads the control file with `pg_controldata`.
    pub(super) fn control_file(&self, name: Name) -> ControlData {
        let data = self.sandbox.data_dir(name);
        let text = self.sandbox.run("pg_controldata", ["-D", data.to_str().unwrap()]);
        let value = |label: &str| {
            let line = text.lines().find_map(|l| l.strip_prefix(label)?.strip_prefix(':'));
            line.unwrap_or_else(|| panic!("no {label} in {text}")).trim().to_owned()
        };
        ControlData {
            timeline: value("Latest checkpoint's TimeLineID").parse().unwrap(),
            checkpoint: parse_lsn(&value("Latest checkpoint location")),
            shut_down: value("Database cluster state").starts_with("shut down"),
        }
    }

    /// Zeroes a range of WAL. If a segment has several files, uses the one of the newest timeline.
    pub(super) fn zero_wal(&self, name: Name, from: Lsn, to: Lsn) {
        let wal = self.sandbox.data_dir(name).join("pg_wal");
        let files = file_names(&wal);
        for number in from / SEGMENT_SIZE.. {
            // A segment's name is the timeline, then the segment number in two parts. The second
            // part counts segments within 4 GiB (manual, section 70.3.2).
            let part = (1 << 32) / SEGMENT_SIZE;
            let suffix = format!("{:08X}{:08X}", number / part, number % part);
            let file = files.iter().filter(|f| f.len() == 24 && f.ends_with(&suffix)).max();
            let begin = number * SEGMENT_SIZE;
            let Some(file) = file.filter(|_| begin < to) else { break };
            let (low, high) = (from.max(begin) - begin, to.min(begin + SEGMENT_SIZE) - begin);
            let file = OpenOptions::new().write(true).open(wal.join(file)).unwrap();
            file.write_all_at(&vec![0; (high - low) as usize], low).unwrap();
        }
    }

    /// Returns the timelines that have a history file.
    pub(super) fn history_files(&self, name: Name) -> BTreeSet<u32> {
        file_names(&self.sandbox.data_dir(name).join("pg_wal"))
            .iter()
            .filter_map(|f| u32::from_str_radix(f.strip_suffix(".history")?, 16).ok())
            .collect()
    }

    /// Runs `pg_basebackup` and returns the backup's end LSN.
    pub(super) fn base_backup(&mut self, name: Name, source: Name) -> Lsn {
        let port = self.server(source).port.to_string();
        let data = self.sandbox.data_dir(name);
        let mut command = self.sandbox.program("pg_basebackup");
        command.args(["-h", "127.0.0.1", "-U", "postgres", "-p", &port]).arg("-D").arg(data);
        command.args(["-X", "fetch", "-c", "fast", "--no-sync", "--no-manifest", "-v"]);
        let output = command.output().unwrap();
        let messages = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(output.status.success(), "{messages}");
        let end = messages
            .lines()
            .find_map(|l| l.split_once("log end point: "))
            .expect("the output contains the WAL end point");
        parse_lsn(end.1)
    }

    /// Builds a `pg_rewind` command for the source server on `port`.
    fn rewind_command(&self, data: &std::path::Path, port: u16) -> Command {
        let mut command = self.sandbox.program("pg_rewind");
        let source = format!("host=127.0.0.1 port={port} user=postgres dbname=postgres");
        command.arg("-D").arg(data).args(["--source-server", &source, "--no-sync"]);
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    /// Runs `pg_rewind` to completion.
    pub(super) fn run_rewind(&mut self, name: Name, source: Name) -> RewindResult {
        assert!(self.has_exited(name), "{name} is still running");
        let port = self.server(source).port;
        let output = self.rewind_command(&self.sandbox.data_dir(name), port).output().unwrap();
        let messages =
            String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        if !output.status.success() {
            RewindResult::Failed(messages)
        } else if messages.contains("no rewind required") {
            RewindResult::NotRequired
        } else {
            assert!(messages.contains("Done!"), "{messages}");
            RewindResult::Done
        }
    }

    /// Runs `pg_rewind` and kills it when almost all data is transferred. A first run on a copy
    /// measures the amount.
    pub(super) fn interrupt_rewind(&mut self, name: Name, source: Name) {
        assert!(self.has_exited(name), "{name} is still running");
        let port = self.server(source).port;
        let (data, copy) = (self.sandbox.data_dir(name), self.sandbox.data_dir("measured"));
        self.sandbox.copy(&data, &copy);
        let whole = Throttle::new(port, u64::MAX);
        let output = self.rewind_command(&copy, whole.port()).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        fs::remove_dir_all(&copy).unwrap();

        let part = Throttle::new(port, whole.bytes_received() - WITHHELD_BYTES);
        let mut rewind = self.rewind_command(&data, part.port()).spawn().unwrap();
        self.await_that("pg_rewind is waiting for data", |_| part.is_stalled());
        // `pg_rewind` writes what it has received before it asks for more, so wait until it is
        // idle.
        let process =
            super::process::Proc::find(rewind.id() as i32).expect("find the pg_rewind process");
        self.assert_stays("pg_rewind is waiting for data", |_| process.is_alive());
        rewind.kill().unwrap();
        rewind.wait().unwrap();
    }

    /// Writes a server's settings and returns their size in bytes.
    pub(super) fn write_conf(&mut self, name: Name) -> u64 {
        let follows = self.server(name).conf.upstream.map(|of| (of, self.server(of).port));
        let server = self.server(name);
        let text = conf::ScenarioSettings::text(&server.conf, name, server.port, follows);
        self.sandbox.write(&self.sandbox.data_dir(name).join("postgresql.conf"), &text);
        text.len() as u64
    }
}

fn file_names(dir: &PathBuf) -> Vec<String> {
    let entries = fs::read_dir(dir).unwrap();
    entries.map(|e| e.unwrap().file_name().into_string().unwrap()).collect()
}

/// Parses an LSN in PostgreSQL's text format.
fn parse_lsn(text: &str) -> Lsn {
    let (high, low) = text.trim().split_once('/').expect("an LSN contains a slash");
    u64::from_str_radix(high, 16).unwrap() << 32 | u64::from_str_radix(low, 16).unwrap()
}
