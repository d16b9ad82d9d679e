//! What to do about what PostgreSQL said, by its SQLSTATE (PostgreSQL manual, appendix A).

/// What an operator can do, where the words of a member name a code that says so.
pub fn remedy(text: &str) -> Option<&'static str> {
    if text.starts_with(crate::readiness::PROMOTION_FAILED) {
        return Some(
            "fix the error on that node; another standby is promoted instead if it has, or can \
             fetch, all acknowledged commits",
        );
    }
    let (_, rest) = text.rsplit_once("SQLSTATE ")?;
    let code: String = rest.chars().take_while(char::is_ascii_alphanumeric).collect();
    Some(match code.as_str() {
        "28P01" => {
            "the password of quorate's role was changed or has expired, and no data is lost: set it \
             back with ALTER ROLE, or put the new one into the member's password file on every node \
             and restart hanode"
        }
        "28000" => {
            "quorate's role may not log in, and no data is lost: give it LOGIN back, and see which \
             rule of pg_hba.conf refuses it"
        }
        "42501" => "give the right back that the message names, with GRANT, to quorate's role",
        "53300" => "end sessions that are idle, let clients use a pool, or raise max_connections",
        "25006" => {
            "something writes whenever a session begins, such as a login event trigger: disable it"
        }
        "58P01" => {
            "put the missing file back, or install the package that has it, or take the library out \
             of the parameters that name it"
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::remedy;

    #[test]
    fn a_refused_login_is_no_hanging_disk() {
        let said = "new connections are refused: PostgreSQL said: password authentication failed \
                    for user \"postgres\" (SQLSTATE 28P01)";
        assert!(remedy(said).is_some_and(|todo| todo.contains("ALTER ROLE")));
        assert_eq!(remedy("PostgreSQL said: division by zero (SQLSTATE 22012)"), None);
        assert_eq!(remedy("a disk hangs"), None);
    }
}
