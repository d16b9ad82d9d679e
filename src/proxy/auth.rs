//! Client authentication: passwords, certificates, `pg_hba.conf` rules and role credentials.

pub(crate) mod cleartext;
pub(crate) mod client_certificate;
pub(crate) mod credentials;
pub(crate) mod delegation;
pub(crate) mod hba;
pub(crate) mod local_catalog;
pub(crate) mod login;
pub(crate) mod login_log;
pub(crate) mod md5;
pub(crate) mod remote_catalog;
pub(crate) mod scram;
