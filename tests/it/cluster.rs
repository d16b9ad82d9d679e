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
mod back_in_time;
mod backup;
mod backup_keys;
mod bootstrap;
mod centres;
mod chaos;
mod config_input;
mod disks;
mod early;
mod failsafe;
mod freezes;
mod full;
mod hooks;
mod http;
mod hung;
mod jobs;
mod judging;
mod kills;
mod links;
mod logs;
mod manual;
mod marathon;
mod members;
mod minio;
mod modes;
mod nodes;
mod operators;
mod page;
mod partitions;
mod postgres_features;
mod readiness;
mod refusals;
mod released_interface;
mod rescue;
mod restarts;
mod returns;
mod secret;
mod sessions;
mod specification;
mod storm;
mod switchovers;
mod takeovers;
mod upgrade;
mod upkeep;
mod verification;
mod witnesses;
