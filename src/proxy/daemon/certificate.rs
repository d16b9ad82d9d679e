//! Loads the proxy's TLS certificate and the CA that verifies servers, and reloads both while the
//! proxy runs.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use quorate_config::{ConfigProblem, TlsFiles, read_private};
use quorate_host::fs;
use tokio::sync::watch;
use tracing::{info, warn};

use crate::{CaBundle, Certificate};

/// Interval for rereading the proxy's TLS certificate and CA files.
const RELOAD_INTERVAL: Duration = Duration::from_secs(10);

/// Contents of the certificate file and the key file.
type PemFiles = (String, String);

/// The purpose of a certificate, as the log describes it.
pub(super) struct CertificateUse {
    purpose: &'static str,
    certificate_option: &'static str,
    key_option: &'static str,
    effect_of_absence: &'static str,
}

pub(super) const FOR_CLIENTS: CertificateUse = CertificateUse {
    purpose: "client connections",
    certificate_option: "proxy.certificate_file",
    key_option: "proxy.key_file",
    effect_of_absence: "clients cannot use TLS",
};

pub(super) const FOR_LOGINS: CertificateUse = CertificateUse {
    purpose: "server logins",
    certificate_option: "proxy.login_certificate_file",
    key_option: "proxy.login_key_file",
    effect_of_absence: "logins that need a certificate are refused",
};

/// Watches the certificate files for the life of the proxy. An unusable certificate leaves the
/// previous one in effect. The first read completes before this returns.
pub(super) fn watch_certificate(
    files: Option<TlsFiles>,
    usage: &'static CertificateUse,
) -> watch::Receiver<Option<Certificate>> {
    let (sender, receiver) = watch::channel(None);
    if let Some(files) = files {
        let files = Arc::new(files);
        let mut watcher =
            CertificateWatcher { files: files.clone(), usage, sender, loaded: None, problem: None };
        watcher.update(read_files(&files, usage));
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(RELOAD_INTERVAL).await;
                let own = files.clone();
                // A hung disk blocks only the blocking pool.
                if let Ok(contents) =
                    tokio::task::spawn_blocking(move || read_files(&own, usage)).await
                {
                    watcher.update(contents);
                }
            }
        });
    }
    receiver
}

/// Source of the CA certificates that verify servers.
#[derive(Debug)]
pub(super) enum CaSource {
    /// CA certificates given inline as PEM text.
    Text(String),
    /// Path of a PEM file with CA certificates.
    File(PathBuf),
}

/// Watches the CA certificates for the life of the proxy. Without a source, no server certificate
/// is trusted.
pub(super) fn watch_ca(source: Option<CaSource>) -> watch::Receiver<Option<CaBundle>> {
    let (sender, receiver) = watch::channel(None);
    let mut last = String::new();
    let mut update = move |text: String| {
        if text == last {
            return;
        }
        match CaBundle::from_pem(&text) {
            Ok(authority) => _ = sender.send_replace(Some(authority)),
            Err(reason) => {
                warn!(
                    reason,
                    "could not load the CA certificates that verify servers; keeping the \
                     previous ones"
                )
            }
        }
        last = text;
    };
    match source {
        None => {}
        Some(CaSource::Text(text)) => update(text),
        Some(CaSource::File(file)) => {
            let read = |file: &Path| fs::read_own_to_string(file).unwrap_or_default();
            update(read(&file));
            let file = Arc::new(file);
            tokio::spawn(async move {
                loop {
                    tokio::time::sleep(RELOAD_INTERVAL).await;
                    let own = file.clone();
                    let text = tokio::task::spawn_blocking(move || read(&own)).await;
                    text.into_iter().filter(|text| !text.is_empty()).for_each(&mut update);
                }
            });
        }
    }
    receiver
}

/// Last loaded state of the certificate files.
struct CertificateWatcher {
    files: Arc<TlsFiles>,
    usage: &'static CertificateUse,
    sender: watch::Sender<Option<Certificate>>,
    loaded: Option<PemFiles>,
    /// Last logged problem with the TLS certificate files.
    problem: Option<String>,
}

impl CertificateWatcher {
    fn update(&mut self, contents: Result<PemFiles, ConfigProblem>) {
        if contents.as_ref().is_ok_and(|texts| self.loaded.as_ref() == Some(texts)) {
            self.problem = None;
            return;
        }
        let read = contents.and_then(|texts| match Certificate::from_pem(&texts.0, &texts.1) {
            Ok(certificate) => Ok((texts, certificate)),
            Err(reason) => Err(certificate_problem(&self.files, self.usage, reason)),
        });
        match read {
            Ok((texts, certificate)) => {
                info!("loaded the TLS certificate for {}", self.usage.purpose);
                self.sender.send_replace(Some(certificate));
                (self.loaded, self.problem) = (Some(texts), None);
            }
            Err(problem) => {
                let problem = problem.to_string();
                if self.problem.as_ref() != Some(&problem) {
                    let effect = match self.loaded {
                        Some(_) => "keeping the previous certificate",
                        None => self.usage.effect_of_absence,
                    };
                    warn!(
                        problem,
                        effect, "could not load the TLS certificate for {}", self.usage.purpose
                    );
                }
                self.problem = Some(problem);
            }
        }
    }
}

fn certificate_problem(files: &TlsFiles, usage: &CertificateUse, reason: String) -> ConfigProblem {
    let hint = "install a valid certificate and its private key in PEM format; both files are reloaded \
         automatically";
    ConfigProblem::new(usage.certificate_option, files.cert.display(), reason, hint)
}

fn read_files(files: &TlsFiles, usage: &CertificateUse) -> Result<PemFiles, ConfigProblem> {
    let chain = fs::read_own_to_string(&files.cert)
        .map_err(|error| certificate_problem(files, usage, format!("cannot be read: {error}")))?;
    Ok((chain, read_private(&files.key, usage.key_option)?))
}

#[cfg(test)]
mod tests {
    use std::fs::Permissions;
    use std::os::unix::fs::PermissionsExt as _;

    use rcgen::{CertificateParams, KeyPair};

    use super::*;

    fn generate_pem() -> String {
        let key = KeyPair::generate().unwrap();
        let own = CertificateParams::new(["db.example.org".to_owned()]).unwrap();
        own.self_signed(&key).unwrap().pem() + &key.serialize_pem()
    }

    #[test]
    fn unusable_certificate_keeps_the_previous_one() {
        let usage = &FOR_CLIENTS;
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("proxy.pem");
        let files = Arc::new(TlsFiles { cert: file.clone(), key: file.clone() });
        let (sender, mut receiver) = watch::channel(None);
        let mut watcher =
            CertificateWatcher { files: files.clone(), usage, sender, loaded: None, problem: None };
        watcher.update(read_files(&files, usage));
        assert!(receiver.borrow().is_none() && watcher.problem.is_some());
        let mut write = |text: &str, mode| {
            std::fs::write(&file, text).unwrap();
            std::fs::set_permissions(&file, Permissions::from_mode(mode)).unwrap();
            watcher.update(read_files(&files, usage));
            (
                receiver.has_changed().unwrap(),
                receiver.borrow_and_update().is_some(),
                watcher.problem.clone(),
            )
        };
        let first = generate_pem();
        assert_eq!(write(&first, 0o600), (true, true, None));
        assert_eq!(write(&first, 0o600), (false, true, None));
        for (text, mode, expected) in [
            (&*generate_pem(), 0o644, "chmod 0600"),
            ("half", 0o600, "contains no certificate"),
            (&(generate_pem() + "x").replace("PRIVATE", "OTHER"), 0o600, "unreadable private key"),
        ] {
            let (changed, has_certificate, problem) = write(text, mode);
            let problem = problem.unwrap_or_default();
            assert!(!changed && has_certificate && problem.contains(expected), "{problem}");
        }
        assert_eq!(write(&generate_pem(), 0o600), (true, true, None));
    }
}
