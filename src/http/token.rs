//! Reads the API token of an HTTP request. Every handler that accepts a token uses [`api_token`],
//! so that none accepts one that crossed a network in clear text.

use std::net::IpAddr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use crate::request::{HttpCaller, HttpRequest};

/// Reason for refusing the `Authorization` header of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TokenError {
    /// The header holds no token.
    Malformed,
    /// The token came from another host without TLS.
    Plaintext,
}

impl TokenError {
    /// Returns the HTTP status code of the refusal.
    pub fn status(self) -> u16 {
        match self {
            Self::Malformed => 401,
            Self::Plaintext => 403,
        }
    }

    pub fn message(self) -> &'static str {
        match self {
            Self::Malformed => "no API token in the Authorization header",
            Self::Plaintext => "API tokens are accepted only over encrypted connections",
        }
    }

    pub fn hint(self) -> &'static str {
        match self {
            Self::Malformed => {
                "send `Authorization: Bearer TOKEN`, or the token as the password of basic \
                 authentication"
            }
            Self::Plaintext => {
                "use HTTPS on the same port or connect from the node itself, and replace this \
                 token, because it was sent in clear text: run `hactl access remove`, then `hactl \
                 access add`"
            }
        }
    }
}

impl HttpCaller {
    /// Checks whether the connection is safe from eavesdropping: encrypted, or from this host.
    /// `is_local_address` tells whether an address other than loopback belongs to this host.
    pub fn is_private(self, is_local_address: impl Fn(IpAddr) -> bool) -> bool {
        let from = self.address.map(|address| address.ip().to_canonical());
        self.encrypted || from.is_some_and(|from| from.is_loopback() || is_local_address(from))
    }
}

/// Returns the request's API token, or `None` if it has no `Authorization` header. The token is a
/// bearer token, or the password of basic authentication, whose user name is ignored. It is not
/// verified here.
///
/// # Errors
/// The connection is not private (see [`HttpCaller::is_private`]), or the header holds no token.
pub fn api_token(
    request: &HttpRequest,
    caller: HttpCaller,
    is_local_address: impl Fn(IpAddr) -> bool,
) -> Result<Option<String>, TokenError> {
    let Some(header) = request.authorization else { return Ok(None) };
    let token = parse_authorization(header).ok_or(TokenError::Malformed)?;
    match caller.is_private(is_local_address) {
        true => Ok(Some(token)),
        false => Err(TokenError::Plaintext),
    }
}

fn parse_authorization(header: &str) -> Option<String> {
    let (scheme, value) = header.split_once(' ')?;
    let token = match scheme.to_ascii_lowercase().as_str() {
        "bearer" => value.trim().to_owned(),
        "basic" => {
            let pair = String::from_utf8(STANDARD.decode(value.trim()).ok()?).ok()?;
            pair.split_once(':')?.1.to_owned()
        }
        _ => return None,
    };
    (!token.is_empty()).then_some(token)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(header: &str, from: &str, encrypted: bool) -> Result<Option<String>, TokenError> {
        let request = HttpRequest { authorization: Some(header), ..HttpRequest::default() };
        let caller = HttpCaller { address: from.parse().ok(), encrypted };
        api_token(&request, caller, |address| address == IpAddr::from([10, 0, 0, 1]))
    }

    #[test]
    fn token_from_another_host_needs_tls() {
        let basic = format!("Basic {}", STANDARD.encode("ann:t"));
        for header in ["Bearer t", "bearer  t ", &basic] {
            let token = Ok(Some("t".to_owned()));
            for from in ["127.0.0.1:1", "[::1]:1", "[::ffff:127.0.0.1]:1", "10.0.0.1:1"] {
                assert_eq!(read(header, from, false), token, "{header} from {from}");
            }
            assert_eq!(read(header, "10.0.0.2:1", true), token);
            assert_eq!(read(header, "10.0.0.2:1", false), Err(TokenError::Plaintext));
            assert_eq!(read(header, "unknown", false), Err(TokenError::Plaintext));
        }
    }

    #[test]
    fn header_without_a_token_is_refused() {
        let no_password = format!("Basic {}", STANDARD.encode("ann:"));
        for header in ["", "Bearer", "Bearer  ", "Basic !", "Digest t", &no_password] {
            assert_eq!(read(header, "127.0.0.1:1", true), Err(TokenError::Malformed), "{header}");
        }
    }
}
