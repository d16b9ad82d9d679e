//! `hactl backup`: lists, takes, checks and exports backups, and manages their encryption keys.
//!
//! It works locally from the `[backup]` section of a file, and needs no control plane, which may
//! have been lost.

mod accept;
mod check;
mod config;
mod export;
mod key;
mod list;
mod retention;
mod timelines;
mod verify;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use clap::{Args, Subcommand};
use quorate_backup::keep::{self, Place};
use quorate_backup::{Sites, daemon};
use quorate_config::{Backup, BackupHost, Config, Secret};
use quorate_host::small_file;

use crate::failure::Failure;
use crate::output::{self, Format, bytes};
use crate::progress::Progress;
use crate::ps::CONFIG;
use crate::resume::{self, ResumeArgs};

/// Interval between progress updates.
const SHOW: Duration = Duration::from_millis(500);

/// Arguments of `hactl backup`.
#[derive(Debug, Args)]
pub(super) struct BackupArgs {
    #[command(subcommand)]
    command: Order,
    #[command(flatten)]
    file: File,
}

#[derive(Debug, Subcommand)]
enum Order {
    /// List base backups, and show the time range to which each cluster can be restored
    List,
    /// Take a base backup of this node's member now
    Now {
        /// Request an immediate checkpoint, which causes more I/O, instead of waiting for the next
        /// one
        #[arg(long)]
        fast: bool,
    },
    /// List the timelines, with their parents, fork points and restorable times
    Timelines,
    /// Read every object in each repository, and repair damaged or missing ones from another. Needs no PostgreSQL
    Check {
        /// Only report, and write nothing
        #[arg(long)]
        no_repair: bool,
    },
    /// Run a test restore of the newest backup next to the data of this node's member
    Verify {
        /// Read all repositories instead of the next in rotation, and restore into an empty
        /// directory
        #[arg(long)]
        whole: bool,
    },
    /// Show which retention rule keeps each backup
    Retention(retention::System),
    /// Keep a backup regardless of the retention settings
    Keep(retention::KeepArgs),
    /// Remove a backup, or apply the retention settings once
    Expire(retention::ExpireArgs),
    /// Write a base backup as a tar file that PostgreSQL restores without Quorate
    Export(export::ExportArgs),
    /// Write a range of WAL as plain segment files
    ExportWal(export::ExportWalArgs),
    /// Print the encryption key of the backups, to be stored away from the nodes
    Key,
    /// Encrypt new backups and WAL with a new key. Keys that were printed earlier cannot decrypt
    /// them
    RotateKey(key::RotateArgs),
    /// Use an empty or different location in place of the repository that was there, on all members
    AcceptRepository(accept::AcceptArgs),
    /// Print the cluster configuration that the repository stores
    Config(config::ConfigArgs),
    /// Continue the backups of a lost cluster after it was restored into a new control plane
    Resume(ResumeArgs),
}

/// Options that locate the backup configuration, the key and the repository.
#[derive(Debug, Args)]
pub(super) struct File {
    /// hanode's configuration on this node, or a file with only the section [backup]
    #[arg(long, global = true, value_name = "FILE", default_value = CONFIG)]
    config: PathBuf,
    /// A file with the key as `hactl backup key` printed it, for when the secret is lost
    #[arg(long, global = true, value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// Read only this repository: its address, or its number in the configuration (from 1). Not for commands that write
    #[arg(long, global = true, value_name = "ADDRESS|NUMBER")]
    repository: Option<String>,
}

impl Order {
    /// Whether the command accepts `--repository`.
    fn is_read_only(&self) -> bool {
        matches!(
            self,
            Self::List
                | Self::Timelines
                | Self::Check { .. }
                | Self::Verify { .. }
                | Self::Export(_)
                | Self::ExportWal(_)
                | Self::Config(_)
        )
    }
}

/// The backup configuration, repositories and credentials on this machine.
#[derive(Clone)]
pub(super) struct Known {
    pub(super) backup: Backup,
    /// All repositories, or only the one that `--repository` selects (read-only then).
    pub(super) sites: Sites,
    /// The index of that repository in the configuration.
    pub(super) repository: Option<usize>,
    /// The node's configuration, if this machine is a node.
    pub(super) node: Option<Config>,
    pub(super) secrets: Vec<String>,
    pub(super) key: Option<String>,
    /// Whether `--key-file` was given: that key is then used alone, which lets an operator test it.
    is_key_explicit: bool,
}

pub(super) fn failed(error: impl std::fmt::Display) -> Failure {
    Failure::refused(error.to_string(), "")
}

impl File {
    /// Reads the configuration for a command that writes to the repositories.
    pub(super) fn read(&self) -> Result<Known, Failure> {
        match &self.repository {
            Some(name) => Err(Failure::Usage(format!(
                "--repository {name}: this command writes to all repositories, so that they stay \
                 identical. Run it without --repository"
            ))),
            None => self.read_selected(),
        }
    }

    /// Reads the configuration for a command that may use a single repository.
    pub(super) fn read_selected(&self) -> Result<Known, Failure> {
        let usage = |error: quorate_config::Error| Failure::Usage(error.to_string());
        let of_secret = |problem: quorate_config::Problem| Failure::Usage(problem.to_string());
        let text = |path: &PathBuf| match small_file::read(path) {
            Ok(Some(text)) => Ok(text),
            Ok(None) => Err(Failure::Usage(format!("{}: there is no such file", path.display()))),
            Err(error) => Err(Failure::Usage(format!("{}: {error}", path.display()))),
        };
        let mut key = self.key_file.as_ref().map(text).transpose()?;
        let (backup, node, secrets) = match BackupHost::load(&self.config).map_err(usage)? {
            Some(host) => {
                let secret = host.secret_file.as_deref().map(Secret::load).transpose();
                (host.backup, None, secret.map_err(of_secret)?.into_iter().collect())
            }
            None => {
                let node = Config::load(&self.config).map_err(usage)?;
                let missing =
                    || daemon::Error::NoBackup { file: self.config.display().to_string() };
                let backup = node.backup.clone().ok_or_else(missing);
                let backup = backup.map_err(|error| Failure::Usage(error.to_string()))?;
                // With an exported key the secret is not needed, and it may have been lost.
                let secrets = match quorate_config::known_secrets(&node) {
                    Err(_) if key.is_some() => Vec::new(),
                    known => known.map_err(of_secret)?,
                };
                (backup, Some(node), secrets)
            }
        };
        let secrets: Vec<_> = secrets.iter().map(|secret| secret.expose().to_owned()).collect();
        if key.is_none() {
            key = backup.key_file.as_ref().map(text).transpose()?;
        }
        if secrets.is_empty() && key.is_none() {
            let mend = "give secret_file in it, or the printed key by --key-file";
            let file = self.config.display();
            return Err(Failure::Usage(format!("{file}: says nothing of the secret: {mend}")));
        }
        quorate_backup::spare_memory();
        let sites = daemon::sites(&backup).map_err(|error| Failure::Usage(error.to_string()))?;
        let select = |name: &String| {
            let index = sites.index_of(name);
            index.map_err(|error| Failure::Usage(format!("--repository {name}: {error}")))
        };
        let repository = self.repository.as_ref().map(select).transpose()?;
        let sites = match repository {
            Some(index) => sites.only(index).map_err(failed)?,
            None => sites,
        };
        Ok(Known {
            backup,
            sites,
            repository,
            node,
            secrets,
            key,
            is_key_explicit: self.key_file.is_some(),
        })
    }
}

impl Known {
    /// Lists the clusters in the repositories, as pairs of name and system identifier.
    pub(super) async fn places(
        &self,
        cluster: Option<&str>,
    ) -> Result<Vec<(String, String)>, Failure> {
        // After the loss of one repository, another is enough.
        let (sites, away) = self.sites.answering().await.map_err(failed)?;
        for error in away {
            output::note(&error.to_string())?;
        }
        let mut places = Vec::new();
        for name in sites.folders("").await.map_err(failed)? {
            let name = name.rsplit('/').next().unwrap_or_default().to_owned();
            if cluster.is_some_and(|wanted| wanted != name) {
                continue;
            }
            for system in sites.folders(&name).await.map_err(failed)? {
                places
                    .push((name.clone(), system.rsplit('/').next().unwrap_or_default().to_owned()));
            }
        }
        // A location that has lost its backups is an error, which `open` reports, and not an empty list.
        for member in self.members().filter(|m| cluster.is_none_or(|name| name == m.cluster)) {
            if places.iter().all(|(name, _)| *name != member.cluster) {
                places.extend(member.known_system().map(|system| (member.cluster, system)));
            }
        }
        Ok(places)
    }

    /// Returns the members of this node, or none if its secret is lost.
    fn members(&self) -> impl Iterator<Item = keep::Member> {
        self.node.iter().flat_map(|node| daemon::members(node).unwrap_or_default())
    }

    /// Opens the backups of one cluster, read-only.
    pub(super) async fn open(&self, cluster: &str, system: &str) -> Result<Place, Failure> {
        let (sites, _) = self.sites.answering().await.map_err(failed)?;
        let sites = sites.below(&format!("{cluster}/{system}"));
        let secrets = if self.is_key_explicit { &[] } else { &self.secrets[..] };
        let key = self.key.as_deref();
        let opened = match self.members().find(|member| member.cluster == cluster) {
            Some(member) => Place::read_on_node(&member, system, &sites, key, secrets).await,
            None => Place::read(&sites, key, secrets).await.map(|place| (place, Vec::new())),
        };
        let (place, wrong) = opened.map_err(failed)?;
        for warning in wrong.into_iter().chain(place.keys.require_newest().err()) {
            output::note(&format!("warning: {warning}"))?;
        }
        Ok(place)
    }
}

pub(super) async fn run(
    args: &BackupArgs,
    cluster: Option<&str>,
    format: Format,
) -> Result<(), Failure> {
    let known = match args.command.is_read_only() {
        true => args.file.read_selected()?,
        false => args.file.read()?,
    };
    let result = match &args.command {
        Order::List => list::list(&known, cluster, format).await,
        Order::Now { fast } => now(&known, cluster, *fast, format).await,
        Order::Timelines => timelines::timelines(&known, cluster, format).await,
        Order::Check { no_repair } => check::check(&known, cluster, !no_repair, format).await,
        Order::Verify { whole } => verify::verify(&known, cluster, *whole, format).await,
        Order::Export(args) => export::backup(args, &known, cluster, format).await,
        Order::ExportWal(args) => export::wal(args, &known, cluster, format).await,
        Order::Retention(system) => retention::show(system, &known, cluster, format).await,
        Order::Keep(args) => retention::keep(args, &known, cluster, format).await,
        Order::Expire(args) => retention::expire(args, &known, cluster, format).await,
        Order::Config(args) => config::run(args, &known, cluster, format).await,
        Order::Resume(args) => resume::run(args, &known, cluster, format).await,
        Order::Key => key::key(&known, cluster).await,
        Order::RotateKey(args) => key::rotate(args, &known, cluster, format).await,
        Order::AcceptRepository(args) => accept::accept(args, &known, cluster, format).await,
    };
    // A failed command can have changed the status too, as a failed test restore does.
    if let Some(node) = &known.node
        && !matches!(
            args.command,
            Order::List
                | Order::Timelines
                | Order::Retention(_)
                | Order::Export(_)
                | Order::ExportWal(_)
        )
    {
        let is_meant = |name: &str| cluster.is_none_or(|wanted| wanted == name);
        for member in node.members.iter().filter(|member| is_meant(member.cluster.as_str())) {
            keep::request_refresh(&node.backup_note(member)).await;
        }
    }
    result
}

/// Selects the member of this node that the command applies to.
fn member(known: &Known, cluster: Option<&str>) -> Result<keep::Member, Failure> {
    let Some(node) = &known.node else {
        return Err(Failure::Usage("this machine has no node, so no member either".to_owned()));
    };
    let members = daemon::members(node).map_err(failed)?;
    let mut meant = members.into_iter().filter(|m| cluster.is_none_or(|name| name == m.cluster));
    match (meant.next(), meant.next()) {
        (Some(member), None) => Ok(member),
        (None, _) => Err(failed("this node has no member of that cluster")),
        _ => Err(Failure::Usage("this node has several members: name one by --cluster".to_owned())),
    }
}

async fn now(
    known: &Known,
    cluster: Option<&str>,
    fast: bool,
    format: Format,
) -> Result<(), Failure> {
    let member = member(known, cluster)?;
    let place = keep::place(&member, &known.sites).await.map_err(failed)?;
    let (plan, progress) = (daemon::plan(&known.backup), Arc::default());
    let taken = async {
        let summary = keep::take(&member, &place, &plan, fast, &progress).await.map_err(failed)?;
        let can_be_restored = keep::log_arrives(&place, &summary).await.map_err(failed)?;
        Ok::<_, Failure>((summary, can_be_restored))
    };
    let (summary, can_be_restored) = watched(taken, format, || files(&progress)).await?;
    if let Some(damage) = summary.damage() {
        output::note(&damage)?;
    }
    if !can_be_restored {
        return Err(Failure::refused(
            format!(
                "backup {} is taken, and cannot be restored yet: its log, up to {}, is not at the sites",
                summary.id, summary.stop
            ),
            "`hactl status` says how far the log there is behind; the backup counts once it is there",
        ));
    }
    output::value(format, &summary, || {
        let (all, new) = (bytes(summary.data_bytes), bytes(summary.new_bytes));
        format!("backup {} of {}: {all}, of which {new} are new\n", summary.id, member.cluster)
    })
}

/// Runs `work` and shows its progress until it completes.
pub(super) async fn watched<T>(
    work: impl Future<Output = T>,
    format: Format,
    how_far: impl Fn() -> String,
) -> T {
    let mut line = Progress::new(format);
    let mut work = std::pin::pin!(work);
    loop {
        match tokio::time::timeout(SHOW, &mut work).await {
            Ok(done) => {
                line.clear();
                return done;
            }
            Err(_) => line.show(&how_far()),
        }
    }
}

/// Formats the progress of copying the files of a backup.
pub(super) fn files(progress: &quorate_backup::base::Progress) -> String {
    let done = progress.done.load(Ordering::Relaxed);
    match progress.total.load(Ordering::Relaxed) {
        0 => "PostgreSQL begins".to_owned(),
        total => format!("files: {}% of {}", done * 100 / total, bytes(total)),
    }
}

/// Returns the name of the local member whose data directory is `path`, if any.
pub(super) fn is_of_member(known: &Known, path: &Path) -> Option<String> {
    let members = known.node.iter().flat_map(|node| &node.members);
    let same = |data: &Path| match (data.canonicalize(), path.canonicalize()) {
        (Ok(one), Ok(other)) => one == other,
        _ => data == path,
    };
    members.into_iter().find(|member| same(&member.data_dir)).map(|member| member.name.to_string())
}
