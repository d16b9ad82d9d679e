//! Creates gRPC channels to nodes.

use std::error::Error as StdError;
use std::time::Duration;

use tonic::Status;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{self, Endpoint};

use crate::Error;
use crate::accept::HANDSHAKE_TIMEOUT;
use crate::connector::NodeConnector;
use crate::identity::CallerCredentials;

/// A gRPC channel to a node, which adds the caller's credentials to every call.
pub type Channel = InterceptedService<transport::Channel, CallerCredentials>;

/// Minimum interval and timeout of HTTP/2 pings on a connection that the kernel monitors. They then
/// only detect a relay that acknowledges data and drops it, and must not give up on a busy peer.
const MONITORED_PING_INTERVAL: Duration = Duration::from_secs(10);

/// Connect timeout and keepalive settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DialOptions {
    /// Timeout for connecting. Each call's own deadline also applies.
    pub connect_timeout: Duration,
    /// Idle time after which a keepalive probe is sent.
    pub keepalive_interval: Duration,
    /// Time to wait for the keepalive response before closing the connection.
    pub keepalive_timeout: Duration,
    /// `TCP_USER_TIMEOUT`: how long sent data may remain unacknowledged. The peer's kernel
    /// acknowledges data however busy its processes are, so this distinguishes a network failure
    /// from overload. When set, only the kernel probes idle TLS connections, and busy ones
    /// get few HTTP/2 pings.
    pub tcp_user_timeout: Option<Duration>,
}

impl Default for DialOptions {
    /// Returns keepalive settings that detect a dead host within 4 s, even without traffic.
    fn default() -> Self {
        Self {
            connect_timeout: Duration::from_secs(1),
            keepalive_interval: Duration::from_secs(2),
            keepalive_timeout: Duration::from_secs(2),
            tcp_user_timeout: None,
        }
    }
}

/// Creates a lazy channel to `address`, which connects on first use and reconnects after every
/// failure. The address is `host:port`, or [`SOCKET`] followed by a path. Must be called inside a
/// tokio runtime.
///
/// # Errors
/// Fails if the address is malformed.
pub fn dial(
    address: &str,
    caller: CallerCredentials,
    options: &DialOptions,
) -> Result<Channel, Error> {
    let mut endpoint = endpoint(address, options)?;
    let connector = NodeConnector::for_caller(&caller, options);
    if connector.is_some() && options.tcp_user_timeout.is_some() {
        endpoint = endpoint
            .http2_keep_alive_interval(options.keepalive_interval.max(MONITORED_PING_INTERVAL))
            .keep_alive_timeout(options.keepalive_timeout.max(MONITORED_PING_INTERVAL));
    }
    if connector.is_some() && matches!(caller, CallerCredentials::Node(_)) {
        // The connector has the kernel probe an idle connection, which wakes neither process.
        endpoint = endpoint.keep_alive_while_idle(false);
    }
    let channel = match connector {
        // Allow for the whole handshake: restarting it would only add load to a slow node.
        Some(connector) => endpoint
            .connect_timeout(options.connect_timeout + HANDSHAKE_TIMEOUT)
            .connect_with_connector_lazy(connector),
        None => endpoint.connect_lazy(),
    };
    Ok(InterceptedService::new(channel, caller))
}

/// Like `dial`, but connects immediately. Dropping the future cancels the attempt.
///
/// # Errors
/// Fails if the address is malformed or the connection cannot be established.
pub async fn connect(
    address: &str,
    caller: CallerCredentials,
    options: &DialOptions,
) -> Result<Channel, Error> {
    let endpoint = endpoint(address, options)?;
    let connected = match NodeConnector::for_caller(&caller, options) {
        Some(connector) => endpoint.connect_with_connector(connector).await,
        None => endpoint.connect().await,
    };
    let channel = connected.map_err(|error| Error::Connect { reason: root_cause(&error) })?;
    Ok(InterceptedService::new(channel, caller))
}

/// Validates the syntax of `address`.
///
/// # Errors
/// Fails if the address is malformed.
pub fn validate_address(address: &str) -> Result<(), Error> {
    endpoint(address, &DialOptions::default()).map(drop)
}

/// Prefix of a Unix socket address. The path follows it.
pub const SOCKET: &str = "unix:";

fn endpoint(address: &str, options: &DialOptions) -> Result<Endpoint, Error> {
    let invalid = || Error::Address { address: address.to_owned() };
    if let Some(path) = address.strip_prefix(SOCKET) {
        let endpoint =
            Endpoint::from_shared(address.to_owned()).ok().filter(|_| path.starts_with('/'));
        return Ok(endpoint.ok_or_else(invalid)?.connect_timeout(options.connect_timeout));
    }
    let is_host_char =
        |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_' | ':' | '[' | ']');
    let is_valid = address.rsplit_once(':').is_some_and(|(host, port)| {
        !host.is_empty() && host.chars().all(is_host_char) && port.parse::<u16>().is_ok()
    });
    let endpoint = Endpoint::from_shared(format!("http://{address}")).ok().filter(|_| is_valid);
    let endpoint = endpoint.ok_or_else(invalid)?;
    Ok(endpoint
        .connect_timeout(options.connect_timeout)
        .tcp_nodelay(true)
        .tcp_keepalive(Some(options.keepalive_interval))
        .http2_keep_alive_interval(options.keepalive_interval)
        .keep_alive_timeout(options.keepalive_timeout)
        .keep_alive_while_idle(options.tcp_user_timeout.is_none()))
}

/// Returns the message of the innermost error, which is the informative one, such as "connection
/// refused".
pub fn root_cause(error: &(dyn StdError + 'static)) -> String {
    let mut cause = error;
    while let Some(inner) = cause.source() {
        cause = inner;
    }
    match cause.downcast_ref::<std::io::Error>().map(std::io::Error::kind) {
        Some(std::io::ErrorKind::ConnectionRefused) => "connection refused".to_owned(),
        Some(std::io::ErrorKind::TimedOut) => "connection timed out".to_owned(),
        _ => match error.downcast_ref::<Status>() {
            Some(status) if error.source().is_none() => status.message().to_owned(),
            _ => cause.to_string(),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn dial_validates_address_without_connecting() {
        let dialled =
            |address| dial(address, CallerCredentials::Anonymous, &DialOptions::default());
        for good in ["127.0.0.1:7401", "[::1]:7401", "db-1.example.org:1"] {
            assert!(dialled(good).is_ok(), "{good}");
        }
        for bad in ["", "a", ":1", "a:", "a:99999", "a b:1", "http://a:1", "a/b:1", "ä:1"] {
            assert!(matches!(dialled(bad), Err(Error::Address { .. })), "{bad}");
        }
    }
}
