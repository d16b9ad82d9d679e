//! Routes, commands and metrics that the API exchanges with proxies.

pub(crate) mod broker;
mod cancel;
mod cluster_routes;
pub(crate) mod commands;
pub(crate) mod doctor;
pub(crate) mod limits;
pub(crate) mod pool_metrics;
pub(crate) mod route_publisher;
mod route_watch;
