//! The shared secret of the nodes, and its online rotation.
//!
//! The operator writes the new secret to `secret_file` on every node, in any order. From then on a
//! node accepts both, and presents to each peer one that the peer knows. Once every node has proven
//! to the leader that it has the new secret, that one is committed as the only one and the old one
//! is rejected. The active secret is saved in the data directory, so that it survives a restart
//! during the rotation.

use std::collections::BTreeSet;
use std::future::Future;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use quorate_config::{Config, ConfigProblem, MemberConfig, NodeSecrets, Secret};
use quorate_domain::state::access::{AccessChange, AccessCommand, CurrentSecret};
use quorate_domain::state::alarm::{Alarm, AlarmCode};
use quorate_domain::state::feature_level::FeatureLevel;
use quorate_domain::status::view::NodeView;
use quorate_driver::{Keyring, credentials};
use quorate_host::clock::{BootClock, Clock as _};
use quorate_host::runtime::sleep_until_tick;
use quorate_host::watch::{Receiver, Sender};
use quorate_net::{CaSeed, NodeCertificates, NodeIdentity, PeerSecrets};
use quorate_postgres::config::tls::Certificate;
use quorate_raft::Proposal;
use tracing::{info, warn};

use crate::alarms::NodeAlarms;
use crate::view::ControllerAvailability;

/// Interval between reads of `secret_file`.
const FILE_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Interval at which the Raft leader checks whether all nodes have the new shared secret during a
/// rotation.
const ROTATION_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a new Raft leader learns from TLS handshakes which nodes have the new shared secret,
/// before it may commit a rotation.
const OBSERVATION_DELAY: Duration = Duration::from_secs(5);
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(3);

/// Builds the credentials of node `name` from these secrets.
pub(crate) fn identity(
    secrets: &NodeSecrets,
    name: &str,
) -> Result<NodeIdentity, quorate_net::Error> {
    let all = secrets.accepted();
    let seeds: Vec<_> =
        secrets.ca_seeds().into_iter().map(|(id, key)| CaSeed { id, key }).collect();
    let keys = NodeCertificates::new(
        &secrets.control_plane,
        name,
        &seeds,
        secrets.cross_signed.as_deref(),
    )?;
    let tokens: Vec<_> = all.iter().map(|s| s.rpc_token(&secrets.control_plane)).collect();
    let tokens = tokens.iter().map(|token| token.expose());
    Ok(NodeIdentity::from_tokens(&secrets.control_plane, tokens)?.with_certificates(keys))
}

/// Task that keeps a node's credentials in sync with the shared secret in `secret_file` and the one
/// committed through Raft.
pub(crate) struct SecretManager {
    pub(crate) config: Config,
    pub(crate) identity: NodeIdentity,
    pub(crate) alarms: NodeAlarms,
    /// The passwords and server certificate of each local member, derived from the nodes' shared
    /// secret.
    pub(crate) keyrings: Vec<(MemberConfig, Keyring)>,
    /// Publishes changes of the node's shared secrets to other tasks.
    pub(crate) secrets: Sender<Arc<NodeSecrets>>,
}

/// A pending read of `secret_file`.
type PendingRead = Pin<Box<dyn Future<Output = Option<Result<Secret, ConfigProblem>>> + Send>>;

/// Reads the shared secret from `file` after waiting for the poll interval.
fn read_after_delay(file: PathBuf) -> PendingRead {
    Box::pin(async move {
        sleep_until_tick(FILE_POLL_INTERVAL).await;
        // Read on a blocking thread, so that a hung disk delays nothing else.
        tokio::task::spawn_blocking(move || Secret::load(&file)).await.ok()
    })
}

impl SecretManager {
    /// Watches `secret_file` and the replicated state until the node exits.
    pub(crate) async fn run(self, mut view: Receiver<Arc<NodeView>>) {
        let mut secrets = (*self.secrets.subscribe().get()).clone();
        self.save(&secrets);
        let mut pending_read = read_after_delay(self.config.secret_file.clone());
        loop {
            let agreed = view.borrow_and_update().state.access.secret.clone();
            let mut next = secrets.clone();
            let mut problem = None;
            if let Some(agreed) = agreed
                && !next.apply_committed(&agreed)
            {
                let hint = "copy the secret from another node to this file";
                let reason = "is outdated: the control plane's shared secret has been rotated";
                problem = Some(ConfigProblem::new(
                    "secret_file",
                    self.config.secret_file.display(),
                    reason,
                    hint,
                ));
            }
            self.switch_to(&mut secrets, next);
            tokio::select! {
                biased;
                changed = view.changed() => {
                    if changed.is_err() {
                        return;
                    }
                }
                result = &mut pending_read => {
                    pending_read = read_after_delay(self.config.secret_file.clone());
                    match result {
                        Some(Ok(wanted)) => {
                            let mut next = secrets.clone();
                            next.set_configured(wanted.clone());
                            self.switch_to(&mut secrets, next);
                            if !secrets.is_committed && wanted != secrets.configured {
                                problem = Some(self.rotation_unsupported());
                            }
                        }
                        Some(Err(reason)) => problem = Some(reason),
                        None => {}
                    }
                    self.set_alarm(problem);
                }
            }
        }
    }

    /// Switches the node to the shared secrets `next`, if they differ from the current ones.
    fn switch_to(&self, secrets: &mut NodeSecrets, next: NodeSecrets) {
        if *secrets == next {
            return;
        }
        match identity(&next, self.config.node.name.as_str()) {
            Ok(identity) => self.identity.replace_credentials(&identity),
            // Not expected: the names were already valid in a certificate before.
            Err(error) => return warn!(%error, "could not switch to the new shared secret"),
        }
        match (secrets.is_rotating(), next.is_rotating()) {
            (false, true) => {
                info!("found a new shared secret; it takes effect once all nodes have it")
            }
            (true, false) => {
                info!("the new shared secret is in effect; the previous one is no longer accepted")
            }
            _ => {}
        }
        self.save(&next);
        *secrets = next;
        self.secrets.send_replace(Arc::new(secrets.clone()));
        let (config, identity) = (self.config.clone(), self.identity.clone());
        let (keyrings, secrets) = (self.keyrings.clone(), secrets.clone());
        // This reads password files, so it may block.
        tokio::task::spawn_blocking(move || {
            for (member, keyring) in &keyrings {
                update_keyring(&config, member, keyring, &secrets, &identity);
            }
        });
    }

    fn rotation_unsupported(&self) -> ConfigProblem {
        let file = self.config.secret_file.display();
        let reason = "contains a new secret, which cannot be used until all nodes run this version";
        ConfigProblem::new(
            "secret_file",
            file,
            reason,
            "restore the previous secret until all nodes are upgraded",
        )
    }

    fn save(&self, secrets: &NodeSecrets) {
        let (secrets, data_dir) = (secrets.clone(), self.config.node.data_dir.clone());
        // If saving fails, a restart falls back to `secret_file`.
        tokio::task::spawn_blocking(move || {
            if let Err(error) = secrets.write(&data_dir) {
                warn!(%error, "could not save the active shared secret");
            }
        });
    }

    fn set_alarm(&self, problem: Option<ConfigProblem>) {
        let alarm = problem.map(|problem| {
            let text = format!("{problem}; the current secret remains in use");
            Alarm::with_subject(AlarmCode::Credentials, "secret_file", text)
        });
        self.alarms.set_about(AlarmCode::Credentials, "secret_file", alarm);
    }
}

/// Derives a member's passwords and server certificate from the node's shared secrets, and passes
/// them to the running member through its `keyring`.
pub(crate) fn update_keyring(
    config: &Config,
    member: &MemberConfig,
    keyring: &Keyring,
    secrets: &NodeSecrets,
    identity: &NodeIdentity,
) {
    let host = member.address.host();
    let extra_names =
        member.certificate_names.iter().map(String::as_str).filter(|name| *name != host);
    let names: Vec<String> = [host].into_iter().chain(extra_names).map(str::to_owned).collect();
    let certificate = identity.certificates().map(|keys| keys.issue_server_certificate(&names));
    let certificate = match certificate {
        Some(Ok((chain, key))) => Some(Certificate { chain, key }),
        Some(Err(error)) => {
            warn!(%error, member = %member.key(), "could not issue a server certificate; this member's PostgreSQL will not use TLS");
            None
        }
        None => None,
    };
    let former = secrets.former.as_ref().and_then(|s| credentials(config, member, s).ok());
    match credentials(config, member, &secrets.active) {
        Ok(wanted) => keyring.update((wanted, former), &secrets.names, certificate),
        Err(error) => {
            warn!(%error, member = %member.key(), "could not update the member's passwords; keeping the current ones")
        }
    }
}

/// Returns the nodes that have not yet proven in a TLS handshake with this node that they have the
/// given shared secret.
pub(crate) fn nodes_without_secret(
    view: &NodeView,
    peer_secrets: &PeerSecrets,
    secret: u64,
) -> Vec<String> {
    let controllers = view.controllers.iter().chain(&view.learners).map(|c| c.name.as_str());
    let members = view.state.clusters.values().flat_map(|cluster| cluster.members.values());
    let all: BTreeSet<&str> = controllers.chain(members.map(|m| m.node.as_str())).collect();
    let missing =
        all.into_iter().filter(|node| *node != view.node && !peer_secrets.has(node, secret));
    missing.map(str::to_owned).collect()
}

/// Returns the nodes that a rotation of the shared secret is waiting for, or `None` if none is in
/// progress. Only the Raft leader has contact with all nodes, so the list is accurate only there.
pub(crate) fn pending_nodes(
    secrets: &NodeSecrets,
    view: &NodeView,
    peer_secrets: &PeerSecrets,
) -> Option<Vec<String>> {
    secrets
        .is_rotating()
        .then(|| nodes_without_secret(view, peer_secrets, secrets.id(&secrets.configured)))
}

/// On the Raft leader, completes a rotation by committing the new shared secret once every node has
/// it.
pub(crate) async fn commit_rotation(
    part: Receiver<ControllerAvailability>,
    view: Receiver<Arc<NodeView>>,
    secrets: Receiver<Arc<NodeSecrets>>,
    identity: NodeIdentity,
    clock: Arc<BootClock>,
) {
    loop {
        sleep_until_tick(ROTATION_CHECK_INTERVAL).await;
        let (current_view, known, Ok(part)) = (view.get(), secrets.get(), part.get()) else {
            continue;
        };
        let is_ready_leader = current_view.leadership.established
            && current_view.now.since(current_view.leadership.since) >= OBSERVATION_DELAY
            && current_view.state.level >= FeatureLevel::SECOND;
        let pending = pending_nodes(&known, &current_view, identity.peer_secrets());
        let names = known.names.expose().to_owned();
        let secret = match (pending, current_view.state.access.secret.is_some()) {
            _ if !is_ready_leader => continue,
            // Commit the initial secret, which enables rotation.
            (_, false) => {
                CurrentSecret { id: known.id(&known.active), names, bridge: String::new() }
            }
            (Some(pending), _) if pending.is_empty() => {
                let bridge = identity
                    .certificates()
                    .and_then(|keys| keys.cross_signed_pem().map(str::to_owned));
                let bridge = bridge.unwrap_or_default();
                CurrentSecret { id: known.id(&known.configured), names, bridge }
            }
            _ => continue,
        };
        let access = AccessChange::ChangeSecret { secret };
        let command = AccessCommand { access_at: clock.wall(), access };
        match part.raft.propose_any(Proposal::Access(command), PROPOSE_TIMEOUT).await {
            Ok(_) => info!("committed the shared secret to the control plane"),
            Err(error) => warn!(%error, "could not commit the shared secret to the control plane"),
        }
    }
}
