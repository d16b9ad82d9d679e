//! Registration of the member with the control plane.

use std::time::Duration;

use quorate_agent_rpc::wire::{RegisterRequest, RpcError};
use quorate_agent_rpc::{RpcFailure, Transport};
use quorate_domain::state::ClusterState;
use quorate_domain::state::observation::DataDirState;
use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime;
use tracing::error;

use super::{REGISTER_TIMEOUT, Worker};
use crate::driver::Database;
use crate::problem_topic;

impl<RT: Runtime, T: Transport, D: Database, C: Clock> Worker<RT, T, D, C> {
    pub(super) async fn register(&mut self, state: Option<&ClusterState>) {
        let data = self.shared.lock().data.clone();
        let member = &self.shared.member;
        let level = self.snapshots.borrow().level;
        let tags = self.shared.tags_for_level(level);
        let listed = state.and_then(|s| s.members.get(&member.name)).is_some_and(|m| {
            m.address == member.address
                && m.agent_address == member.agent_address
                && m.priority == member.priority
                && m.tags == tags
                && m.node == self.shared.options.node
        });
        let now = self.shared.clock.now();
        if (listed && self.registered.as_ref() == Some(&data)) || now < self.register_at {
            return;
        }
        // A slow control plane must not delay a running primary.
        let is_primary = self.shared.lock().primary_epoch().is_some();
        if is_primary && listed {
            return;
        }
        let Some(_turn) = self.client.take_registration_turn(now) else { return };
        self.register_at = now.plus(Duration::from_millis(300));
        let request = RegisterRequest {
            cluster: member.cluster.clone(),
            spec: member.spec.clone(),
            member: member.name.clone(),
            node: self.shared.options.node.clone(),
            address: member.address.clone(),
            agent_address: member.agent_address.clone(),
            priority: member.priority,
            tags,
            adopt: member.adopt,
            generation: self.shared.lock().record.generation,
            system_id: match &data {
                DataDirState::Present { system_id } => Some(*system_id),
                _ => None,
            },
        };
        let work = self.client.register(&request, REGISTER_TIMEOUT);
        // After a cancellation the outcome is unknown, so registration is retried.
        let Some(answer) = self.unless_stopped(work).await else { return };
        match answer {
            Ok(mut reply) => {
                reply
                    .differences
                    .retain(|key| key != "failsafe" || self.shared.member.sets_failsafe);
                self.registered = Some(data);
                self.shared.set_problem("registration", None);
                let differences = (!reply.differences.is_empty()).then(|| {
                    format!(
                        "this node's configuration differs from the cluster configuration, which \
                         takes precedence: {}",
                        reply.differences.join(", ")
                    )
                });
                self.shared.set_problem(problem_topic::CONFIGURATION, differences);
            }
            Err(RpcFailure::Remote { error: RpcError::Rejected(rejection), .. }) => {
                let text = format!("registration refused: {rejection}");
                let already_reported =
                    self.shared.lock().problems.get("registration") == Some(&text);
                if !already_reported {
                    // Log only once, because registration is retried every two seconds.
                    error!(
                        member = %member.name, rule = rejection.rule().name, %rejection,
                        "registration refused"
                    );
                }
                self.shared.set_problem("registration", Some(text));
                self.register_at = now.plus(Duration::from_secs(2));
            }
            Err(failure) => {
                tracing::debug!(member = %member.name, %failure, "not registered yet");
            }
        }
    }
}
