//! Logs in only to a server that proves with SCRAM that it knows the password.
//!
//! Certificates are not verified, so any other method would give the superuser's password, or the
//! secrets in our statements, to whatever answers at the address.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use postgres_protocol::message::backend::{AUTHENTICATION_TAG, ERROR_RESPONSE_TAG};
use quorate_config::Address;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _, ReadBuf};
use tokio::net::TcpStream;
use tokio::net::tcp::OwnedReadHalf;
use tokio_postgres::config::{ChannelBinding, SslMode, SslNegotiation};
use tokio_postgres::tls::MakeTlsConnect;
use tokio_postgres::{Config, NoTls};

use crate::config::tls;
use crate::sql::connection::{Connection, Error};

/// Length of an authentication request up to the end of its method code.
const REQUEST_HEADER_BYTES: usize = 9;
/// Method code of `AuthenticationSASL`.
const SASL: u8 = 10;

/// Connects with TLS and channel binding if the server offers TLS.
pub(super) async fn connect(
    address: &Address,
    mut config: Config,
    requires_tls: bool,
) -> Result<Connection, Error> {
    let (stream, has_tls) = request_tls(address).await.map_err(lost)?;
    if has_tls {
        // `Direct` skips the request, which was already sent.
        config.ssl_mode(SslMode::Require).ssl_negotiation(SslNegotiation::Direct);
        config.channel_binding(ChannelBinding::Require);
        let tls = MakeTlsConnect::<TcpStream>::make_tls_connect(&mut tls::client(), address.host());
        let tls = tls.map_err(lost)?;
        return Ok(Connection::spawn(config.connect_raw(stream, tls).await?));
    }
    if requires_tls {
        return Err(lost("the server does not offer TLS, but encryption_required is set"));
    }
    let (reader, writer) = stream.into_split();
    let stream = tokio::io::join(ScramOnlyReader { reader, header: Vec::new() }, writer);
    Ok(Connection::spawn(config.ssl_mode(SslMode::Disable).connect_raw(stream, NoTls).await?))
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

/// Fails before `tokio_postgres` can answer a request for another authentication method.
struct ScramOnlyReader {
    reader: OwnedReadHalf,
    /// The first bytes from the server.
    header: Vec<u8>,
}

impl AsyncRead for ScramOnlyReader {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let (start, missing) = (buf.filled().len(), REQUEST_HEADER_BYTES - self.header.len());
        ready!(Pin::new(&mut self.reader).poll_read(cx, buf))?;
        self.header.extend(buf.filled()[start..].iter().take(missing));
        let is_acceptable = self.header.len() < REQUEST_HEADER_BYTES
            || matches!(
                self.header[..],
                [ERROR_RESPONSE_TAG, ..] | [AUTHENTICATION_TAG, .., 0, 0, 0, SASL]
            );
        if is_acceptable {
            return Poll::Ready(Ok(()));
        }
        buf.set_filled(start);
        Poll::Ready(Err(io::Error::other("the server did not use scram-sha-256")))
    }
}
