//! Snapshot files of the committed control plane state.

use std::io;
use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};

use quorate_domain::ControlState;
use quorate_domain::state::feature_level::FeatureLevel;
use quorate_domain::state::generation::Generation;
use quorate_host::fs;
use serde::{Deserialize, Serialize};

use super::envelope::{self, BYTES_MAX, EnvelopeError};
pub use quorate_domain::state::nodes::ControllerInfo;
use quorate_types::WallMillis;

const KIND: &str = "snapshot";

/// The committed state and its origin. Contains the whole cluster configuration and its history,
/// including any secrets in parameters or HBA options, so it is stored like a secret.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SavedSnapshot {
    /// Name of the control plane.
    pub control_plane: String,
    pub generation: Generation,
    /// The node that took the snapshot.
    pub node: String,
    /// Whether the node that took the snapshot was the Raft leader and confirmed its leadership.
    /// Otherwise the state may be stale.
    pub from_leader: bool,
    /// When the snapshot was taken, by the wall clock of the node that took it.
    pub at: WallMillis,
    /// Raft term of the last included entry.
    pub term: u64,
    /// Raft log index of the last included entry.
    pub index: u64,
    pub controllers: Vec<ControllerInfo>,
    pub state: ControlState,
}

#[derive(Debug, thiserror::Error)]
pub enum FileError {
    #[error("{path}: {source}")]
    Io { path: PathBuf, source: io::Error },
    /// The file's content is invalid.
    #[error("{path}: {source}")]
    Content { path: PathBuf, source: EnvelopeError },
}

impl SavedSnapshot {
    /// Serializes the control plane snapshot as the content of a snapshot file.
    pub fn encode(&self) -> Result<Vec<u8>, EnvelopeError> {
        let first = self.state.level.is_first();
        let version = if first { envelope::VERSION } else { envelope::VERSION_WITH_LEVELS };
        envelope::encode((KIND, version), self)
    }

    /// Parses the content of a control plane snapshot file. Rejects a state of an unsupported
    /// feature level.
    pub fn decode(bytes: &[u8]) -> Result<Self, EnvelopeError> {
        let saved: Self = envelope::decode(KIND, bytes)?;
        let (level, known) = (saved.state.level, FeatureLevel::KNOWN);
        if level > known {
            let reason = format!(
                "the snapshot uses feature level {level}, but this version supports only up to \
                 level {known}: use the version that wrote it, or a newer one"
            );
            return Err(EnvelopeError::Content(reason));
        }
        Ok(saved)
    }

    /// Reads and parses a snapshot file.
    pub fn load(path: &Path) -> Result<Self, FileError> {
        let content = |source| FileError::Content { path: path.to_owned(), source };
        Self::decode(&read(path)?).map_err(content)
    }
}

/// Reads a file's bytes, up to the size limit for snapshot files.
pub fn read(path: &Path) -> Result<Vec<u8>, FileError> {
    let io = |source| FileError::Io { path: path.to_owned(), source };
    let mut bytes = Vec::new();
    let mut file = fs::open_own(path).map_err(io)?.take(BYTES_MAX + 1);
    file.read_to_end(&mut bytes).map_err(io)?;
    if bytes.len() as u64 > BYTES_MAX {
        return Err(io(io::Error::other(format!("the file is larger than {BYTES_MAX} bytes"))));
    }
    Ok(bytes)
}

/// Atomically creates a file that only its owner can read. Fails if it exists.
pub fn write(path: &Path, bytes: &[u8]) -> Result<(), FileError> {
    let io = |source| FileError::Io { path: path.to_owned(), source };
    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push(format!(".{}.part", std::process::id()));
    let part = path.with_file_name(name);
    let written = (|| {
        let mut file =
            fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(&part)?;
        file.write_all(bytes)?;
        file.sync_all()?;
        // Unlike a rename, a hard link fails if the target exists.
        fs::hard_link(&part, path)?;
        let dir = path.parent().filter(|p| !p.as_os_str().is_empty());
        fs::open_own(dir.unwrap_or(Path::new(".")))?.sync_all()
    })();
    let _ = fs::remove_file(&part);
    written.map_err(io)
}
