//! `hactl snapshot`: saves the control plane's state to a file, and restores a control plane from
//! such a file.

use std::io;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use quorate_domain::state::generation::Generation;
use quorate_host::clock::{BootClock, Clock as _};
use quorate_pb::v1;
use quorate_raft::storage::offline;
use quorate_raft::transport::wire::StoreId;
use quorate_store::rescue::offline_store::OfflineStore;
use quorate_store::rescue::restore;
use quorate_store::rescue::snapshot_file::{self, ControllerInfo, SavedSnapshot};
use serde::Serialize;

use crate::CommandContext;
use crate::failure::Failure;
use crate::recovery::rescue::{
    OtherControllersArgs, failed, refused, snapshot_from_store, store_failed,
};
use crate::render::output::{self, Format, bytes, time};
use crate::render::redact;

/// Subcommands of `hactl snapshot`.
#[derive(Debug, Subcommand)]
pub(crate) enum SnapshotCommand {
    /// Save the state of the control plane to a new file. Treat it as a secret: it contains the
    /// whole cluster configuration
    Save(SaveArgs),
    /// Show the contents of a snapshot, and check that it is complete
    Show(ShowArgs),
    /// Create a new control plane with one controller from a snapshot, after all controllers are
    /// lost
    Restore(RestoreArgs),
}

/// Arguments of `hactl snapshot save`.
#[derive(Debug, Args)]
pub(crate) struct SaveArgs {
    /// The snapshot file; it must not exist
    file: PathBuf,
    /// Read from any node if there is no Raft leader. The state may be out of date
    #[arg(long, conflicts_with = "local")]
    stale: bool,
    /// Read the Raft store in this node's `data_dir` directly. Stop hanode first
    #[arg(long, value_name = "DIR")]
    local: Option<PathBuf>,
}

/// Arguments of `hactl snapshot show`.
#[derive(Debug, Args)]
pub(crate) struct ShowArgs {
    /// The snapshot file
    file: PathBuf,
    /// Show everything except values that may be secrets
    #[arg(long)]
    full: bool,
    /// With --full: show those values as well
    #[arg(long, requires = "full")]
    secrets: bool,
}

/// Arguments of `hactl snapshot restore`.
#[derive(Debug, Args)]
pub(crate) struct RestoreArgs {
    /// The snapshot file
    file: PathBuf,
    /// The data_dir of the new controller's node; it must not contain a Raft store
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// The node of the new controller, as in its configuration
    #[arg(long, value_name = "NAME")]
    node: String,
    /// The node's ID, if the node is not in the snapshot
    #[arg(long, value_name = "N", requires = "address")]
    id: Option<u64>,
    /// The node's address, if the node is not in the snapshot
    #[arg(long, value_name = "HOST:PORT", requires = "id")]
    address: Option<String>,
    /// The highest generation that you know of. The new one will be higher
    #[arg(long, value_name = "GENERATION", default_value_t = 0)]
    above: u64,
    #[command(flatten)]
    others: OtherControllersArgs,
}

/// The printed summary of a snapshot file of the control plane's state.
#[derive(Serialize)]
struct SnapshotSummary<'a> {
    control_plane: &'a str,
    generation: Generation,
    node: &'a str,
    from_leader: bool,
    at_unix_ms: u64,
    term: u64,
    index: u64,
    controllers: &'a [ControllerInfo],
    clusters: Vec<SnapshotCluster>,
}

#[derive(Serialize)]
struct SnapshotCluster {
    name: String,
    epoch: u64,
    primary: Option<String>,
    members: Vec<String>,
    events: usize,
}

pub(crate) async fn save(
    context: impl FnOnce() -> Result<CommandContext, Failure>,
    args: &SaveArgs,
    format: Format,
) -> Result<(), Failure> {
    let snapshot = match &args.local {
        Some(dir) => {
            let offline_store = OfflineStore::open(dir).map_err(|e| store_failed(&e))?;
            let contents = offline_store.read().map_err(|e| store_failed(&e))?;
            snapshot_from_store(&contents, BootClock.wall())
        }
        None => {
            let request = v1::GetSnapshotRequest { stale: args.stale };
            let mut context = context()?;
            let response =
                context.client.read(|mut c| async move { c.get_snapshot(request).await });
            // Verify the received data before trusting it as a backup.
            SavedSnapshot::decode(&response.await?.file).map_err(|e| failed(&e))?
        }
    };
    let content = snapshot.encode().map_err(|e| failed(&e))?;
    snapshot_file::write(&args.file, &content).map_err(|e| failed(&e))?;
    let size = bytes(content.len() as u64);
    output::value(format, &summary(&snapshot), || {
        format!(
            "saved to {} ({size}); treat it as a secret, because it contains the whole cluster \
             configuration\n{}",
            args.file.display(),
            describe(&snapshot)
        )
    })
}

pub(crate) fn show(args: &ShowArgs, format: Format) -> Result<(), Failure> {
    let snapshot = SavedSnapshot::load(&args.file).map_err(|e| failed(&e))?;
    if args.full {
        let format = if format == Format::Table { Format::Yaml } else { format };
        let mut all = serde_json::to_value(&snapshot).map_err(io::Error::other)?;
        if !args.secrets {
            redact::mask(&mut all, redact::HIDDEN);
        }
        return output::value(format, &all, String::new);
    }
    output::value(format, &summary(&snapshot), || describe(&snapshot))
}

pub(crate) fn restore(args: &RestoreArgs, format: Format) -> Result<(), Failure> {
    let snapshot = SavedSnapshot::load(&args.file).map_err(|e| failed(&e))?;
    let listed = snapshot.controllers.iter().find(|c| c.name == args.node).cloned();
    let node = match (listed, args.id, &args.address) {
        (_, Some(id), Some(address)) => {
            ControllerInfo { id, name: args.node.clone(), address: address.clone() }
        }
        (Some(listed), _, _) => listed,
        (None, _, _) => {
            return Err(Failure::Usage(format!(
                "the snapshot has no controller named {}: give --id and --address as in that \
                 node's hanode.toml",
                args.node
            )));
        }
    };
    let statement = args.others.statement()?;
    let mut random = [0; 16];
    getrandom::fill(&mut random)
        .map_err(|e| Failure::refused(format!("could not generate a random store ID: {e}"), ""))?;
    let store = StoreId::from_bytes(random);
    let above = Generation(args.above);
    let plan =
        restore::plan(&snapshot, &node, store, &statement, above).map_err(|e| refused(&e))?;
    let note = format!(
        "  the snapshot was taken at {}; it lacks members that joined later: start those before \
         this controller\n",
        time(snapshot.at.0)
    );
    if !args.others.confirm_plan(format, &plan, &note)? {
        return Ok(());
    }
    let offline_store = OfflineStore::create(&args.data_dir).map_err(|e| store_failed(&e))?;
    offline::begin_generation(&**offline_store.engine(), &plan.new_generation)
        .map_err(|e| failed(&e))?;
    drop(offline_store);
    output::value(format, &plan.recovery, || {
        format!(
            "{} is now the only controller of generation {}\nnext: start hanode there with node \
             ID {}, check `hactl status` and `hactl explain`, then add controllers with `hactl \
             node add`",
            node.name, plan.recovery.generation, node.id
        )
    })
}

fn summary(snapshot: &SavedSnapshot) -> SnapshotSummary<'_> {
    let clusters = snapshot.state.clusters.iter().map(|(name, c)| SnapshotCluster {
        name: name.to_string(),
        epoch: c.epoch.0,
        primary: c.active_primary().map(ToString::to_string),
        members: c.members.keys().map(ToString::to_string).collect(),
        events: c.history.len(),
    });
    SnapshotSummary {
        control_plane: &snapshot.control_plane,
        generation: snapshot.generation,
        node: &snapshot.node,
        from_leader: snapshot.from_leader,
        at_unix_ms: snapshot.at.0,
        term: snapshot.term,
        index: snapshot.index,
        controllers: &snapshot.controllers,
        clusters: clusters.collect(),
    }
}

fn describe(snapshot: &SavedSnapshot) -> String {
    let source = match snapshot.from_leader {
        true => "the Raft leader",
        false => "not the Raft leader, so possibly out of date",
    };
    let names: Vec<&str> = snapshot.controllers.iter().map(|c| c.name.as_str()).collect();
    let mut out = format!(
        "control plane {}, generation {}, taken {} from {} ({source}), entry {} of term {}\n\
         controllers: {}\n",
        snapshot.control_plane,
        snapshot.generation,
        time(snapshot.at.0),
        snapshot.node,
        snapshot.index,
        snapshot.term,
        names.join(", ")
    );
    for cluster in summary(snapshot).clusters {
        let primary = cluster.primary.unwrap_or_else(|| "none".to_owned());
        out.push_str(&format!(
            "cluster {}: timeline {}, primary {primary}, members {}, {}\n",
            cluster.name,
            cluster.epoch,
            cluster.members.join(", "),
            output::counted(cluster.events, "event")
        ));
    }
    out
}
