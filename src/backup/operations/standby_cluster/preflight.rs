//! Preflight checks of a standby cluster's promotion, before it takes ownership of the
//! repositories. A refusal here leaves their owner unchanged, so the other data center can still be
//! promoted with the token.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_api::convert;
use quorate_client::Client;
use quorate_domain::spec::preload_libraries::check_for_older_data;
use quorate_domain::spec::{MergedSpec, StoredSpec, redacted_value};
use quorate_domain::state::adoption::import::is_weaker_than;
use quorate_domain::state::{ClusterSpec, SynchronousMode};
use quorate_pb::v1;
use quorate_postgres::data_dir::adopt;
use quorate_postgres::data_dir::standalone::{self, SetOverrides};
use quorate_postgres::files;
use quorate_postgres::process::autostart::HostServices;
use quorate_types::Lsn;
use tokio::time::{Instant, sleep};

use super::{LocalClusterMember, POLL_INTERVAL, PromoteOptions, require_no_problems};
use crate::operations::configuration::{self, CurrentSpec};
use crate::operations::error::{Error, Refusal, failed};
use crate::operations::promotion::{CollationResult, PromotionRehearsal};
use crate::operations::recover::{RecoveryJob, RecoveryProgress};
use crate::operations::{BackupContext, ProgressReporter, Step};
use crate::wal::WalRange;

/// How long the agent may take to report the stopped data directory.
const REPORT_TIMEOUT: Duration = Duration::from_secs(60);
/// Name of the adoption check that rejects a standby's data directory. The promotion itself
/// resolves that condition.
const STANDBY_RULE: &str = "adopt.standby";

/// The configuration that the promoted cluster gets.
pub(super) struct PromotionConfig {
    current: CurrentSpec,
    stored: Option<StoredSpec>,
    /// PostgreSQL parameters given with `--set` for the promoted cluster.
    set: BTreeMap<String, String>,
    /// PostgreSQL parameters from the data directory's configuration files, once those have been
    /// read.
    in_files: BTreeMap<String, String>,
    requested_by: String,
}

impl PromotionConfig {
    /// Reads the cluster configuration from both the backup repository and this control plane.
    pub(super) async fn load(
        client: &mut Client,
        context: &BackupContext,
        local: &LocalClusterMember<'_>,
        options: &PromoteOptions,
    ) -> Result<Self, Error> {
        let (set, requested_by) = (&options.set, options.requested_by.clone());
        let usage = |error: standalone::Error| Error::InvalidInput(error.to_string());
        SetOverrides::parse(set)
            .map_err(usage)?
            .check(&local.binaries, &local.user)
            .await
            .map_err(usage)?;
        let set = set.iter().filter_map(|argument| argument.split_once('='));
        let set =
            set.map(|(name, value)| (name.trim().to_ascii_lowercase(), value.to_owned())).collect();
        let current = CurrentSpec::fetch(client, &local.cluster).await.map_err(failed)?;
        let (stored, warnings) =
            configuration::read_newest(&local.repository).await.map_err(failed)?;
        let loaded = Self { current, stored, set, in_files: BTreeMap::new(), requested_by };
        let left_out = loaded
            .merged()
            .left_out
            .into_iter()
            .map(|line| format!("not copied from the primary cluster's configuration: {line}"));
        for line in warnings.into_iter().chain(left_out) {
            context.note(&line)?;
        }
        Ok(loaded)
    }

    fn merged(&self) -> MergedSpec {
        let current = || self.current.to_stored("", None);
        let mut stored = self.stored.clone().unwrap_or_else(current);
        stored.spec.parameters.extend(self.in_files.clone());
        let mut merged = stored.merge_into(self.current.destination());
        merged.spec.parameters.retain(|name, _| !self.set.contains_key(&name.to_ascii_lowercase()));
        merged.spec.parameters.extend(self.set.clone());
        merged
    }

    /// Writes the cluster configuration from the backup repository into the stopped data directory,
    /// and overrides the settings that will differ after the promotion.
    pub(super) fn install(&mut self, local: &LocalClusterMember<'_>) -> Result<(), Error> {
        let (data, user) = (&local.member.data_dir, &local.user);
        let stored = self.stored.as_ref().map(|stored| &stored.spec);
        configuration::install(stored, data, user).map_err(failed)?;
        let read = || adopt::read(data, &adopt::locate_config(data, &HostServices::default()));
        standalone::detach(data, user, Some(&SetOverrides::default())).map_err(failed)?;
        self.in_files = files::as_user(user, data, read).map_err(failed)?.parameters;
        let mut overrides = self.merged().spec.parameters;
        // A replay never archives.
        overrides.retain(|name, value| {
            self.in_files.get(name).is_some_and(|old| old != value) && !name.starts_with("archive_")
        });
        let arguments: Vec<_> =
            overrides.iter().map(|(name, value)| format!("{name}={value}")).collect();
        let overrides = SetOverrides::parse(&arguments).map_err(failed)?;
        standalone::detach(data, user, Some(&overrides)).map(drop).map_err(failed)
    }

    /// Reports the values that the whole cluster would get from this member's files, and refuses weaker
    /// ones. The primary may have reset them since the base backup.
    pub(super) fn check_file_values(&self, context: &BackupContext) -> Result<(), Error> {
        let Some(StoredSpec { spec: stored, .. }) = &self.stored else { return Ok(()) };
        let merged = self.merged().spec;
        for (name, value) in &self.in_files {
            let has = |parameters: &BTreeMap<String, String>| {
                parameters.iter().any(|(key, own)| {
                    key.eq_ignore_ascii_case(name) && own.eq_ignore_ascii_case(value)
                })
            };
            let is_chosen =
                [&stored.parameters, &self.current.spec.parameters, &self.set].into_iter().any(has);
            if is_chosen || !has(&merged.parameters) {
                continue;
            }
            let text = format!(
                "{name} = {} comes from this member's files, such as postgresql.auto.conf",
                redacted_value(name, value)
            );
            if is_weaker_than(stored, name, value) {
                return Err(Error::InvalidInput(format!(
                    "{text}, and is weaker than the primary cluster's value; choose one with --set {name}=VALUE"
                )));
            }
            context.note(&text)?;
        }
        Ok(())
    }

    /// Checks that the cluster can be promoted although it may lack commits.
    pub(super) fn check_for_lost_commits(&self) -> Result<(), Error> {
        check_for_older_data(&self.merged().spec.parameters)
            .map_err(|problem| Error::InvalidInput(problem.to_string()))
    }

    /// Submits the promoted cluster's configuration to the control plane. With `dry_run` it is only
    /// validated.
    pub(super) async fn submit(
        &self,
        client: &mut Client,
        cluster: &str,
        dry_run: bool,
    ) -> Result<(), Error> {
        let request = v1::UpdateSpecRequest {
            cluster: cluster.to_owned(),
            expect_revision: self.current.revision,
            spec: Some(convert::spec(&self.merged().spec)),
            dry_run,
            requested_by: self.requested_by.clone(),
            // No member has reported PostgreSQL's parameters to the leader yet. The test start
            // checks them.
            no_validate: true,
        };
        client.update_spec(request).await?;
        Ok(())
    }
}

/// Refuses the promotion if the control plane would not make this member the primary, or if the
/// member could not accept writes for lack of synchronous standbys.
pub(super) fn check_members(
    cluster: &v1::Cluster,
    member: &str,
    configuration: &PromotionConfig,
) -> Result<(), Error> {
    member_problem(cluster, member, &configuration.merged().spec)
        .map_or(Ok(()), |refusal| Err(refusal.into()))
}

/// Refuses a planned promotion unless a member has the primary's collations, and warns in a forced one.
pub(super) fn check_collations(
    context: &BackupContext,
    options: &PromoteOptions,
    member: &str,
    found: CollationResult,
) -> Result<(), Error> {
    let member = member.to_owned();
    let refusal = match found {
        Ok(None) => return Ok(()),
        Ok(Some(problem)) => Refusal::CollationMismatch { member, problem },
        Err(error) => Refusal::CollationsUnknown { member, reason: error.to_string() },
    };
    if !options.accept_data_loss {
        return Err(refusal.into());
    }
    context
        .note(&format!("warning: {refusal}; indexes may need REINDEX before clients connect"))?;
    Ok(())
}

fn member_problem(cluster: &v1::Cluster, member: &str, spec: &ClusterSpec) -> Option<Refusal> {
    let tags = |m: &v1::Member| m.tags.clone().unwrap_or_default();
    let is_promotable = |m: &v1::Member| !m.nofailover && tags(m).delay_ms == 0;
    if !cluster.members.iter().any(|m| m.name == member && is_promotable(m)) {
        return Some(Refusal::NotPromotable { member: member.to_owned() });
    }
    let is_up = |m: &v1::Member| {
        matches!(m.reachability(), v1::Reachability::Reporting | v1::Reachability::Awaited)
    };
    let others = cluster.members.iter().filter(|m| m.name != member);
    let standbys = others.filter(|m| is_up(m) && is_promotable(m) && !tags(m).nosync).count();
    let needed = spec.write_quorum_min as usize;
    (spec.synchronous != SynchronousMode::Async && standbys < needed)
        .then_some(Refusal::TooFewStandbys { needed, standbys })
}

/// Starts PostgreSQL with the cluster's settings and replays all WAL. `required` is the LSN to
/// reach: the end of the demoted cluster's WAL, from its demotion token.
pub(super) async fn rehearse(
    local: &LocalClusterMember<'_>,
    configuration: &PromotionConfig,
    wal_range: &WalRange,
    required: Lsn,
    reporter: &impl ProgressReporter,
) -> Result<CollationResult, Error> {
    let (program, spec) = (std::env::current_exe()?, configuration.merged().spec);
    let state_dir = local.node.member_state_dir(local.member);
    // Data on a later timeline came from a lost repository, and already has all WAL that exists.
    let timeline = local.control().await?.newest_timeline();
    let end = if timeline > wal_range.timeline() { Lsn(1) } else { wal_range.to };
    let job = RecoveryJob {
        cut: wal_range.gap_lsn(),
        ..local.recovery_job(timeline.max(wal_range.timeline()), &program)
    };
    let versions = configuration.stored.as_ref().map(|stored| stored.collation_versions.clone());
    let rehearsal = PromotionRehearsal {
        member: local.member,
        state_dir: &state_dir,
        spec: &spec,
        end,
        required,
        collation_versions: versions.unwrap_or_default(),
    };
    let replay = RecoveryProgress::default();
    let rehearsed = rehearsal.run(&job, &local.repository, &replay);
    reporter.track(rehearsed, Step::Rehearse(&replay)).await.map_err(|error| {
        let member = local.member.name.to_string();
        Error::Refused(Refusal::RehearsalFailed { member, reason: error.to_string() })
    })
}

/// Checks that the control plane could start managing the stopped standby's data directory as its
/// cluster.
pub(super) async fn check_adoption(
    client: &mut Client,
    local: &LocalClusterMember<'_>,
    requested_by: &str,
) -> Result<(), Error> {
    let request = local.adoption_dry_run(requested_by);
    let started = Instant::now();
    loop {
        let mut problems = client.adopt_cluster(&request).await?.problems;
        problems.retain(|problem| problem.rule != STANDBY_RULE);
        if problems.is_empty() || started.elapsed() > REPORT_TIMEOUT {
            return require_no_problems(problems);
        }
        sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_that_could_not_open_for_writes_is_refused() {
        let member = |name: &str, reachability: v1::Reachability| v1::Member {
            name: name.to_owned(),
            reachability: reachability.into(),
            ..Default::default()
        };
        let members =
            vec![member("x", v1::Reachability::Reporting), member("y", v1::Reachability::Silent)];
        let mut cluster = v1::Cluster { members, ..Default::default() };
        let mut spec = ClusterSpec::new(["x", "y"].map(|name| name.parse().unwrap()).into());
        assert_eq!(member_problem(&cluster, "x", &spec), None);
        spec.write_quorum_min = 1;
        assert_eq!(
            member_problem(&cluster, "x", &spec),
            Some(Refusal::TooFewStandbys { needed: 1, standbys: 0 })
        );
        assert_eq!(member_problem(&cluster, "y", &spec), None);
        cluster.members[1].nofailover = true;
        assert_eq!(
            member_problem(&cluster, "y", &spec),
            Some(Refusal::NotPromotable { member: "y".to_owned() })
        );
    }
}
