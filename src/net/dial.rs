//! A connection to a node.

use std::error::Error as StdError;
use std::time::Duration;

use tonic::Status;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{self, Endpoint};

use crate::Error;
use crate::accept::GREETING;
use crate::connector::Connector;
use crate::identity::Caller;

/// A connection to a node. Every call over it shows who calls.
pub type Channel = InterceptedService<transport::Channel, Caller>;

/// How a connection is made and watched.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DialOptions {
    /// How long connecting may take. A call's own deadline holds beside it.
    pub connect_timeout: Duration,
    /// Time without traffic after which the connection is probed.
    pub keepalive_interval: Duration,
    /// How long the probe's answer may take before the connection is given up.
    pub keepalive_timeout: Duration,
    /// For how long the other machine may leave unacknowledged what is sent to it. Its kernel does that however busy its
    /// processes are, so this tells a cut from a load. With it an idle connection is probed by the kernel alone.
    pub unacknowledged_max: Option<Duration>,
}

impl Default for DialOptions {
    /// A dead host is noticed in 4 s, without traffic as well.
    fn default() -> Self {
        Self {
            connect_timeout: Duration::from_secs(1),
            keepalive_interval: Duration::from_secs(2),
            keepalive_timeout: Duration::from_secs(2),
            unacknowledged_max: None,
        }
    }
}

/// A connection to the node at `address` that is made when it is first used, and again after every
/// loss. The address is `host:port`, or [`SOCKET`] with a path. Nothing is dialled here. Call it inside a tokio runtime.
///
/// # Errors
/// The address is none.
pub fn dial(address: &str, caller: Caller, options: &DialOptions) -> Result<Channel, Error> {
    let endpoint = endpoint(address, options)?;
    let channel = match Connector::of(&caller, options) {
        // To begin a greeting anew would make a node slower that is slow with it.
        Some(connector) => endpoint
            .connect_timeout(options.connect_timeout + GREETING)
            .connect_with_connector_lazy(connector),
        None => endpoint.connect_lazy(),
    };
    Ok(InterceptedService::new(channel, caller))
}

/// The same, made at once. Whoever gives up waiting drops it.
///
/// # Errors
/// The address is none, or nobody takes the connection.
pub async fn connect(
    address: &str,
    caller: Caller,
    options: &DialOptions,
) -> Result<Channel, Error> {
    let endpoint = endpoint(address, options)?;
    let connected = match Connector::of(&caller, options) {
        Some(connector) => endpoint.connect_with_connector(connector).await,
        None => endpoint.connect().await,
    };
    let channel = connected.map_err(|error| Error::Connect { why: cause(&error) })?;
    Ok(InterceptedService::new(channel, caller))
}

/// Whether `address` is one that can be dialled.
///
/// # Errors
/// It is not.
pub fn check(address: &str) -> Result<(), Error> {
    endpoint(address, &DialOptions::default()).map(drop)
}

/// What the address of a socket of this machine begins with; its path follows.
pub const SOCKET: &str = "unix:";

fn endpoint(address: &str, options: &DialOptions) -> Result<Endpoint, Error> {
    let none = || Error::Address { address: address.to_owned() };
    if let Some(path) = address.strip_prefix(SOCKET) {
        let endpoint =
            Endpoint::from_shared(address.to_owned()).ok().filter(|_| path.starts_with('/'));
        return Ok(endpoint.ok_or_else(none)?.connect_timeout(options.connect_timeout));
    }
    let plain =
        |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_' | ':' | '[' | ']');
    let is_one = address.rsplit_once(':').is_some_and(|(host, port)| {
        !host.is_empty() && host.chars().all(plain) && port.parse::<u16>().is_ok()
    });
    let endpoint = Endpoint::from_shared(format!("http://{address}")).ok().filter(|_| is_one);
    let endpoint = endpoint.ok_or_else(none)?;
    Ok(endpoint
        .connect_timeout(options.connect_timeout)
        .tcp_nodelay(true)
        .tcp_keepalive(Some(options.keepalive_interval))
        .http2_keep_alive_interval(options.keepalive_interval)
        .keep_alive_timeout(options.keepalive_timeout)
        .keep_alive_while_idle(options.unacknowledged_max.is_none()))
}

/// The innermost reason, which is the one that says something: "connection refused".
pub fn cause(error: &(dyn StdError + 'static)) -> String {
    let mut cause = error;
    while let Some(inner) = cause.source() {
        cause = inner;
    }
    match cause.downcast_ref::<std::io::Error>().map(std::io::Error::kind) {
        Some(std::io::ErrorKind::ConnectionRefused) => "connection refused".to_owned(),
        Some(std::io::ErrorKind::TimedOut) => "no connection in time".to_owned(),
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
    async fn addresses_are_checked_and_not_dialled() {
        let dialled = |address| dial(address, Caller::Anybody, &DialOptions::default());
        for good in ["127.0.0.1:7401", "[::1]:7401", "db-1.example.org:1"] {
            assert!(dialled(good).is_ok(), "{good}");
        }
        for bad in ["", "a", ":1", "a:", "a:99999", "a b:1", "http://a:1", "a/b:1", "ä:1"] {
            assert!(matches!(dialled(bad), Err(Error::Address { .. })), "{bad}");
        }
    }
}
