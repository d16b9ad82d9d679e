//! API calls that remove and permit members, and create, adopt, list and remove clusters.

use quorate_domain::spec::{MergeDestination, StoredSpec, without_auth_options};
use quorate_domain::state::ClusterPhase;
use quorate_domain::state::clusters::ClustersChange;
use quorate_domain::state::command::Change;
use quorate_domain::state::membership::MembershipChange;
use quorate_domain::state::observation::{MemberCondition, Observations, ReceivedReport};
use quorate_domain::state::request_token::RequestToken;
use quorate_domain::status::view::NodeView;
use quorate_domain::{Command, CommandReply, ControlState, RaftPosition, Rejection, apply, plan};
use quorate_pb::v1;
use quorate_types::{ClusterName, MemberName};

use crate::error::Error;
use crate::handlers::access::AccessError;
use crate::handlers::operations::Operations;
use crate::handlers::status::find_cluster;
use crate::{convert, request};

/// Placeholder Raft log position for dry runs. No real entry has it.
const DRY_RUN_POSITION: RaftPosition = RaftPosition { term: 0, index: 0 };

fn observations(view: &NodeView, cluster: &ClusterName) -> Observations {
    view.clusters.get(cluster).map(|c| c.observations.clone()).unwrap_or_default()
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
    let server_position = |rule: &String| {
        imported.iter().position(|line| line.split_whitespace().eq(rule.split_whitespace()))
    };
    // The order that `apply` produces.
    let appended = imported.iter().filter(|rule| !configured.contains(rule));
    let positions: Vec<_> = configured.iter().chain(appended).map(server_position).collect();
    let mut shadowing = Vec::new();
    for (index, rule) in configured.iter().enumerate() {
        let position = positions[index].unwrap_or(usize::MAX);
        if positions[index + 1..].iter().flatten().any(|later| *later < position) {
            // Authentication options can contain a password.
            shadowing.push(format!("\"{}\"", without_auth_options(rule)));
        }
    }
    if shadowing.is_empty() {
        return None;
    }
    Some(format!(
        "the precedence of the server's pg_hba.conf rules. WARNING: the cluster configuration puts \
         {} before imported rules. The first matching rule wins, so an imported reject, hostssl, \
         cert or ldap rule may never apply. Hint: to keep exactly the server's rules, run `hactl \
         config set --cluster {cluster} --unset hba --allow-empty-hba --no-wait` before the \
         adoption. After it, correct hba with `hactl config edit --cluster {cluster}`.",
        shadowing.join(", ")
    ))
}

/// Applies a command to a copy of the committed state and returns the result.
fn simulate(state: &ControlState, command: &Command) -> Result<(), Rejection> {
    match apply(&mut state.clone(), DRY_RUN_POSITION, command) {
        CommandReply::Rejected(rejection) => Err(rejection),
        CommandReply::Applied { .. } | CommandReply::Nothing => Ok(()),
    }
}

/// Returns, for each member with existing data, the steps that disable the automatic start of its
/// PostgreSQL when Quorate takes over (adopts) the cluster.
fn autostart_steps(observations: &Observations) -> Vec<String> {
    let member_steps =
        |(member, observed): (&MemberName, &ReceivedReport)| match &observed.report.condition {
            MemberCondition::Adoptable(found) => {
                found.steps.iter().map(|step| format!("{member}: {step}")).collect()
            }
            _ => Vec::new(),
        };
    observations.members.iter().flat_map(member_steps).collect()
}

fn check(rejection: &Rejection) -> v1::Check {
    v1::Check { rule: rejection.rule().name.to_owned(), message: rejection.to_string() }
}

impl Operations {
    pub(crate) async fn remove_member(
        &self,
        request: v1::RemoveMemberRequest,
    ) -> Result<v1::RemoveMemberResponse, Error> {
        let cluster = request::cluster(&request.cluster)?;
        let member = request::member(&request.member)?;
        let by = request::requested_by(&request.requested_by)?;
        let token = request::token(&request.request_id, "remove member", &request)?;
        let state = self.confirmed_state().await?;
        let committed = find_cluster(&state, &cluster)?;
        if committed.completed_request(token.as_ref())?.is_some() {
            return Ok(v1::RemoveMemberResponse::default());
        }
        self.await_reports(&cluster, None).await;
        let view = self.source.view();
        let observed = observations(&view, &cluster);
        let change = Change::Membership(MembershipChange::BeginRemoval {
            expect_epoch: committed.epoch,
            member: member.clone(),
            by,
        });
        let command = Command { cluster, at: self.source.wall(), change };
        let outcome = simulate(&state, &command).and_then(|()| {
            plan::check_member_removal(committed, &observed, &member, view.now)
                .map_err(Rejection::from)
        });
        let problems = self.propose_checked(command, outcome, request.dry_run, token).await?;
        Ok(v1::RemoveMemberResponse { problems })
    }

    pub(crate) async fn permit_member(
        &self,
        request: v1::PermitMemberRequest,
    ) -> Result<v1::PermitMemberResponse, Error> {
        let cluster = request::cluster(&request.cluster)?;
        let member = request::member(&request.member)?;
        let by = request::requested_by(&request.requested_by)?;
        let state = self.confirmed_state().await?;
        find_cluster(&state, &cluster)?;
        let token = request::token(&request.request_id, "permit member", &request)?;
        let change = Change::Membership(MembershipChange::Permit { member, by });
        self.apply(cluster, change, token).await?;
        Ok(v1::PermitMemberResponse {})
    }

    pub(crate) async fn create_cluster(
        &self,
        request: v1::CreateClusterRequest,
    ) -> Result<v1::CreateClusterResponse, Error> {
        let cluster = request::cluster(&request.cluster)?;
        let by = request::requested_by(&request.requested_by)?;
        let state = self.confirmed_state().await?;
        if request.specification.trim().is_empty()
            && let Some(spec) = state.former_spec(&cluster)
        {
            let change = Change::Clusters(ClustersChange::Create { spec: spec.clone(), by });
            self.apply(cluster, change, None).await?;
            return Ok(v1::CreateClusterResponse {});
        }
        let read = quorate_config::parse_cluster_definition(&cluster, &request.specification);
        let spec = read.map_err(|problems| Error::Field {
            field: "specification",
            value: String::new(),
            problem: problems.iter().map(ToString::to_string).collect::<Vec<_>>().join(" "),
        })?;
        if state.level < spec.required_level() {
            return Err(AccessError::OutdatedNodes.into());
        }
        let change = Change::Clusters(ClustersChange::Create { spec, by });
        self.apply(cluster, change, None).await?;
        Ok(v1::CreateClusterResponse {})
    }

    pub(crate) async fn remove_cluster(
        &self,
        request: v1::RemoveClusterRequest,
    ) -> Result<v1::RemoveClusterResponse, Error> {
        let cluster = request::cluster(&request.cluster)?;
        let by = request::requested_by(&request.requested_by)?;
        let state = self.confirmed_state().await?;
        let committed = find_cluster(&state, &cluster)?;
        self.await_reports(&cluster, None).await;
        let view = self.source.view();
        let not_down = plan::members_not_down(committed, &observations(&view, &cluster), view.now);
        let change = Change::Clusters(ClustersChange::Remove {
            expect_epoch: committed.epoch,
            forced: request.force,
            by,
        });
        let command = Command { cluster, at: self.source.wall(), change };
        let known_down = if request.force { Ok(()) } else { not_down.check() };
        let outcome = known_down.map_err(Rejection::from).and_then(|()| simulate(&state, &command));
        let problems = self.propose_checked(command, outcome, request.dry_run, None).await?;
        Ok(v1::RemoveClusterResponse { problems })
    }

    pub(crate) async fn adopt_cluster(
        &self,
        request: v1::AdoptClusterRequest,
    ) -> Result<v1::AdoptClusterResponse, Error> {
        let cluster = request::cluster(&request.cluster)?;
        let named = match request.primary.as_str() {
            "" => None,
            name => Some(request::member(name)?),
        };
        let by = request::requested_by(&request.requested_by)?;
        let state = self.confirmed_state().await?;
        let committed = find_cluster(&state, &cluster)?;
        self.await_reports(&cluster, None).await;
        let view = self.source.view();
        let observed = observations(&view, &cluster);
        let checked = match &committed.phase {
            ClusterPhase::AwaitingMembers => plan::check_adoption(
                committed,
                &observed,
                named.as_ref(),
                by,
                view.now,
                request.alone,
            ),
            // The committed state alone explains the refusal.
            _ => Err(Vec::new()),
        };
        let adoption = match checked {
            Ok(adoption) => adoption,
            Err(refusals) if request.dry_run && !refusals.is_empty() => {
                let problems = refusals.into_iter().map(|r| check(&r.into())).collect();
                return Ok(v1::AdoptClusterResponse { problems, ..Default::default() });
            }
            Err(refusals) => {
                let first = refusals.into_iter().next().map(Rejection::from);
                let phase = convert::committed_status_text(committed);
                return Err(first.unwrap_or(Rejection::WrongPhase { phase }).into());
            }
        };
        let report = observed.members.get(&adoption.member).map(|o| &o.report.condition);
        let mut left_out = match report {
            Some(MemberCondition::Adoptable(found)) => found.left_out.clone(),
            _ => Vec::new(),
        };
        // Restored data brings the cluster configuration with it.
        let mut stored: Option<StoredSpec> = match report {
            Some(MemberCondition::Adoptable(found)) => {
                found.stored.as_deref().and_then(|json| serde_json::from_str(json).ok())
            }
            _ => None,
        };
        let mut spec = committed.spec.clone();
        if let Some(stored) = &mut stored {
            // The files were generated from the stored spec, and the operator may have edited them
            // since.
            stored.spec.parameters.extend(adoption.parameters.clone());
            (stored.spec.hba, stored.spec.ident) = (adoption.hba.clone(), adoption.ident.clone());
            let merged = stored.merge_into(MergeDestination {
                spec: &committed.spec,
                ran_before: state
                    .removed_clusters
                    .iter()
                    .any(|r| r.name == cluster && r.epoch.0 > 0),
                members: committed.members.len().max(committed.spec.bootstrap_members.len()),
                level: state.level,
            });
            // Omitted parameters are listed below.
            let is_parameter = |line: &String| {
                adoption.parameters.keys().any(|name| line.starts_with(&format!("{name} = ")))
            };
            left_out.extend(merged.left_out.into_iter().filter(|line| !is_parameter(line)));
            spec = merged.spec;
        }
        // Values already in the spec take precedence.
        let mut parameters = adoption.parameters.clone();
        parameters.retain(|name, value| {
            let own = spec.parameters.get(name).filter(|own| *own != value);
            let other = |own| format!("{name} = {value}: the cluster configuration has {own}");
            left_out.extend(own.map(other));
            own.is_none()
        });
        left_out.extend(hba_precedence_warning(&cluster, &spec.hba, &adoption.hba));
        let mut response = v1::AdoptClusterResponse {
            member: adoption.member.to_string(),
            system_id: adoption.system_id.to_string(),
            timeline: adoption.epoch.0,
            parameters: parameters.into_iter().collect(),
            hba: adoption.hba.clone(),
            ident: adoption.ident.clone(),
            left_out,
            problems: Vec::new(),
            steps: autostart_steps(&observed),
            first_epoch: adoption.base.max(adoption.epoch).next().0,
            stored_configuration: stored.as_ref().map(StoredSpec::describe).unwrap_or_default(),
        };
        let (expect_revision, by) = (committed.spec_revision, adoption.by.clone());
        let update =
            (spec != committed.spec).then_some(Change::UpdateSpec { expect_revision, spec, by });
        let at = self.source.wall();
        let changes = update.into_iter().chain([Change::Adopt(adoption)]);
        let commands: Vec<_> =
            changes.map(|change| Command { cluster: cluster.clone(), at, change }).collect();
        // Both are tried first, so a refused adoption leaves the configuration as it was.
        let mut scratch = ControlState::clone(&state);
        let outcome = commands.iter().try_for_each(|command| {
            match apply(&mut scratch, DRY_RUN_POSITION, command) {
                CommandReply::Rejected(rejection) => Err(rejection),
                CommandReply::Applied { .. } | CommandReply::Nothing => Ok(()),
            }
        });
        for command in commands {
            response.problems =
                self.propose_checked(command, outcome.clone(), request.dry_run, None).await?;
        }
        Ok(response)
    }

    pub(crate) async fn list_clusters(&self) -> Result<v1::ListClustersResponse, Error> {
        let state = self.confirmed_state().await?;
        let clusters = state.clusters.iter().map(|(n, c)| convert::cluster_summary(n, c));
        Ok(v1::ListClustersResponse {
            clusters: clusters.collect(),
            removed: state.removed_clusters.iter().map(convert::removed_cluster).collect(),
        })
    }

    /// Proposes a membership command through Raft if its checks found no problems. A dry run only
    /// returns the problems.
    async fn propose_checked(
        &self,
        command: Command,
        outcome: Result<(), Rejection>,
        dry_run: bool,
        token: Option<RequestToken>,
    ) -> Result<Vec<v1::Check>, Error> {
        match outcome {
            Err(rejection) if dry_run => return Ok(vec![check(&rejection)]),
            Err(rejection) => return Err(rejection.into()),
            Ok(()) if dry_run => {}
            Ok(()) => drop(self.apply(command.cluster, command.change, token).await?),
        }
        Ok(Vec::new())
    }
}

#[cfg(test)]
mod tests {
    use super::hba_precedence_warning;
    use crate::request;

    const GENERATED: &str = "host all all samenet scram-sha-256";
    const REJECT: &str = "host all guest all reject";

    fn warning(configured: &[&str], imported: &[&str]) -> Option<String> {
        let owned = |rules: &[&str]| rules.iter().map(|r| (*r).to_owned()).collect::<Vec<_>>();
        let cluster = request::cluster("main").unwrap();
        hba_precedence_warning(&cluster, &owned(configured), &owned(imported))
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
