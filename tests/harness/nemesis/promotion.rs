//! Makes the promotions of single members fail, with a required `before_promotion` hook.

use std::path::PathBuf;

use crate::cluster::Cluster;
use crate::config::put;
use crate::node::Node;

/// Adds the hook to every member of a cluster that has not been started yet.
pub fn install_promotion_hook(cluster: &Cluster) {
    let hook = cluster.dir().join("before-promotion");
    put(&hook, &format!("#!/bin/sh\ntest ! -e {}/refuse.$2\n", cluster.dir().display()), 0o755);
    for node in cluster.member_nodes() {
        let config = std::fs::read_to_string(node.config()).expect("a configuration");
        let hooks = format!(
            "[member.hooks]\nbefore_promotion = \"{}\"\nbefore_promotion_required = true\n",
            hook.display()
        );
        put(&node.config(), &format!("{config}\n{hooks}"), 0o644);
    }
}

/// Fails every promotion of a member until it is dropped.
pub struct FailingPromotion(PathBuf);

impl FailingPromotion {
    /// Requires [`install_promotion_hook`].
    pub fn of(cluster: &Cluster, node: &Node) -> Self {
        let marker = cluster.dir().join(format!("refuse.{}", node.member));
        put(&marker, "", 0o644);
        Self(marker)
    }
}

impl Drop for FailingPromotion {
    fn drop(&mut self) {
        // An overlapping fault on the same member may have removed it.
        let _ = std::fs::remove_file(&self.0);
    }
}
