//! Sends cancel requests to servers.
//!
//! A request hits whatever its backend runs when it arrives. Nothing more may be sent to that backend
//! until the server confirms the request by closing its connection.

use std::time::Duration;

use quorate_pgwire::error_response::ErrorResponse;
use tokio::io::AsyncReadExt as _;
use tokio::time::timeout;

use super::connector::BackendConnector;
use crate::frontend::startup::CancelKey;
use crate::message_stream::MessageStream;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(10);

/// A cancel request that may still arrive. Its backend must not be used again.
#[derive(Debug)]
pub(crate) struct Unconfirmed;

impl Unconfirmed {
    /// Returns the error that ends the client's session.
    pub(crate) fn into_response(self, may_commit: bool) -> ErrorResponse {
        let message = "the server has not confirmed a cancel request".to_owned();
        match may_commit {
            true => ErrorResponse::commit_outcome_unknown(message),
            false => ErrorResponse { code: "08006", message, hint: "Reconnect.".to_owned() },
        }
    }
}

/// A connection for one cancel request.
pub(crate) struct CancelConnection(MessageStream);

impl CancelConnection {
    pub(crate) async fn open(connector: &BackendConnector, address: &str) -> Option<Self> {
        timeout(CONNECT_TIMEOUT, connector.connect(address)).await.ok()?.ok().map(Self)
    }

    /// Dropping this future is like [`Unconfirmed`].
    pub(crate) async fn send(mut self, key: &CancelKey) -> Result<(), Unconfirmed> {
        let deliver = async {
            self.0.send(&key.cancel_request()).await?;
            self.0.stream.read(&mut [0]).await
        };
        timeout(CONFIRMATION_TIMEOUT, deliver).await.map(drop).or(Err(Unconfirmed))
    }
}

/// Cancels a statement that cannot commit. Nothing happens if the server is unreachable.
pub(crate) async fn cancel(
    connector: &BackendConnector,
    address: &str,
    key: &CancelKey,
) -> Result<(), Unconfirmed> {
    match CancelConnection::open(connector, address).await {
        Some(connection) => connection.send(key).await,
        None => Ok(()),
    }
}
