//! The superuser's login. By default, the server must prove with SCRAM that it knows the password.
//!
//! Certificates are not verified, so any other method would give the superuser's password, or the
//! secrets in our statements, to whatever answers at the address.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use postgres_protocol::message::backend::{AUTHENTICATION_TAG, ERROR_RESPONSE_TAG};
use quorate_config::Address;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::net::TcpStream;
use tokio_postgres::config::{ChannelBinding, SslMode, SslNegotiation};
use tokio_postgres::tls::{MakeTlsConnect, TlsConnect};
use tokio_postgres::{Config, NoTls};

use crate::config::tls;
use crate::sql::connection::{Connection, Error};

/// Length of an authentication request up to the end of its method code.
const REQUEST_HEADER_BYTES: usize = 9;
/// Method codes of `AuthenticationOk`, `AuthenticationMD5Password` and `AuthenticationSASL`.
const TRUST: u8 = 0;
const MD5: u8 = 5;
const SASL: u8 = 10;

/// The proof that a server must give. No policy sends a password in clear text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LoginPolicy {
    /// SCRAM with channel binding.
    Encrypted,
    /// SCRAM, with channel binding if the server offers TLS.
    Scram,
    /// None: `trust` and `md5` are accepted too.
    Unverified,
}

/// Connects, with TLS if the server offers it.
pub(super) async fn connect(
    address: &Address,
    mut config: Config,
    policy: LoginPolicy,
) -> Result<Connection, Error> {
    let (stream, has_tls) = request_tls(address).await.map_err(lost)?;
    let tls = MakeTlsConnect::<TcpStream>::make_tls_connect(&mut tls::client(), address.host());
    let tls = tls.map_err(lost)?;
    match (has_tls, policy) {
        (false, LoginPolicy::Encrypted) => {
            Err(lost("the server does not offer TLS, but encryption_required is set"))
        }
        (false, _) => log_in(stream, config, policy).await,
        (true, LoginPolicy::Unverified) => {
            log_in(TlsConnect::connect(tls, stream).await.map_err(lost)?, config, policy).await
        }
        (true, _) => {
            // `Direct` skips the request, which was already sent.
            config.ssl_mode(SslMode::Require).ssl_negotiation(SslNegotiation::Direct);
            config.channel_binding(ChannelBinding::Require);
            Connection::start(config.connect_raw(stream, tls).await?).await
        }
    }
}

/// Logs in without channel binding.
async fn log_in(
    stream: impl AsyncRead + AsyncWrite + Send + 'static,
    mut config: Config,
    policy: LoginPolicy,
) -> Result<Connection, Error> {
    let (reader, writer) = tokio::io::split(stream);
    let stream = tokio::io::join(MethodFilter { reader, policy, header: Vec::new() }, writer);
    Connection::start(config.ssl_mode(SslMode::Disable).connect_raw(stream, NoTls).await?).await
}

fn lost(error: impl std::fmt::Display) -> Error {
    Error::ConnectionLost(format!("{error}"))
}

async fn request_tls(address: &Address) -> io::Result<(TcpStream, bool)> {
    let mut stream = TcpStream::connect((address.host(), address.port())).await?;
    stream.set_nodelay(true)?;
    let mut request = Default::default();
    postgres_protocol::message::frontend::ssl_request(&mut request);
    stream.write_all(&request).await?;
    let is_accepted = stream.read_u8().await? == b'S';
    Ok((stream, is_accepted))
}

/// Fails before `tokio_postgres` can answer a request for a method that the policy forbids.
struct MethodFilter<R> {
    reader: R,
    policy: LoginPolicy,
    /// The first bytes from the server.
    header: Vec<u8>,
}

impl<R: AsyncRead + Unpin> AsyncRead for MethodFilter<R> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let (start, missing) = (buf.filled().len(), REQUEST_HEADER_BYTES - self.header.len());
        ready!(Pin::new(&mut self.reader).poll_read(cx, buf))?;
        self.header.extend(buf.filled()[start..].iter().take(missing));
        let is_acceptable = self.header.len() < REQUEST_HEADER_BYTES
            || match self.header[..] {
                [ERROR_RESPONSE_TAG, ..] | [AUTHENTICATION_TAG, .., 0, 0, 0, SASL] => true,
                [AUTHENTICATION_TAG, .., 0, 0, 0, TRUST | MD5] => {
                    self.policy == LoginPolicy::Unverified
                }
                _ => false,
            };
        if is_acceptable {
            return Poll::Ready(Ok(()));
        }
        buf.set_filled(start);
        Poll::Ready(Err(io::Error::other("the server did not use scram-sha-256")))
    }
}
