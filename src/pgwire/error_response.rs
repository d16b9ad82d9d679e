//! ErrorResponse messages that the proxy itself sends to clients.
//!
//! The SQLSTATE codes are those of the PostgreSQL manual, appendix A.

use std::fmt;

use crate::protocol::{backend, field};

/// An error that the proxy reports to a client. Most end the session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ErrorResponse {
    /// The SQLSTATE.
    pub code: &'static str,
    pub message: String,
    /// The error's HINT field, which suggests a fix. May be empty.
    pub hint: String,
}

impl fmt::Display for ErrorResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.message, self.code)
    }
}

impl ErrorResponse {
    fn new(code: &'static str, message: impl Into<String>, hint: impl Into<String>) -> Self {
        Self { code, message: message.into(), hint: hint.into() }
    }

    /// The client violated the protocol.
    pub fn protocol_violation(message: impl Into<String>) -> Self {
        Self::new("08P01", message, "")
    }

    /// The protocol version or connection type is not supported.
    pub fn unsupported(message: impl Into<String>, hint: &str) -> Self {
        Self::new("0A000", message, hint)
    }

    /// The startup message has no user name.
    pub fn missing_user() -> Self {
        Self::new("28000", "no PostgreSQL user name specified in startup packet", "")
    }

    pub fn invalid_password(user: &str) -> Self {
        Self::new("28P01", format!("password authentication failed for user \"{user}\""), "")
    }

    /// The client did not use TLS, which is required. `has_certificate` says whether the proxy can
    /// offer TLS.
    pub fn tls_required(has_certificate: bool) -> Self {
        let message = "this proxy accepts only TLS connections";
        let hint = match has_certificate {
            true => "Connect with sslmode=require or a stricter mode.",
            false => "The proxy has no usable TLS certificate: check its log.",
        };
        Self::new("28000", message, hint)
    }

    /// The client supports channel binding but was told that the proxy does not: a possible
    /// downgrade attack.
    pub fn channel_binding_downgrade() -> Self {
        let message = "SCRAM channel binding negotiation error: the client supports channel binding, but \
             was told that this proxy does not";
        Self::new(
            "28000",
            message,
            "The connection may have been intercepted by a man in the middle.",
        )
    }

    /// Builds the error for a client that exceeds a connection limit of the proxy.
    pub fn too_many_connections(message: String, hint: &str) -> Self {
        Self::new("53300", message, hint)
    }

    /// Builds the error for a client session for which the proxy has no PostgreSQL server
    /// available.
    pub fn no_server(message: String) -> Self {
        Self::new(
            "57P03",
            message,
            "Retry the connection. If the error persists, run `hactl status`.",
        )
    }

    /// Builds the error for a client session whose server is no longer the primary.
    pub fn primary_changed(message: String) -> Self {
        Self::new("57P01", message, "Reconnect to be routed to the current primary.")
    }

    /// Builds the error for a read-only session whose server is no longer a standby.
    pub fn no_longer_standby(message: String) -> Self {
        Self::new("57P01", message, "Reconnect to be routed to a standby.")
    }

    pub fn shutting_down() -> Self {
        Self::new("57P01", "the proxy is shutting down", "Reconnect.")
    }

    /// Builds the error that tells a client that it is unknown whether its transaction committed.
    pub fn commit_outcome_unknown(message: String) -> Self {
        let hint = "Check whether the transaction was committed before you retry it.";
        Self::new("08007", message, hint)
    }

    /// Builds the error for a transaction that was lost in a failover or switchover. The client's
    /// session continues.
    pub fn transaction_lost() -> Self {
        let message = "the transaction was aborted because the primary changed";
        Self::new("40001", message, "Retry the transaction.")
    }

    /// Builds the error for a query that was canceled while it waited in the proxy for a server
    /// connection.
    pub fn query_canceled() -> Self {
        Self::new("57014", "canceling statement due to user request", "")
    }

    /// Encodes an ErrorResponse with severity `FATAL` (PostgreSQL manual, section 55.8).
    pub fn encode(&self) -> Vec<u8> {
        self.encode_as("FATAL")
    }

    /// Encodes an ErrorResponse with severity `ERROR`, after which the session continues.
    pub fn encode_error(&self) -> Vec<u8> {
        self.encode_as("ERROR")
    }

    fn encode_as(&self, severity: &str) -> Vec<u8> {
        let mut body = Vec::with_capacity(128);
        let fields = [
            (field::SEVERITY, severity),
            (field::SEVERITY_NONLOCALIZED, severity),
            (field::CODE, self.code),
            (field::MESSAGE, self.message.as_str()),
            (field::HINT, self.hint.as_str()),
        ];
        for (field, text) in fields.into_iter().filter(|(_, text)| !text.is_empty()) {
            body.push(field);
            // A zero byte would terminate the field early.
            body.extend(text.bytes().filter(|b| *b != 0));
            body.push(0);
        }
        body.push(0);
        crate::frames::message(backend::ERROR_RESPONSE, &body)
    }
}

/// Returns one field of an ErrorResponse body.
pub fn error_field(body: &[u8], wanted: u8) -> Option<&str> {
    let mut fields = body.split(|b| *b == 0).filter_map(|f| f.split_first());
    fields.find(|(kind, _)| **kind == wanted).and_then(|(_, text)| std::str::from_utf8(text).ok())
}

/// Returns the SQLSTATE of a whole ErrorResponse message, or an empty string.
pub fn sqlstate(error: &[u8]) -> &str {
    let body = error.get(crate::frames::HEADER_BYTES..).unwrap_or_default();
    error_field(body, field::CODE).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encodes_a_valid_error_response() {
        let encoded = ErrorResponse::no_server("epoch 3 \0 is over".to_owned()).encode();
        assert_eq!(encoded[0], b'E');
        assert_eq!(
            encoded.len(),
            1 + u32::from_be_bytes(encoded[1..5].try_into().unwrap()) as usize
        );
        let body = &encoded[5..];
        assert_eq!(error_field(body, b'C'), Some("57P03"));
        assert_eq!(error_field(body, b'M'), Some("epoch 3  is over"));
        assert_eq!(error_field(body, b'D'), None);
        assert!(body.ends_with(&[0, 0]));
    }
}
