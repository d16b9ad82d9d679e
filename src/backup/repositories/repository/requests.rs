//! Request counters of a repository. Object stores bill by request.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::Repositories;

/// Requests that this process has sent to one repository, including retries and failed requests.
///
/// For an object store these are HTTP requests, so each page of a listing counts. For a directory
/// they are operations.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RequestCounts {
    /// Number of write requests sent to the repository.
    pub put: u64,
    /// Number of list requests sent to the repository.
    pub list: u64,
    /// Number of read requests sent to the repository.
    pub get: u64,
    /// Number of delete requests sent to the repository.
    pub delete: u64,
}

impl RequestCounts {
    /// Returns the total number of requests sent to the repository.
    pub fn total(&self) -> u64 {
        self.put + self.list + self.get + self.delete
    }
}

/// The kinds of requests that are counted separately.
#[derive(Debug, Clone, Copy)]
pub(crate) enum RequestKind {
    Put,
    List,
    Get,
    Delete,
}

/// The live counters behind [`RequestCounts`].
#[derive(Debug, Default)]
pub(crate) struct RequestCounters([AtomicU64; 4]);

impl RequestCounters {
    pub fn add(&self, kind: RequestKind, count: u64) {
        self.0[kind as usize].fetch_add(count, Ordering::Relaxed);
    }

    fn snapshot(&self) -> RequestCounts {
        let [put, list, get, delete] = self.0.each_ref().map(|n| n.load(Ordering::Relaxed));
        RequestCounts { put, list, get, delete }
    }
}

impl Repositories {
    /// The address of each repository, and the requests sent to it since [`Repositories::open`].
    /// Clones share the counters.
    pub fn requests(&self) -> Vec<(String, RequestCounts)> {
        let counted = |repository: &super::Repository| {
            (repository.address().to_owned(), repository.requests.snapshot())
        };
        self.repositories.iter().map(counted).collect()
    }
}
