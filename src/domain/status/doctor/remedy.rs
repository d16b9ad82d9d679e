//! Hints for the errors that members report.

use crate::state::cause::{Cause, CauseKind, ErrorClass};

/// Advice for a database that approaches or has reached the wraparound stop.
pub(super) const WRAPAROUND: &str = "on the primary, remove what prevents freezing (see pg_prepared_xacts, backend_xmin in \
     pg_stat_activity, and xmin and catalog_xmin in pg_replication_slots), then run VACUUM in \
     that database; a failover does not help";

/// Returns a hint for an error that a member reported, if the error is recognized.
pub fn remedy(cause: Cause) -> Option<&'static str> {
    if cause.kind == CauseKind::PromotionFailed {
        return Some(
            "fix the error on that node; another standby is promoted instead if it has, or can \
             fetch, all acknowledged commits",
        );
    }
    Some(match cause.error {
        ErrorClass::InvalidPassword => {
            "the password of Quorate's database role was changed or has expired (no data is \
             lost): restore it with ALTER ROLE, or write the new one to the member's password \
             file on every node and restart hanode"
        }
        ErrorClass::LoginRefused => {
            "Quorate's database role cannot log in (no data is lost): restore LOGIN with ALTER \
             ROLE, and check which pg_hba.conf rule rejects it"
        }
        ErrorClass::InsufficientPrivilege => {
            "GRANT the privilege named in the error to Quorate's database role"
        }
        ErrorClass::Wraparound => WRAPAROUND,
        ErrorClass::DiskFull => "free disk space on that node",
        ErrorClass::OutOfMemory => {
            "free memory on that node, or lower work_mem and max_connections"
        }
        ErrorClass::DataCorrupted => {
            "that member's data is corrupt: if it is the primary, run `hactl switchover`; then \
             re-clone it with `hactl reinit MEMBER`"
        }
        ErrorClass::TooManyConnections => {
            "terminate idle sessions, use connection pooling, or raise max_connections"
        }
        ErrorClass::ReadOnlyTransaction => {
            "disable whatever writes at the start of each session, such as a login event trigger"
        }
        ErrorClass::UndefinedFile => {
            "restore the missing file, install the package that provides it, or remove the \
             library from the parameters that load it"
        }
        ErrorClass::ReadOnlyFileSystem => {
            "a file system on that node is read-only, usually after an I/O error: check `dmesg`, \
             repair and remount it, then run `systemctl restart quorate`"
        }
        ErrorClass::ControlFileUnreadable => {
            "the data directory is corrupt or partly deleted: check that its volume is mounted; \
             if it is, re-clone the member with `hactl reinit MEMBER`"
        }
        ErrorClass::CopyChecksum => {
            "the clone's source has a corrupt page: if the source is the primary, run `hactl \
             switchover`; then re-clone the source with `hactl reinit`"
        }
        ErrorClass::CopyPermission => {
            "move that file out of the data directory, or make PostgreSQL's operating system user \
             its owner"
        }
        ErrorClass::CopyFailed => {
            "fix the error that pg_basebackup reports; cloning is retried automatically, or \
             immediately with `hactl reinit MEMBER`"
        }
        ErrorClass::Other => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::{Cause, CauseKind};

    fn remedy(text: &str) -> Option<&'static str> {
        super::remedy(Cause::new(CauseKind::Other, text))
    }

    #[test]
    fn login_failure_gets_password_hint() {
        let message = "new connections are refused: PostgreSQL said: password authentication failed \
                    for user \"postgres\" (SQLSTATE 28P01)";
        assert!(remedy(message).is_some_and(|hint| hint.contains("ALTER ROLE")));
        assert_eq!(remedy("PostgreSQL said: division by zero (SQLSTATE 22012)"), None);
        assert_eq!(remedy("a disk hangs"), None);
    }

    #[test]
    fn persistent_errors_get_specific_hints() {
        for (error, advice) in [
            ("not accepting commands to avoid wraparound data loss (SQLSTATE 54000)", "VACUUM"),
            ("pg_controldata failed (exit status: 1): could not open file", "hactl reinit"),
            (
                "pg_basebackup failed (exit status: 1): error: checksum error occurred",
                "corrupt page",
            ),
            ("pg_basebackup failed (exit status: 1): ./x: Permission denied", "move that file"),
            ("cannot write record.json: Read-only file system (os error 30)", "remount"),
        ] {
            assert!(remedy(error).is_some_and(|hint| hint.contains(advice)), "{error}");
        }
        assert_eq!(remedy("index row size exceeds maximum (SQLSTATE 54000)"), None);
    }
}
