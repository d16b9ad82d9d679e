//! Commands that show the state of a cluster.

pub(crate) mod awaited;
pub(crate) mod clients;
pub(crate) mod doctor;
pub(crate) mod events;
pub(crate) mod explain;
pub(crate) mod history;
pub(crate) mod leaderless;
pub(crate) mod logs;
pub(crate) mod ps;
pub(crate) mod report;
pub(crate) mod status;
pub(crate) mod top;
pub(crate) mod topology;
