//! Reads, encrypts and stores one chunk of local WAL.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use quorate_types::{Lsn, Timeline};
use tokio::sync::Semaphore;

use super::download::decrypt_chunk;
use super::upload::{blocking, file_error, read_chunk_content};
use super::{WalChunk, WalSource};
use crate::repositories::WriteTicket;
use crate::{Cipher, Error, Repositories};

/// Number of chunks that are compressed concurrently. Each is in memory twice meanwhile.
const ENCODERS: usize = 2;

/// Uploads chunks under one writer ID. Clones share the limit on compression.
#[derive(Debug, Clone)]
pub(super) struct ChunkWriter {
    repositories: Repositories,
    cipher: Cipher,
    source: WalSource,
    id: String,
    encoders: Arc<Semaphore>,
}

impl ChunkWriter {
    pub(super) fn new(repositories: Repositories, cipher: Cipher, source: WalSource) -> Self {
        let id = getrandom::u64().expect("the system random number generator works");
        let (id, encoders) = (format!("{id:016x}"), Arc::new(Semaphore::new(ENCODERS)));
        Self { repositories, cipher, source, id, encoders }
    }

    /// Prefixes the writer ID, by which readers can recognize this writer's chunks.
    pub(super) fn with_prefix(self, prefix: &str) -> Self {
        Self { id: format!("{prefix}{}", self.id), ..self }
    }

    /// Names this writer's chunk for a range of WAL.
    pub(super) fn chunk(&self, timeline: Timeline, range: Range<Lsn>) -> WalChunk {
        WalChunk { timeline, from: range.start, to: range.end, writer: self.id.clone() }
    }

    /// Uploads a chunk from the segment files of the timeline `files`. Returns false if that WAL
    /// was already removed.
    pub(super) async fn upload(
        self,
        chunk: WalChunk,
        files: Timeline,
        ticket: WriteTicket,
    ) -> Result<bool, Error> {
        let encoder = self.encoders.acquire_owned().await;
        self.repositories.prepare_write().await;
        let (source, cipher, name) = (self.source.clone(), self.cipher.clone(), chunk.name());
        let (from, to) = (chunk.from, chunk.to);
        let read = blocking(move || {
            let _encoder = encoder;
            let content = read_chunk_content(&source, files, from, to)?;
            Ok::<_, io::Error>(content.map(|content| Bytes::from(cipher.encrypt(&name, &content))))
        });
        let read = read.await?.map_err(|error| file_error(&self.source, &error.to_string()))?;
        let (Some(ciphertext), name) = (read, chunk.name()) else { return Ok(false) };
        let is_intact = |copy: Bytes| decrypt_chunk(&self.cipher, &chunk, copy).is_ok();
        self.repositories.create_in_order(&name, ciphertext, &ticket, Some(&is_intact)).await?;
        ticket.complete();
        Ok(true)
    }
}
