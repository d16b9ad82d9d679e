//! What a server is by its own word: at the login, and where it does not say it by itself, when it is asked.

use std::time::Duration;

use quorate_pgwire::frames::{HEAD, message};
use tokio::time::sleep;

use crate::login::Failure;
use crate::wire::Wire;

/// How often a new primary is asked whether it takes writes now.
const ASK_AGAIN: Duration = Duration::from_millis(10);
/// How long that is done: the hold is lifted within milliseconds after it was agreed on.
const ASK_FOR: Duration = Duration::from_secs(3);

/// Asks what servers before 14 do not say by themselves, and where a hold on writes comes from. Every name
/// is qualified: the client may have set `search_path`.
const QUESTION: &str = "SELECT pg_catalog.pg_is_in_recovery(), s.setting, s.source FROM \
                        pg_catalog.pg_show_all_settings() s WHERE s.name OPERATOR(pg_catalog.=) \
                        'default_transaction_read_only'";

/// What a server is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    /// It takes writes.
    Primary,
    /// It was promoted, and does not take them yet.
    Held,
    /// It is in recovery.
    Standby,
    /// It did not say.
    Unknown,
}

/// What a server said of itself at the login.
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

    /// What that means. Where writes are off it may be the client that wants it so, or its role.
    pub(crate) fn role(&self, client_reads_only: bool) -> Role {
        match (self.in_recovery, self.reads_only) {
            (Some(true), _) => Role::Standby,
            (Some(false), Some(false)) => Role::Primary,
            (Some(false), Some(true)) if client_reads_only => Role::Primary,
            _ => Role::Unknown,
        }
    }
}

/// Asks a server what it is, until it takes writes or is known not to. What it says beside the answer is for the client.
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

/// Asks the server what it is. What it says beside the answer is for the client.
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
        // Quorate holds writes in the files of the server; a role or a database may have it off for good.
        [_, Some(b"on"), Some(b"configuration file")] => Role::Held,
        _ => Role::Primary,
    }
}

/// The columns of a row (PostgreSQL manual, section 55.7, DataRow).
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
        // Who wants it has to be asked for, and before 14 everything.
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
