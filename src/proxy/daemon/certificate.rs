//! Loads the proxy's TLS certificate and the CA that verifies servers, and reloads both while the
//! proxy runs.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use quorate_config::{Problem, Tls, read_private};
use tokio::sync::watch;
use tracing::{info, warn};

use crate::{Authority, Certificate};

/// Interval for rereading the files.
const LOOK_EVERY: Duration = Duration::from_secs(10);

/// Contents of the certificate file and the key file.
type Texts = (String, String);

/// Watches the certificate files for the life of the proxy. An unusable certificate leaves the
/// previous one in effect. The first read completes before this returns.
pub(super) fn follow(files: Option<Tls>) -> watch::Receiver<Option<Certificate>> {
    let (shows, shown) = watch::channel(None);
    if let Some(files) = files {
        let files = Arc::new(files);
        let mut eye = Eye { files: files.clone(), shows, texts: None, problem: None };
        eye.see(look(&files));
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(LOOK_EVERY).await;
                let own = files.clone();
                // A hung disk blocks only the blocking pool.
                if let Ok(looked) = tokio::task::spawn_blocking(move || look(&own)).await {
                    eye.see(looked);
                }
            }
        });
    }
    shown
}

/// Source of the CA certificates that verify servers.
#[derive(Debug)]
pub(super) enum Vouches {
    /// Inline PEM text.
    Text(String),
    /// A PEM file.
    File(PathBuf),
}

/// Watches the CA certificates for the life of the proxy. Without a source, no server certificate
/// is trusted.
pub(super) fn follow_authority(known: Option<Vouches>) -> watch::Receiver<Option<Authority>> {
    let (tells, told) = watch::channel(None);
    let mut last = String::new();
    let mut hear = move |text: String| {
        if text == last {
            return;
        }
        match Authority::read(&text) {
            Ok(authority) => _ = tells.send_replace(Some(authority)),
            Err(why) => warn!(why, "the authority that vouches for servers stays as it was"),
        }
        last = text;
    };
    match known {
        None => {}
        Some(Vouches::Text(text)) => hear(text),
        Some(Vouches::File(file)) => {
            let read = |file: &Path| std::fs::read_to_string(file).unwrap_or_default();
            hear(read(&file));
            let file = Arc::new(file);
            tokio::spawn(async move {
                loop {
                    tokio::time::sleep(LOOK_EVERY).await;
                    let own = file.clone();
                    let text = tokio::task::spawn_blocking(move || read(&own)).await;
                    text.into_iter().filter(|text| !text.is_empty()).for_each(&mut hear);
                }
            });
        }
    }
    told
}

/// Last loaded state of the certificate files.
struct Eye {
    files: Arc<Tls>,
    shows: watch::Sender<Option<Certificate>>,
    texts: Option<Texts>,
    /// Last logged problem with the files.
    problem: Option<String>,
}

impl Eye {
    fn see(&mut self, looked: Result<Texts, Problem>) {
        if looked.as_ref().is_ok_and(|texts| self.texts.as_ref() == Some(texts)) {
            self.problem = None;
            return;
        }
        let read = looked.and_then(|texts| match Certificate::read(&texts.0, &texts.1) {
            Ok(certificate) => Ok((texts, certificate)),
            Err(why) => Err(refused(&self.files, why)),
        });
        match read {
            Ok((texts, certificate)) => {
                info!("clients that encrypt are shown this certificate from now on");
                self.shows.send_replace(Some(certificate));
                (self.texts, self.problem) = (Some(texts), None);
            }
            Err(problem) => {
                let problem = problem.to_string();
                if self.problem.as_ref() != Some(&problem) {
                    let stays = match self.texts {
                        Some(_) => "the one before stays",
                        None => "clients cannot encrypt",
                    };
                    warn!(problem, stays, "the certificate for clients");
                }
                self.problem = Some(problem);
            }
        }
    }
}

fn refused(files: &Tls, why: String) -> Problem {
    let mend = "renew it, and write certificate and key as PEM; they are read again by themselves";
    Problem::new("proxy.certificate_file", files.cert.display(), why, mend)
}

fn look(files: &Tls) -> Result<Texts, Problem> {
    let chain = std::fs::read_to_string(&files.cert)
        .map_err(|error| refused(files, format!("cannot be read: {error}")))?;
    Ok((chain, read_private(&files.key, "proxy.key_file")?))
}

#[cfg(test)]
mod tests {
    use std::fs::Permissions;
    use std::os::unix::fs::PermissionsExt as _;

    use rcgen::{CertificateParams, KeyPair};

    use super::*;

    fn made() -> String {
        let key = KeyPair::generate().unwrap();
        let own = CertificateParams::new(["db.example.org".to_owned()]).unwrap();
        own.self_signed(&key).unwrap().pem() + &key.serialize_pem()
    }

    #[test]
    fn a_certificate_that_cannot_be_used_leaves_the_one_before() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("proxy.pem");
        let files = Arc::new(Tls { cert: file.clone(), key: file.clone() });
        let (shows, mut shown) = watch::channel(None);
        let mut eye = Eye { files: files.clone(), shows, texts: None, problem: None };
        eye.see(look(&files));
        assert!(shown.borrow().is_none() && eye.problem.is_some());
        let mut write = |text: &str, mode| {
            std::fs::write(&file, text).unwrap();
            std::fs::set_permissions(&file, Permissions::from_mode(mode)).unwrap();
            eye.see(look(&files));
            (shown.has_changed().unwrap(), shown.borrow_and_update().is_some(), eye.problem.clone())
        };
        let first = made();
        assert_eq!(write(&first, 0o600), (true, true, None));
        assert_eq!(write(&first, 0o600), (false, true, None));
        for (text, mode, says) in [
            (&*made(), 0o644, "chmod 0600"),
            ("half", 0o600, "holds no certificate"),
            (&(made() + "x").replace("PRIVATE", "OTHER"), 0o600, "a key that cannot be read"),
        ] {
            let (changed, is_shown, problem) = write(text, mode);
            let problem = problem.unwrap_or_default();
            assert!(!changed && is_shown && problem.contains(says), "{problem}");
        }
        assert_eq!(write(&made(), 0o600), (true, true, None));
    }
}
