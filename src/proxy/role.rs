//! Detects whether a server is a primary or a standby, from the parameters it reports at login or
//! else by a query.

use std::time::Duration;

use quorate_pgwire::frames::{HEAD, message};
use tokio::time::sleep;

use crate::login::Failure;
use crate::wire::Wire;

/// Interval for checking whether a newly promoted primary accepts writes yet.
const ASK_AGAIN: Duration = Duration::from_millis(10);
/// Time limit for those checks. The hold on writes is lifted within milliseconds of the decision to
/// lift it.
const ASK_FOR: Duration = Duration::from_secs(3);

/// Queries what servers before PostgreSQL 14 do not report, and the source of a read-only default.
/// Every name is schema-qualified because the client may have set `search_path`.
const QUESTION: &str = "SELECT pg_catalog.pg_is_in_recovery(), s.setting, s.source FROM \
                        pg_catalog.pg_show_all_settings() s WHERE s.name OPERATOR(pg_catalog.=) \
                        'default_transaction_read_only'";

/// The role that a server reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    /// Accepts writes.
    Primary,
    /// Promoted, but not accepting writes yet.
    Held,
    /// In recovery.
    Standby,
    /// Not reported.
    Unknown,
}

/// Role-related ParameterStatus values that a server sent at login.
#[derive(Debug, Default)]
pub(crate) struct Said {
    in_recovery: Option<bool>,
    reads_only: Option<bool>,
}

impl Said {
    pub(crate) fn note(&mut self, tag: u8, body: &[u8]) {
        let mut words = body.split(|b| *b == 0);
        match (tag, words.next(), words.next()) {
            (b'S', Some(b"in_hot_standby"), Some(value)) => self.in_recovery = Some(value == b"on"),
            (b'S', Some(b"default_transaction_read_only"), Some(value)) => {
                self.reads_only = Some(value == b"on");
            }
            _ => {}
        }
    }

    /// Derives the role. A read-only default may also come from the client or its database role.
    pub(crate) fn role(&self, client_reads_only: bool) -> Role {
        match (self.in_recovery, self.reads_only) {
            (Some(true), _) => Role::Standby,
            (Some(false), Some(false)) => Role::Primary,
            (Some(false), Some(true)) if client_reads_only => Role::Primary,
            _ => Role::Unknown,
        }
    }
}

/// Queries a server's role, retrying while writes are held after a promotion. Asynchronous messages
/// are appended to `for_client`.
pub(crate) async fn find_out(
    server: &mut Wire,
    greeting: &mut Vec<u8>,
    lost: impl Fn(std::io::Error) -> Failure,
) -> Result<Role, Failure> {
    let mut tries = ASK_FOR.as_millis() / ASK_AGAIN.as_millis();
    loop {
        let role = ask(server, greeting, &lost).await?;
        tries -= 1;
        if role != Role::Held || tries == 0 {
            return Ok(role);
        }
        sleep(ASK_AGAIN).await;
    }
}

/// Queries a server's role once. Asynchronous messages are appended to `for_client`.
async fn ask(
    server: &mut Wire,
    greeting: &mut Vec<u8>,
    lost: impl Fn(std::io::Error) -> Failure,
) -> Result<Role, Failure> {
    let question = message(b'Q', &[QUESTION.as_bytes(), &[0]].concat());
    server.send(&question).await.map_err(&lost)?;
    let mut role = Role::Unknown;
    loop {
        let (tag, answer) = server.message().await.map_err(&lost)?;
        match tag {
            b'Z' => return Ok(role),
            b'E' => return Err(Failure::Words(answer)),
            b'S' | b'N' => greeting.extend(answer),
            b'D' => role = judge(&columns(&answer[HEAD..])),
            _ => {}
        }
    }
}

fn judge(row: &[Option<&[u8]>]) -> Role {
    match row {
        [Some(b"t"), ..] => Role::Standby,
        // Quorate holds writes through the configuration files. A role or database may be
        // permanently read-only.
        [_, Some(b"on"), Some(b"configuration file")] => Role::Held,
        _ => Role::Primary,
    }
}

/// Parses the columns of a DataRow (PostgreSQL manual, section 55.7).
pub(crate) fn columns(body: &[u8]) -> Vec<Option<&[u8]>> {
    let mut rest = body.get(2..).unwrap_or_default();
    let mut out = Vec::new();
    while let Some((length, after)) = rest.split_first_chunk::<4>() {
        let length = i32::from_be_bytes(*length);
        match usize::try_from(length).ok().and_then(|n| after.split_at_checked(n)) {
            Some((value, after)) => {
                out.push(Some(value));
                rest = after;
            }
            None => {
                out.push(None);
                rest = after;
            }
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_is_what_it_says() {
        let role = |pairs: &[(&str, &str)], client| {
            let mut said = Said::default();
            for (name, value) in pairs {
                said.note(b'S', format!("{name}\0{value}\0").as_bytes());
            }
            said.role(client)
        };
        let (recovery, reads) = ("in_hot_standby", "default_transaction_read_only");
        assert_eq!(role(&[(recovery, "on"), (reads, "off")], false), Role::Standby);
        assert_eq!(role(&[(recovery, "off"), (reads, "off")], false), Role::Primary);
        assert_eq!(role(&[(recovery, "off"), (reads, "on")], true), Role::Primary);
        // A query is needed to find the source of a read-only default, and always before PostgreSQL
        // 14.
        assert_eq!(role(&[(recovery, "off"), (reads, "on")], false), Role::Unknown);
        assert_eq!(role(&[("server_version", "13.4")], false), Role::Unknown);
        let asked = |row: [&str; 3]| judge(&row.map(|v| Some(v.as_bytes())));
        assert_eq!(asked(["t", "on", "configuration file"]), Role::Standby);
        assert_eq!(asked(["f", "on", "configuration file"]), Role::Held);
        assert_eq!(asked(["f", "on", "user"]), Role::Primary);
        assert_eq!(asked(["f", "off", "default"]), Role::Primary);
    }

    #[test]
    fn rows_are_read() {
        let row = b"\0\x03\0\0\0\x01a\xff\xff\xff\xff\0\0\0\0";
        assert_eq!(columns(row), [Some(&b"a"[..]), None, Some(&b""[..])]);
        assert!(columns(b"").is_empty() && columns(b"\0\x01\0\0").is_empty());
    }
}
