//! TLS for PostgreSQL: the server's certificate files, and client connections to other members.
//!
//! Members authenticate each other without certificates. Both sides prove knowledge of a role's
//! password, and the proof is bound to the connection (SCRAM with channel binding; PostgreSQL
//! manual, section 55.3.1). An operator's certificate therefore works as well as ours, and an
//! expiry date cannot lock a member out.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::Duration;

use quorate_host::fs;
use quorate_pgwire::tls::unverified_tls_config;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_postgres::tls::MakeTlsConnect;
use tokio_postgres_rustls::MakeRustlsConnect;

use crate::files;
use crate::process::binaries::Binaries;
use crate::process::os_user::{self, Command, OsUser};

/// Timeout for checking whether the server supports TLS.
const SUPPORT_CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// Settings whose presence means that the operator manages TLS.
const OPERATOR_TLS_SETTINGS: [&str; 3] = ["ssl", "ssl_cert_file", "ssl_key_file"];

/// A server certificate and its private key, in PEM format.
#[derive(Clone, PartialEq, Eq)]
pub struct Certificate {
    /// The certificate and its chain to the CA. The first line identifies what it was issued for.
    pub chain: String,
    pub key: String,
}

impl std::fmt::Debug for Certificate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Certificate(hidden)")
    }
}

/// Paths of a server's certificate and private key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateFiles {
    pub certificate: PathBuf,
    pub key: PathBuf,
}

impl CertificateFiles {
    /// Returns the standard paths of the server's TLS certificate and private key in `dir`.
    pub fn in_dir(dir: &Path) -> Self {
        Self { certificate: dir.join("server.crt"), key: dir.join("server.key") }
    }

    /// Writes the certificate and a key that only `user` can read. Returns whether anything
    /// changed. An existing certificate that was issued for the same purpose is kept, so that
    /// restarting Quorate does not affect the server.
    ///
    /// # Errors
    /// A file cannot be written.
    pub fn write(&self, certificate: &Certificate, user: &OsUser) -> Result<bool, files::Error> {
        let issued_for = certificate.chain.lines().next().unwrap_or_default();
        let old = files::read_if_permitted(&self.certificate)?.unwrap_or_default();
        let old = String::from_utf8_lossy(&old);
        let owner = fs::metadata(&self.key).map(|key| key.uid()).ok();
        if old.lines().next() == Some(issued_for) && owner == Some(user.uid()) {
            return Ok(false);
        }
        // A server that reloads between the two writes logs an error and keeps its old certificate.
        let key = files::write_if_changed(&self.key, certificate.key.as_bytes(), 0o600, user)?;
        let chain = certificate.chain.as_bytes();
        Ok(files::write_if_changed(&self.certificate, chain, 0o600, user)? | key)
    }

    /// Removes the certificate and the key.
    ///
    /// # Errors
    /// A file cannot be removed.
    pub fn remove(&self) -> Result<(), files::Error> {
        files::remove_if_exists(&self.certificate)?;
        files::remove_if_exists(&self.key).map(drop)
    }
}

/// Checks whether setting `name` means that the operator manages TLS.
pub fn is_operator_setting(name: &str) -> bool {
    OPERATOR_TLS_SETTINGS.iter().any(|known| name.eq_ignore_ascii_case(known))
}

/// Removes the TLS parameters from `values` if they name the certificate that Quorate issued to one
/// member, and returns whether it removed them. A cluster configuration can contain them because
/// earlier versions imported them from backups.
pub(crate) fn remove_member_certificate(values: &mut BTreeMap<String, String>) -> bool {
    let is_members = |name: &str, file: &str| {
        let path = values.get(name).map(Path::new).filter(|path| path.ends_with(file));
        let dir = path.and_then(Path::parent).filter(|dir| dir.extension().is_some());
        dir.and_then(Path::parent).is_some_and(|above| above.ends_with("member"))
    };
    let found =
        is_members("ssl_cert_file", "server.crt") && is_members("ssl_key_file", "server.key");
    if found {
        values.retain(|name, _| !is_operator_setting(name));
    }
    found
}

/// Checks whether the configuration file `text` has a setting by which the operator manages TLS.
pub fn has_operator_setting(text: &str) -> bool {
    let end = |c: char| !(c.is_ascii_alphanumeric() || "_.$".contains(c));
    text.lines()
        .any(|line| is_operator_setting(line.trim_start().split(end).next().unwrap_or_default()))
}

/// Checks whether the PostgreSQL binaries were built with TLS support.
///
/// # Errors
/// `postgres` cannot be run.
pub async fn is_supported(
    binaries: &Binaries,
    user: &OsUser,
    pgdata: &Path,
) -> Result<bool, os_user::Error> {
    let command = Command::new(&binaries.program("postgres"), user, SUPPORT_CHECK_TIMEOUT)
        .arg("-D")
        .arg(pgdata)
        .args(["-c", "config_file=/dev/null", "-c", "ssl=on", "-C", "ssl"]);
    Ok(command.run().await?.success)
}

/// Returns the TLS connector for connections to other members.
pub fn client() -> MemberTlsConnector {
    CONNECTOR.clone()
}

static CONNECTOR: LazyLock<MemberTlsConnector> = LazyLock::new(|| match unverified_tls_config() {
    // SCRAM authenticates the server, so its certificate is not verified.
    Ok(config) => MemberTlsConnector(MakeRustlsConnect::new(config)),
    Err(error) => unreachable!("the provider has all protocol versions: {error}"),
});

/// TLS connector for `tokio_postgres`.
#[derive(Clone)]
pub struct MemberTlsConnector(MakeRustlsConnect);

impl<S> MakeTlsConnect<S> for MemberTlsConnector
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    type Stream = <MakeRustlsConnect as MakeTlsConnect<S>>::Stream;
    type TlsConnect = <MakeRustlsConnect as MakeTlsConnect<S>>::TlsConnect;
    type Error = <MakeRustlsConnect as MakeTlsConnect<S>>::Error;

    fn make_tls_connect(&mut self, _host: &str) -> Result<Self::TlsConnect, Self::Error> {
        // The name in the certificate is not checked, and the host name may not be a valid TLS
        // server name.
        MakeTlsConnect::<S>::make_tls_connect(&mut self.0, "member.quorate.internal")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operator_tls_settings_are_detected() {
        for with_tls in
            ["ssl = off", "  SSL_cert_file='x'", "a = 1\nssl_key_file = 'x' # y", "ssl on"]
        {
            assert!(has_operator_setting(with_tls), "{with_tls}");
        }
        for without_tls in
            ["", "# ssl = on", "ssl_ciphers = 'HIGH'", "ssl_ca_file = 'x'", "xssl = on"]
        {
            assert!(!has_operator_setting(without_tls), "{without_tls}");
        }
    }
}
