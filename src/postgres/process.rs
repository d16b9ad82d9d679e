//! The server process: its binaries, operating system user, startup and log.

pub mod archiver;
pub mod autostart;
pub mod binaries;
pub mod distribution;
pub mod exit_reason;
pub mod log_links;
pub mod os_user;
pub mod pending_logins;
pub mod proc_stats;
pub mod replaced_binaries;
pub mod server_log;
pub mod shared_memory;
pub mod signals;
pub mod sockets;
pub mod start;
mod supervisor;
pub mod titles;
pub mod wal_receiver;
pub mod walsenders;
pub mod watchdog;
