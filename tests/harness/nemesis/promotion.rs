//! Makes the promotions of single members fail, with a required `before_promotion` hook.

use std::path::PathBuf;

use crate::cluster::Cluster;
use crate::config::write_file;
use crate::node::Node;

/// Adds the hook to every member of a cluster that has not been started yet.
pub fn install_promotion_hook(cluster: &Cluster) {
    let hook = cluster.dir().join("before-promotion");
    write_file(
        &hook,
        &format!("#!/bin/sh\ntest ! -e {}/refuse.$2\n", cluster.dir().display()),
        0o755,
    );
    for node in cluster.member_nodes() {
        let config = std::fs::read_to_string(node.config()).expect("read the node configuration");
        let hooks = format!(
            "[member.hooks]\nbefore_promotion = \"{}\"\nbefore_promotion_required = true\n",
            hook.display()
        );
        write_file(&node.config(), &format!("{config}\n{hooks}"), 0o644);
    }
}

/// Fails every promotion of a member until it is dropped.
pub struct FailingPromotion(PathBuf);

impl FailingPromotion {
    /// Requires [`install_promotion_hook`].
    pub fn new(cluster: &Cluster, node: &Node) -> Self {
        let marker = cluster.dir().join(format!("refuse.{}", node.member));
        write_file(&marker, "", 0o644);
        Self(marker)
    }
}

impl Drop for FailingPromotion {
    fn drop(&mut self) {
        // An overlapping fault on the same member may have removed it.
        let _ = std::fs::remove_file(&self.0);
    }
}
