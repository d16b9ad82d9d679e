//! Commands and metrics that the API exchanges with proxies.

pub(crate) mod broker;
pub(crate) mod commands;
pub(crate) mod pool_metrics;
