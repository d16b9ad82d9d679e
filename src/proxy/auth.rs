//! Client authentication: SCRAM, `pg_hba.conf` rules and role credentials.

pub(crate) mod credentials;
pub(crate) mod hba;
pub(crate) mod local_catalog;
pub(crate) mod login;
pub(crate) mod login_log;
pub(crate) mod scram;
