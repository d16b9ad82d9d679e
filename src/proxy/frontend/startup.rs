//! Startup packets: StartupMessage, SSLRequest, GSSENCRequest and CancelRequest (PostgreSQL manual,
//! section 55.2.1).
//!
//! A startup packet has no type byte; it begins with its length and a code. The sender is
//! unauthenticated, so the length is limited as in PostgreSQL.

use std::collections::BTreeSet;
use std::fmt;

use quorate_pgwire::error_response::ErrorResponse;
use quorate_pgwire::protocol::{NAME_BYTES_MAX, backend};

use crate::auth::hba::Admission;

/// Maximum packet length in bytes (`MAX_STARTUP_PACKET_LENGTH` in PostgreSQL's `pqcomm.h`).
pub(crate) const LENGTH_MAX: usize = 10_000;
/// Size in bytes of the length and code fields that begin a startup packet.
pub(crate) const HEADER_BYTES: usize = 8;

const CANCEL_REQUEST_CODE: u32 = (1234 << 16) | 5678;
const SSL_REQUEST_CODE: u32 = (1234 << 16) | 5679;
const GSSENC_REQUEST_CODE: u32 = (1234 << 16) | 5680;

/// The first packet that a client sends.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum StartupPacket {
    SslRequest,
    GssEncRequest,
    /// CancelRequest for a query on another connection.
    Cancel(CancelKey),
    Startup(StartupMessage),
}

/// Identifies a session in a cancel request.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct CancelKey {
    /// The backend process ID in a cancel key, as the client sees it.
    pub(crate) pid: u32,
    /// The secret in a cancel key: four bytes, or more since protocol 3.2.
    pub(crate) secret: Vec<u8>,
}

impl fmt::Debug for CancelKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Key({}, hidden)", self.pid)
    }
}

impl CancelKey {
    /// Parses the body of a BackendKeyData message.
    pub(crate) fn parse(body: &[u8]) -> Option<Self> {
        let (pid, secret) = body.split_first_chunk::<4>()?;
        let fits = (4..=256).contains(&secret.len());
        fits.then(|| Self { pid: u32::from_be_bytes(*pid), secret: secret.to_vec() })
    }

    /// Encodes the key as a BackendKeyData message.
    pub(crate) fn encode(&self) -> Vec<u8> {
        quorate_pgwire::frames::message(
            backend::BACKEND_KEY_DATA,
            &[&self.pid.to_be_bytes()[..], &self.secret].concat(),
        )
    }

    /// Encodes a CancelRequest for this session.
    pub(crate) fn cancel_request(&self) -> Vec<u8> {
        let length = (HEADER_BYTES + 4 + self.secret.len()) as u32;
        [
            &length.to_be_bytes()[..],
            &CANCEL_REQUEST_CODE.to_be_bytes(),
            &self.pid.to_be_bytes(),
            &self.secret,
        ]
        .concat()
    }
}

/// A parsed StartupMessage.
#[derive(Debug, Clone)]
pub(crate) struct StartupMessage {
    /// The encoded StartupMessage to send to the server. No parameter occurs twice in it.
    pub(crate) raw: Vec<u8>,
    pub(crate) user: String,
    /// The replication mode that the client requests.
    pub(crate) replication: ReplicationMode,
    /// Whether the message sets `default_transaction_read_only`.
    pub(crate) reads_only: bool,
    /// Authentication that the client's `pg_hba.conf` rule requires.
    pub(crate) admission: Admission,
}

/// Two startup messages are equal if a server cannot tell them apart.
impl PartialEq for StartupMessage {
    fn eq(&self, other: &Self) -> bool {
        self.raw == other.raw
    }
}

impl Eq for StartupMessage {}

impl StartupMessage {
    fn parameter_bytes(&self, wanted: &str) -> &[u8] {
        self.parameters().find(|(name, _)| *name == wanted.as_bytes()).unwrap_or_default().1
    }

    /// Returns the name and the value of each parameter.
    pub(crate) fn parameters(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        let mut texts = self.raw[HEADER_BYTES..].split(|b| *b == 0);
        std::iter::from_fn(move || texts.next().filter(|name| !name.is_empty()).zip(texts.next()))
    }

    /// Checks whether the message has a setting, whose `name` is in lower case. `None` if that
    /// depends on `options` that cannot be parsed.
    pub(crate) fn has_setting(&self, name: &[u8]) -> Option<bool> {
        if self.parameters().any(|(own, _)| own.eq_ignore_ascii_case(name)) {
            return Some(true);
        }
        let options = parse_options(self.parameter_bytes("options"))?;
        Some(options.iter().any(|(own, _)| own.as_bytes() == name))
    }

    /// Checks whether a server would accept the message with this many more bytes.
    pub(crate) fn has_room(&self, bytes: usize) -> bool {
        self.raw.len() + bytes <= LENGTH_MAX
    }

    /// Returns the message with more parameters, given as terminated names and values.
    pub(crate) fn with_parameters(&self, parameters: &[u8]) -> Self {
        let body = [&self.raw[4..self.raw.len() - 1], parameters, b"\0"].concat();
        let raw = [&(body.len() as u32 + 4).to_be_bytes()[..], &body].concat();
        Self { raw, ..self.clone() }
    }

    /// Returns the value of a startup parameter, or an empty string if it is absent.
    pub(crate) fn parameter(&self, wanted: &str) -> String {
        String::from_utf8_lossy(self.parameter_bytes(wanted)).into_owned()
    }

    /// The user and the database, exactly as the server will look them up.
    pub(crate) fn names(&self) -> (&[u8], &[u8]) {
        let name = |parameter| {
            let name = self.parameter_bytes(parameter);
            &name[..name.len().min(NAME_BYTES_MAX)]
        };
        let (user, database) = (name("user"), name("database"));
        (user, if database.is_empty() { user } else { database })
    }

    /// Returns the database name, which defaults to the user name.
    pub(crate) fn database(&self) -> String {
        let named = Some(self.parameter("database")).filter(|name| !name.is_empty());
        named.unwrap_or_else(|| self.user.clone())
    }

    /// Makes transactions read-only by default, even on a primary, unless the client has set that
    /// default itself.
    pub(crate) fn default_to_read_only(&mut self) {
        if !std::mem::replace(&mut self.reads_only, true) {
            self.raw.pop();
            self.raw.extend(b"default_transaction_read_only\0on\0\0");
            let length = self.raw.len() as u32;
            self.raw[..4].copy_from_slice(&length.to_be_bytes());
        }
    }
}

/// Parses the parameter `options`; `None` if it has anything but settings.
pub(crate) fn parse_options(options: &[u8]) -> Option<Vec<(String, String)>> {
    let (mut words, mut characters) = (vec![String::new()], str::from_utf8(options).ok()?.chars());
    while let Some(character) = characters.next() {
        match character {
            '\\' => words.last_mut()?.push(characters.next()?),
            ' ' | '\t'..='\r' => words.push(String::new()),
            other => words.last_mut()?.push(other),
        }
    }
    let (mut settings, mut words) = (Vec::new(), words.iter().filter(|word| !word.is_empty()));
    while let Some(word) = words.next() {
        let setting = match word.as_str() {
            "-c" => words.next()?,
            word => word.strip_prefix("-c").or_else(|| word.strip_prefix("--"))?,
        };
        let (name, value) = setting.split_once('=')?;
        settings.push((name.replace('-', "_").to_ascii_lowercase(), value.to_owned()));
    }
    Some(settings)
}

/// Replication mode of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReplicationMode {
    /// An ordinary connection, not used for replication.
    No,
    /// A physical replication connection, which accepts only replication commands.
    Physical,
    /// A logical replication connection, which accepts replication commands and SQL.
    Logical,
}

/// Encodes a StartupMessage with these parameters.
pub(crate) fn encode_packet(parameters: &[(&str, &str)]) -> Vec<u8> {
    let pairs = parameters
        .iter()
        .flat_map(|(name, value)| [name.as_bytes(), b"\0", value.as_bytes(), b"\0"]);
    let pairs = [&pairs.collect::<Vec<_>>().concat()[..], b"\0"].concat();
    let length = (HEADER_BYTES + pairs.len()) as u32;
    [&length.to_be_bytes()[..], &(3u32 << 16).to_be_bytes(), &pairs].concat()
}

/// Encodes an SSLRequest.
pub(crate) fn ssl_request() -> Vec<u8> {
    [(HEADER_BYTES as u32).to_be_bytes(), SSL_REQUEST_CODE.to_be_bytes()].concat()
}

/// Parses and validates the total packet length from the first four bytes.
pub(crate) fn packet_length(head: [u8; 4]) -> Result<usize, ErrorResponse> {
    let length = u32::from_be_bytes(head) as usize;
    match length {
        HEADER_BYTES..=LENGTH_MAX => Ok(length),
        _ => Err(ErrorResponse::protocol_violation(format!(
            "invalid length of startup packet: {length}"
        ))),
    }
}

/// Parses a complete startup packet.
pub(crate) fn parse(packet: &[u8]) -> Result<StartupPacket, ErrorResponse> {
    let malformed = || ErrorResponse::protocol_violation("invalid startup packet layout");
    let (_, rest) = packet.split_first_chunk::<4>().ok_or_else(malformed)?;
    let (code, rest) = rest.split_first_chunk::<4>().ok_or_else(malformed)?;
    match u32::from_be_bytes(*code) {
        SSL_REQUEST_CODE => Ok(StartupPacket::SslRequest),
        GSSENC_REQUEST_CODE => Ok(StartupPacket::GssEncRequest),
        CANCEL_REQUEST_CODE => {
            CancelKey::parse(rest).map(StartupPacket::Cancel).ok_or_else(malformed)
        }
        version if version >> 16 == 3 => {
            parse_startup_message(packet, rest).map(StartupPacket::Startup)
        }
        version => {
            let (major, minor) = (version >> 16, version & 0xffff);
            let message =
                format!("unsupported frontend protocol {major}.{minor}: the proxy supports 3.x");
            Err(ErrorResponse::unsupported(message, ""))
        }
    }
}

/// Parses the parameters: pairs of null-terminated names and values, followed by one more null
/// byte.
fn parse_startup_message(packet: &[u8], pairs: &[u8]) -> Result<StartupMessage, ErrorResponse> {
    let malformed = "invalid startup packet layout: expected terminator as last byte";
    let malformed = || ErrorResponse::protocol_violation(malformed);
    let (mut user, mut replication, mut reads_only) = (None, ReplicationMode::No, false);
    let (mut rest, mut parameters) = (pairs, Vec::new());
    loop {
        let name = take_cstring(&mut rest).ok_or_else(malformed)?;
        if name.is_empty() {
            break;
        }
        parameters.push((name, take_cstring(&mut rest).ok_or_else(malformed)?));
    }
    // The last value of a parameter counts. Dropping the others ensures that the server opens what
    // the proxy checked.
    let mut seen = BTreeSet::new();
    parameters.reverse();
    parameters.retain(|(name, _)| seen.insert(*name));
    let mut raw = packet[..HEADER_BYTES].to_vec();
    for (name, value) in parameters.into_iter().rev() {
        raw.extend([name, b"\0", value, b"\0"].concat());
        match name {
            b"user" => user = Some(String::from_utf8_lossy(value).into_owned()),
            b"replication" => replication = parse_replication(value)?,
            b"default_transaction_read_only" => reads_only = true,
            b"options" => {
                let setting = b"default_transaction_read_only";
                reads_only |= value.windows(setting.len()).any(|w| w.eq_ignore_ascii_case(setting));
            }
            _ => {}
        }
    }
    if !rest.is_empty() {
        return Err(malformed());
    }
    let user = user.filter(|user| !user.is_empty()).ok_or_else(ErrorResponse::missing_user)?;
    raw.push(0);
    let length = raw.len() as u32;
    raw[..4].copy_from_slice(&length.to_be_bytes());
    Ok(StartupMessage { raw, user, replication, reads_only, admission: Admission::default() })
}

fn take_cstring<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let end = rest.iter().position(|b| *b == 0)?;
    let (text, after) = rest.split_at(end);
    *rest = &after[1..];
    Some(text)
}

/// Parses the `replication` parameter: `database`, or a Boolean as PostgreSQL accepts it, in any
/// case and possibly abbreviated.
fn parse_replication(value: &[u8]) -> Result<ReplicationMode, ErrorResponse> {
    let value = value.to_ascii_lowercase();
    let begins = |word: &[u8], min_len: usize| value.len() >= min_len && word.starts_with(&value);
    match value.as_slice() {
        b"database" => Ok(ReplicationMode::Logical),
        b"1" => Ok(ReplicationMode::Physical),
        b"0" => Ok(ReplicationMode::No),
        _ if begins(b"true", 1) || begins(b"yes", 1) || begins(b"on", 2) => {
            Ok(ReplicationMode::Physical)
        }
        _ if begins(b"false", 1) || begins(b"no", 1) || begins(b"off", 2) => {
            Ok(ReplicationMode::No)
        }
        _ => Err(ErrorResponse::protocol_violation("invalid value for parameter \"replication\"")),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn encode_packet(code: u32, rest: &[u8]) -> Vec<u8> {
        let length = (HEADER_BYTES + rest.len()) as u32;
        [&length.to_be_bytes()[..], &code.to_be_bytes(), rest].concat()
    }

    const V3: u32 = 3 << 16;

    fn error_code(packet: &[u8]) -> &'static str {
        parse(packet).unwrap_err().code
    }

    #[test]
    fn all_packet_types_are_parsed() {
        assert_eq!(parse(&ssl_request()), Ok(StartupPacket::SslRequest));
        assert_eq!(
            parse(&encode_packet(GSSENC_REQUEST_CODE, b"")),
            Ok(StartupPacket::GssEncRequest)
        );
        let key = CancelKey { pid: 7, secret: b"abcd".to_vec() };
        assert_eq!(parse(&key.cancel_request()), Ok(StartupPacket::Cancel(key.clone())));
        assert_eq!(CancelKey::parse(&key.encode()[5..]), Some(key));
        let whole = encode_packet(V3, b"user\0app\0database\0d\0replication\0dataBASE\0\0");
        let Ok(StartupPacket::Startup(start)) = parse(&whole) else { panic!() };
        assert_eq!((start.user.as_str(), start.replication), ("app", ReplicationMode::Logical));
        assert!(start.raw == whole && !start.reads_only);
        let options = b"user\0a\0options\0-c Default_transaction_read_only=on\0\0";
        assert!(
            matches!(parse(&encode_packet(V3 | 2, options)), Ok(StartupPacket::Startup(s)) if s.reads_only)
        );
    }

    #[test]
    fn the_last_value_of_a_repeated_parameter_counts() {
        let last = [("user", "b"), ("database", ""), ("replication", "true")];
        let first = [("database", "x"), ("replication", "database"), ("user", "a")];
        let Ok(StartupPacket::Startup(start)) =
            parse(&super::encode_packet(&[first, last].concat()))
        else {
            panic!()
        };
        assert_eq!(start.raw, super::encode_packet(&last));
        assert_eq!(
            (start.names(), start.replication),
            ((&b"b"[..], &b"b"[..]), ReplicationMode::Physical)
        );
    }

    #[test]
    fn encoded_startup_message_round_trips() {
        let own = super::encode_packet(&[("user", "app"), ("database", "d")]);
        assert!(
            matches!(parse(&own), Ok(StartupPacket::Startup(s)) if s.user == "app" && s.raw == own)
        );
    }

    #[test]
    fn invalid_packets_get_postgresql_sqlstates() {
        assert_eq!(error_code(&encode_packet(V3, b"")), "08P01");
        assert_eq!(error_code(&encode_packet(V3, b"user\0app\0")), "08P01");
        assert_eq!(error_code(&encode_packet(V3, b"user\0app\0\0x")), "08P01");
        assert_eq!(error_code(&encode_packet(V3, b"user\0a\0replication\0maybe\0\0")), "08P01");
        assert_eq!(error_code(&encode_packet(V3, b"\0")), "28000");
        assert_eq!(error_code(&encode_packet(V3, b"user\0\0\0")), "28000");
        assert_eq!(error_code(&encode_packet(2 << 16, b"")), "0A000");
        assert_eq!(error_code(&encode_packet(CANCEL_REQUEST_CODE, b"abc")), "08P01");
        // Includes an HTTP request and a direct TLS handshake.
        for head in [*b"GET ", [0x16, 3, 1, 0], [0, 0, 0, 7], [0; 4]] {
            assert_eq!(packet_length(head).unwrap_err().code, "08P01");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 500, failure_persistence: None, ..<_>::default() })]

        /// Tests that any startup packet is either rejected or forwarded in a form that parses the
        /// same.
        #[test]
        fn any_packet_is_parsed_or_rejected(
            code in prop_oneof![Just(V3), Just(CANCEL_REQUEST_CODE), Just(V3 | 2), any::<u32>()],
            rest in prop::collection::vec(prop_oneof![Just(0u8), 97..103u8, any::<u8>()], 0..60),
        ) {
            let whole = encode_packet(code, &rest);
            prop_assert_eq!(packet_length(*whole.first_chunk().unwrap()).unwrap(), whole.len());
            match parse(&whole) {
                Ok(StartupPacket::Startup(start)) => {
                    prop_assert!(!start.user.is_empty() && whole.ends_with(&[0, 0]));
                    prop_assert_eq!(parse(&start.raw), Ok(StartupPacket::Startup(start)));
                }
                Ok(StartupPacket::Cancel(key)) => prop_assert_eq!(key.cancel_request(), whole),
                _ => {}
            }
        }
    }
}
