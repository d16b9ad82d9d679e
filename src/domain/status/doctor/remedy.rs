//! Hints for PostgreSQL errors, by SQLSTATE (PostgreSQL manual, appendix A).

/// Advice for a database that approaches or has reached the wraparound stop.
pub(super) const WRAPAROUND: &str = "on the primary, remove what prevents freezing (see pg_prepared_xacts, backend_xmin in \
     pg_stat_activity, and xmin and catalog_xmin in pg_replication_slots), then run VACUUM in \
     that database; a failover does not help";

/// Advice for errors of PostgreSQL's programs and the operating system, which have no SQLSTATE.
fn tool_remedy(text: &str) -> Option<&'static str> {
    let is_copy = text.contains("pg_basebackup failed");
    Some(if text.contains("Read-only file system") {
        "a file system on that node is read-only, usually after an I/O error: check `dmesg`, \
         repair and remount it, then run `systemctl restart quorate`"
    } else if text.contains("pg_controldata failed") {
        "the data directory is corrupt or partly deleted: re-clone it with `hactl reinit MEMBER`"
    } else if is_copy && text.contains("checksum") {
        "the clone's source has a corrupt page: if the source is the primary, run `hactl \
         switchover`; then re-clone the source with `hactl reinit`"
    } else if is_copy && text.contains("Permission denied") {
        "move that file out of the data directory, or make PostgreSQL's operating system user \
         its owner"
    } else if is_copy {
        "fix the error that pg_basebackup reports; cloning is retried automatically, or \
         immediately with `hactl reinit MEMBER`"
    } else {
        return None;
    })
}

/// Returns a hint for an error that a member reported, if the error is recognized.
pub fn remedy(text: &str) -> Option<&'static str> {
    if text.starts_with(crate::member::readiness::PROMOTION_FAILED) {
        return Some(
            "fix the error on that node; another standby is promoted instead if it has, or can \
             fetch, all acknowledged commits",
        );
    }
    let Some((_, rest)) = text.rsplit_once("SQLSTATE ") else { return tool_remedy(text) };
    let code: String = rest.chars().take_while(char::is_ascii_alphanumeric).collect();
    Some(match code.as_str() {
        "28P01" => {
            "the password of Quorate's database role was changed or has expired (no data is \
             lost): restore it with ALTER ROLE, or write the new one to the member's password \
             file on every node and restart hanode"
        }
        "28000" => {
            "Quorate's database role cannot log in (no data is lost): restore LOGIN with ALTER \
             ROLE, and check which pg_hba.conf rule rejects it"
        }
        "42501" => "GRANT the privilege named in the error to Quorate's database role",
        "54000" if text.contains("wraparound") => WRAPAROUND,
        "53100" => "free disk space on that node",
        "53200" => "free memory on that node, or lower work_mem and max_connections",
        "XX001" | "XX002" => {
            "that member's data is corrupt: if it is the primary, run `hactl switchover`; then \
             re-clone it with `hactl reinit MEMBER`"
        }
        "53300" => "terminate idle sessions, use connection pooling, or raise max_connections",
        "25006" => {
            "disable whatever writes at the start of each session, such as a login event trigger"
        }
        "58P01" => {
            "restore the missing file, install the package that provides it, or remove the \
             library from the parameters that load it"
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::remedy;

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
