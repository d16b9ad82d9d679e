//! Derives causes from text: the messages of versions that send no cause, and quoted errors.

use super::{Cause, CauseKind, ErrorClass};

/// How versions before feature level 3 begin their problems.
const PROBLEM_PREFIXES: &[(&str, CauseKind)] = &[
    ("promotion failed", CauseKind::PromotionFailed),
    ("PostgreSQL has ended", CauseKind::PostgresExited),
    ("this node's configuration differs", CauseKind::ConfigurationDiffers),
    ("before PostgreSQL is stopped a checkpoint is written", CauseKind::PreparingShutdown),
];

/// Phrases in the alarms of versions before feature level 3.
const ALARM_PHRASES: &[(&str, CauseKind)] = &[
    ("max_wal_senders", CauseKind::NoWalSender),
    ("no answer to the TCP handshake", CauseKind::PeerUnreachable),
];

pub(super) fn problem_cause(text: &str) -> Cause {
    let known = PROBLEM_PREFIXES.iter().find(|(prefix, _)| text.starts_with(prefix));
    Cause::new(known.map_or(CauseKind::Other, |(_, kind)| *kind), text)
}

pub(super) fn alarm_cause(text: &str) -> Cause {
    let known = ALARM_PHRASES.iter().find(|(phrase, _)| text.contains(phrase));
    Cause::new(known.map_or(CauseKind::Other, |(_, kind)| *kind), text)
}

/// Classifies a quoted error by its SQLSTATE (PostgreSQL manual, appendix A), if it has one.
pub(super) fn error_class(text: &str) -> ErrorClass {
    let Some((_, rest)) = text.rsplit_once("SQLSTATE ") else { return program_error_class(text) };
    match rest.get(..5).unwrap_or_default() {
        "28P01" => ErrorClass::InvalidPassword,
        "28000" => ErrorClass::LoginRefused,
        "42501" => ErrorClass::InsufficientPrivilege,
        "54000" if text.contains("wraparound") => ErrorClass::Wraparound,
        "53100" => ErrorClass::DiskFull,
        "53200" => ErrorClass::OutOfMemory,
        "XX001" | "XX002" => ErrorClass::DataCorrupted,
        "53300" => ErrorClass::TooManyConnections,
        "25006" => ErrorClass::ReadOnlyTransaction,
        "58P01" => ErrorClass::UndefinedFile,
        _ => ErrorClass::Other,
    }
}

fn program_error_class(text: &str) -> ErrorClass {
    if text.contains("Read-only file system") {
        ErrorClass::ReadOnlyFileSystem
    } else if text.contains("No space left on device") {
        ErrorClass::DiskFull
    } else if text.contains("pg_controldata failed") {
        ErrorClass::ControlFileUnreadable
    } else if !text.contains("pg_basebackup failed") {
        ErrorClass::Other
    } else if text.contains("checksum") {
        ErrorClass::CopyChecksum
    } else if text.contains("Permission denied") {
        ErrorClass::CopyPermission
    } else {
        ErrorClass::CopyFailed
    }
}
