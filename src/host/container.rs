//! Detects a container that may move between hosts.

/// The environment variable that container managers set by convention. Docker does not, so
/// `hanode run --container` sets it for its children.
pub const VARIABLE: &str = "container";

pub fn is_inside() -> bool {
    [VARIABLE, "KUBERNETES_SERVICE_HOST"].iter().any(|name| std::env::var_os(name).is_some())
        || crate::fs::metadata("/run/systemd/container").is_ok()
}
