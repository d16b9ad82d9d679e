//! File operations for async code, in place of `tokio::fs`. Each runs on the blocking pool.

use std::io;
use std::path::{Path, PathBuf};

use super::{File, Metadata};

/// Calls `operation` with `path` on the blocking pool.
#[allow(clippy::disallowed_methods)] // Simulated code has no real files.
pub async fn run<T: Send + 'static>(
    path: impl AsRef<Path>,
    operation: impl FnOnce(PathBuf) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let path = path.as_ref().to_owned();
    tokio::task::spawn_blocking(move || operation(path)).await?
}

pub async fn open(path: impl AsRef<Path>) -> io::Result<File> {
    run(path, super::open).await
}

pub async fn read_own(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    run(path, super::read_own).await
}

pub async fn read_own_to_string(path: impl AsRef<Path>) -> io::Result<String> {
    run(path, super::read_own_to_string).await
}

pub async fn metadata(path: impl AsRef<Path>) -> io::Result<Metadata> {
    run(path, super::metadata).await
}

pub async fn exists(path: impl AsRef<Path>) -> io::Result<bool> {
    run(path, super::exists).await
}

pub async fn remove_file(path: impl AsRef<Path>) -> io::Result<()> {
    run(path, super::remove_file).await
}

pub async fn remove_dir_all(path: impl AsRef<Path>) -> io::Result<()> {
    run(path, super::remove_dir_all).await
}

pub async fn rename(from: impl AsRef<Path>, to: impl AsRef<Path>) -> io::Result<()> {
    let to = to.as_ref().to_owned();
    run(from, |from| super::rename(from, to)).await
}
