//! Read-only views of the state, for status output, diagnostics and explanations.

pub mod api_access;
pub mod cluster_views;
pub mod doctor;
pub mod explain;
pub mod forecast;
pub mod local_member;
pub mod source;
pub mod summary;
pub mod upgrade;
pub mod upgrade_losses;
pub mod view;
