//! The topics of the problems that the leader tells apart.

use quorate_domain::state::cause::{Cause, CauseKind};

pub(crate) const PROMOTION: &str = "promotion";
pub(crate) const COLLATIONS: &str = "collations";
pub(crate) const EXIT: &str = "end";
pub(crate) const CONFIGURATION: &str = "configuration";
/// The replay and checkpoints that a shutdown waits for while clients are still served.
pub(crate) const PRE_SHUTDOWN: &str = "handover";
/// The proxies that a shutdown waits for. They hold new transactions meanwhile.
pub(crate) const PROXY_DRAIN: &str = "proxy-drain";

pub(crate) fn cause(topic: &str, text: &str) -> Cause {
    let kind = match topic {
        PROMOTION => CauseKind::PromotionFailed,
        EXIT => CauseKind::PostgresExited,
        CONFIGURATION => CauseKind::ConfigurationDiffers,
        PRE_SHUTDOWN => CauseKind::PreparingShutdown,
        _ => CauseKind::Other,
    };
    Cause::new(kind, text)
}
