//! Configuration of HAProxy, and of a PgBouncer that pools connections to it.

use quorate_harness::Endpoint;

pub const HAPROXY_PORT: u16 = 16_440;
pub const PGBOUNCER_PORT: u16 = 16_441;

/// Routes to the server whose `/primary` succeeds, checked every second.
pub fn haproxy_config(servers: impl Iterator<Item = Endpoint>) -> String {
    let line =
        |(i, Endpoint { host, port })| format!(" server s{i} {host}:{port} check port 8008\n");
    let servers: String = servers.enumerate().map(line).collect();
    format!(
        "defaults\n mode tcp\n timeout connect 4s\n timeout client 30m\n timeout server 30m\n\
         listen primary\n bind 127.0.0.1:{HAPROXY_PORT}\n option httpchk OPTIONS /primary\n \
         http-check expect status 200\n \
         default-server inter 1s fall 1 rise 1 on-marked-down shutdown-sessions\n{servers}"
    )
}

pub fn pgbouncer_config(listen: &str, auth_file: &str) -> String {
    format!(
        "[databases]\n* = host=127.0.0.1 port={HAPROXY_PORT}\n[pgbouncer]\nlisten_addr = {listen}\n\
         listen_port = {PGBOUNCER_PORT}\nunix_socket_dir =\nauth_type = scram-sha-256\n\
         auth_file = {auth_file}\npool_mode = transaction\nserver_login_retry = 1\n\
         max_client_conn = 600\n"
    )
}
