//! The server side of a connection: connecting to PostgreSQL and querying it.

pub(crate) mod cancel;
pub(crate) mod connector;
mod late_connections;
pub(crate) mod own_query;
pub(crate) mod server_role;
