//! The PostgreSQL wire protocol and SQL syntax: message types, framing, error responses and the
//! lexer.

#![forbid(unsafe_code)]

pub mod error_response;
pub mod frames;
pub mod protocol;
pub mod quote;
pub mod sql;
pub mod tls;

// Recompiles this crate for each checkout; see `quorate_types::version`.
const _: Option<&str> = option_env!("QUORATE_CHECKOUT");
