//! Generates `postgresql.conf` for the real servers.

use std::fmt::Write as _;
use std::time::Duration;

use crate::servers::Name;

/// The settings that scenarios change.
#[derive(Debug, Default)]
pub struct ScenarioSettings {
    /// `synchronous_standby_names`.
    pub synchronous_standby_names: String,
    /// The upstream server, if any.
    pub upstream: Option<Name>,
    /// Whether it streams through a slot with its own name.
    pub slot: bool,
    /// `default_transaction_read_only`.
    pub read_only: bool,
    /// `restart_after_crash`.
    pub restart_after_crash: bool,
    /// Whether `wal_keep_size` is 0, so that only slots retain WAL.
    pub keeps_no_wal: bool,
    /// `max_standby_streaming_delay`.
    pub standby_delay: Option<Duration>,
    /// Incremented on each change, so that a session can tell which settings it has loaded.
    pub generation: u64,
}

impl ScenarioSettings {
    /// Renders `postgresql.conf`. `follows` is the upstream server and its port.
    pub fn text(&self, name: Name, port: u16, follows: Option<(Name, u16)>) -> String {
        let mut text = format!("port = {port}\nconformance.generation = {}\n", self.generation);
        text.push_str(FIXED_SETTINGS);
        writeln!(text, "synchronous_standby_names = '{}'", self.synchronous_standby_names).unwrap();
        writeln!(text, "default_transaction_read_only = {}", self.read_only).unwrap();
        writeln!(text, "restart_after_crash = {}", self.restart_after_crash).unwrap();
        let keep = if self.keeps_no_wal { 0 } else { 64 };
        writeln!(text, "wal_keep_size = '{keep}MB'").unwrap();
        if let Some(delay) = self.standby_delay {
            writeln!(text, "max_standby_streaming_delay = {}", delay.as_millis()).unwrap();
        }
        if self.slot {
            writeln!(text, "primary_slot_name = '{name}'").unwrap();
        }
        if let Some((_, port)) = follows {
            let identity = format!("user=postgres application_name={name}");
            writeln!(text, "primary_conninfo = 'host=127.0.0.1 port={port} {identity}'").unwrap();
        }
        text
    }
}

/// Settings of every server. They turn off background activity where possible, and the timeouts
/// that would treat a frozen process as dead.
const FIXED_SETTINGS: &str = "
listen_addresses = '127.0.0.1'
unix_socket_directories = ''
shared_buffers = '4MB'
max_connections = 20
dynamic_shared_memory_type = mmap
max_wal_senders = 10
max_replication_slots = 10
min_wal_size = '8MB'
wal_log_hints = on
autovacuum = off
wal_retrieve_retry_interval = '100ms'
wal_receiver_status_interval = '1s'
wal_sender_timeout = 0
wal_receiver_timeout = 0
timezone = 'UTC'
log_timezone = 'UTC'
";

/// Returns an FNV-1a hash of the fixed settings.
pub fn fixed_settings_hash() -> u32 {
    FIXED_SETTINGS
        .bytes()
        .fold(0x811c_9dc5, |sum, byte| (sum ^ u32::from(byte)).wrapping_mul(0x0100_0193))
}
