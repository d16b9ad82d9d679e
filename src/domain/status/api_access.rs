//! Decides whether a node's API is closed, also while its copy of the replicated state is missing
//! or behind.

use crate::status::view::NodeView;

/// The API access setting that a node knows locally, without the replicated state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LocalAccess {
    /// Whether the node's file has `initial_access = "closed"`.
    pub starts_closed: bool,
    /// The revision of the access state at which the API was closed when the node last ran, or when
    /// it joined. `None` if it was open, or once the node's state has caught up.
    pub closed_at: Option<u64>,
}

impl NodeView {
    /// Checks whether this node refuses anonymous callers.
    pub fn is_api_closed(&self) -> bool {
        let (access, local) = (&self.state.access, self.local_access);
        // An agent can be ahead of its node's controller, for example after the loss of the store.
        let newer = self.agent.as_ref().map(|agent| &agent.snapshot.access);
        let newer = newer.filter(|newer| newer.revision > access.revision);
        access.closed
            || newer.is_some_and(|newer| newer.closed)
            || local.closed_at.is_some()
            || (local.starts_closed && !access.opened)
    }

    /// Checks whether `initial_access` applies to this node or has closed the control plane.
    pub fn is_closed_initially(&self) -> bool {
        self.local_access.starts_closed || self.state.access.closed_initially
    }

    /// Forgets that the API was closed once the replicated state is at least as recent. A state
    /// from the Raft leader counts whatever its revision, which a recovery can lower.
    #[must_use]
    pub fn with_current_access(mut self) -> Self {
        let is_from_leader = self.leadership.established || (self.node_id == 0 && self.index > 0);
        let revision = self.state.access.revision;
        self.local_access.closed_at.take_if(|at| is_from_leader || revision >= *at);
        self
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::ControlState;
    use crate::state::access::AccessState;

    fn view(local_access: LocalAccess, access: AccessState) -> NodeView {
        let state = Arc::new(ControlState { access, ..ControlState::default() });
        NodeView { node_id: 1, state, local_access, ..NodeView::default() }
    }

    #[test]
    fn initial_access_holds_until_an_operator_opens_the_api() {
        let local = LocalAccess { starts_closed: true, closed_at: None };
        let opened = AccessState { opened: true, ..AccessState::default() };
        assert!(!view(LocalAccess::default(), AccessState::default()).is_api_closed());
        assert!(view(local, AccessState::default()).is_api_closed());
        assert!(!view(local, opened.clone()).is_api_closed());
        assert!(view(local, AccessState { closed: true, ..opened }).is_api_closed());
    }

    #[test]
    fn restarted_node_stays_closed_until_its_state_has_caught_up() {
        let local = LocalAccess { starts_closed: false, closed_at: Some(5) };
        let at = |revision| view(local, AccessState { revision, ..AccessState::default() });
        let is_closed = |view: NodeView| view.with_current_access().is_api_closed();
        assert!(is_closed(at(0)) && is_closed(at(4)) && !is_closed(at(6)));
        assert!(is_closed(NodeView { node_id: 0, ..at(0) }));
        assert!(!is_closed(NodeView { node_id: 0, index: 9, ..at(0) }));
    }
}
