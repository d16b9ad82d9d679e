//! The options of `hactl init` that size a new cluster for its hosts.

use std::io::{self, Write as _};

use clap::Args;
use quorate_config::{parse_cpus, parse_memory, parse_storage};
use quorate_domain::spec::sizing::{HostSize, format_megabytes};

use super::Ask;

#[derive(Debug, Clone, Default, Args)]
pub(super) struct SizingOptions {
    /// Memory of the smallest database host, such as 64GB or 64Gi. Sizes buffers, WAL and pools,
    /// and preloads pg_stat_statements
    #[arg(long, value_name = "SIZE", value_parser = parse_memory)]
    memory: Option<u64>,
    /// CPUs of the smallest database host. Sizes parallel workers and pools
    #[arg(long, value_name = "N", value_parser = parse_cpus, requires = "memory")]
    cpus: Option<u64>,
    /// Size of the data volume. Limits max_wal_size to a tenth of it
    #[arg(long, value_name = "SIZE", value_parser = parse_storage, requires = "memory")]
    storage: Option<u64>,
}

impl SizingOptions {
    pub(super) fn size(&self) -> Option<HostSize> {
        Some(HostSize { memory_mb: self.memory?, cpus: self.cpus, storage_mb: self.storage })
    }

    /// Asks for the memory and CPUs, unless the command line has them.
    pub(super) fn prompt(&mut self, ask: Ask<'_>) -> io::Result<()> {
        if self.memory.is_none() {
            let question = "Memory of the smallest database host, such as 64GB (empty to skip): ";
            self.memory = ask_until_valid(ask, question, parse_memory)?;
        }
        if self.memory.is_some() && self.cpus.is_none() {
            self.cpus = ask_until_valid(ask, "Number of its CPUs (empty to skip): ", parse_cpus)?;
        }
        Ok(())
    }

    /// Renders `[cluster.parameters]`.
    pub(super) fn section(&self, wal_segment_bytes: u64) -> String {
        let Some(size) = self.size() else { return String::new() };
        let parameters = size.parameters(wal_segment_bytes).into_iter();
        let lines: String =
            parameters.map(|(name, value)| format!("{name} = {value:?}\n")).collect();
        let memory = format_megabytes(size.memory_mb);
        format!("# Sized for hosts with {memory} of memory.\n[cluster.parameters]\n{lines}\n")
    }
}

fn ask_until_valid(
    ask: Ask<'_>,
    question: &str,
    parse: fn(&str) -> Result<u64, &'static str>,
) -> io::Result<Option<u64>> {
    loop {
        let answer = ask(question)?;
        match parse(&answer) {
            Ok(value) => return Ok(Some(value)),
            Err(_) if answer.is_empty() => return Ok(None),
            Err(problem) => writeln!(io::stderr(), "invalid value {answer:?}: {problem}")?,
        }
    }
}
