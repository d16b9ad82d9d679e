//! Backend messages in a form that is equal between two runs: without OIDs and process IDs.

use std::collections::BTreeMap;
use std::fmt;

use bytes::Buf as _;
use quorate_pgwire::protocol::{backend, field};

/// OIDs from here on are assigned when an object is created.
const FIRST_NORMAL_OID: u32 = 16384;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    /// ReadyForQuery, with the result of all ParameterStatus messages so far.
    Ready {
        status: u8,
        parameters: BTreeMap<String, String>,
    },
    Parameter {
        name: String,
        value: String,
    },
    Error {
        code: String,
        text: String,
    },
    Row(Vec<Option<String>>),
    Other {
        kind: u8,
        text: String,
    },
    Closed,
    TimedOut,
}

fn escaped(bytes: &[u8]) -> String {
    bytes.escape_ascii().to_string()
}

fn take_string(body: &mut &[u8]) -> String {
    let length = body.iter().position(|byte| *byte == 0).expect("the string is NUL-terminated");
    let text = String::from_utf8_lossy(&body[..length]).into_owned();
    body.advance(length + 1);
    text
}

fn take_oid(body: &mut &[u8]) -> u32 {
    body.get_u32().min(FIRST_NORMAL_OID)
}

/// Removes the backend's number from the name of its temporary schema.
fn without_backend_number(text: &str) -> String {
    let mut parts = text.split("pg_temp_");
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |all, part| all + "pg_temp" + part.trim_start_matches(char::is_numeric))
}

/// The SQLSTATE and the other fields of an error or notice, except its place in the source code.
fn diagnostics(mut body: &[u8]) -> (String, String) {
    let mut fields = BTreeMap::new();
    while let field @ 1.. = body.get_u8() {
        fields.insert(char::from(field), take_string(&mut body));
    }
    let code = fields.remove(&char::from(field::CODE)).unwrap_or_default();
    for ignored in [field::FILE, field::LINE, field::ROUTINE, field::SEVERITY_NONLOCALIZED] {
        fields.remove(&char::from(ignored));
    }
    // The detail of a serialization failure can name a transaction ID.
    if code == "40001" {
        fields.remove(&char::from(field::DETAIL));
    }
    (code, without_backend_number(&format!("{fields:?}")))
}

impl Reply {
    /// Decodes a message, and applies a ParameterStatus to `parameters`.
    pub fn decode(kind: u8, mut body: &[u8], parameters: &mut BTreeMap<String, String>) -> Reply {
        let body = &mut body;
        let text = match kind {
            backend::READY_FOR_QUERY => {
                return Reply::Ready { status: body.get_u8(), parameters: parameters.clone() };
            }
            backend::PARAMETER_STATUS => {
                let (name, value) = (take_string(body), take_string(body));
                parameters.insert(name.clone(), value.clone());
                return Reply::Parameter { name, value };
            }
            backend::ERROR_RESPONSE => {
                let (code, text) = diagnostics(body);
                return Reply::Error { code, text };
            }
            backend::DATA_ROW => {
                let columns = (0..body.get_u16()).map(|_| {
                    let length = usize::try_from(body.get_i32()).ok()?;
                    Some(escaped(&body.copy_to_bytes(length)))
                });
                return Reply::Row(columns.collect());
            }
            backend::NOTICE_RESPONSE => {
                let (code, text) = diagnostics(body);
                format!("{code} {text}")
            }
            backend::ROW_DESCRIPTION => {
                let columns = (0..body.get_u16()).map(|_| {
                    let (name, table, number) = (take_string(body), take_oid(body), body.get_u16());
                    let (oid, size, modifier) = (take_oid(body), body.get_i16(), body.get_i32());
                    format!("{name}({table}.{number} {oid} {size} {modifier} {})", body.get_u16())
                });
                columns.collect::<Vec<_>>().join(" ")
            }
            backend::PARAMETER_DESCRIPTION => {
                format!("{:?}", (0..body.get_u16()).map(|_| take_oid(body)).collect::<Vec<_>>())
            }
            backend::NOTIFICATION_RESPONSE => escaped(&body[4..]),
            backend::BACKEND_KEY_DATA => String::new(),
            _ => escaped(body.strip_suffix(&[0]).unwrap_or(body)),
        };
        Reply::Other { kind, text }
    }

    pub fn is(&self, wanted: u8) -> bool {
        matches!(self, Reply::Other { kind, .. } if *kind == wanted)
    }

    pub fn is_error(&self) -> bool {
        matches!(self, Reply::Error { .. })
    }

    pub fn is_ready(&self) -> bool {
        matches!(self, Reply::Ready { .. })
    }
}

impl fmt::Display for Reply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Reply::Ready { status, .. } => write!(f, "Z {}", char::from(*status)),
            Reply::Parameter { name, value } => write!(f, "S {name}={value}"),
            Reply::Error { code, text } => write!(f, "E {code} {text}"),
            Reply::Row(values) => {
                let values: Vec<_> =
                    values.iter().map(|v| v.as_deref().unwrap_or("NULL")).collect();
                write!(f, "D {:.200}", values.join("|"))
            }
            Reply::Other { kind, text } => write!(f, "{} {text:.200}", char::from(*kind)),
            Reply::Closed => write!(f, "connection closed"),
            Reply::TimedOut => write!(f, "no further reply"),
        }
    }
}
