//! Wrappers of `initdb`, `pg_basebackup`, `pg_rewind` and `pg_controldata`.

pub mod basebackup;
pub mod controldata;
pub mod initdb;
pub mod resume;
pub mod rewind;
mod writeback;
