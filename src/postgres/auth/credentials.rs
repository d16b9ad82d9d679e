//! User names and passwords for Quorate's own connections.
//!
//! Passwords exist only in files of mode 0600, in memory, and in a password file for PostgreSQL's
//! programs (PostgreSQL manual, section 34.16). They never appear in arguments, settings, logs or
//! errors.

use std::fmt;
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use quorate_host::fs;
use quorate_host::secret_file;

use crate::files;
use crate::process::os_user::OsUser;

/// The superuser that `initdb` creates. The three names are the same in every cluster.
pub const SUPERUSER: &str = "postgres";
/// Role for walreceivers and base backups.
pub const REPLICATION_USER: &str = "quorate_replication";
/// Role for `pg_rewind` and for queries to other members.
pub const REWIND_USER: &str = "quorate_rewind";

/// Maximum password length in bytes.
const PASSWORD_BYTES_MAX: usize = 512;

/// Errors from loading credentials.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(
        "password file {} has group or world access (mode {mode:04o}); {}",
        path.display(), secret_file::hint(path)
    )]
    Mode { path: PathBuf, mode: u32 },
    #[error(
        "invalid password file {}: it must contain one line of 1 to {PASSWORD_BYTES_MAX} bytes \
         of UTF-8 without control characters", path.display()
    )]
    Content { path: PathBuf },
    /// A user name that PostgreSQL would truncate or that would need quoting.
    #[error("invalid user name {name:?}: use 1 to 63 characters from a-z, 0-9 and '_'")]
    UserName { name: String },
    #[error(transparent)]
    File(#[from] files::Error),
}

/// A password whose `Debug` output is redacted.
#[derive(Clone, PartialEq, Eq)]
pub struct Password(String);

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(hidden)")
    }
}

impl Password {
    /// Wraps `text` as a password. Returns `None` unless it is a single line of 1 to 512 bytes.
    pub fn new(text: impl Into<String>) -> Option<Self> {
        let text = text.into();
        let fits = (1..=PASSWORD_BYTES_MAX).contains(&text.len());
        (fits && !text.chars().any(char::is_control)).then_some(Self(text))
    }

    /// Reads a password from a file that other users cannot read. Strips one trailing newline.
    pub fn load(path: &Path) -> Result<Self, Error> {
        let error = |action, e| files::Error::new(action, path, e);
        let file = fs::OpenOptions::new()
            .own_file()
            .read(true)
            .custom_flags(libc::O_NONBLOCK)
            .open(path)
            .map_err(|e| error("open", e))?;
        let meta = file.metadata().map_err(|e| error("stat", e))?;
        let mode = meta.mode() & 0o7777;
        if !secret_file::is_private(path, &meta) {
            return Err(Error::Mode { path: path.to_owned(), mode });
        }
        let mut text = String::new();
        let content = || Error::Content { path: path.to_owned() };
        file.take(PASSWORD_BYTES_MAX as u64 + 2)
            .read_to_string(&mut text)
            .map_err(|_| content())?;
        let line = text.strip_suffix('\n').unwrap_or(&text);
        Self::new(line.strip_suffix('\r').unwrap_or(line)).ok_or_else(content)
    }

    /// Returns the plaintext, for authentication.
    pub fn reveal(&self) -> &str {
        &self.0
    }

    /// Returns a SCRAM verifier with a fresh salt, as stored in `pg_authid` (PostgreSQL manual,
    /// section 53.8). The password cannot be recovered from it.
    pub fn verifier(&self) -> String {
        postgres_protocol::password::scram_sha_256(self.0.as_bytes())
    }
}

/// A user and its password.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Login {
    user: String,
    password: Password,
}

impl Login {
    /// Pairs a PostgreSQL user name with its password. Fails if the name is invalid.
    pub fn new(user: impl Into<String>, password: Password) -> Result<Self, Error> {
        let name = user.into();
        let plain = name.bytes().all(|b| matches!(b, b'a'..=b'z' | b'0'..=b'9' | b'_'));
        let fits = (1..=63).contains(&name.len()) && !name.starts_with(|c: char| c.is_numeric());
        if plain && fits && !name.starts_with("pg_") {
            Ok(Self { user: name, password })
        } else {
            Err(Error::UserName { name })
        }
    }

    pub fn user(&self) -> &str {
        &self.user
    }

    /// Returns the password file line for all hosts and databases (PostgreSQL manual, section
    /// 34.16).
    pub fn passfile_line(&self) -> String {
        let escape = |s: &str| s.replace('\\', "\\\\").replace(':', "\\:");
        format!("*:*:*:{}:{}\n", escape(&self.user), escape(&self.password.0))
    }

    pub fn password(&self) -> &Password {
        &self.password
    }
}

/// The three PostgreSQL users that Quorate connects as (superuser, replication and rewind), with
/// their passwords.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Credentials {
    /// The superuser login, for Quorate's own session on the local server.
    pub superuser: Login,
    /// The replication login, for walreceivers and base backups.
    pub replication: Login,
    /// The login that `pg_rewind` uses.
    pub rewind: Login,
}

/// A user and the file with its password.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoginSource {
    pub user: String,
    /// File with the user's password. It must contain one line and have mode 0600.
    pub password_file: PathBuf,
}

impl LoginSource {
    /// Reads the user's password from its file and returns the login.
    pub fn load(&self) -> Result<Login, Error> {
        Login::new(self.user.clone(), Password::load(&self.password_file)?)
    }
}

impl Credentials {
    /// Loads the superuser, replication and rewind logins from their password files.
    pub fn load(
        superuser: &LoginSource,
        replication: &LoginSource,
        rewind: &LoginSource,
    ) -> Result<Self, Error> {
        Ok(Self {
            superuser: superuser.load()?,
            replication: replication.load()?,
            rewind: rewind.load()?,
        })
    }

    /// Renders the password file for PostgreSQL's programs: the replication and rewind users, for
    /// all hosts. It omits the superuser's password.
    fn passfile(&self) -> String {
        [&self.replication, &self.rewind].map(Login::passfile_line).concat()
    }

    /// Writes a password file with only the superuser, for the operator. It has mode 0600 and
    /// belongs to `owner`.
    pub fn write_superuser_passfile(&self, path: &Path, owner: &OsUser) -> Result<bool, Error> {
        let content = self.superuser.passfile_line();
        Ok(files::write_if_changed(path, content.as_bytes(), 0o600, owner)?)
    }

    /// Writes the libpq password file with the replication and rewind logins, with mode 0600 and
    /// owned by `user`. Returns whether it changed.
    pub fn write_passfile(&self, path: &Path, user: &OsUser) -> Result<bool, Error> {
        self.write_passfile_with(None, path, user)
    }

    /// Like [`Self::write_passfile`], with one more login.
    pub fn write_passfile_with(
        &self,
        extra: Option<&Login>,
        path: &Path,
        user: &OsUser,
    ) -> Result<bool, Error> {
        let text = self.passfile() + &extra.map(Login::passfile_line).unwrap_or_default();
        Ok(files::write_if_changed(path, text.as_bytes(), 0o600, user)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    fn login(user: &str, password: &str) -> Login {
        Login::new(user, Password::new(password).unwrap()).unwrap()
    }

    #[test]
    fn passwords_are_not_shown() {
        let all = Credentials {
            superuser: login("admin", "geheim"),
            replication: login("replicator", "ge:he\\im"),
            rewind: login("rewinder", "geheim"),
        };
        assert!(!format!("{all:?}").contains("ge"), "{all:?}");
        assert_eq!(all.passfile(), "*:*:*:replicator:ge\\:he\\\\im\n*:*:*:rewinder:geheim\n");
        let verifier = all.superuser.password().verifier();
        assert!(verifier.starts_with("SCRAM-SHA-256$4096:") && !verifier.contains("geheim"));
    }

    #[test]
    fn insecure_or_invalid_password_files_are_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("password");
        let set = |text: &str, mode| {
            // Only root could overwrite a read-only file.
            let _ = std::fs::remove_file(&path);
            std::fs::write(&path, text).unwrap();
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).unwrap();
            Password::load(&path)
        };
        assert_eq!(set("geheim\n", 0o600).unwrap(), Password("geheim".into()));
        assert_eq!(set("geheim", 0o400).unwrap(), Password("geheim".into()));
        for mode in [0o644, 0o604, 0o660] {
            let error = set("geheim", mode).unwrap_err();
            assert!(matches!(error, Error::Mode { .. }), "{error}");
            assert!(error.to_string().contains("chmod 0600"));
        }
        for bad in ["", "\n", "a\nb\n", &"x".repeat(513)] {
            assert!(matches!(set(bad, 0o600), Err(Error::Content { .. })), "{bad:?}");
        }
        assert!(Login::new("a'b", Password::new("x").unwrap()).is_err());
        assert!(Login::new("", Password::new("x").unwrap()).is_err());
    }
}
