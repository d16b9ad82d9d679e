//! Real and mock servers that several test suites and benchmarks start.

// Tests of real servers wait in real time.
#![allow(clippy::disallowed_methods)]

pub mod archived_postgres;
pub mod minio;
pub mod mock_s3;
pub mod proxied_postgres;
