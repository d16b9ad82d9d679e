//! The log line for a refused login. Tools such as fail2ban match it, so its form is stable (see
//! `docs/reference/proxy-authentication.md`).

use std::fmt::{self, Write as _};

use quorate_pgwire::error_response::error_field;
use quorate_pgwire::frames::HEADER_BYTES;
use quorate_pgwire::protocol::field;
use tracing::warn;

use crate::auth::login::LoginFailure;
use crate::session::ProxyPort;
use crate::session::registry::ConnectionSlot;

/// Maximum number of characters of a client-supplied name in the log line for a refused login. A
/// startup message can carry 10 kB of them.
const NAME_CHARS_MAX: usize = 128;
/// Maximum number of characters of the reason in the log line for a refused login.
const REASON_CHARS_MAX: usize = 600;

/// Logs a refused login. `user` is empty if the client sent no valid startup message. A client that
/// disconnects is not logged: psql does so whenever it has to prompt for a password.
pub(crate) fn log_refusal(
    port: &ProxyPort,
    connected: &ConnectionSlot,
    user: &str,
    failure: &LoginFailure,
) {
    let sqlstate = match failure {
        LoginFailure::ClientClosed => return,
        LoginFailure::TryNextServer(_) => "57P03",
        LoginFailure::Refused(refusal) => refusal.code,
        LoginFailure::ServerError(error) => {
            error.get(HEADER_BYTES..).and_then(|e| error_field(e, field::CODE)).unwrap_or("XX000")
        }
    };
    let reason = match failure {
        LoginFailure::Refused(refusal) => refusal.message.clone(),
        other => other.to_string(),
    };
    // All in the message, so that one pattern serves every log format.
    warn!(
        "login refused: client={} sqlstate={} cluster={} port={} user={} database={} reason={}",
        connected.address.to_canonical(),
        sqlstate.escape_default(),
        port.cluster.name,
        port.name,
        Quoted(user, NAME_CHARS_MAX),
        Quoted(&connected.database, NAME_CHARS_MAX),
        Quoted(&reason, REASON_CHARS_MAX),
    );
}

/// Text from a client, in quotes and truncated. `=` is escaped too, so that the text cannot imitate
/// a field even for a pattern that is not anchored.
struct Quoted<'a>(&'a str, usize);

impl fmt::Display for Quoted<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut characters = self.0.chars();
        f.write_char('"')?;
        for character in characters.by_ref().take(self.1) {
            match character {
                '=' => f.write_str("\\x3d")?,
                '\'' => f.write_char('\'')?,
                other => write!(f, "{}", other.escape_debug())?,
            }
        }
        f.write_str(if characters.next().is_some() { "...\"" } else { "\"" })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_cannot_forge_a_line_or_a_field() {
        let forged = "x\"\nlogin refused: client=10.0.0.1 \u{1b}[2J\u{202e}";
        assert_eq!(
            Quoted(forged, 100).to_string(),
            r#""x\"\nlogin refused: client\x3d10.0.0.1 \u{1b}[2J\u{202e}""#
        );
        assert_eq!(Quoted("jürgen o'neil", 100).to_string(), "\"jürgen o'neil\"");
        assert_eq!(Quoted("abcdef", 3).to_string(), "\"abc...\"");
    }
}
