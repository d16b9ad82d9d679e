//! Reads the fields of a `backup_label`, or of a backup history file.

use std::str::FromStr;

use quorate_types::{Lsn, Timeline};

/// Returns the LSN at which replay starts.
pub fn start_lsn(label: &str) -> Option<Lsn> {
    field(label, "START WAL LOCATION")
}

/// Returns that LSN and its timeline. The label that `pg_rewind` writes has no timeline.
pub fn start(label: &str) -> Option<(Lsn, Timeline)> {
    Some((start_lsn(label)?, Timeline(field(label, "START TIMELINE")?)))
}

/// Returns the LSN at which the backup ended. Only a backup history file has it.
pub fn stop_lsn(label: &str) -> Option<Lsn> {
    field(label, "STOP WAL LOCATION")
}

/// Parses the first word of a field.
fn field<T: FromStr>(label: &str, name: &str) -> Option<T> {
    let value = label.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))?;
    value.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_are_found_by_their_whole_name() {
        let label = "START WAL LOCATION: 0/2000028 (file 000000030000000000000002)\n\
                     LABEL: STOP WAL LOCATION: 0/1\nSTART TIME: 2026-01-01\nSTART TIMELINE: 3\n";
        assert_eq!(start(label), Some((Lsn(0x200_0028), Timeline(3))));
        assert_eq!(start(&label[1..]), None);
        assert_eq!(stop_lsn(label), None);
        assert_eq!(stop_lsn("STOP WAL LOCATION: 0/2000100 (file x)"), Some(Lsn(0x200_0100)));
    }
}
