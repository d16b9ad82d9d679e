//! `hactl node sync-config`: writes the current controllers into this host's configuration files.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use clap::Args;
use quorate_config::{Config, KnownController, edit};
use quorate_host::atomic_file;
use quorate_host::fs;
use quorate_pb::v1;

use crate::CommandContext;
use crate::failure::Failure;
use crate::inspect::ps::DEFAULT_CONFIG_PATH;
use crate::render::output;

/// Arguments of `hactl node sync-config`.
#[derive(Debug, Args)]
pub(super) struct SyncConfigArgs {
    /// This node's hanode.toml. The hactl.toml next to it is updated too
    #[arg(long, value_name = "FILE", default_value = DEFAULT_CONFIG_PATH)]
    config: PathBuf,
}

#[derive(serde::Serialize)]
struct SyncOutput {
    controllers: Vec<KnownController>,
    updated: Vec<PathBuf>,
}

pub(super) async fn run(mut context: CommandContext, args: &SyncConfigArgs) -> Result<(), Failure> {
    let config = Config::load(&args.config).map_err(|error| Failure::Usage(error.to_string()))?;
    let (status, _) = context.status("").await?;
    if status.control_plane != config.control_plane {
        let (file, own) = (config.file.display(), &config.control_plane);
        return Err(Failure::refused(
            format!("{file} is for control plane {own}, not {}", status.control_plane),
            "check --endpoint and --config",
        ));
    }
    let controllers = current_controllers(&config, &super::nodes(&mut context).await?);
    let mut changes = Vec::new();

    let old = fs::read_own_to_string(&config.file)?;
    let new = edit::with_controllers(&old, &controllers).ok_or_else(|| uneditable(&config.file))?;
    let parsed = Config::parse(&new, &config.file).map_err(|error| {
        let hint = "check in `hactl node list` that this node is a voter under the ID in its file";
        Failure::refused(format!("hanode would reject the updated file: {error}"), hint)
    })?;
    if parsed.controllers != config.controllers {
        changes.push((config.file.clone(), new));
    }

    let client_file = config.file.with_file_name("hactl.toml");
    if let Some(old) = atomic_file::read(&client_file)? {
        let former: Vec<_> = config.controllers.iter().map(|c| c.address.to_string()).collect();
        let before = edit::endpoints_in(&old);
        let after = current_endpoints(&before, &former, &controllers);
        if after != before {
            let new = edit::with_endpoints(&old, &after).ok_or_else(|| uneditable(&client_file))?;
            changes.push((client_file, new));
        }
    }

    for (path, text) in &changes {
        // Keep a symbolic link, and the file's mode and owner.
        let path = fs::canonicalize(path)?;
        let old = fs::metadata(&path)?;
        atomic_file::write(&path, text, old.mode() & 0o777)?;
        fs::chown(&path, old.uid(), old.gid())?;
        fs::set_permissions(&path, old.permissions())?;
    }
    let result = SyncOutput { controllers, updated: changes.into_iter().map(|c| c.0).collect() };
    output::value(context.format, &result, || {
        let names: Vec<_> = result.controllers.iter().map(|c| c.name.as_str()).collect();
        let files: Vec<_> = result.updated.iter().map(|path| path.display().to_string()).collect();
        match files.is_empty() {
            true => format!("the files already list the controllers {}", names.join(", ")),
            false => format!(
                "wrote the controllers {} to {}; no restart is needed",
                names.join(", "),
                files.join(" and ")
            ),
        }
    })
}

fn uneditable(file: &Path) -> Failure {
    let message = format!("could not update {} without changing other options", file.display());
    Failure::refused(message, "edit the file; `hactl node list` shows the controllers")
}

/// Returns the voters.
fn current_controllers(config: &Config, list: &v1::ListNodesResponse) -> Vec<KnownController> {
    let voters = list.nodes.iter().filter(|node| node.roles.iter().any(|role| role == "voter"));
    let known = |node: &v1::Node| {
        let listed = config.controllers.iter().find(|listed| listed.id == node.id);
        let address = current_address(node, listed.map(|c| c.address.to_string()));
        KnownController { id: node.id, name: node.name.clone(), address }
    };
    voters.map(known).collect()
}

/// The address `listed` in the file overrides the one with which a controller joined, so it is kept
/// unless the controller has moved since.
fn current_address(node: &v1::Node, listed: Option<String>) -> String {
    match (node.moved_to.as_deref(), listed) {
        (Some(""), Some(listed)) => listed,
        // An earlier release does not say whether it has moved, but lists its current address.
        (Some("") | None, _) => node.address.clone(),
        (Some(moved), _) => moved.to_owned(),
    }
}

/// Replaces the `former` controllers among `endpoints`, and keeps the operator's other entries.
fn current_endpoints(
    endpoints: &[String],
    former: &[String],
    controllers: &[KnownController],
) -> Vec<String> {
    let current: Vec<_> = controllers.iter().map(|c| c.address.clone()).collect();
    let kept = endpoints.iter().filter(|e| current.contains(*e) || !former.contains(*e));
    kept.chain(current.iter().filter(|address| !endpoints.contains(*address))).cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_move_gives_the_address() {
        for (moved_to, expected) in [(Some("c:1"), "c:1"), (Some(""), "file:1"), (None, "a:1")] {
            let moved_to = moved_to.map(str::to_owned);
            let node = v1::Node { address: "a:1".into(), moved_to, ..Default::default() };
            assert_eq!(current_address(&node, Some("file:1".into())), expected);
        }
    }

    #[test]
    fn removed_controllers_leave_the_endpoints_and_other_entries_stay() {
        let list = |all: &[&str]| all.iter().map(|e| (*e).to_owned()).collect::<Vec<_>>();
        let controllers = ["b:1", "c:1"].map(|address| KnownController {
            id: 1,
            name: String::new(),
            address: address.into(),
        });
        let (endpoints, former) = (list(&["lb:1", "a:1", "b:1"]), list(&["a:1", "b:1"]));
        assert_eq!(current_endpoints(&endpoints, &former, &controllers), ["lb:1", "b:1", "c:1"]);
    }
}
