//! Access to the API, TLS between nodes, the operator's certificate, and rotation of the shared
//! secret.

pub(crate) mod api_access;
pub(crate) mod certificate;
pub(crate) mod encryption;
pub(crate) mod secret;
