//! PostgreSQL configuration files and parameters.

pub mod conf;
pub mod dry_start;
pub mod hba;
pub mod libraries;
pub mod local_files;
pub mod manual_edits;
pub mod pg_settings;
pub mod replication_conf;
pub mod standby_names;
pub mod tls;
