//! Converts the proxy's pools, clients and server connections to the messages of the API.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_pb::v1;
use quorate_types::millis;

use crate::{
    ClientFilter, ClientInfo, ClientState, ServerState, StatsHandle, Usage, truncate_name,
};

/// Maximum length of a reported text, in characters. The leader refuses longer ones.
const TEXT_CHARS_MAX: usize = 200;

pub(super) fn count(n: usize) -> u32 {
    u32::try_from(n).unwrap_or(u32::MAX)
}

pub(super) fn abbreviate(text: &str) -> String {
    text.chars().take(TEXT_CHARS_MAX).collect()
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

/// Member names by address.
struct MemberNames(BTreeMap<String, String>);

impl MemberNames {
    fn name(&self, address: &str) -> String {
        abbreviate(self.0.get(address).map_or(address, String::as_str))
    }
}

pub(super) fn usage(cluster: &str, user: &str, database: &str, usage: &Usage) -> v1::PoolUsage {
    v1::PoolUsage {
        cluster: cluster.to_owned(),
        user: truncate_name(user).to_owned(),
        database: truncate_name(database).to_owned(),
        clients: count(usage.clients),
        waiting: count(usage.waiting),
        longest_wait_us: micros(usage.longest_wait),
        servers_active: count(usage.active),
        servers_idle: count(usage.idle),
        servers_pinned: count(usage.pinned),
        servers_free: count(usage.free),
        transactions_total: usage.totals.transactions,
        handoffs_total: usage.totals.handoffs,
        connects_total: usage.totals.connects,
        wait_us_total: micros(usage.totals.wait_time),
        wait_timeouts_total: usage.totals.wait_timeouts,
    }
}

pub(super) fn pools(
    stats: &StatsHandle,
    cluster: &str,
    filter: &ClientFilter,
) -> Vec<v1::ProxyPool> {
    let members = MemberNames(stats.members(cluster));
    let clients = stats.clients(cluster, filter);
    let mut pooled: BTreeMap<(&str, &str), usize> = BTreeMap::new();
    for client in clients.iter().filter(|client| client.pooled) {
        *pooled.entry((&client.identity.user, &client.database)).or_default() += 1;
    }
    let mut rows = Vec::new();
    for pool in stats.pools(cluster, filter) {
        let mut state = Usage {
            clients: pooled.get(&(&*pool.user, &*pool.database)).copied().unwrap_or_default(),
            waiting: pool.waiting,
            longest_wait: pool.longest_wait,
            totals: pool.stats,
            ..Usage::default()
        };
        state.add_servers(&pool);
        rows.push(v1::ProxyPool {
            member: members.name(&pool.address),
            size: count(pool.size),
            pinned_max: count(pool.pinned_max),
            usage: Some(usage(cluster, &pool.user, &pool.database, &state)),
        });
    }
    rows
}

pub(super) fn clients(
    stats: &StatsHandle,
    cluster: &str,
    list: &[ClientInfo],
) -> Vec<v1::ProxyClient> {
    let members = MemberNames(stats.members(cluster));
    list.iter().map(|info| client(info, &members)).collect()
}

fn client(info: &ClientInfo, members: &MemberNames) -> v1::ProxyClient {
    let state = match info.state {
        ClientState::Idle => "idle",
        ClientState::Active => "active",
        ClientState::Waiting => "waiting",
    };
    let backend = info.backend.as_ref().map(|(address, pid)| (members.name(address), *pid));
    let (member, backend_pid) = backend.unwrap_or_default();
    let reason = info.unmovable_reason.as_deref().or(info.unshared_reason);
    v1::ProxyClient {
        id: info.id.to_string(),
        address: info.identity.address.to_string(),
        client_port: info.client_port.into(),
        user: info.identity.user.clone(),
        database: info.database.clone(),
        application: info.identity.application.clone(),
        port: info.identity.port.to_owned(),
        state: state.to_owned(),
        state_ms: millis(info.state_age),
        age_ms: millis(info.age),
        pooled: info.pooled,
        pinned: info.pinned,
        reason: abbreviate(reason.unwrap_or_default()),
        member,
        backend_pid,
    }
}

pub(super) fn servers(
    stats: &StatsHandle,
    cluster: &str,
    filter: &ClientFilter,
) -> Vec<v1::ProxyServer> {
    let members = MemberNames(stats.members(cluster));
    let clients = stats.clients(cluster, filter);
    let by_key: BTreeMap<u32, &ClientInfo> = clients.iter().map(|c| (c.key_pid, c)).collect();
    let mut rows = Vec::new();
    for pool in stats.pools(cluster, filter) {
        for server in pool.servers.iter().filter(|s| filter.backend_pid.is_none_or(|p| p == s.pid))
        {
            let state = match server.state {
                ServerState::Active => "active",
                ServerState::Idle => "idle",
                ServerState::Pinned => "pinned",
                ServerState::Free => "free",
            };
            let attached = server.client.and_then(|key_pid| by_key.get(&key_pid));
            rows.push(v1::ProxyServer {
                member: members.name(&pool.address),
                backend_pid: server.pid,
                user: truncate_name(&pool.user).to_owned(),
                database: truncate_name(&pool.database).to_owned(),
                state: state.to_owned(),
                age_ms: millis(server.age),
                client: attached.map(|info| client(info, &members)),
            });
        }
    }
    rows
}
