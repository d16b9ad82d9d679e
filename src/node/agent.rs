//! Connects the agent to its members' database drivers and to the controllers, and starts it.

use std::sync::Arc;
use std::time::Duration;

use quorate_agent::ManagedMember;
use quorate_agent::custom_tags::ReadTagsFn;
use quorate_config::{Config, MemberConfig, NodeSecrets, Role};
use quorate_domain::state::alarm::Alarm;
use quorate_driver::{Keyring, PgDatabase, Settings};
use quorate_host::clock::BootClock;
use quorate_host::runtime::{BootRuntime, Boxed};
use quorate_host::watch::Receiver;
use quorate_net::NodeIdentity;
use tokio::task::JoinHandle;

use crate::controller::cache::{ControllerCache, load_cached_controllers};
use crate::rpc::agent_client::GrpcTransport;
use crate::rpc::gate::OwnRefusal;
use crate::rpc::peer::{self, LocalDatabases};
use crate::security::secret;
use crate::view::AgentAccessors;
use crate::{Error, dial_options};

/// Maximum time that proxies get to drain before a switchover. Slightly longer than the largest
/// `drain_ms`.
const PROXY_DRAIN_TIMEOUT: Duration = Duration::from_secs(61);
/// Time without any progress after which PostgreSQL is considered hung.
const HANG_TIMEOUT: Duration = Duration::from_secs(10);

/// The passwords and server certificate of each local member, derived from the nodes' shared
/// secret.
pub(super) type Keyrings = Vec<(MemberConfig, Keyring)>;

/// Handles to the node's running agent. All are empty on a node that runs no agent.
#[derive(Default)]
pub(super) struct AgentHandles {
    pub(super) task: Option<JoinHandle<()>>,
    /// Moves the members' roles to other nodes, once it is polled.
    pub(super) handover: Option<Boxed<'static, ()>>,
    pub(super) promises: Option<quorate_agent_rpc::PromiseHandler>,
    pub(super) accessors: Option<AgentAccessors>,
    pub(super) keyrings: Keyrings,
    pub(super) client: Option<quorate_agent_rpc::RpcClient<GrpcTransport>>,
    pub(super) databases: LocalDatabases,
}

/// Starts the agent, if the node is configured with the agent role and has at least one member.
pub(super) async fn start(
    config: &Config,
    secrets: &NodeSecrets,
    identity: &NodeIdentity,
    clock: Arc<BootClock>,
    (stopping, node_alarms): (Receiver<bool>, Receiver<Vec<Alarm>>),
    controller_cache: ControllerCache,
    refusal: OwnRefusal,
) -> Result<AgentHandles, Error> {
    if !config.has_role(Role::Agent) || config.members.is_empty() {
        return Ok(AgentHandles::default());
    }
    let (members, keyrings) = open_members(config, secrets, identity).await?;
    let databases = members.iter().map(|(_, database)| Arc::downgrade(database)).collect();
    let transport = GrpcTransport::new(identity.clone(), dial_options()).reporting_to(refusal);
    let addresses = controllers_nearest_first(config, &load_cached_controllers(config));
    let client = quorate_agent_rpc::RpcClient::new(Arc::new(transport), addresses);
    tokio::spawn(controller_cache.sync_from_agent(client.reported_controllers()));
    let options = quorate_agent::Options {
        checks_readiness: true,
        node: config.node.name.clone(),
        zone: config.zone.clone(),
        report_interval: Duration::from_millis(config.report_ms),
        hang_timeout: HANG_TIMEOUT,
        drain_timeout: PROXY_DRAIN_TIMEOUT,
        node_alarms,
    };
    let agent = quorate_agent::Agent::new(options, members, clock);
    agent.reload_tags_with(&tag_reader(config));
    let promises = agent.failsafe_handler();
    let handover = Some(agent.handover::<BootRuntime>());
    let paced = client.clone();
    let accessors = AgentAccessors {
        pacing: Arc::new(move || paced.pacing()),
        snapshot: agent.watch_state(),
        has_primary: agent.leads(),
        local_members: agent.local_members(),
        observe: agent.observer(),
        set_cut_off: agent.cut_off_handler(),
        renewals: agent.renewals(),
        controllers: client.reported_controllers(),
    };
    let running = quorate_agent::run::<BootRuntime, _, _, _>(agent, client.clone(), stopping);
    Ok(AgentHandles {
        task: Some(tokio::spawn(running)),
        handover,
        promises: Some(promises),
        accessors: Some(accessors),
        keyrings,
        client: Some(client),
        databases,
    })
}

/// Returns the callback that reads a member's custom tags from the node's configuration file.
fn tag_reader(config: &Config) -> ReadTagsFn {
    let file = config.file.clone();
    Arc::new(move |cluster, member| {
        let file = file.clone();
        let read = move || quorate_config::reload_custom_tags(&file, &cluster, &member);
        Box::pin(async { tokio::task::spawn_blocking(read).await.map_err(|e| e.to_string())? })
    })
}

/// Creates the database driver of each configured member, and its keyring (the credentials derived
/// from the shared secret).
async fn open_members(
    config: &Config,
    secrets: &NodeSecrets,
    identity: &NodeIdentity,
) -> Result<(Vec<(ManagedMember, Arc<PgDatabase>)>, Keyrings), Error> {
    let (mut members, mut keyrings) = (Vec::new(), Vec::new());
    for member in &config.members {
        let error = |source| Error::Member { member: member.key(), source };
        let settings = Settings::from_config(config, member, &secrets.active, &secrets.names);
        let settings = settings.map_err(error)?;
        secret::update_keyring(config, member, &settings.keyring, secrets, identity);
        keyrings.push((member.clone(), settings.keyring.clone()));
        let mut database = PgDatabase::new(settings)
            .await
            .map_err(|source| Error::Database { member: member.key(), source })?;
        peer::set_clients(&mut database, identity.clone());
        let Some(spec) = config.clusters.get(&member.cluster) else { continue };
        let definition = ManagedMember {
            cluster: member.cluster.clone(),
            name: member.name.clone(),
            address: member.address.to_string(),
            agent_address: Some(config.node.advertise.to_string()),
            priority: member.failover_priority,
            tags: member.tags.clone(),
            adopt: member.adopt,
            standby_cluster: member.follow,
            spec: spec.clone(),
            sets_failsafe: !config.failsafe_unset.contains(&member.cluster),
        };
        members.push((definition, Arc::new(database)));
    }
    Ok((members, keyrings))
}

/// Orders the controller addresses: first this node's own controller, which learns of a new leader
/// as early as any, then discovered controllers, then those only in the configuration file.
pub(crate) fn controllers_nearest_first(
    config: &Config,
    learned: &[quorate_config::KnownController],
) -> Vec<String> {
    let (own, others): (Vec<_>, Vec<_>) =
        config.controllers.iter().partition(|c| c.name == config.node.name);
    let mut out: Vec<String> = Vec::new();
    let learned = learned.iter().map(|c| c.address.clone());
    let own = own.into_iter().map(|c| c.address.to_string());
    for address in own.chain(learned).chain(others.into_iter().map(|c| c.address.to_string())) {
        if !out.contains(&address) {
            out.push(address);
        }
    }
    out
}
