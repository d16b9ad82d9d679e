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

use quorate_config::{Config, Member, Problem, Secret, Secrets};
use quorate_domain::access::{AccessAct, AccessCommand, SecretInForce};
use quorate_domain::alarm::{Alarm, AlarmCode};
use quorate_domain::level::Level;
use quorate_domain::view::View;
use quorate_driver::{Keyring, credentials};
use quorate_host::clock::{BootClock, Clock as _};
use quorate_host::watch::{Receiver, Sender};
use quorate_net::{Identity, Keys, Met, Seed};
use quorate_postgres::tls::Certificate;
use quorate_raft::Proposal;
use tracing::{info, warn};

use crate::alarms::NodeAlarms;
use crate::view::Taken;

/// Interval between reads of `secret_file`.
const LOOK_EVERY: Duration = Duration::from_secs(5);
/// Interval at which the leader checks whether all nodes have the new secret.
const AGREE_EVERY: Duration = Duration::from_secs(1);
/// Time that a new leader collects handshakes before it acts on them.
const LISTEN: Duration = Duration::from_secs(5);
const PROPOSE_DEADLINE: Duration = Duration::from_secs(3);

/// Builds the credentials of node `name` from these secrets.
pub(super) fn identity(secrets: &Secrets, name: &str) -> Result<Identity, quorate_net::Error> {
    let seed = |secret: &&Secret| Seed {
        id: secrets.id(secret),
        key: secret.authority_seed(&secrets.control_plane),
    };
    let all = secrets.all();
    let seeds: Vec<Seed> = all.iter().map(seed).collect();
    let keys = Keys::new(&secrets.control_plane, name, &seeds, secrets.bridge.as_deref())?;
    let tokens: Vec<_> = all.iter().map(|s| s.rpc_token(&secrets.control_plane)).collect();
    let tokens = tokens.iter().map(|token| token.expose());
    Ok(Identity::of_tokens(&secrets.control_plane, tokens)?.with_keys(keys))
}

/// Task that keeps a node's credentials in sync with `secret_file` and the committed secret.
pub(super) struct Keeper {
    pub(super) config: Config,
    pub(super) identity: Identity,
    pub(super) alarms: NodeAlarms,
    /// Each member's credentials derived from the secret.
    pub(super) keyrings: Vec<(Member, Keyring)>,
    /// Publishes changes to other tasks.
    pub(super) secrets: Sender<Arc<Secrets>>,
}

/// A pending read of `secret_file`.
type Looking = Pin<Box<dyn Future<Output = Option<Result<Secret, Problem>>> + Send>>;

/// Reads the file after the poll interval.
fn look(file: PathBuf) -> Looking {
    Box::pin(async move {
        tokio::time::sleep(LOOK_EVERY).await;
        // Read on a blocking thread, so that a hung disk delays nothing else.
        tokio::task::spawn_blocking(move || Secret::load(&file)).await.ok()
    })
}

impl Keeper {
    /// Watches `secret_file` and the replicated state until the node exits.
    pub(super) async fn run(self, mut view: Receiver<Arc<View>>) {
        let mut secrets = (*self.secrets.subscribe().get()).clone();
        self.keep(&secrets);
        let mut looking = look(self.config.secret_file.clone());
        loop {
            let agreed = view.borrow_and_update().state.access.secret.clone();
            let mut next = secrets.clone();
            let mut problem = None;
            if let Some(agreed) = agreed
                && !next.agree(&agreed)
            {
                let mend = "write the secret of the other nodes to it";
                let why = "the nodes of the control plane have another secret by now";
                problem =
                    Some(Problem::new("secret_file", self.config.secret_file.display(), why, mend));
            }
            self.follow(&mut secrets, next);
            tokio::select! {
                biased;
                changed = view.changed() => {
                    if changed.is_err() {
                        return;
                    }
                }
                looked = &mut looking => {
                    looking = look(self.config.secret_file.clone());
                    match looked {
                        Some(Ok(wanted)) => {
                            let mut next = secrets.clone();
                            next.want(wanted.clone());
                            self.follow(&mut secrets, next);
                            if !secrets.agreed && wanted != secrets.wanted {
                                problem = Some(self.too_early());
                            }
                        }
                        Some(Err(why)) => problem = Some(why),
                        None => {}
                    }
                    self.tell(problem);
                }
            }
        }
    }

    /// Switches to `next` if it differs from the current secrets.
    fn follow(&self, secrets: &mut Secrets, next: Secrets) {
        if *secrets == next {
            return;
        }
        match identity(&next, self.config.node.name.as_str()) {
            Ok(identity) => self.identity.change(&identity),
            // Not expected: the names were already valid in a certificate before.
            Err(error) => return warn!(%error, "the secret is not taken over"),
        }
        match (secrets.change(), next.change()) {
            (false, true) => info!("there is a new secret: it is used once all nodes have it"),
            (true, false) => {
                info!("the new secret is in force, and the former opens nothing any more")
            }
            _ => {}
        }
        self.keep(&next);
        *secrets = next;
        self.secrets.send_replace(Arc::new(secrets.clone()));
        let (config, identity) = (self.config.clone(), self.identity.clone());
        let (keyrings, secrets) = (self.keyrings.clone(), secrets.clone());
        // This reads password files, so it may block.
        tokio::task::spawn_blocking(move || {
            for (member, keyring) in &keyrings {
                renew(&config, member, keyring, &secrets, &identity);
            }
        });
    }

    fn too_early(&self) -> Problem {
        let file = self.config.secret_file.display();
        let why = "has another secret, which is taken once all nodes run this version";
        Problem::new("secret_file", file, why, "write the former one to it until then")
    }

    fn keep(&self, secrets: &Secrets) {
        let (secrets, data_dir) = (secrets.clone(), self.config.node.data_dir.clone());
        // If saving fails, a restart falls back to `secret_file`.
        tokio::task::spawn_blocking(move || {
            if let Err(error) = secrets.write(&data_dir) {
                warn!(%error, "the secret in use is not kept");
            }
        });
    }

    fn tell(&self, problem: Option<Problem>) {
        let alarm = problem.map(|problem| {
            let text = format!("{problem}; the secret in use stays");
            Alarm::about(AlarmCode::Credentials, "secret_file", text)
        });
        self.alarms.set_about(AlarmCode::Credentials, "secret_file", alarm);
    }
}

/// Derives a member's passwords and server certificate from the secrets, and updates its keyring.
pub(super) fn renew(
    config: &Config,
    member: &Member,
    keyring: &Keyring,
    secrets: &Secrets,
    identity: &Identity,
) {
    let host = member.address.host();
    let further = member.certificate_names.iter().map(String::as_str).filter(|name| *name != host);
    let names: Vec<String> = [host].into_iter().chain(further).map(str::to_owned).collect();
    let certificate = identity.keys().map(|keys| keys.certificate_for(&names));
    let certificate = match certificate {
        Some(Ok((chain, key))) => Some(Certificate { chain, key }),
        Some(Err(error)) => {
            warn!(%error, member = %member.key(), "its server does not encrypt");
            None
        }
        None => None,
    };
    let former = secrets.former.as_ref().and_then(|s| credentials(config, member, s).ok());
    match credentials(config, member, &secrets.used) {
        Ok(wanted) => keyring.change((wanted, former), &secrets.names, certificate),
        Err(error) => warn!(%error, member = %member.key(), "its passwords stay as they were"),
    }
}

/// Returns the nodes that have not yet proven to this node that they have this secret.
pub(super) fn lacking(view: &View, met: &Met, secret: u64) -> Vec<String> {
    let controllers = view.controllers.iter().chain(&view.learners).map(|c| c.name.as_str());
    let members = view.state.clusters.values().flat_map(|cluster| cluster.members.values());
    let all: BTreeSet<&str> = controllers.chain(members.map(|m| m.node.as_str())).collect();
    let lacks = all.into_iter().filter(|node| *node != view.node && !met.has(node, secret));
    lacks.map(str::to_owned).collect()
}

/// Returns the nodes that a rotation is waiting for, or `None` if none is in progress. Only the
/// leader has contact with all nodes, so the list is accurate only there.
pub(super) fn waits_for(secrets: &Secrets, view: &View, met: &Met) -> Option<Vec<String>> {
    secrets.change().then(|| lacking(view, met, secrets.id(&secrets.wanted)))
}

/// On the leader, commits the new secret once every node has it.
pub(super) async fn agree(
    part: Receiver<Taken>,
    view: Receiver<Arc<View>>,
    secrets: Receiver<Arc<Secrets>>,
    identity: Identity,
    clock: Arc<BootClock>,
) {
    loop {
        tokio::time::sleep(AGREE_EVERY).await;
        let (seen, known, Ok(part)) = (view.get(), secrets.get(), part.get()) else { continue };
        let leads = seen.leadership.established
            && seen.now.since(seen.leadership.since) >= LISTEN
            && seen.state.level >= Level::SECOND;
        let waits = waits_for(&known, &seen, identity.met());
        let names = known.names.expose().to_owned();
        let secret = match (waits, seen.state.access.secret.is_some()) {
            _ if !leads => continue,
            // Commit the initial secret, which enables rotation.
            (_, false) => SecretInForce { id: known.id(&known.used), names, bridge: String::new() },
            (Some(waits), _) if waits.is_empty() => {
                let bridge = identity.keys().and_then(|keys| keys.bridge().map(str::to_owned));
                let bridge = bridge.unwrap_or_default();
                SecretInForce { id: known.id(&known.wanted), names, bridge }
            }
            _ => continue,
        };
        let access = AccessAct::ChangeSecret { secret };
        let command = AccessCommand { access_at: clock.wall(), access };
        match part.raft.propose_any(Proposal::Access(command), PROPOSE_DEADLINE).await {
            Ok(_) => info!("the secret of the nodes is agreed on"),
            Err(error) => warn!(%error, "the secret of the nodes was not agreed on"),
        }
    }
}
