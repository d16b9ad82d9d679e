//! The API call that adopts existing servers, or previews that while they still run.

use std::time::Duration;

use quorate_domain::spec::hba::split_fields;
use quorate_domain::spec::hba_order::rule_parts;
use quorate_domain::spec::{MergeDestination, StoredSpec, without_auth_options};
use quorate_domain::state::adoption::{
    AdoptableData, Adoption, AdoptionRefusal, SourceServer, import,
};
use quorate_domain::state::command::Change;
use quorate_domain::state::observation::Observations;
use quorate_domain::state::{ClusterPhase, ClusterSpec, ClusterState};
use quorate_domain::{Command, CommandReply, ControlState, Rejection, apply, plan};
use quorate_pb::v1;
use quorate_types::{ClusterName, Epoch, MemberName};

use super::{DRY_RUN_POSITION, check, observations};
use crate::error::Error;
use crate::handlers::access::AccessError;
use crate::handlers::operations::{Operations, POLL_INTERVAL, require_leader};
use crate::handlers::status::find_cluster;
use crate::request;
use crate::timer::poll_until;

/// Maximum wait for current inspections. It covers two that nearly reach the agent's timeout.
const INSPECTION_TIMEOUT: Duration = Duration::from_secs(25);

impl Operations {
    pub(crate) async fn adopt_cluster(
        &self,
        request: v1::AdoptClusterRequest,
    ) -> Result<v1::AdoptClusterResponse, Error> {
        let cluster = request::cluster(&request.cluster)?;
        let named = match request.primary.as_str() {
            "" => None,
            name => Some(request::member(name)?),
        };
        let (named, by) = (named.as_ref(), request::requested_by(&request.requested_by)?);
        let mut state = self.confirmed_state().await?;
        uninitialized_cluster(&state, &cluster)?;
        self.await_reports(&cluster, None).await;
        if !request.dry_run {
            self.await_inspections(&cluster, named.filter(|_| request.alone)).await?;
            state = self.confirmed_state().await?;
        }
        let committed = uninitialized_cluster(&state, &cluster)?;
        let view = self.source.view();
        let observed = observations(&view, &cluster);
        let (adoption, refusals) =
            match plan::check_adoption(committed, &observed, named, by, view.now, request.alone) {
                Ok(adoption) => (Some(adoption), Vec::new()),
                Err(refusals) if request.dry_run => {
                    (plan::preview_adoption(committed, &observed, named, view.now), refusals)
                }
                Err(refusals) => {
                    let first = refusals.into_iter().next().unwrap_or(AdoptionRefusal::NoData);
                    return Err(Rejection::from(first).into());
                }
            };
        let running = plan::adoptable_data(&observed).filter(|(_, data)| data.source.is_running);
        let running: Vec<_> = running.map(|(member, _)| member).collect();
        let is_running = |refusal: &AdoptionRefusal| matches!(refusal, AdoptionRefusal::Problem { member, .. } if running.contains(&member));
        let awaits_stop = !running.is_empty() && refusals.iter().all(is_running);
        let mut rejections: Vec<Rejection> = refusals.into_iter().map(Rejection::from).collect();
        let chosen = adoption.and_then(|adoption| {
            let (_, data) =
                plan::adoptable_data(&observed).find(|(m, _)| **m == adoption.member)?;
            Some((Adoption { named: named.is_some(), ..adoption }, data))
        });
        let Some((mut adoption, data)) = chosen else {
            let problems = rejections.iter().map(check).collect();
            return Ok(v1::AdoptClusterResponse { problems, ..Default::default() });
        };

        let mut response = describe(&adoption, data, &observed);
        check_expected_data(&request, &response)?;
        let mut spec = merge_stored_spec(&state, &cluster, committed, data, &mut response);
        if request.protect_archive
            && let Err(text) = import::protect_archive(&committed.spec, &mut spec, data)
        {
            rejections.push(problem(&adoption.member, text));
        }
        let mut imported = import::plan_import(&spec, member_count(committed), state.level, data);
        if data.source.is_foreign {
            let members = committed.members.iter();
            let tags: Vec<_> = members.map(|(name, m)| (name.clone(), m.tags.clone())).collect();
            imported.problems.extend(import::tag_problem(&tags, data.source.write_quorum));
        }
        let lacks_level = imported.needs_higher_level && data.source.is_foreign;
        rejections.extend(added_access(&spec, data).map(|text| problem(&adoption.member, text)));
        rejections
            .extend(imported.problems.into_iter().map(|text| problem(&adoption.member, text)));
        rejections.extend(compare_standbys(committed, &observed, &adoption, data, &mut response));
        response.left_out.extend(imported.left_out);
        response.left_out.extend(hba_precedence_warning(&cluster, &spec.hba, &adoption.hba));
        response.parameters = imported.parameters.clone().into_iter().collect();
        adoption.parameters = imported.parameters;

        let (expect_revision, by) = (committed.spec_revision, adoption.by.clone());
        let update =
            (spec != committed.spec).then_some(Change::UpdateSpec { expect_revision, spec, by });
        let at = self.source.wall();
        let changes = update.into_iter().chain([Change::Adopt(adoption)]);
        let commands: Vec<_> =
            changes.map(|change| Command { cluster: cluster.clone(), at, change }).collect();
        // Both are tried first, so a refused adoption leaves the configuration as it was.
        if rejections.is_empty() || awaits_stop {
            let mut scratch = ControlState::clone(&state);
            rejections.extend(commands.iter().find_map(|command| {
                match apply(&mut scratch, DRY_RUN_POSITION, command) {
                    CommandReply::Rejected(rejection) => Some(rejection),
                    CommandReply::Applied { .. } | CommandReply::Nothing => None,
                }
            }));
        }
        if request.dry_run {
            response.awaits_stop = awaits_stop && !lacks_level && rejections.len() == running.len();
            response.problems = rejections.iter().map(check).collect();
            response.problems.extend(lacks_level.then(|| level_check(data)));
            return Ok(response);
        }
        if lacks_level {
            return Err(AccessError::OutdatedNodes.into());
        }
        if let Some(rejection) = rejections.into_iter().next() {
            return Err(rejection.into());
        }
        for command in commands {
            self.apply(command.cluster, command.change, None).await?;
        }
        Ok(response)
    }

    /// Waits until the members, or `only` that one, have inspected their data again.
    async fn await_inspections(
        &self,
        cluster: &ClusterName,
        only: Option<&MemberName>,
    ) -> Result<(), Error> {
        let mut wait = plan::InspectionWait::new(only.cloned());
        let mut poll = || -> Result<_, Error> {
            let view = self.source.view();
            require_leader(&view)?;
            Ok(wait.poll(&observations(&view, cluster), view.now))
        };
        let is_over = || (!matches!(poll(), Ok(Err(_)))).then_some(());
        poll_until(POLL_INTERVAL, INSPECTION_TIMEOUT, is_over).await;
        poll()?.map_err(|refusal| Rejection::from(refusal).into())
    }
}

fn uninitialized_cluster<'a>(
    state: &'a ControlState,
    cluster: &ClusterName,
) -> Result<&'a ClusterState, Error> {
    let committed = find_cluster(state, cluster)?;
    if committed.phase == ClusterPhase::AwaitingMembers {
        return Ok(committed);
    }
    let phase = format!(
        "already initialized; to adopt again after a rollback, run `hactl cluster remove \
         {cluster} --force` and `hactl cluster create {cluster} --file \
         /etc/quorate/hanode.toml`"
    );
    Err(Rejection::WrongPhase { phase }.into())
}

/// Refuses other data than a dry run has shown to the caller.
fn check_expected_data(
    request: &v1::AdoptClusterRequest,
    found: &v1::AdoptClusterResponse,
) -> Result<(), Error> {
    for (field, value, found) in [
        ("expect_member", &request.expect_member, &found.member),
        ("expect_system_id", &request.expect_system_id, &found.system_id),
    ] {
        request::check_expected(field, (!value.is_empty()).then_some(value), found)?;
    }
    Ok(())
}

fn problem(member: &MemberName, problem: String) -> Rejection {
    AdoptionRefusal::Problem { member: member.clone(), problem }.into()
}

fn level_check(data: &AdoptableData) -> v1::Check {
    let names: Vec<_> = data.source.conditional_parameters.keys().map(String::as_str).collect();
    let message = format!(
        "some nodes cannot import all of these parameters: {}; upgrade all nodes, or remove the \
         parameters from the server",
        names.join(", ")
    );
    v1::Check { rule: AccessError::OutdatedNodes.rule().name.to_owned(), message }
}

/// Finds a configured line that the server lacks, and that may admit clients whom it refuses.
/// PostgreSQL does not start without rules, so an emptied file asks for the configured ones.
fn added_access(spec: &ClusterSpec, data: &AdoptableData) -> Option<String> {
    if !data.source.is_foreign || data.hba.is_empty() {
        return None;
    }
    let rules = spec.hba.iter().filter(|rule| rule_parts(rule)[2] != "reject");
    let maps = spec.ident.iter().map(|map| ("ident", map, &data.ident));
    let (option, line, _) = rules
        .map(|rule| ("hba", rule, &data.hba))
        .chain(maps)
        .find(|(_, line, own)| own.iter().all(|own| split_fields(own) != split_fields(line)))?;
    Some(format!(
        "the cluster's {option} has \"{}\", which the server's pg_{option}.conf lacks; run `hactl \
         config set --unset {option} --allow-empty-hba --no-wait`, and add the line after the \
         adoption if you need it",
        without_auth_options(line)
    ))
}

fn member_count(cluster: &ClusterState) -> usize {
    cluster.members.len().max(cluster.spec.bootstrap_members.len())
}

/// Returns the parts of the response that do not depend on the cluster configuration.
fn describe(
    adoption: &Adoption,
    data: &AdoptableData,
    observed: &Observations,
) -> v1::AdoptClusterResponse {
    let steps = plan::adoptable_data(observed)
        .flat_map(|(member, data)| data.steps.iter().map(move |step| format!("{member}: {step}")));
    let first_epoch = adoption.base.max(adoption.epoch).next().0;
    let mut warnings = data.source.warnings.clone();
    if adoption.named {
        let waived = plan::waived_refusals(observed, &adoption.member);
        warnings.extend(waived.iter().map(|text| format!("--primary overrides a refusal: {text}")));
    }
    let servers = Vec::from_iter(plan::adoptable_data(observed).map(|(m, own)| (m, &*own.source)));
    let archives = data.source.is_foreign && import::archives_wal(data);
    warnings.extend(archive_search_gap(&servers, archives).map(|gap| {
        format!(
            "{gap}; check that the archive lacks {first_epoch:08X}.history, or a recovery from it \
             can return another server's data"
        )
    }));
    v1::AdoptClusterResponse {
        member: adoption.member.to_string(),
        system_id: adoption.system_id.to_string(),
        timeline: adoption.epoch.0,
        hba: adoption.hba.clone(),
        ident: adoption.ident.clone(),
        left_out: data.left_out.clone(),
        warnings,
        steps: steps.collect(),
        first_epoch,
        ..Default::default()
    }
}

/// Returns the reason why the WAL archive may have a timeline that no server has found.
fn archive_search_gap(servers: &[(&MemberName, &SourceServer)], archives: bool) -> Option<String> {
    if let Some((member, _)) = servers.iter().find(|(_, server)| server.is_search_incomplete) {
        return Some(format!(
            "the restore_command of {member} failed or timed out, so its search of the WAL archive \
             is incomplete"
        ));
    }
    let gap = match servers.iter().filter_map(|(_, server)| server.archived_timeline).max() {
        None => "no server has a restore_command that finds a history file in the WAL archive",
        Some(Epoch(1)) => {
            "restore_command finds no later timeline, but timeline 1 has no history file to test \
             it with"
        }
        Some(_) => return None,
    };
    archives.then(|| gap.to_owned())
}

/// Returns the cluster configuration, merged with the one that restored data brings with it.
fn merge_stored_spec(
    state: &ControlState,
    cluster: &ClusterName,
    committed: &ClusterState,
    data: &AdoptableData,
    response: &mut v1::AdoptClusterResponse,
) -> ClusterSpec {
    let stored = data.stored.as_deref().map(serde_json::from_str::<StoredSpec>);
    let Some(Ok(mut stored)) = stored else { return committed.spec.clone() };
    // The files were generated from the stored spec, and the operator may have edited them since.
    stored.spec.parameters.extend(data.parameters.clone());
    (stored.spec.hba, stored.spec.ident) = (data.hba.clone(), data.ident.clone());
    let merged = stored.merge_into(MergeDestination {
        spec: &committed.spec,
        ran_before: state.removed_clusters.iter().any(|r| r.name == *cluster && r.epoch.0 > 0),
        members: member_count(committed),
        level: state.level,
    });
    // The import lists the omitted parameters.
    let is_parameter =
        |line: &String| data.parameters.keys().any(|name| line.starts_with(&format!("{name} = ")));
    response.left_out.extend(merged.left_out.into_iter().filter(|line| !is_parameter(line)));
    response.stored_configuration = stored.describe();
    merged.spec
}

/// Reports what the standbys lose by getting the primary's configuration. An operator who names the
/// primary has chosen to discard their access rules.
fn compare_standbys(
    cluster: &ClusterState,
    observed: &Observations,
    adoption: &Adoption,
    primary: &AdoptableData,
    response: &mut v1::AdoptClusterResponse,
) -> Vec<Rejection> {
    let mut rejections = Vec::new();
    for (member, data) in plan::adoptable_data(observed) {
        if !(data.standby && data.source.is_foreign && primary.source.is_foreign) {
            continue;
        }
        match import::access_difference(primary, data) {
            Some(text) if adoption.named => response.warnings.push(format!("{member}: {text}")),
            Some(text) => rejections.push(problem(member, text + "; make the files equal")),
            None => {}
        }
        let has_delay = cluster.members.get(member).is_some_and(|m| m.tags.delay_ms > 0);
        if data.source.delays_replay && !has_delay {
            let text = "this standby would lose its recovery_min_apply_delay; set delay_ms in its \
                        [[member]] section and restart hanode, or remove the parameter";
            rejections.push(problem(member, text.to_owned()));
        }
        if let (Some(own), Some(theirs)) = (data.source.has_checksums, primary.source.has_checksums)
            && own != theirs
        {
            response.warnings.push(format!(
                "{member} has data_checksums {}, unlike the primary, and a clone gets the setting of \
                 its source; to have checksums everywhere, run pg_checksums --enable on each stopped \
                 server that lacks them",
                if own { "on" } else { "off" }
            ));
        }
        let names = import::differing_parameters(primary, data).join(", ");
        if !names.is_empty() {
            response.warnings.push(format!("{member} gets the primary's values of {names}"));
        }
    }
    rejections
}

/// Returns a warning if an adoption would let `pg_hba.conf` rules of the cluster configuration
/// (`configured`) match before rules `imported` from the existing server, which they do not precede
/// there. The text becomes an entry of the response field `left_out`, which every version of
/// `hactl` prints.
fn hba_precedence_warning(
    cluster: &ClusterName,
    configured: &[String],
    imported: &[String],
) -> Option<String> {
    // Authentication options can contain a password.
    let quote = |(rule, _): (&String, &String)| format!("\"{}\"", without_auth_options(rule));
    let mut shadowing: Vec<_> =
        import::reordered_rules(configured, imported).into_iter().map(quote).collect();
    shadowing.dedup();
    if shadowing.is_empty() {
        return None;
    }
    Some(format!(
        "the precedence of the server's pg_hba.conf rules. WARNING: the cluster configuration puts \
         {} before imported rules. The first matching rule wins, so it may admit clients that \
         the server refuses. Hint: to keep exactly the server's rules, run `hactl \
         config set --cluster {cluster} --unset hba --allow-empty-hba --no-wait` before the \
         adoption. After it, correct hba with `hactl config edit --cluster {cluster}`.",
        shadowing.join(", ")
    ))
}

#[cfg(test)]
mod tests {
    use super::{Epoch, SourceServer, archive_search_gap, hba_precedence_warning};
    use crate::request;

    const GENERATED: &str = "host all all samenet scram-sha-256";
    const REJECT: &str = "host all guest all reject";

    fn warning(configured: &[&str], imported: &[&str]) -> Option<String> {
        let owned = |rules: &[&str]| rules.iter().map(|r| (*r).to_owned()).collect::<Vec<_>>();
        let cluster = request::cluster("main").unwrap();
        hba_precedence_warning(&cluster, &owned(configured), &owned(imported))
    }

    #[test]
    fn warns_unless_the_archive_was_searched_with_a_working_command() {
        let member = request::member("a").unwrap();
        let gap = |newest: Option<u64>, is_search_incomplete: bool| {
            let archived_timeline = newest.map(Epoch);
            let server =
                SourceServer { archived_timeline, is_search_incomplete, ..Default::default() };
            archive_search_gap(&[(&member, &server)], true)
        };
        assert_eq!(gap(Some(2), false), None);
        assert!(gap(Some(2), true).unwrap().contains("incomplete"));
        assert!(gap(Some(1), false).unwrap().contains("timeline 1"));
        assert!(gap(None, false).unwrap().contains("no server"));
    }

    #[test]
    fn warns_of_configured_rules_that_precede_imported_rules() {
        let text = warning(&[GENERATED], &[REJECT]).unwrap();
        for part in [GENERATED, "first matching rule wins", "--cluster main --unset hba"] {
            assert!(text.contains(part), "{part}: {text}");
        }
        // The server has the rule too, but after its reject rule.
        assert!(warning(&[GENERATED], &[REJECT, GENERATED]).is_some());
        let text = warning(&["host all all all ldap ldapbindpasswd=hunter2"], &[REJECT]).unwrap();
        assert!(text.contains("all ldap") && !text.contains("hunter2"), "{text}");
    }

    #[test]
    fn does_not_warn_if_imported_rules_keep_their_precedence() {
        assert_eq!(warning(&[], &[REJECT]), None);
        assert_eq!(warning(&[GENERATED], &[]), None);
        assert_eq!(warning(&[REJECT, GENERATED], &[REJECT]), None);
        assert_eq!(warning(&["host  all guest all  reject"], &[REJECT, GENERATED]), None);
    }
}
