//! Calls for major version upgrades of PostgreSQL.

use quorate_pb::v1;

use crate::{Client, Connection, Error, ensure_request_id};

impl Client {
    /// Starts a major version upgrade or its check, like [`Client::switchover`].
    pub async fn start_upgrade(
        &mut self,
        mut request: v1::StartUpgradeRequest,
    ) -> Result<v1::StartUpgradeResponse, Error> {
        request.wait = false;
        ensure_request_id(&mut request.request_id);
        let call = |mut c: Connection, request| async move { c.start_upgrade(request).await };
        self.once(&request.cluster, false, &request, call).await
    }

    /// Returns a cluster's running upgrade operation, its last check and its last upgrade.
    pub async fn upgrade_status(&mut self, cluster: &str) -> Result<v1::GetUpgradeResponse, Error> {
        let request = v1::GetUpgradeRequest { cluster: cluster.to_owned() };
        let call = |mut c: Connection, request| async move { c.get_upgrade(request).await };
        self.ask(true, &request, call).await
    }

    /// Starts reverting the last upgrade or runs the dry run, like [`Client::switchover`].
    pub async fn revert_upgrade(
        &mut self,
        mut request: v1::RevertUpgradeRequest,
    ) -> Result<v1::RevertUpgradeResponse, Error> {
        request.wait = false;
        ensure_request_id(&mut request.request_id);
        let call = |mut c: Connection, request| async move { c.revert_upgrade(request).await };
        self.once(&request.cluster, request.dry_run, &request, call).await
    }

    /// Releases the data from before the last upgrade, after which it cannot be reverted.
    pub async fn finish_upgrade(
        &mut self,
        mut request: v1::FinishUpgradeRequest,
    ) -> Result<v1::FinishUpgradeResponse, Error> {
        ensure_request_id(&mut request.request_id);
        let call = |mut c: Connection, request| async move { c.finish_upgrade(request).await };
        self.once(&request.cluster, false, &request, call).await
    }
}
