//! Encrypted connections of PostgreSQL: the server's certificate, and ours to other members.
//!
//! Owns where the certificate lies, whether a server can use it, and how we connect to others. Whose
//! server it is is known without any certificate: both sides prove the password of a role, and that
//! proof holds for this one connection (SCRAM with channel binding; PostgreSQL manual, section 55.3.1).
//! So a certificate of the operator's is as good as ours, and no date can keep a member out.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::Duration;

use quorate_pgwire::tls::encrypts_with_anybody;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_postgres::tls::MakeTlsConnect;
use tokio_postgres_rustls::MakeRustlsConnect;

use crate::binaries::Binaries;
use crate::files;
use crate::os_user::{self, Command, OsUser};

/// How long the question may take whether a server can encrypt.
const ASK: Duration = Duration::from_secs(5);
/// Settings by which an operator has taken encryption into his own hands.
const OPERATORS: [&str; 3] = ["ssl", "ssl_cert_file", "ssl_key_file"];

/// The certificate of a server with its key, both as PEM.
#[derive(Clone, PartialEq, Eq)]
pub struct Certificate {
    /// The certificate, and those that lead from it to the authority. Its first line says what it was made
    /// for.
    pub chain: String,
    /// The key.
    pub key: String,
}

impl std::fmt::Debug for Certificate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Certificate(hidden)")
    }
}

/// Where they lie.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Files {
    /// The certificate.
    pub certificate: PathBuf,
    /// Its key.
    pub key: PathBuf,
}

impl Files {
    /// Those in `dir`.
    pub fn within(dir: &Path) -> Self {
        Self { certificate: dir.join("server.crt"), key: dir.join("server.key") }
    }

    /// Writes the certificate for `user`, who alone reads the key. Returns whether it changed: one that was
    /// made for the same goes on, so that a restart of ours is no news to the server.
    ///
    /// # Errors
    /// A file cannot be written.
    pub fn write(&self, certificate: &Certificate, user: &OsUser) -> Result<bool, files::Error> {
        let made_for = certificate.chain.lines().next().unwrap_or_default();
        let old = files::read_if_exists(&self.certificate)?.unwrap_or_default();
        let old = String::from_utf8_lossy(&old);
        let owner = std::fs::metadata(&self.key).map(|key| key.uid()).ok();
        if old.lines().next() == Some(made_for) && owner == Some(user.uid()) {
            return Ok(false);
        }
        // A server that reads them in between complains, and goes on with what it had.
        let key = files::write_if_changed(&self.key, certificate.key.as_bytes(), 0o600, user)?;
        let chain = certificate.chain.as_bytes();
        Ok(files::write_if_changed(&self.certificate, chain, 0o600, user)? | key)
    }

    /// Removes both.
    ///
    /// # Errors
    /// A file cannot be removed.
    pub fn remove(&self) -> Result<(), files::Error> {
        files::remove_if_exists(&self.certificate)?;
        files::remove_if_exists(&self.key).map(drop)
    }
}

/// Whether the name of a setting is one by which the operator says himself how a server encrypts.
pub fn is_operators(name: &str) -> bool {
    OPERATORS.iter().any(|known| name.eq_ignore_ascii_case(known))
}

/// Removes the TLS parameters if they name the certificate that Quorate issued to one member. Earlier versions adopted
/// these from backups, so a cluster configuration can contain them. Returns whether they did.
pub(super) fn remove_member_certificate(values: &mut BTreeMap<String, String>) -> bool {
    let is_members = |name: &str, file: &str| {
        let path = values.get(name).map(Path::new).filter(|path| path.ends_with(file));
        let dir = path.and_then(Path::parent).filter(|dir| dir.extension().is_some());
        dir.and_then(Path::parent).is_some_and(|above| above.ends_with("member"))
    };
    let found =
        is_members("ssl_cert_file", "server.crt") && is_members("ssl_key_file", "server.key");
    if found {
        values.retain(|name, _| !is_operators(name));
    }
    found
}

/// Whether the text of a file of settings has such a setting.
pub fn names_operators(text: &str) -> bool {
    let end = |c: char| !(c.is_ascii_alphanumeric() || "_.$".contains(c));
    text.lines().any(|line| is_operators(line.trim_start().split(end).next().unwrap_or_default()))
}

/// Whether these programs were built with TLS.
///
/// # Errors
/// They cannot be run.
pub async fn is_built_in(
    binaries: &Binaries,
    user: &OsUser,
    pgdata: &Path,
) -> Result<bool, os_user::Error> {
    let asked = Command::new(&binaries.program("postgres"), user, ASK)
        .arg("-D")
        .arg(pgdata)
        .args(["-c", "config_file=/dev/null", "-c", "ssl=on", "-C", "ssl"]);
    Ok(asked.run().await?.success)
}

/// Our connections to other members.
pub fn client() -> Client {
    CLIENT.clone()
}

static CLIENT: LazyLock<Client> = LazyLock::new(|| match encrypts_with_anybody() {
    // The password proves who it is.
    Ok(config) => Client(MakeRustlsConnect::new(config)),
    Err(error) => unreachable!("the provider has all protocol versions: {error}"),
});

/// What `tokio_postgres` encrypts with.
#[derive(Clone)]
pub struct Client(MakeRustlsConnect);

impl<S> MakeTlsConnect<S> for Client
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    type Stream = <MakeRustlsConnect as MakeTlsConnect<S>>::Stream;
    type TlsConnect = <MakeRustlsConnect as MakeTlsConnect<S>>::TlsConnect;
    type Error = <MakeRustlsConnect as MakeTlsConnect<S>>::Error;

    fn make_tls_connect(&mut self, _host: &str) -> Result<Self::TlsConnect, Self::Error> {
        // No certificate is looked at for its name, and a host's can be none for TLS.
        MakeTlsConnect::<S>::make_tls_connect(&mut self.0, "member.quorate.internal")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_operators_own_word_is_known() {
        for own in ["ssl = off", "  SSL_cert_file='x'", "a = 1\nssl_key_file = 'x' # y", "ssl on"] {
            assert!(names_operators(own), "{own}");
        }
        for none in ["", "# ssl = on", "ssl_ciphers = 'HIGH'", "ssl_ca_file = 'x'", "xssl = on"] {
            assert!(!names_operators(none), "{none}");
        }
    }
}
