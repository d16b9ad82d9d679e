//! The PostgreSQL wire protocol and SQL syntax: message types, framing, error responses and the lexer.

pub mod frames;
pub mod protocol;
pub mod refusal;
pub mod sql;
pub mod tls;
