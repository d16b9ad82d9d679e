//! Bootstraps each common cluster shape once per build, and starts tests from copies of it.
//!
//! Addresses are part of the Raft state, so this needs a network namespace for each test.

use std::path::Path;

use futures_util::future::join_all;
use quorate_testkit::template::Template;

use super::Cluster;
use crate::config::Options;
use crate::node::Node;
use crate::{address, hanode_bin, postgres_program};

impl Cluster {
    /// Returns the template for a cluster that was just prepared, if other tests can share it.
    pub(super) fn template(&self, options: &Options) -> Option<Template> {
        if !address::has_own_network() || !options.is_common_shape() {
            return None;
        }
        let shape = (format!("{options:?}"), self.api_endpoints());
        Some(Template::new(&postgres_program("postgres"), shape).made_by(Path::new(hanode_bin())))
    }

    /// Starts the cluster from the template, which the first test creates.
    pub(super) async fn start_from(&mut self, template: &Template, options: &Options) {
        if !template.copy_to(&self.dir) {
            self.bring_up(options).await;
            self.stop_for_copy().await;
            template.save(&self.dir);
        }
        self.nodes.iter().for_each(Node::start);
        self.wait_healthy().await;
        // As after a bootstrap, the Raft leader and the primary are on different nodes.
        if self.raft_leader().await.index == self.primary().await.index
            && let Some(standby) = self.standbys().await.first()
        {
            let moved = self.switchover(&standby.member).await;
            assert_eq!(moved.code, 0, "{moved:?}");
            self.wait_healthy().await;
        }
        // The restart must not satisfy a test that waits for the events of a failover.
        let newest = self.history().await.last().and_then(|event| event["id"].as_u64());
        self.inherited_events = newest.expect("an event");
    }

    /// Stops all nodes at the same LSN, and removes their logs.
    async fn stop_for_copy(&self) {
        let primary = self.primary().await;
        // Without daemons, the primary stops without a switchover.
        join_all(self.nodes.iter().map(Node::terminate_daemon)).await;
        primary.stop().await;
        join_all(self.nodes.iter().filter(|n| n.index != primary.index).map(Node::stop)).await;
        for node in &self.nodes {
            std::fs::remove_file(node.log_path()).expect("remove the daemon log");
            std::fs::remove_dir_all(node.log_dir()).expect("remove the server logs");
            // The template outlives a snapshot of the machine that runs the tests.
            _ = std::fs::remove_file(node.state_dir().join("vm-generation"));
        }
    }
}
