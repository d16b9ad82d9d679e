//! The default proxy settings of `hactl init --proxy` and `hactl node add --roles proxy`.

use quorate_domain::spec::sizing::{HostSize, PoolSizes};

/// Renders the `[proxy]` sections for one of `proxies` proxies of a cluster.
pub(crate) fn sections(cluster: &str, proxies: usize, size: HostSize) -> String {
    let PoolSizes { pool_size, servers_max } = size.pool_sizes(size.max_connections(), proxies);
    format!(
        "\n# Connection routing and pooling; see docs/routing.md.\n\
         [proxy]\n\
         # Server connections per user and database, and from this proxy to one server in total.\n\
         pool_size = {pool_size}\n\
         servers_max = {servers_max}\n\n\
         [[proxy.cluster]]\n\
         name = {}\n\
         rw_port = 6432     # the primary\n\
         ro_port = 6433     # a standby\n\
         pool_port = 6434   # the primary, with transaction pooling\n\
         auto_port = 6435   # transaction pooling with read/write splitting\n",
        toml::Value::from(cluster),
    )
}

/// Checks whether the address field of a `pg_hba.conf` rule is known to match a node at `host`.
/// `samenet` counts, although only the servers know their subnets.
pub(crate) fn admits(network: &str, host: &str) -> bool {
    let contains =
        |network: quorate_config::Network| host.parse().is_ok_and(|ip| network.contains(ip));
    matches!(network, "all" | "samenet") || network == host || network.parse().is_ok_and(contains)
}
