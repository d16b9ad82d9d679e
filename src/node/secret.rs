//! The secret that the nodes share, and how it is changed while they run.
//!
//! The operator writes the new one into `secret_file` on every node, in any order. From then on a node
//! accepts both, and shows each other node one that it knows. Once every node has proven to the leader
//! that it has the new one, that is agreed on as the only one, and the former opens nothing any more.
//! The one in use is kept beside the data, so that a restart in between still has it.

use std::collections::BTreeSet;
use std::future::Future;
use std::io;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tracing::{info, warn};

use super::alarms::NodeAlarms;
use super::view::Taken;
use crate::agent::database::{Keyring, credentials};
use crate::clock::{BootClock, Clock as _};
use crate::config::{Config, Member, Problem, Secret};
use crate::domain::access::{AccessAct, AccessCommand, SecretInForce};
use crate::domain::alarm::{Alarm, AlarmCode};
use crate::domain::level::Level;
use crate::net::{self, Identity, Keys, Met, Seed};
use crate::postgres::tls::Certificate;
use crate::raft::Proposal;
use crate::small_file;
use crate::view::View;
use crate::watch::{Receiver, Sender};

/// The file in the data directory that keeps the secret in use.
const FILE: &str = "secret.json";
/// How often `secret_file` is looked at.
const LOOK_EVERY: Duration = Duration::from_secs(5);
/// How often the leader looks whether all nodes have the new one.
const AGREE_EVERY: Duration = Duration::from_secs(1);
/// How long a leader must have led until what it has not heard counts.
const LISTEN: Duration = Duration::from_secs(5);
const PROPOSE_DEADLINE: Duration = Duration::from_secs(3);

/// The secrets of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Secrets {
    control_plane: String,
    /// The one of the file.
    pub(super) wanted: Secret,
    /// One that the file had before it, while nothing else is agreed on: others may have proven to the
    /// leader that they have it, and so may this node.
    earlier: Option<Secret>,
    /// The one that all nodes have. The same as is wanted, but while it is changed.
    pub(super) used: Secret,
    /// The one that was used before, of which passwords may still be made.
    pub(super) former: Option<Secret>,
    /// What private names of standbys are made of.
    pub(super) names: Secret,
    /// What the secret before the one in use has left: see [`SecretInForce::bridge`].
    bridge: Option<String>,
    /// Whether all of it is agreed on. Before that no other secret is taken: a node of a version that
    /// knows only one at a time could not follow.
    agreed: bool,
}

/// What is kept of them.
#[derive(Serialize, Deserialize)]
struct Kept {
    used: String,
    names: String,
    #[serde(default)]
    former: Option<String>,
    #[serde(default)]
    bridge: Option<String>,
    #[serde(default)]
    agreed: bool,
}

/// The secrets by which something may have been written that this node has to read, the newest first.
///
/// # Errors
/// The file cannot be used.
pub fn known(config: &Config) -> Result<Vec<Secret>, Problem> {
    let secrets = Secrets::load(config)?;
    let mut all: Vec<_> = secrets.all().into_iter().cloned().collect();
    all.extend(secrets.former);
    all.dedup();
    Ok(all)
}

/// The secrets that this node has now, for the backup keys.
///
/// # Errors
/// The file cannot be used.
pub fn current(config: &Config) -> Result<quorate_backup::keep::Secrets, Problem> {
    let secrets = Secrets::load(config)?;
    let text = |secret: &Secret| secret.expose().to_owned();
    let accepted = secrets.all().into_iter().map(text).collect();
    Ok(quorate_backup::keep::Secrets { accepted, former: secrets.former.as_ref().map(text) })
}

impl Secrets {
    /// One alone, as at the first start of a node.
    pub(super) fn first(control_plane: &str, secret: Secret) -> Self {
        let names = secret.names(control_plane);
        let (used, control_plane) = (secret.clone(), control_plane.to_owned());
        Self {
            control_plane,
            wanted: secret,
            earlier: None,
            used,
            former: None,
            names,
            bridge: None,
            agreed: false,
        }
    }

    /// Those of this node: the one of the file, and what was kept.
    ///
    /// # Errors
    /// The file cannot be used.
    pub(super) fn load(config: &Config) -> Result<Self, Problem> {
        let file = Secret::load(&config.secret_file)?;
        let path = config.node.data_dir.join(FILE);
        let kept = match small_file::read(&path) {
            Ok(kept) => kept.and_then(|text| serde_json::from_str::<Kept>(&text).ok()),
            Err(error) => {
                warn!(%error, file = %path.display(), "the secret in use is taken from secret_file");
                None
            }
        };
        let kept = kept.and_then(|kept| Self::of_kept(&config.control_plane, &kept));
        let mut secrets = kept.unwrap_or_else(|| Self::first(&config.control_plane, file.clone()));
        secrets.want(file);
        Ok(secrets)
    }

    fn of_kept(control_plane: &str, kept: &Kept) -> Option<Self> {
        Some(Self {
            names: Secret::new(&kept.names)?,
            former: kept.former.as_deref().and_then(Secret::new),
            bridge: kept.bridge.clone(),
            agreed: kept.agreed,
            ..Self::first(control_plane, Secret::new(&kept.used)?)
        })
    }

    fn write(&self, data_dir: &Path) -> io::Result<()> {
        let text = |secret: &Secret| secret.expose().to_owned();
        let kept = Kept {
            used: text(&self.used),
            names: text(&self.names),
            former: self.former.as_ref().map(text),
            bridge: self.bridge.clone(),
            agreed: self.agreed,
        };
        small_file::write(&data_dir.join(FILE), &serde_json::to_string(&kept)?, 0o600)
    }

    fn id(&self, secret: &Secret) -> u64 {
        secret.id(&self.control_plane)
    }

    /// Whether the one in use is on its way out.
    pub(super) fn change(&self) -> bool {
        self.wanted != self.used
    }

    /// The file has this one now.
    fn want(&mut self, file: Secret) {
        if !self.agreed || file == self.wanted {
            return;
        }
        let before = std::mem::replace(&mut self.wanted, file);
        self.earlier = Some(before).filter(|before| *before != self.used && *before != self.wanted);
    }

    /// Every one that is accepted, the wanted one first, the one in use last.
    fn all(&self) -> Vec<&Secret> {
        let changes = self.change().then_some(&self.used);
        [Some(&self.wanted), self.earlier.as_ref(), changes].into_iter().flatten().collect()
    }

    /// Takes over what is agreed on. `false` where this node does not have that secret.
    fn agree(&mut self, agreed: &SecretInForce) -> bool {
        self.agreed = true;
        if let Some(names) = Secret::new(&agreed.names) {
            self.names = names;
        }
        let known = self.all().into_iter().find(|secret| self.id(secret) == agreed.id);
        let Some(used) = known.cloned() else { return false };
        if used != self.used {
            self.former = Some(std::mem::replace(&mut self.used, used));
            self.earlier = None;
        }
        self.bridge = Some(agreed.bridge.clone()).filter(|bridge| !bridge.is_empty());
        true
    }

    /// What the node `name` shows by them.
    pub(super) fn identity(&self, name: &str) -> Result<Identity, net::Error> {
        let seed = |secret: &&Secret| Seed {
            id: self.id(secret),
            key: secret.authority_seed(&self.control_plane),
        };
        let all = self.all();
        let seeds: Vec<Seed> = all.iter().map(seed).collect();
        let keys = Keys::new(&self.control_plane, name, &seeds, self.bridge.as_deref())?;
        let tokens: Vec<_> = all.iter().map(|s| s.rpc_token(&self.control_plane)).collect();
        let tokens = tokens.iter().map(|token| token.expose());
        Ok(Identity::of_tokens(&self.control_plane, tokens)?.with_keys(keys))
    }
}

/// Looks after the secrets of a node.
pub(super) struct Keeper {
    pub(super) config: Config,
    pub(super) identity: Identity,
    pub(super) alarms: NodeAlarms,
    /// What of the node's members is made of the secret.
    pub(super) keyrings: Vec<(Member, Keyring)>,
    /// Where others learn of a change.
    pub(super) secrets: Sender<Arc<Secrets>>,
}

/// What the file holds, once it was looked at.
type Looking = Pin<Box<dyn Future<Output = Option<Result<Secret, Problem>>> + Send>>;

/// A look at the file, some time later.
fn look(file: PathBuf) -> Looking {
    Box::pin(async move {
        tokio::time::sleep(LOOK_EVERY).await;
        // A disk that hangs is waited for here, beside everything else.
        tokio::task::spawn_blocking(move || Secret::load(&file)).await.ok()
    })
}

impl Keeper {
    /// Follows the file and what is agreed on until the node ends.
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

    /// Goes on with these where they are others.
    fn follow(&self, secrets: &mut Secrets, next: Secrets) {
        if *secrets == next {
            return;
        }
        match next.identity(self.config.node.name.as_str()) {
            Ok(identity) => self.identity.change(&identity),
            // Names that could stand in a certificate once still can.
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
        // Password files are read.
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
        // Where it is lost, a restart takes the one of the file.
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

/// Gives a member what is made of these secrets.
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

/// Nodes that have not proven yet to this one that they have this secret.
pub(super) fn lacking(view: &View, met: &Met, secret: u64) -> Vec<String> {
    let controllers = view.controllers.iter().chain(&view.learners).map(|c| c.name.as_str());
    let members = view.state.clusters.values().flat_map(|cluster| cluster.members.values());
    let all: BTreeSet<&str> = controllers.chain(members.map(|m| m.node.as_str())).collect();
    let lacks = all.into_iter().filter(|node| *node != view.node && !met.has(node, secret));
    lacks.map(str::to_owned).collect()
}

/// The nodes that a change of the secret waits for; `None` where it is not changed. As this node knows
/// it: the leader has heard of all.
pub(super) fn waits_for(secrets: &Secrets, view: &View, met: &Met) -> Option<Vec<String>> {
    secrets.change().then(|| lacking(view, met, secrets.id(&secrets.wanted)))
}

/// While this node leads, puts the new secret into force once every node has it.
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
            // From now on another one may come.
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

#[cfg(test)]
mod tests {
    use super::*;

    fn secret(digit: &str) -> Secret {
        Secret::new(&digit.repeat(64)).unwrap()
    }

    fn agreed(secrets: &Secrets, secret: &Secret) -> SecretInForce {
        let names = secrets.names.expose().to_owned();
        SecretInForce { id: secret.id("cp"), names, bridge: String::new() }
    }

    #[test]
    fn a_secret_goes_once_all_have_the_next() {
        let mut one = Secrets::first("cp", secret("a"));
        let first_names = one.names.clone();
        one.want(secret("b"));
        assert!(!one.change(), "a node of an older version could not follow");
        let first = agreed(&one, &secret("a"));
        assert!(one.agree(&first));
        one.want(secret("b"));
        assert!(one.change());
        // Put back, it is as it was; and one that others have seen here is still accepted.
        let mut back = one.clone();
        back.want(secret("a"));
        assert_eq!((back.change(), back.all().len()), (false, 2));
        let mut third = one.clone();
        third.want(secret("c"));
        let next = agreed(&one, &secret("b"));
        for node in [&mut one, &mut back, &mut third] {
            assert!(node.agree(&next));
            assert!(node.used == secret("b") && node.names == first_names);
            assert_eq!(node.former, Some(secret("a")));
        }
        assert!(!one.change() && back.change() && third.change());
        // A node that has only the new one learns what names are made of.
        let mut late = Secrets::first("cp", secret("b"));
        assert_ne!(late.names, first_names);
        assert!(late.agree(&next));
        assert_eq!(late.names, first_names);
        // One that has only the former is told so.
        assert!(!Secrets::first("cp", secret("a")).agree(&next));
    }

    #[test]
    fn what_is_kept_comes_back() {
        let dir = tempfile::tempdir().unwrap();
        let mut secrets = Secrets::first("cp", secret("a"));
        let first = agreed(&secrets, &secret("a"));
        assert!(secrets.agree(&first));
        secrets.want(secret("b"));
        secrets.write(dir.path()).unwrap();
        let text = small_file::read(&dir.path().join(FILE)).unwrap().unwrap();
        let kept: Kept = serde_json::from_str(&text).unwrap();
        let mut back = Secrets::of_kept("cp", &kept).unwrap();
        assert!(!back.change() && back.used == secret("a"));
        back.want(secret("b"));
        assert_eq!(back, secrets);
    }
}
