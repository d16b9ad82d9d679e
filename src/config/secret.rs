//! The shared secret of a control plane, and the passwords and keys derived from it.
//!
//! This module also reads secret files. Secrets are never printed: `Debug` hides the content of
//! both types.

pub(crate) mod rotation;

use std::fmt;
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use hmac::{Hmac, KeyInit, Mac};
use quorate_host::fs;
use quorate_host::secret_file;
use quorate_types::{ClusterName, MemberName, hex};
use sha2::Sha256;

use crate::ConfigProblem;

/// Minimum length of the shared secret. 32 hexadecimal digits are 128 bits.
pub const SECRET_CHARS_MIN: usize = 32;

/// Maximum size of a secret file in bytes, so that a wrong path cannot exhaust memory.
const FILE_BYTES_MAX: u64 = 4096;

/// The PostgreSQL roles that the agent itself uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum PasswordRole {
    /// The superuser: management queries.
    Superuser,
    /// Streaming replication and base backups.
    Replication,
    /// `pg_rewind` from the primary (PostgreSQL manual, `pg_rewind`, "Notes").
    Rewind,
}

impl PasswordRole {
    fn label(self) -> &'static str {
        match self {
            PasswordRole::Superuser => "superuser",
            PasswordRole::Replication => "replication",
            PasswordRole::Rewind => "rewind",
        }
    }
}

/// A password or token. Its `Debug` hides it and it has no `Display`.
#[derive(Clone, PartialEq, Eq)]
pub struct Password(String);

impl Password {
    /// Returns the password or token in plaintext, for the code that sends it.
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Password(hidden)")
    }
}

/// The shared secret of a control plane.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(String);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(hidden)")
    }
}

impl Secret {
    /// Creates a secret from the trimmed content of a secret file. Returns `None` if it is shorter
    /// than [`SECRET_CHARS_MIN`].
    pub fn new(content: &str) -> Option<Self> {
        let content = content.trim();
        let enough = content.chars().count() >= SECRET_CHARS_MIN;
        enough.then(|| Self(content.to_owned()))
    }

    /// Reads `path`, the value of `secret_file`. Refuses a file that is not regular, has any group
    /// or other permissions, or is too short.
    pub fn load(path: &Path) -> Result<Self, ConfigProblem> {
        let content = read_private(path, "secret_file")?;
        Self::new(&content).ok_or_else(|| {
            ConfigProblem::new(
                "secret_file",
                path.display(),
                format!("the shared secret has fewer than {SECRET_CHARS_MIN} characters"),
                "copy the file from another node; only for a new control plane, generate a \
                 secret with `openssl rand -hex 32`",
            )
        })
    }

    /// Returns the shared secret in plaintext, for writing the secret file and for a joining node.
    pub fn expose(&self) -> &str {
        &self.0
    }

    /// Returns an ID that distinguishes this secret from others and reveals nothing about it.
    pub fn id(&self, control_plane: &str) -> u64 {
        let bytes = self.derive_bytes(&["id", control_plane]);
        bytes.iter().take(8).fold(0, |id, byte| id << 8 | u64::from(*byte))
    }

    /// Derives the secret from which each standby's unguessable replication `application_name` is
    /// generated; see [`Self::standby_name_token`].
    pub fn standby_names_secret(&self, control_plane: &str) -> Self {
        Self(self.derive(&["names", control_plane]).0)
    }

    /// Token that every RPC of control plane `control_plane` carries.
    pub fn rpc_token(&self, control_plane: &str) -> Password {
        self.derive(&["rpc-token", control_plane])
    }

    /// Derives the password of `role` in `cluster`, for members without a password file. It is the
    /// same on every member, because roles are replicated with the data.
    pub fn password(
        &self,
        control_plane: &str,
        cluster: &ClusterName,
        role: PasswordRole,
    ) -> Password {
        self.derive(&["password", control_plane, cluster.as_str(), role.label()])
    }

    /// Derives the unguessable part of the `application_name` by which a primary of `cluster`
    /// identifies standby `member`. The token is not confidential, so it must not be used for
    /// anything else. Call this on the result of [`Self::standby_names_secret`], which survives a
    /// rotation of the shared secret.
    pub fn standby_name_token(&self, cluster: &ClusterName, member: &MemberName) -> Password {
        self.derive(&["standby-name", cluster.as_str(), member.as_str()])
    }

    /// Derives the seed of the CA key that signs the nodes' certificates.
    pub fn ca_key_seed(&self, control_plane: &str) -> [u8; 32] {
        self.derive_bytes(&["authority", control_plane])
    }

    /// Derives a password or token from the shared secret and `parts`, as 64 hexadecimal digits.
    fn derive(&self, parts: &[&str]) -> Password {
        Password(hex::encode(self.derive_bytes(parts)))
    }

    /// HMAC-SHA256 over the parts, each preceded by its length so that no two lists of parts give
    /// the same input.
    fn derive_bytes(&self, parts: &[&str]) -> [u8; 32] {
        // The type has one more constructor, of fixed key size. This one takes any length, and
        // returns an error only for hash functions that limit it, which SHA-256 does not.
        let mut mac = match Hmac::<Sha256>::new_from_slice(self.0.as_bytes()) {
            Ok(mac) => mac,
            Err(e) => unreachable!("HMAC-SHA256 takes keys of any length: {e}"),
        };
        mac.update(b"quorate 1");
        for part in parts {
            mac.update(&(part.len() as u64).to_be_bytes());
            mac.update(part.as_bytes());
        }
        mac.finalize().into_bytes().into()
    }
}

/// Reads the first line of a password file, without the line ending. `key` is the option name for
/// messages.
pub(super) fn read_password(path: &Path, key: &str) -> Result<Password, ConfigProblem> {
    let content = read_private(path, key)?;
    let line = content.lines().next().unwrap_or_default();
    if line.is_empty() {
        let problem = "the first line of the file is empty";
        let hint = "put the password on the first line";
        return Err(ConfigProblem::new(key, path.display(), problem, hint));
    }
    Ok(Password(line.to_owned()))
}

/// Reads a file that other users may not access. Mode and content come from the same open file, so
/// it cannot be swapped between the check and the read.
///
/// # Errors
/// The problem names `key` and the file, and never the content.
pub fn read_private(path: &Path, key: &str) -> Result<String, ConfigProblem> {
    let refuse =
        |problem: String, hint: &str| Err(ConfigProblem::new(key, path.display(), problem, hint));
    // A FIFO would block an ordinary open forever.
    let opened = {
        fs::OpenOptions::new()
            .own_file()
            .read(true)
            .custom_flags(libc::O_NONBLOCK | libc::O_CLOEXEC)
            .open(path)
    };
    let file = match opened {
        Ok(file) => file,
        Err(e) => {
            let hint = match e.kind() {
                std::io::ErrorKind::PermissionDenied => {
                    "run this command as root or as the file's owner"
                }
                _ => "check the path; the file must exist and have mode 0600",
            };
            return refuse(format!("could not open file: {e}"), hint);
        }
    };
    let meta = match file.metadata() {
        Ok(meta) => meta,
        Err(e) => return refuse(format!("could not stat file: {e}"), "check the file system"),
    };
    if !meta.is_file() {
        return refuse("is not a regular file".into(), "set the path of a regular file");
    }
    if !secret_file::is_private(path, &meta) {
        let mode = meta.mode() & 0o7777;
        let problem = format!("file has group or world access (mode {mode:04o})");
        return refuse(problem, &secret_file::hint(path));
    }
    let mut content = String::new();
    match file.take(FILE_BYTES_MAX + 1).read_to_string(&mut content) {
        Ok(n) if n as u64 > FILE_BYTES_MAX => {
            refuse(format!("is longer than {FILE_BYTES_MAX} bytes"), "check the path")
        }
        Ok(_) => Ok(content),
        // An encoding error does not include the content.
        Err(e) => refuse(format!("could not read file: {e}"), "check that the file is UTF-8 text"),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn derived_values_are_distinct_and_stable() {
        let secret = Secret::new(&"ab".repeat(16)).unwrap();
        let main = ClusterName::new("main").unwrap();
        let other = ClusterName::new("other").unwrap();
        let all = [
            secret.rpc_token("demo"),
            secret.rpc_token("demo2"),
            secret.password("demo", &main, PasswordRole::Superuser),
            secret.password("demo", &main, PasswordRole::Replication),
            secret.password("demo", &main, PasswordRole::Rewind),
            secret.password("demo", &other, PasswordRole::Rewind),
            secret.standby_name_token(&main, &MemberName::new("a").unwrap()),
            secret.standby_name_token(&main, &MemberName::new("b").unwrap()),
            Secret::new(&"ac".repeat(16)).unwrap().rpc_token("demo"),
        ];
        for (i, a) in all.iter().enumerate() {
            assert_eq!(a.expose().len(), 64);
            for b in &all[i + 1..] {
                assert_ne!(a, b);
            }
        }
        // Pinned: another value would lock every running cluster out of its own members.
        let again = Secret::new(&format!(" {}\n", "ab".repeat(16))).unwrap();
        assert_eq!(all[0], again.rpc_token("demo"));
        assert_eq!(
            all[0].expose(),
            "3a2b2221d438423d304b59d0d1626ae049c97f0195af6b6a05bbe889c3659695"
        );
    }

    #[test]
    fn debug_hides_secrets() {
        let secret = Secret::new(&"ab".repeat(16)).unwrap();
        assert_eq!(format!("{secret:?}"), "Secret(hidden)");
        assert_eq!(format!("{:?}", secret.rpc_token("demo")), "Password(hidden)");
    }

    #[test]
    fn secret_files_are_checked() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("secret");
        let write = |content: &str, mode: u32| {
            std::fs::write(&path, content).unwrap();
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).unwrap();
        };
        let problem = |path: &Path| Secret::load(path).unwrap_err().problem;

        assert!(problem(&path).contains("could not open file"));
        assert!(problem(dir.path()).contains("not a regular file"));
        write(&"x".repeat(32), 0o644);
        assert!(problem(&path).contains("mode 0644"));
        write(&"x".repeat(31), 0o600);
        assert!(problem(&path).contains("fewer than 32"));
        write(&"x".repeat(5000), 0o600);
        assert!(problem(&path).contains("longer than 4096"));
        write(&"x".repeat(32), 0o600);
        assert!(Secret::load(&path).is_ok());
        write("\nsecond\n", 0o600);
        assert!(
            read_password(&path, "k")
                .unwrap_err()
                .problem
                .contains("first line of the file is empty")
        );
        write("p w\nignored\n", 0o400);
        assert_eq!(read_password(&path, "k").unwrap().expose(), "p w");
    }
}
