//! Commands that restore data or recover the control plane.

pub(crate) mod backup_resume;
pub(crate) mod in_place;
pub(crate) mod old_data;
pub(crate) mod rescue;
pub(crate) mod restore;
pub(crate) mod snapshot;
pub(crate) mod standby_cluster;
