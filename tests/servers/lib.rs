//! Real and mock servers that several test suites and benchmarks start.

pub mod archived_postgres;
pub mod minio;
pub mod mock_s3;
pub mod proxied_postgres;
