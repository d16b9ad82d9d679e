//! The frontend messages that programs consist of.

use quorate_pgwire::protocol::{frontend, target};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Object {
    Statement(&'static str),
    Portal(&'static str),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Request {
    Query(String),
    Parse {
        name: &'static str,
        sql: String,
    },
    Bind {
        portal: &'static str,
        statement: &'static str,
        argument: Option<String>,
        binary: bool,
    },
    Describe(Object),
    Execute {
        portal: &'static str,
        rows: u32,
    },
    Close(Object),
    FunctionCall {
        oid: u32,
        argument: String,
    },
    CopyData(String),
    /// This many CopyData messages of one row each.
    CopyRows(usize),
    CopyDone,
    CopyFail,
    Flush,
    Sync,
    Terminate,
}

pub fn frame(kind: u8, body: &[u8]) -> Vec<u8> {
    [&[kind][..], &(body.len() as u32 + 4).to_be_bytes(), body].concat()
}

pub fn c_string(text: &str) -> Vec<u8> {
    [text.as_bytes(), &[0]].concat()
}

/// No format codes, which means text, and then at most one value.
fn arguments(argument: Option<&str>) -> Vec<u8> {
    match argument {
        Some(text) => {
            [&[0, 0, 0, 1][..], &(text.len() as u32).to_be_bytes(), text.as_bytes()].concat()
        }
        None => vec![0; 4],
    }
}

impl Object {
    fn encode(self) -> Vec<u8> {
        match self {
            Object::Statement(name) => [&[target::STATEMENT], &c_string(name)[..]].concat(),
            Object::Portal(name) => [&[target::PORTAL], &c_string(name)[..]].concat(),
        }
    }
}

impl Request {
    pub fn query(sql: &str) -> Request {
        Request::Query(sql.to_owned())
    }

    pub fn encode(&self) -> Vec<u8> {
        let (kind, body) = match self {
            Request::Query(sql) => (frontend::QUERY, c_string(sql)),
            Request::Parse { name, sql } => {
                (frontend::PARSE, [c_string(name), c_string(sql), vec![0, 0]].concat())
            }
            Request::Bind { portal, statement, argument, binary } => {
                let (arguments, format) =
                    (arguments(argument.as_deref()), vec![0, 1, 0, u8::from(*binary)]);
                (
                    frontend::BIND,
                    [c_string(portal), c_string(statement), arguments, format].concat(),
                )
            }
            Request::Describe(object) => (frontend::DESCRIBE, object.encode()),
            Request::Execute { portal, rows } => {
                (frontend::EXECUTE, [&c_string(portal)[..], &rows.to_be_bytes()].concat())
            }
            Request::Close(object) => (frontend::CLOSE, object.encode()),
            Request::FunctionCall { oid, argument } => {
                let body = [&oid.to_be_bytes()[..], &arguments(Some(argument)), &[0, 0]].concat();
                (frontend::FUNCTION_CALL, body)
            }
            Request::CopyData(data) => (frontend::COPY_DATA, data.clone().into_bytes()),
            Request::CopyRows(count) => return frame(frontend::COPY_DATA, b"1\n").repeat(*count),
            Request::CopyDone => (frontend::COPY_DONE, Vec::new()),
            Request::CopyFail => (frontend::COPY_FAIL, c_string("the client aborted")),
            Request::Flush => (frontend::FLUSH, Vec::new()),
            Request::Sync => (frontend::SYNC, Vec::new()),
            Request::Terminate => (frontend::TERMINATE, Vec::new()),
        };
        frame(kind, &body)
    }
}

pub fn encode_all(requests: &[Request]) -> Vec<u8> {
    requests.iter().flat_map(Request::encode).collect()
}
