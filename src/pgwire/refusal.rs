//! What a client is told that is not served: an error in PostgreSQL's own form, which ends its session.
//!
//! The codes are those of the PostgreSQL manual, appendix A.

use std::fmt;

/// An error that ends a session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    /// The SQLSTATE.
    pub code: &'static str,
    /// What is wrong.
    pub message: String,
    /// What the client can do; may be empty.
    pub hint: String,
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.message, self.code)
    }
}

impl Refusal {
    fn new(code: &'static str, message: impl Into<String>, hint: impl Into<String>) -> Self {
        Self { code, message: message.into(), hint: hint.into() }
    }

    /// The client does not keep to the protocol.
    pub fn protocol(message: impl Into<String>) -> Self {
        Self::new("08P01", message, "")
    }

    /// A protocol or a kind of connection that is not served here.
    pub fn unsupported(message: impl Into<String>, hint: &str) -> Self {
        Self::new("0A000", message, hint)
    }

    /// The client did not say who it is.
    pub fn nameless() -> Self {
        Self::new("28000", "no PostgreSQL user name specified in startup packet", "")
    }

    /// The client does not know the password.
    pub fn password(user: &str) -> Self {
        Self::new("28P01", format!("password authentication failed for user \"{user}\""), "")
    }

    /// The client does not encrypt, which it has to. `can` where it could.
    pub fn plain(can: bool) -> Self {
        let message = "this proxy takes encrypted connections only";
        let hint = match can {
            true => "Connect with sslmode=require, or with more.",
            false => "It has no certificate now: its log says why.",
        };
        Self::new("28000", message, hint)
    }

    /// The client could have bound its login to the connection, and was kept from it.
    pub fn unbound() -> Self {
        let message =
            "the client can bind its login to the connection, and was told that this proxy cannot";
        Self::new("28000", message, "Somebody may stand between the two.")
    }

    /// A limit of the proxy is reached.
    pub fn full(message: String, hint: &str) -> Self {
        Self::new("53300", message, hint)
    }

    /// No server can take the session now.
    pub fn nobody(message: String) -> Self {
        Self::new("57P03", message, "Try again: the cluster heals by itself where it can.")
    }

    /// The server of a session is not the right one any more.
    pub fn over(message: String) -> Self {
        Self::new("57P01", message, "Connect anew: you are led to the new primary.")
    }

    /// The server of a session that reads is no standby any more.
    pub fn no_standby(message: String) -> Self {
        Self::new("57P01", message, "Connect anew: you are led to a standby.")
    }

    /// The proxy ends.
    pub fn ending() -> Self {
        Self::new("57P01", "the proxy is being stopped", "Connect anew.")
    }

    /// Nobody can say whether something was committed.
    pub fn unknown(message: String) -> Self {
        let hint = "Check whether it was committed before you repeat it.";
        Self::new("08007", message, hint)
    }

    /// A transaction is lost, and its session goes on.
    pub fn lost() -> Self {
        let message = "the primary has changed, and this transaction is lost";
        Self::new("40001", message, "Repeat the transaction.")
    }

    /// A query was cancelled while it waited for a server.
    pub fn cancelled() -> Self {
        Self::new("57014", "canceling statement due to user request", "")
    }

    /// As a message of the protocol (PostgreSQL manual, section 55.8).
    pub fn encode(&self) -> Vec<u8> {
        self.encode_as("FATAL")
    }

    /// The same for an error after which the session goes on.
    pub fn encode_error(&self) -> Vec<u8> {
        self.encode_as("ERROR")
    }

    fn encode_as(&self, severity: &str) -> Vec<u8> {
        let mut body = Vec::with_capacity(128);
        let fields = [
            (b'S', severity),
            (b'V', severity),
            (b'C', self.code),
            (b'M', self.message.as_str()),
            (b'H', self.hint.as_str()),
        ];
        for (field, text) in fields.into_iter().filter(|(_, text)| !text.is_empty()) {
            body.push(field);
            // A text ends where its first zero byte is.
            body.extend(text.bytes().filter(|b| *b != 0));
            body.push(0);
        }
        body.push(0);
        crate::frames::message(b'E', &body)
    }
}

/// The value of one field of an error message of a server.
pub fn field(body: &[u8], wanted: u8) -> Option<&str> {
    let mut fields = body.split(|b| *b == 0).filter_map(|f| f.split_first());
    fields.find(|(kind, _)| **kind == wanted).and_then(|(_, text)| std::str::from_utf8(text).ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_is_one_that_clients_read() {
        let encoded = Refusal::nobody("epoch 3 \0 is over".to_owned()).encode();
        assert_eq!(encoded[0], b'E');
        assert_eq!(
            encoded.len(),
            1 + u32::from_be_bytes(encoded[1..5].try_into().unwrap()) as usize
        );
        let body = &encoded[5..];
        assert_eq!(field(body, b'C'), Some("57P03"));
        assert_eq!(field(body, b'M'), Some("epoch 3  is over"));
        assert_eq!(field(body, b'D'), None);
        assert!(body.ends_with(&[0, 0]));
    }
}
