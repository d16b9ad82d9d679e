//! The `hanode backup` process.
//!
//! This module starts the tasks of each member of the node. Its submodules run test
//! restores and supply standby clusters with data and WAL. Nothing that a node needs to renew
//! a lease or to fence runs in this process. It does not depend on the control plane: it gets the
//! state it needs from the member's server.

// This module only uses real servers and files, so it is not simulated.
#![allow(clippy::disallowed_methods)]

mod command;
mod configuration;
mod polling;
pub mod signals;
pub mod standby_cluster;
pub mod test_restore;

use std::sync::Arc;

use quorate_config::Config;
use quorate_host::fs;
use quorate_postgres::data_dir::replay_plan::ReplayFiles;
use tokio::sync::watch;

use crate::member::node_config::{
    Error, backup_policy, endpoints, members, open_repositories, read_key_file,
};
use crate::scheduler;
use command::CommandJob;
use standby_cluster::StandbyClusterTask;

/// OOM score adjustment, so that the kernel kills this process before any that a lease depends on.
const OOM_SCORE: &str = "500";

/// Runs backups for this node's members until the parent daemon exits. The next daemon starts a new
/// process.
///
/// # Errors
/// The configuration is invalid.
pub async fn run(config: &Config) -> Result<(), Error> {
    let file = || config.file.display().to_string();
    let backup = config.backup.as_ref().ok_or_else(|| Error::NoBackup { file: file() })?;
    if let Err(error) = fs::write("/proc/self/oom_score_adj", OOM_SCORE) {
        tracing::debug!(%error, "could not raise the OOM score of the backup process");
    }
    crate::tune_allocator();
    for member in &config.members {
        match CommandJob::from_config(member, config, backup) {
            Some(order) => drop(tokio::spawn(command::run_scheduler(order))),
            None => drop(fs::remove_file(config.command_status_path(member))),
        }
    }
    let mut schedulers = signals::BackupSchedulers::default();
    // If only a backup command is configured, the external tool has its own repository.
    if !backup.repositories.is_empty() {
        let (repositories, policy) = (open_repositories(backup)?, backup_policy(backup));
        // Standby cluster members reread the key file on each attempt. Read it here so that a wrong
        // path fails at startup.
        backup.key_file.as_deref().map(read_key_file).transpose()?;
        for (member, settings) in members(config)?.into_iter().zip(&config.members) {
            let files = ReplayFiles::in_dir(&config.member_state_dir(settings));
            // Backups do not wait for the control plane, so the last known role counts until then.
            let was_standby = files.read_plan().is_ok_and(|plan| plan.is_some());
            let standby = Arc::new(StandbyClusterTask {
                member: member.clone(),
                settings: settings.clone(),
                data_dirs: config.member_data_dirs(),
                threads: backup.threads,
                repositories: repositories.clone(),
                key_file: backup.key_file.clone(),
                files,
                archive_interval: backup.archive_interval,
                endpoints: endpoints(config),
                is_standby: watch::Sender::new(was_standby),
                state: Default::default(),
            });
            tokio::spawn(standby_cluster::run(standby.clone()));
            let initial = config.clusters.get(&settings.cluster).cloned();
            tokio::spawn(configuration::back_up_revisions(
                member.clone(),
                repositories.clone(),
                endpoints(config),
                initial,
            ));
            let env = test_restore::TestRestoreEnv::new(settings, config, backup);
            tokio::spawn(test_restore::free_space_when_low(env.clone()));
            let test_restore = test_restore::scheduler_callback(env);
            let is_standby = standby.is_standby.subscribe();
            let demote = standby_cluster::on_remote_promotion(standby);
            let signals = schedulers.signals(&member, endpoints(config));
            let inputs = (member, repositories.clone(), policy.clone(), test_restore, demote);
            schedulers.tasks.spawn(signals::run_unless_standby(
                signals,
                is_standby,
                move |signals| {
                    let (member, repositories, policy, test_restore, demote) = inputs.clone();
                    scheduler::run_scheduler(
                        member,
                        repositories,
                        policy,
                        test_restore,
                        demote,
                        signals,
                    )
                },
            ));
        }
    } else {
        for member in &config.members {
            // Stop retaining WAL for repositories that are no longer configured.
            drop(fs::remove_file(config.backup_status_path(member)));
            test_restore::remove_leftovers(member).await;
        }
    }
    schedulers.run().await;
    Ok(())
}
