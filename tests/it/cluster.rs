//! End-to-end cluster tests: three daemons, three PostgreSQL servers, real clients and real faults.
//!
//! Each test runs several scenarios on its own cluster. Each scenario ends with a healed cluster
//! whose rows are all verified. Limit concurrency: on few cores, parallel clusters make each
//! other's leases expire.

// Tests of real processes wait in real time.
#![allow(clippy::disallowed_methods)]

mod access;
mod adoption;
mod archive;
mod backup;
mod backup_keys;
mod bootstrap;
mod chaos;
mod config_input;
mod demo;
mod disk_full;
mod disks;
mod early_failover;
mod failsafe;
mod freezes;
mod history_checker;
mod hooks;
mod http;
mod hung;
mod jobs;
mod kills;
mod links;
mod logs;
mod maintenance;
mod manual_changes;
mod marathon;
mod members;
mod minio;
mod nodes;
mod partitions;
mod pitr;
mod postgres_features;
mod readiness;
mod refused_logins;
mod rejoin;
mod released_interface;
mod rescue;
mod restarts;
mod runbooks;
mod secret_rotation;
mod spec;
mod standby_cluster;
mod startup_errors;
mod storm;
mod switchovers;
mod sync_modes;
mod takeovers;
mod upgrade;
mod verification;
mod virtual_ip;
mod web_ui;
mod witnesses;
