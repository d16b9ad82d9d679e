//! A repository is trusted only after a write to it has been read back.
//!
//! The check uses the first real object that a process writes. It therefore needs no permission to
//! delete and leaves nothing behind. Until it passes, every write to the repository is checked and
//! fails.

use std::fs::File;
use std::io::{self, Read as _};
use std::sync::Arc;

use bytes::Bytes;
use futures_util::StreamExt as _;
use object_store::path::Path as ObjectPath;
use object_store::{GetOptions, GetResultPayload};
use quorate_types::lock::MutexExt;

use super::requests::RequestKind;
use super::{RESPONSE_TIMEOUT, Repository, TOTAL_TIMEOUT, transfer_timeout, with_timeout};
use crate::repositories::store::{StoreClient, blocking};
use crate::repositories::store_error::{FailureKind, StoreError};

/// Minimum object size for testing a range read that includes neither the first nor the last byte.
const RANGE_OBJECT_MIN: usize = 3;
const RANGE_MAX: usize = 4096;

#[derive(Debug, Default)]
pub(super) enum ReadBack {
    #[default]
    Pending,
    /// Reading back a written object failed. This is tracked apart from other repository failures,
    /// which any successful request clears.
    Failed {
        object: String,
        reason: String,
    },
    Passed,
}

impl Repository {
    /// Verifies the repository by reading back an object that was just written, unless an earlier
    /// read-back has succeeded.
    pub(super) async fn read_back(&self, name: &str, content: &Bytes) -> Result<(), StoreError> {
        if matches!(*self.read_back.lock_unpoisoned(), ReadBack::Passed) {
            return Ok(());
        }
        let store_error = match self.find_fault(name, content).await {
            Ok(None) => {
                let mut state = self.read_back.lock_unpoisoned();
                match *state {
                    _ if content.len() >= RANGE_OBJECT_MIN => *state = ReadBack::Passed,
                    // This object is too small to show that the fault is gone.
                    ReadBack::Failed { ref reason, .. } => {
                        return Err(StoreError::new(FailureKind::Permanent, reason));
                    }
                    _ => {}
                }
                return Ok(());
            }
            // Worth a retry: the store may be eventually consistent, or another process may have
            // deleted the object.
            Ok(Some(fault)) => StoreError::new(FailureKind::Transient, fault),
            Err(store_error) if store_error.kind == FailureKind::Permanent => store_error,
            // An outage says nothing about how the store treats objects.
            Err(store_error) => return Err(store_error),
        };
        let reason = format!("a write could not be read back: {}", store_error.message);
        let mut state = self.read_back.lock_unpoisoned();
        if !matches!(*state, ReadBack::Passed) {
            *state = ReadBack::Failed { object: name.to_owned(), reason: reason.clone() };
        }
        Err(StoreError { message: reason, ..store_error })
    }

    /// Returns why the last read-back of a written object failed.
    pub(super) fn read_back_failure(&self) -> Option<String> {
        match &*self.read_back.lock_unpoisoned() {
            ReadBack::Failed { reason, .. } => Some(reason.clone()),
            _ => None,
        }
    }

    /// Returns the error of the last read-back, if it was for the object `name`.
    pub(super) fn read_back_failure_of(&self, name: &str) -> Option<StoreError> {
        match &*self.read_back.lock_unpoisoned() {
            ReadBack::Failed { object, reason } if object == name => {
                Some(StoreError::new(FailureKind::Transient, reason))
            }
            _ => None,
        }
    }

    /// Accesses a newly written object as a restore would: by full read, range read and listing.
    /// Returns the first fault of the store.
    async fn find_fault(
        &self,
        name: &str,
        content: &Bytes,
    ) -> Result<Option<&'static str>, StoreError> {
        match self.has_content(name, content).await {
            Ok(true) => {}
            Ok(false) => return Ok(Some("the store returned different content than was written")),
            Err(store_error) if store_error.kind == FailureKind::Missing => {
                return Ok(Some("the store accepted an object and then reported it as missing"));
            }
            Err(store_error) => return Err(store_error),
        }
        if content.len() >= RANGE_OBJECT_MIN {
            let start = content.len() / 2;
            let end = (start + RANGE_MAX).min(content.len() - 1);
            let found = self.get(name, Some(start as u64..end as u64)).await?;
            if found != Some(content.slice(start..end)) {
                return Ok(Some("the store returned the wrong bytes for a range request"));
            }
        }
        Ok(match self.listed_size(name).await? {
            None => Some("the store does not show a new object in listings"),
            Some(size) if size != content.len() as u64 => {
                Some("the store lists an object with the wrong size")
            }
            Some(_) => None,
        })
    }

    /// Checks whether a stored object equals `content`. It compares while reading, so that large
    /// objects are not in memory twice.
    async fn has_content(&self, name: &str, content: &Bytes) -> Result<bool, StoreError> {
        let compare = |store: Arc<StoreClient>| async move {
            store.count(RequestKind::Get, 1);
            let found = store.get(name, GetOptions::new()).await?;
            let mut rest = content.clone();
            match found.payload {
                GetResultPayload::File(file, _) => blocking(move || file_equals(file, &rest)).await,
                GetResultPayload::Stream(mut chunks) => {
                    while let Some(chunk) = chunks.next().await.transpose()? {
                        if !rest.starts_with(&chunk) {
                            return Ok(false);
                        }
                        rest = rest.slice(chunk.len()..);
                    }
                    Ok(rest.is_empty())
                }
            }
        };
        self.tracked_request(transfer_timeout(content.len() as u64), compare).await
    }

    /// Returns an object's size as a listing reports it. The listing starts just before `name`, so
    /// it takes one request however many objects there are.
    async fn listed_size(&self, name: &str) -> Result<Option<u64>, StoreError> {
        let folder = &name.rsplit_once('/').map(|(folder, _)| ObjectPath::from(folder));
        let last = name.char_indices().next_back().map_or(0, |(at, _)| at);
        let (before, name) = (&ObjectPath::from(&name[..last]), &ObjectPath::from(name));
        let list = |store: Arc<StoreClient>| async move {
            store.count(RequestKind::List, 1);
            let mut objects = match before.is_root() || Some(before) == folder.as_ref() {
                true => store.objects.list(folder.as_ref()),
                false => store.objects.list_with_offset(folder.as_ref(), before),
            };
            while let Some(object) =
                with_timeout(RESPONSE_TIMEOUT * 3, objects.next()).await?.transpose()?
            {
                if object.location == *name {
                    return Ok(Some(object.size));
                }
            }
            Ok(None)
        };
        self.tracked_request(TOTAL_TIMEOUT, list).await
    }
}

fn file_equals(mut file: File, mut expected: &[u8]) -> io::Result<bool> {
    let mut buffer = vec![0; 64 << 10];
    loop {
        let length = file.read(&mut buffer)?;
        match expected.strip_prefix(&buffer[..length]) {
            Some(rest) if length > 0 => expected = rest,
            rest => return Ok(rest.is_some_and(<[u8]>::is_empty)),
        }
    }
}
