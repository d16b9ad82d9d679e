//! Selects the clusters that a command applies to.
//!
//! A repository can also hold earlier clusters of the same name, the data of an abandoned upgrade,
//! and the clusters of other control planes. On a node, the members' data decides among them.

use quorate_postgres::tools::controldata;

use super::BackupContext;
use super::error::{Error, failed};
use crate::member::BackupMember;
use crate::repositories::OpenRepository;
use crate::upgrade::{UpgradeChain, replacing_system};

/// A cluster's name and system identifier.
type ClusterId = (String, String);

/// The backups of the system identifiers that upgrades join.
struct History {
    cluster: String,
    chain: UpgradeChain,
    /// `None` if they cannot be opened.
    repository: Option<OpenRepository>,
    /// Whether a member of this node has one of the system identifiers.
    is_local: bool,
}

impl History {
    fn includes(&self, (cluster, system): &ClusterId) -> bool {
        self.cluster == *cluster && self.chain.systems().contains(&system.as_str())
    }

    fn current(&self) -> ClusterId {
        (self.cluster.clone(), self.chain.current().to_owned())
    }
}

/// Identifies the data that a member has, or had before it was lost.
fn local_cluster(member: BackupMember) -> Option<ClusterId> {
    let stored = controldata::stored_system_id(&member.data).ok().flatten();
    let system = stored.map(|system| system.to_string()).or_else(|| member.known_system())?;
    Some((member.cluster, system))
}

impl BackupContext {
    /// Groups the `listed` system identifiers by the upgrades that join them.
    async fn histories(&self, mut listed: Vec<ClusterId>) -> Result<Vec<History>, Error> {
        let local: Vec<_> = self.members().filter_map(local_cluster).collect();
        listed.sort_by_key(|id| local.contains(id));
        let mut histories = Vec::new();
        while let Some(id) = listed.pop() {
            // The caller opens the backups again, and then shows the warnings and errors.
            let repository = self.open_quietly(&id.0, &id.1).await.ok().map(|opened| opened.0);
            let chain = match &repository {
                Some(repository) => self.upgrades(repository).await?,
                None => UpgradeChain::single(&id.1),
            };
            let mut is_local = local.contains(&id);
            // A damaged record must not pass off a member's former data as the latest.
            if let Some(repository) = &repository
                && is_local
                && chain == UpgradeChain::single(&id.1)
            {
                is_local =
                    replacing_system(&repository.repositories).await.map_err(failed)?.is_none();
            }
            let history = History { is_local, cluster: id.0, chain, repository };
            listed.retain(|other| !history.includes(other));
            histories.retain(|other: &History| !history.includes(&other.current()));
            histories.push(history);
        }
        histories.sort_by_key(History::current);
        Ok(histories)
    }

    /// Ranks clusters as the subject of a command. A key from `--key-file` names its cluster, even
    /// if this node runs another.
    fn preference(&self, history: &History) -> (bool, bool) {
        (self.is_key_explicit && history.repository.is_some(), history.is_local)
    }

    /// Like [`Self::list_clusters`], but lists an upgraded cluster only with its present system
    /// identifier, and omits other clusters with the name of one that this node runs.
    pub async fn list_current_clusters(
        &self,
        cluster: Option<&str>,
    ) -> Result<Vec<ClusterId>, Error> {
        let listed = self.list_clusters(cluster).await?;
        if listed.len() < 2 {
            return Ok(listed);
        }
        let histories = self.histories(listed).await?;
        let is_preferred = |history: &&History| {
            let mut namesakes = histories.iter().filter(|other| other.cluster == history.cluster);
            namesakes.all(|other| self.preference(other) <= self.preference(history))
        };
        Ok(histories.iter().filter(is_preferred).map(History::current).collect())
    }

    /// Opens the backups of the `listed` clusters. If this node runs one of them, the others are
    /// skipped if it cannot decrypt them.
    pub async fn open_readable(
        &self,
        listed: Vec<ClusterId>,
    ) -> Result<Vec<(ClusterId, OpenRepository)>, Error> {
        let mut opened = Vec::new();
        for id in &listed {
            match self.open_quietly(&id.0, &id.1).await {
                Ok((repository, warnings)) => {
                    self.show_warnings(&repository, warnings)?;
                    opened.push((id.clone(), repository));
                }
                Err(error @ crate::Error::Refused(_)) => {
                    let mut local = self.histories(listed.clone()).await?;
                    local.retain(|history| history.is_local);
                    match local.iter().find(|history| history.includes(id)) {
                        // The keys are the same, but may not be wrapped with a new secret yet.
                        Some(History { repository: Some(repository), .. }) => {
                            opened.push((id.clone(), repository.for_system(&id.1)));
                        }
                        None if !local.is_empty() => self.note(&format!(
                            "skipping {} (system identifier {}): this node does not run it, and \
                             reading its backups needs its key in --key-file",
                            id.0, id.1
                        ))?,
                        _ => return Err(failed(error)),
                    }
                }
                Err(error) => return Err(failed(error)),
            }
        }
        Ok(opened)
    }

    /// Selects one cluster in the repositories. Returns its name and system identifier, which for
    /// an upgraded cluster is the present one unless `system` names another.
    pub async fn select_cluster(
        &self,
        cluster: Option<&str>,
        system: Option<&str>,
    ) -> Result<ClusterId, Error> {
        let mut listed = self.list_clusters(cluster).await?;
        listed.retain(|(_, id)| system.is_none_or(|system| system == id));
        match listed.as_slice() {
            [] => return Err(failed("no matching backups were found in the repositories")),
            [one] => return Ok(one.clone()),
            _ => {}
        }
        let histories = self.histories(listed).await?;
        let best = histories.iter().map(|history| self.preference(history)).max();
        let (preferred, others): (Vec<_>, Vec<_>) =
            histories.iter().partition(|history| Some(self.preference(history)) == best);
        if let [one] = preferred[..] {
            let selected = system.unwrap_or(one.chain.current());
            for other in others.iter().filter(|other| other.cluster == one.cluster) {
                self.note(&format!(
                    "using system identifier {selected}; the repositories have another cluster \
                     named {}, which --system-id {} selects",
                    one.cluster,
                    other.chain.current()
                ))?;
            }
            return Ok((one.cluster.clone(), selected.to_owned()));
        }
        let mut message =
            "the repositories have backups of several clusters; select one:".to_owned();
        for history in preferred {
            let ((name, system), contents) = (history.current(), describe(history).await);
            message.push_str(&format!("\n  --cluster {name} --system-id {system}: {contents}"));
        }
        Err(Error::InvalidInput(message))
    }
}

/// Describes backups by major version and recovery window.
async fn describe(history: &History) -> String {
    let Some(repository) = &history.repository else {
        return "cannot be read with this secret or key".to_owned();
    };
    let catalog = match repository.for_system(history.chain.current()).catalog(None).await {
        Ok(catalog) => catalog,
        Err(error) => return error.to_string(),
    };
    match catalog.backups.readable.last().map(|backup| backup.version / 10_000) {
        Some(major) => format!("PostgreSQL {major}, restores {}", catalog.ranges_text()),
        None => "no base backup".to_owned(),
    }
}
