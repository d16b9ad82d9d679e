//! Reloads the operator-provided TLS certificate while the node runs.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use quorate_config::{ConfigProblem, TlsFiles, read_private};
use quorate_domain::state::alarm::{Alarm, AlarmCode};
use quorate_host::clock::{BootClock, Clock as _};
use quorate_host::fs;
use quorate_host::runtime::sleep_until_tick;
use quorate_net::{CustomCertificate, NodeIdentity};
use quorate_types::plural::counted;
use tracing::{info, warn};

use crate::alarms::NodeAlarms;

/// Interval between checks for changes in the operator-provided TLS certificate files.
const RELOAD_INTERVAL: Duration = Duration::from_secs(10);
/// How long before the TLS certificate expires an alarm is raised.
const EXPIRY_WARNING_PERIOD: Duration = Duration::from_secs(14 * 86_400);
/// Subject of the alarm about the operator-provided TLS certificate.
const ALARM_SUBJECT: &str = "tls.cert";

/// Reloads the operator-provided TLS certificate from its files until the node exits. If the files
/// are unusable, the previous certificate stays in use.
pub(crate) async fn reload_loop(
    tls: TlsFiles,
    host: String,
    identity: NodeIdentity,
    alarms: NodeAlarms,
) {
    let tls = Arc::new(tls);
    let mut current = None;
    loop {
        let (files, at) = (tls.clone(), host.clone());
        // Read on a blocking thread, so that a hung disk delays nothing else.
        let loaded = tokio::task::spawn_blocking(move || load(&files, &at)).await;
        let problem = match loaded {
            Ok(Ok((contents, certificate))) => {
                let expires_at = certificate.expires_at;
                if current.as_ref() != Some(&contents) {
                    info!(file = %tls.cert.display(), "loaded the TLS certificate for clients");
                    identity.set_custom_certificate(certificate);
                    current = Some(contents);
                }
                expiry_warning(&tls.cert, expires_at)
            }
            Ok(Err(problem)) => Some(problem),
            Err(_) => None,
        };
        let alarm = problem.map(|problem| {
            let text = format!("{problem}; the previous certificate remains in use");
            Alarm::with_subject(AlarmCode::Credentials, ALARM_SUBJECT, text)
        });
        if let Some(alarm) = &alarm {
            warn!(text = %alarm.text, "problem with the TLS certificate for clients");
        }
        alarms.set_about(AlarmCode::Credentials, ALARM_SUBJECT, alarm);
        sleep_until_tick(RELOAD_INTERVAL).await;
    }
}

fn now() -> Duration {
    Duration::from_millis(BootClock.wall().0)
}

/// Contents of the certificate file and the key file.
type PemContents = (String, String);

fn load(tls: &TlsFiles, host: &str) -> Result<(PemContents, CustomCertificate), ConfigProblem> {
    let hint = "write a valid certificate and private key in PEM format; they are reloaded \
         automatically";
    let invalid =
        |reason: String| ConfigProblem::new(ALARM_SUBJECT, tls.cert.display(), reason, hint);
    let chain = fs::read_own_to_string(&tls.cert)
        .map_err(|error| invalid(format!("could not be read: {error}")))?;
    let key = read_private(&tls.key, "tls.key")?;
    let certificate = CustomCertificate::from_pem(&chain, &key, host, now()).map_err(invalid)?;
    Ok(((chain, key), certificate))
}

fn expiry_warning(file: &Path, expires_at: Duration) -> Option<ConfigProblem> {
    let remaining = expires_at.saturating_sub(now());
    (remaining < EXPIRY_WARNING_PERIOD).then(|| {
        let problem = format!("expires in {}", counted(remaining.as_secs() / 86_400, "day"));
        ConfigProblem::new(
            ALARM_SUBJECT,
            file.display(),
            problem,
            "renew the certificate; it is reloaded automatically",
        )
    })
}
