//! `hactl recover` and `hactl retire`: recovery of a control plane that has lost its majority.
//!
//! Both work offline on the files of one node whose `hanode` is stopped.

use std::io::{self, BufRead as _, IsTerminal as _, Write as _};
use std::path::PathBuf;

use clap::Args;
use quorate_host::clock::{BootClock, Clock as _};
use quorate_raft::storage::offline;
use quorate_store::rescue::offline_store::{OfflineStore, OfflineStoreError};
use quorate_store::rescue::receipt::Receipt;
use quorate_store::rescue::recover::{self, OperatorStatement, RecoveryPlan, RecoveryRefusal};
use quorate_store::rescue::snapshot_file::{self, SavedSnapshot};

use crate::failure::Failure;
use crate::operate::switchover::requested_by;
use crate::render::output::{self, Format, time};

/// The operator's statements about the other controllers.
#[derive(Debug, Args)]
pub(crate) struct OtherControllersArgs {
    /// A receipt from `hactl retire` on another controller. Repeat for each
    #[arg(long = "receipt", value_name = "FILE")]
    receipts: Vec<PathBuf>,
    /// A node that is PERMANENTLY lost: its hanode will never run again. Repeat for each
    #[arg(long = "lost", value_name = "NODE")]
    lost: Vec<String>,
    /// Assert that there are NO members other than those shown: none joined later. Without this, if
    /// the state may be outdated, no member is promoted until you accept data loss
    #[arg(long)]
    members_complete: bool,
    /// Show what would be done without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Confirm the statements above without a prompt
    #[arg(long, short)]
    yes: bool,
}

/// Arguments of `hactl recover`.
#[derive(Debug, Args)]
pub(crate) struct RecoverArgs {
    /// This node's `data_dir` from hanode.toml. Stop hanode first
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    #[command(flatten)]
    others: OtherControllersArgs,
}

/// Arguments of `hactl retire`.
#[derive(Debug, Args)]
pub(crate) struct RetireArgs {
    /// This node's `data_dir` from hanode.toml. Stop hanode first
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// The node on which you will run `hactl recover`. The receipt is valid only there
    #[arg(long = "for", value_name = "NODE")]
    beneficiary: String,
    /// Only show where this node's Raft log ends
    #[arg(long)]
    dry_run: bool,
    /// Write the receipt to this file. Default: standard output
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,
}

impl OtherControllersArgs {
    /// Reads the receipts from `hactl retire`, and builds the operator's statement of which other
    /// controllers are retired or lost.
    pub(crate) fn statement(&self) -> Result<OperatorStatement, Failure> {
        let mut receipts = Vec::new();
        for path in &self.receipts {
            let bytes = snapshot_file::read(path).map_err(|e| failed(&e))?;
            let receipt = Receipt::decode(&bytes).map_err(|e| {
                Failure::refused(
                    format!("{}: {e}", path.display()),
                    "copy the receipt again from the node where you ran `hactl retire`",
                )
            })?;
            receipts.push(receipt);
        }
        let at = BootClock.wall();
        let (lost, members_complete) = (self.lost.clone(), self.members_complete);
        Ok(OperatorStatement { receipts, lost, members_complete, by: requested_by(), at })
    }

    /// Shows the plan for recovering the control plane, and asks for confirmation if needed.
    /// Returns `false` for a dry run.
    pub(crate) fn confirm_plan(
        &self,
        format: Format,
        plan: &RecoveryPlan,
        note: &str,
    ) -> Result<bool, Failure> {
        if self.dry_run {
            output::value(format, &plan.recovery, || format!("{}{note}", describe(plan)))?;
            return Ok(false);
        }
        output::note(&format!("{}{note}", describe(plan)))?;
        if !self.yes {
            confirm_by_typing("the name of the control plane", &plan.new_generation.control_plane)?;
            if self.members_complete && !plan.recovery.proven {
                confirm_by_typing(
                    "\"complete\" (only if the member lists above are complete)",
                    "complete",
                )?;
            }
        }
        Ok(true)
    }
}

pub(crate) fn recover(args: &RecoverArgs, format: Format) -> Result<(), Failure> {
    let statement = args.others.statement()?;
    let store = OfflineStore::open(&args.data_dir).map_err(|e| store_failed(&e))?;
    let contents = store.read().map_err(|e| store_failed(&e))?;
    let plan = recover::plan(&contents, &statement).map_err(|e| refused(&e))?;
    if !args.others.confirm_plan(format, &plan, "")? {
        return Ok(());
    }
    // Keep the previous state as a snapshot, which can be inspected but not run.
    let generation = plan.recovery.generation;
    let snapshot_path = args.data_dir.join(format!("before-generation-{generation}.snapshot"));
    let snapshot = snapshot_from_store(&contents, statement.at);
    let bytes = snapshot.encode().map_err(|e| failed(&e))?;
    snapshot_file::write(&snapshot_path, &bytes).map_err(|e| failed(&e))?;
    offline::begin_generation(&**store.engine(), &plan.new_generation).map_err(|e| failed(&e))?;
    drop(store);
    output::value(format, &plan.recovery, || {
        format!(
            "this node is now the only controller of generation {generation}; the previous state \
             is saved in {} (mode 0600; treat it as a secret)\nnext: start hanode here, check \
             `hactl status` and `hactl explain`, then add controllers with `hactl node add`",
            snapshot_path.display()
        )
    })
}

pub(crate) fn retire(args: &RetireArgs, format: Format) -> Result<(), Failure> {
    let store = OfflineStore::open(&args.data_dir).map_err(|e| store_failed(&e))?;
    let contents = store.read().map_err(|e| store_failed(&e))?;
    let beneficiary =
        Receipt::beneficiary(&contents, &args.beneficiary).map_err(|e| refused(&e))?;
    let receipt = Receipt::new(&contents, beneficiary.clone(), BootClock.wall());
    if args.dry_run {
        let (term, index) = receipt.last;
        let end = serde_json::json!({ "node": receipt.node, "term": term, "index": index });
        return output::value(format, &end, || {
            format!("the Raft log of {} ends at entry {index} of term {term}", receipt.node)
        });
    }
    if !args.yes {
        output::note(&format!(
            "controller {} of control plane {} will never vote or be Raft leader again in \
             generation {}. The receipt is valid only for a recovery on {}. The members on this \
             node are not affected.",
            receipt.node, receipt.control_plane, receipt.generation, beneficiary.name
        ))?;
        confirm_by_typing("the name of the control plane", &receipt.control_plane)?;
    }
    offline::retire(&**store.engine(), &beneficiary).map_err(|e| failed(&e))?;
    drop(store);
    let bytes = receipt.encode().map_err(|e| failed(&e))?;
    match &args.out {
        None => output::line(String::from_utf8_lossy(&bytes).trim_end()),
        Some(path) => {
            snapshot_file::write(path, &bytes).map_err(|e| failed(&e))?;
            output::value(format, &receipt, || {
                format!(
                    "{} is retired for {} at entry {} of term {}; the receipt is in {}",
                    receipt.node,
                    beneficiary.name,
                    receipt.last.1,
                    receipt.last.0,
                    path.display()
                )
            })
        }
    }
}

/// Converts the contents of a Raft store to a snapshot.
pub(crate) fn snapshot_from_store(
    contents: &offline::StoreContents,
    at: quorate_types::WallMillis,
) -> SavedSnapshot {
    let voters = contents.voters.iter().flatten();
    let controller = |id: &u64| {
        let peer = contents.nodes.get(id).cloned().unwrap_or_default();
        snapshot_file::ControllerInfo { id: *id, name: peer.name, address: peer.address }
    };
    let mut controllers: Vec<snapshot_file::ControllerInfo> = voters.map(controller).collect();
    controllers.dedup();
    let node = contents.nodes.get(&contents.node_id).map(|p| p.name.clone());
    SavedSnapshot {
        control_plane: contents.control_plane.clone(),
        generation: contents.generation,
        node: node.unwrap_or_else(|| contents.node_id.to_string()),
        from_leader: false,
        at,
        term: contents.last.0,
        index: contents.last.1,
        controllers,
        state: contents.state.clone(),
    }
}

/// Describes the plan for recovering the control plane to the operator.
fn describe(plan: &RecoveryPlan) -> String {
    let RecoveryPlan { recovery, new_generation: beginning } = plan;
    let names = |names: &[String]| match names {
        [] => "none".to_owned(),
        names => names.join(", "),
    };
    let mut out = format!(
        "control plane {} starts generation {} at {}\n  only controller: {}\n  retired, with a \
         receipt: {}\n  declared permanently lost: {}\n",
        beginning.control_plane,
        recovery.generation,
        time(recovery.at.0),
        recovery.node,
        names(&recovery.retired),
        names(&recovery.lost),
    );
    if recovery.proven {
        out.push_str(
            "  this state is proven to be the newest: this node and the retired controllers form \
             a majority, so the old Raft group can no longer commit anything\n",
        );
    } else {
        out.push_str(
            "  this state may not be the newest. If a node declared lost ever runs again, two \
             control planes may run at once (split brain), and acknowledged commits can be \
             lost\n",
        );
    }
    for (name, cluster) in &beginning.state.clusters {
        let lost = cluster.verify.iter().flat_map(|v| &v.lost);
        let lost: Vec<String> = lost.map(ToString::to_string).collect();
        let members: Vec<String> = cluster.members.keys().map(ToString::to_string).collect();
        out.push_str(&format!(
            "  cluster {name}: timeline {}, members {}\n",
            cluster.epoch,
            members.join(", ")
        ));
        if cluster.verify.is_none() {
            continue;
        }
        if !recovery.members_complete {
            out.push_str(
                "    members that joined after this state was written are not listed. If there \
                 are none, add --members-complete; otherwise no member is promoted until you run \
                 `hactl failover --accept-data-loss`\n",
            );
        }
        out.push_str(match lost.is_empty() {
            true if !recovery.members_complete => "",
            true => "    a primary is promoted once all members have reported their state\n",
            false => {
                "    without the lost members, no member is promoted until you run `hactl \
                 failover --accept-data-loss`\n"
            }
        });
        if !lost.is_empty() {
            out.push_str(&format!("    members on lost nodes: {}\n", lost.join(", ")));
        }
    }
    out
}

/// Requires the operator to type `word`, which rules out an accidental confirmation.
fn confirm_by_typing(what: &str, word: &str) -> Result<(), Failure> {
    if !io::stdin().is_terminal() {
        let message = "cannot ask for confirmation: standard input is not a terminal; add --yes";
        return Err(Failure::Usage(message.to_owned()));
    }
    write!(io::stderr(), "Type {what} to confirm: ")?;
    io::stderr().flush()?;
    let mut answer = String::new();
    io::stdin().lock().read_line(&mut answer)?;
    match answer.trim() == word {
        true => Ok(()),
        false => Err(Failure::refused("canceled: the input does not match", "")),
    }
}

/// Converts a refused control plane recovery to a `hactl` error that names the violated rule.
pub(crate) fn refused(refusal: &RecoveryRefusal) -> Failure {
    let rule = refusal.rule();
    Failure::refused(format!("{refusal} (rule {})", rule.name), rule.hint)
}

/// Converts any error to a `hactl` error without a hint.
pub(crate) fn failed(error: &dyn std::error::Error) -> Failure {
    Failure::refused(error.to_string(), "")
}

/// Converts an error from opening the Raft store in a node's data directory to a `hactl` error with
/// a hint.
pub(crate) fn store_failed(error: &OfflineStoreError) -> Failure {
    if let OfflineStoreError::WrongUser { owner, .. } = error {
        let arguments: Vec<String> = std::env::args().collect();
        let hint =
            format!("run the command as that user: sudo -u '{owner}' {}", arguments.join(" "));
        return Failure::refused(error.to_string(), hint);
    }
    let hint = match error {
        OfflineStoreError::Lock(_) => {
            "stop hanode on this node (`systemctl stop quorate`), and keep it stopped until this \
             command has finished"
        }
        OfflineStoreError::Store(_) | OfflineStoreError::Path { .. } => {
            "run this command as the user that runs hanode"
        }
        OfflineStoreError::NoStore(_)
        | OfflineStoreError::StoreExists(_)
        | OfflineStoreError::WrongUser { .. } => "",
    };
    Failure::refused(error.to_string(), hint)
}
