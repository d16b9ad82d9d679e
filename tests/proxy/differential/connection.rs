//! A blocking client that sends exactly the messages it is given.

use std::collections::BTreeMap;
use std::io::{self, BufReader, ErrorKind, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};

use bytes::Buf as _;
use postgres_protocol::authentication::sasl::{ChannelBinding, SCRAM_SHA_256, ScramSha256};
use quorate_pgwire::protocol::{authentication, backend, frontend, transaction_status};

use crate::reply::Reply;
use crate::request::{Request, c_string, frame};
use crate::step::{Login, Wait};
use crate::timeout;

const PROTOCOL_3_0: u32 = 3 << 16;
const CANCEL_REQUEST_CODE: u32 = 80_877_102;

/// Each extended-query message that succeeds is answered by exactly one of these.
const COMPLETIONS: [u8; 8] = [
    backend::PARSE_COMPLETE,
    backend::BIND_COMPLETE,
    backend::CLOSE_COMPLETE,
    backend::ROW_DESCRIPTION,
    backend::NO_DATA,
    backend::COMMAND_COMPLETE,
    backend::EMPTY_QUERY_RESPONSE,
    backend::PORTAL_SUSPENDED,
];

pub struct Connection {
    address: SocketAddr,
    stream: BufReader<TcpStream>,
    cancel_key: Vec<u8>,
    parameters: BTreeMap<String, String>,
    /// Notifications arrive at any time, so they are held until a step ends outside a transaction.
    notifications: Vec<Reply>,
}

/// Connects and sends a packet that has no message type.
fn open(address: SocketAddr, code: u32, body: &[u8]) -> TcpStream {
    let mut stream =
        TcpStream::connect_timeout(&address, timeout()).expect("open a TCP connection");
    stream.set_nodelay(true).expect("TCP_NODELAY");
    stream.set_read_timeout(Some(timeout())).expect("set the read timeout");
    stream.set_write_timeout(Some(timeout())).expect("set the write timeout");
    let packet = frame(0, &[&code.to_be_bytes(), body].concat());
    stream.write_all(&packet[1..]).expect("the first packet is sent");
    stream
}

impl Connection {
    /// Logs in. Returns the replies other than the authentication exchange.
    pub fn login(address: SocketAddr, login: &Login) -> (Connection, Vec<Reply>) {
        let mut startup = ["user", login.user, "database", "postgres"].map(c_string).concat();
        for (name, value) in &login.parameters {
            startup.extend([c_string(name), c_string(value)].concat());
        }
        startup.push(0);
        let mut connection = Connection {
            address,
            stream: BufReader::new(open(address, PROTOCOL_3_0, &startup)),
            cancel_key: Vec::new(),
            parameters: BTreeMap::new(),
            notifications: Vec::new(),
        };
        let replies = match connection.authenticate(login.password) {
            Ok(()) => connection.receive(Wait::Ready(1)),
            Err(refusal) => vec![refusal, connection.read_reply()],
        };
        (connection, replies)
    }

    fn authenticate(&mut self, password: &str) -> Result<(), Reply> {
        let mut scram = ScramSha256::new(password.as_bytes(), ChannelBinding::unsupported());
        loop {
            let (kind, body) = self.read_message()?;
            if kind != backend::AUTHENTICATION {
                return Err(Reply::decode(kind, &body, &mut self.parameters));
            }
            let mut body = &body[..];
            match body.get_u32() {
                authentication::OK => return Ok(()),
                authentication::SASL => {
                    let length = (scram.message().len() as u32).to_be_bytes();
                    let first = [&c_string(SCRAM_SHA_256), &length[..], scram.message()].concat();
                    self.send(&frame(frontend::PASSWORD, &first));
                }
                authentication::SASL_CONTINUE => {
                    scram.update(body).expect("process the SCRAM challenge");
                    self.send(&frame(frontend::PASSWORD, scram.message()));
                }
                authentication::SASL_FINAL => {
                    scram.finish(body).expect("verify the server's SCRAM signature")
                }
                method => panic!("unexpected authentication method {method}"),
            }
        }
    }

    /// A failure is ignored here because the next read reports it.
    pub fn send(&mut self, bytes: &[u8]) {
        let _ = self.stream.get_mut().write_all(bytes);
    }

    fn read_message(&mut self) -> Result<(u8, Vec<u8>), Reply> {
        let failure = |error: io::Error| match error.kind() {
            ErrorKind::WouldBlock | ErrorKind::TimedOut => Reply::TimedOut,
            _ => Reply::Closed,
        };
        let mut header = [0; 5];
        self.stream.read_exact(&mut header).map_err(failure)?;
        let mut body = vec![0; (&header[1..]).get_u32() as usize - 4];
        self.stream.read_exact(&mut body).map_err(failure)?;
        Ok((header[0], body))
    }

    fn read_reply(&mut self) -> Reply {
        match self.read_message() {
            Ok((kind, body)) => {
                if kind == backend::BACKEND_KEY_DATA {
                    self.cancel_key.clone_from(&body);
                }
                Reply::decode(kind, &body, &mut self.parameters)
            }
            Err(failure) => failure,
        }
    }

    pub fn receive(&mut self, wait: Wait) -> Vec<Reply> {
        let (Wait::Ready(mut missing)
        | Wait::ReadyOrCopyIn(mut missing)
        | Wait::Completions(mut missing)) = wait;
        let mut replies = Vec::new();
        while missing > 0 {
            let reply = self.read_reply();
            if reply.is(backend::NOTIFICATION_RESPONSE) {
                self.notifications.push(reply);
                continue;
            }
            missing -= match wait {
                _ if matches!(reply, Reply::Closed | Reply::TimedOut) => missing,
                Wait::Completions(_) if reply.is_error() => missing,
                Wait::Completions(_) => COMPLETIONS.iter().filter(|kind| reply.is(**kind)).count(),
                Wait::ReadyOrCopyIn(_) if reply.is(backend::COPY_IN_RESPONSE) => 1,
                _ => usize::from(reply.is_ready()),
            };
            if missing == 0
                && matches!(reply, Reply::Ready { status: transaction_status::IDLE, .. })
            {
                replies.append(&mut self.notifications);
            }
            replies.push(reply);
        }
        replies
    }

    /// Sends a CancelRequest and waits until it has been processed.
    pub fn cancel(&self) {
        let mut stream = open(self.address, CANCEL_REQUEST_CODE, &self.cancel_key);
        stream.read_to_end(&mut Vec::new()).expect("the cancel connection is closed");
    }

    /// Runs a query of the test itself, which must succeed. Returns the first column.
    pub fn query(&mut self, sql: &str) -> Vec<String> {
        self.send(&Request::query(sql).encode());
        let values = self.receive(Wait::Ready(1)).into_iter().filter_map(|reply| match reply {
            Reply::Row(values) => values.into_iter().next().flatten(),
            Reply::Error { .. } | Reply::Closed | Reply::TimedOut => panic!("{sql}: {reply}"),
            _ => None,
        });
        values.collect()
    }
}
