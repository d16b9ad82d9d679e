//! Makes a primary read-only by default while it is cut off from the network.
//!
//! A client with several hosts and `target_session_attrs=read-write` then skips it and finds its
//! successor. Rejecting the login would not do, because libpq tries no further host after that.
//! Nothing here affects the lease or the fence, which run in their own tasks.

use std::time::Duration;

use quorate_agent_rpc::Transport;
use quorate_domain::member::reconcile::ProcessState;
use quorate_domain::protocol::lease::HolderLease;
use quorate_host::clock::Clock;
use quorate_host::runtime::Runtime;
use tracing::warn;

use super::Worker;
use crate::driver::{Database, Error};
use crate::shared::MemberContext;

/// Timeout of a change between read-only and read-write. The next step retries it.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(2);

impl<D: Database, C: Clock> MemberContext<D, C> {
    /// Records the lease under which the primary was found to be cut off, if it was. A renewal ends
    /// that verdict. Returns whether the primary may currently be read-only because of it.
    pub(crate) fn set_cut_off(&self, lease: Option<HolderLease>) -> bool {
        let mut inner = self.lock();
        if std::mem::replace(&mut inner.postmaster.cut_off_lease, lease) != lease {
            self.wake.notify_one();
        }
        inner.postmaster.may_be_read_only
    }
}

impl<RT: Runtime, T: Transport, D: Database, C: Clock> Worker<RT, T, D, C> {
    /// Makes a writable primary read-only if it is cut off, and writable again once it is not.
    pub(super) async fn apply_isolation(&self) {
        let read_only = {
            let mut inner = self.shared.lock();
            if !matches!(inner.process, ProcessState::Primary { writes_open: true, .. }) {
                return;
            }
            let lease = inner.running_lease();
            let is_cut_off = lease.is_some() && inner.postmaster.cut_off_lease == lease;
            // Set before the attempt, which may take effect even if it fails.
            inner.postmaster.may_be_read_only |= is_cut_off;
            if !inner.postmaster.may_be_read_only {
                return;
            }
            is_cut_off
        };
        let work = self.shared.database.set_read_only(read_only);
        let what = "changing default_transaction_read_only";
        match self.interruptible(what, CHANGE_TIMEOUT, work).await {
            Ok(()) => self.shared.lock().postmaster.may_be_read_only = read_only,
            Err(Error::NotReady(_)) => {}
            Err(error) => warn!(
                member = %self.shared.member.name, %error, read_only,
                "could not change default_transaction_read_only"
            ),
        }
    }
}
