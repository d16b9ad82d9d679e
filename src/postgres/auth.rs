//! The roles and passwords with which Quorate logs in to PostgreSQL.

pub mod credentials;
pub mod internal_roles;
pub mod login_fallback;
