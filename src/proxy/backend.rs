//! The server side of a connection: connecting to PostgreSQL and querying it.

pub(crate) mod connector;
pub(crate) mod own_query;
pub(crate) mod server_role;
