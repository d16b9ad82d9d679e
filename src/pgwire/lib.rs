//! The PostgreSQL wire protocol and SQL syntax: message types, framing, error responses and the
//! lexer.

pub mod error_response;
pub mod frames;
pub mod protocol;
pub mod quote;
pub mod sql;
pub mod tls;
