//! Reloads the operator-provided TLS certificate while the node runs.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use quorate_config::{Problem, Tls, read_private};
use quorate_domain::alarm::{Alarm, AlarmCode};
use quorate_host::clock::{BootClock, Clock as _};
use quorate_net::{Identity, OwnCertificate};
use tracing::{info, warn};

use crate::alarms::NodeAlarms;

/// Interval between checks of the certificate files.
const LOOK_EVERY: Duration = Duration::from_secs(10);
/// How long before expiry an alarm is raised.
const WARN_BEFORE: Duration = Duration::from_secs(14 * 86_400);
/// Subject of the alarm.
const SUBJECT: &str = "tls.cert";

/// Polls the certificate files until the node exits. If they are unusable, the previous certificate
/// stays in use.
pub(super) async fn follow(tls: Tls, host: String, identity: Identity, alarms: NodeAlarms) {
    let tls = Arc::new(tls);
    let mut shown = None;
    loop {
        let (files, at) = (tls.clone(), host.clone());
        // Read on a blocking thread, so that a hung disk delays nothing else.
        let looked = tokio::task::spawn_blocking(move || look(&files, &at)).await;
        let problem = match looked {
            Ok(Ok((texts, own))) => {
                let ends = own.ends;
                if shown.as_ref() != Some(&texts) {
                    info!(file = %tls.cert.display(), "this certificate is shown to clients");
                    identity.show_to_clients(own);
                    shown = Some(texts);
                }
                ends_soon(&tls.cert, ends)
            }
            Ok(Err(problem)) => Some(problem),
            Err(_) => None,
        };
        let alarm = problem.map(|problem| {
            let text = format!("{problem}; what clients were shown before stays");
            Alarm::about(AlarmCode::Credentials, SUBJECT, text)
        });
        if let Some(alarm) = &alarm {
            warn!(text = %alarm.text, "the certificate for clients");
        }
        alarms.set_about(AlarmCode::Credentials, SUBJECT, alarm);
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

fn now() -> Duration {
    Duration::from_millis(BootClock.wall().0)
}

/// Contents of the certificate file and the key file.
type Texts = (String, String);

fn look(tls: &Tls, host: &str) -> Result<(Texts, OwnCertificate), Problem> {
    let mend = "renew it, and write certificate and key as PEM; they are read again by themselves";
    let refused = |why: String| Problem::new(SUBJECT, tls.cert.display(), why, mend);
    let chain = std::fs::read_to_string(&tls.cert)
        .map_err(|error| refused(format!("cannot be read: {error}")))?;
    let key = read_private(&tls.key, "tls.key")?;
    let own = OwnCertificate::read(&chain, &key, host, now()).map_err(refused)?;
    Ok(((chain, key), own))
}

fn ends_soon(file: &Path, ends: Duration) -> Option<Problem> {
    let left = ends.saturating_sub(now());
    (left < WARN_BEFORE).then(|| {
        let problem = format!("ends in {} days", left.as_secs() / 86_400);
        Problem::new(SUBJECT, file.display(), problem, "renew it: it is read again by itself")
    })
}
