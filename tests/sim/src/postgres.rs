//! What a running PostgreSQL shows, as production reads it.

#[path = "../../../src/postgres/shown.rs"]
pub mod shown;
