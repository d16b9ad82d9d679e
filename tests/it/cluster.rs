//! End-to-end cluster tests: three daemons, three PostgreSQL servers, real clients and real faults.
//!
//! Each test runs several scenarios on its own cluster. Each scenario ends with a healed cluster
//! whose rows are all verified. Limit concurrency: on few cores, parallel clusters make each
//! other's leases expire.

// Tests of real processes wait in real time.
#![allow(clippy::disallowed_methods)]

mod access;
mod addresses;
mod adoption;
mod archive;
mod backup;
mod backup_keys;
mod bootstrap;
mod chaos;
mod closed_api;
mod config_input;
mod configuration;
mod container;
mod cutover;
mod demo;
mod disk_full;
mod disks;
mod early_failover;
mod failovers;
mod failsafe;
mod freezes;
mod history_checker;
mod hooks;
mod http;
mod hung;
mod initdb_options;
mod kills;
mod links;
mod logs;
mod maintenance;
mod major_upgrade;
mod major_upgrade_backups;
mod manual_changes;
mod marathon;
mod members;
mod minio;
mod nodes;
mod operations;
mod partitions;
mod patroni_writes;
mod pitr;
mod postgres_features;
mod prewarm;
mod production;
mod quorum_loss;
mod raft_leader_loss;
mod readiness;
mod refused_logins;
mod rejoin;
mod released_interface;
mod replay_lag;
mod restarts;
mod runbooks;
mod secret_rotation;
mod seeding;
mod standby_cluster;
mod startup_errors;
mod storm;
mod switchovers;
mod sync_modes;
mod timing;
mod upgrade;
mod verification;
mod virtual_ip;
mod web_ui;
mod witnesses;
mod zones;
