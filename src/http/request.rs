//! The parts of an HTTP request that handlers use: path, query parameters, host and origin.

use std::net::{IpAddr, SocketAddr};

use hyper::HeaderMap;
use hyper::header::{ACCEPT, AUTHORIZATION, HOST, HeaderName, ORIGIN, USER_AGENT};
use hyper::http::request::Parts;
use quorate_domain::state::access::Role;

/// The client of an HTTP connection.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct HttpCaller {
    /// The client's address, if known.
    pub address: Option<SocketAddr>,
    /// Whether the connection is encrypted.
    pub encrypted: bool,
}

/// A borrowed view of the request line and the relevant headers.
#[derive(Debug, Clone, Copy, Default)]
pub struct HttpRequest<'a> {
    pub method: &'a str,
    /// The path, without the query string.
    pub path: &'a str,
    /// The raw query string.
    pub query: &'a str,
    /// The `Host` header. Load balancer health checks often omit it.
    pub host: Option<&'a str>,
    /// The `Origin` header.
    pub origin: Option<&'a str>,
    /// The `Accept` header.
    pub accept: Option<&'a str>,
    /// The `User-Agent` header.
    pub user_agent: Option<&'a str>,
    /// The `Authorization` header.
    pub authorization: Option<&'a str>,
    /// The role of the API token in that header, if it is valid.
    pub role: Option<Role>,
}

impl<'a> HttpRequest<'a> {
    pub(crate) fn from_parts(head: &'a Parts) -> Self {
        let header = |name| header_str(&head.headers, name);
        Self {
            method: head.method.as_str(),
            path: head.uri.path(),
            query: head.uri.query().unwrap_or_default(),
            host: header(HOST),
            origin: header(ORIGIN),
            accept: header(ACCEPT),
            user_agent: header(USER_AGENT),
            authorization: header(AUTHORIZATION),
            role: None,
        }
    }
}

fn header_str(headers: &HeaderMap, name: HeaderName) -> Option<&str> {
    headers.get(name).and_then(|value| value.to_str().ok())
}

impl HttpRequest<'_> {
    /// Returns the path without trailing slashes.
    pub(crate) fn normalized_path(&self) -> &str {
        match self.path.trim_end_matches('/') {
            "" => "/",
            path => path,
        }
    }

    /// Returns the first value of a query parameter.
    pub(crate) fn parameter(&self, name: &str) -> Option<String> {
        self.parameters().find(|(n, _)| n == name).map(|(_, value)| value)
    }

    /// Returns all query parameters, percent-decoded.
    pub(crate) fn parameters(&self) -> impl Iterator<Item = (String, String)> + '_ {
        self.query.split('&').filter(|part| !part.is_empty()).map(|part| {
            let (name, value) = part.split_once('=').unwrap_or((part, ""));
            (percent_decode(name), percent_decode(value))
        })
    }

    /// Returns an error status and message if the request has an unknown host or a cross-site
    /// origin. `names` are the node's host names. IP addresses are always accepted.
    ///
    /// This prevents DNS rebinding: a web site can point its own name at this node and then read
    /// whatever an operator's browser can, but it cannot hide that name. A name without a dot is
    /// not a public one.
    pub(crate) fn host_or_origin_error(&self, names: &[String]) -> Option<(u16, String)> {
        let host = self.host.map(host_of)?;
        let known = host.parse::<IpAddr>().is_ok()
            || !host.contains('.')
            || names.iter().any(|name| name.eq_ignore_ascii_case(host));
        if !known {
            let text = format!(
                "unknown host name {host:?}: add it to names in [http], or use the node's IP address"
            );
            return Some((421, text));
        }
        let origin = self.origin.and_then(|origin| origin.split_once("://")).map(|(_, at)| at);
        let foreign = origin.is_some_and(|at| !host_of(at).eq_ignore_ascii_case(host));
        let text = "cross-origin requests are not allowed: open this node's address directly";
        (foreign || self.origin == Some("null")).then(|| (403, text.to_owned()))
    }
}

/// Returns the host part of `host:port`.
pub(crate) fn host_of(authority: &str) -> &str {
    if let Some((host, _)) = authority.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        return host;
    }
    authority.rsplit_once(':').map_or(authority, |(host, _)| host)
}

/// Percent-decodes a query component. Invalid escapes are left unchanged.
fn percent_decode(text: &str) -> String {
    let hex = |b: u8| char::from(b).to_digit(16).and_then(|d| u8::try_from(d).ok());
    let mut out = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let Some((first, tail)) = rest.split_first() {
        rest = tail;
        match (first, tail) {
            (b'%', [high, low, after @ ..]) if hex(*high).is_some() && hex(*low).is_some() => {
                out.push(hex(*high).unwrap_or(0) << 4 | hex(*low).unwrap_or(0));
                rest = after;
            }
            (b'+', _) => out.push(b' '),
            (byte, _) => out.push(*byte),
        }
    }
    String::from_utf8_lossy(&out).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_are_decoded_and_the_first_counts() {
        let request = HttpRequest {
            query: "lag=10%4dB&tag_a%20b=c+d&lag=1&x&%zz=%",
            ..HttpRequest::default()
        };
        let all: Vec<_> = request.parameters().collect();
        let expected = [("lag", "10MB"), ("tag_a b", "c d"), ("lag", "1"), ("x", ""), ("%zz", "%")];
        assert!(all.iter().map(|(a, b)| (a.as_str(), b.as_str())).eq(expected), "{all:?}");
        assert_eq!(request.parameter("lag").as_deref(), Some("10MB"));
        assert_eq!(HttpRequest { path: "//", ..HttpRequest::default() }.normalized_path(), "/");
        assert_eq!(
            HttpRequest { path: "/sync/", ..HttpRequest::default() }.normalized_path(),
            "/sync"
        );
    }

    #[test]
    fn unknown_host_and_cross_site_origin_are_rejected() {
        let names = ["pg1.example.org".to_owned()];
        let code = |host, origin| {
            HttpRequest { host, origin, ..HttpRequest::default() }
                .host_or_origin_error(&names)
                .map(|(code, _)| code)
        };
        for host in ["10.0.0.1:8008", "[::1]:8008", "localhost", "pg1", "PG1.example.org:8008"] {
            assert_eq!(code(Some(host), None), None, "{host}");
        }
        assert_eq!(code(None, None), None);
        assert_eq!(code(Some("evil.example:8008"), None), Some(421));
        assert_eq!(code(Some("10.0.0.1:8008"), Some("http://10.0.0.1:8008")), None);
        assert_eq!(code(Some("10.0.0.1:8008"), Some("https://evil.example")), Some(403));
        assert_eq!(code(Some("10.0.0.1:8008"), Some("null")), Some(403));
    }
}
