//! The external servers that a cluster follows, or that follow it.

use std::future::Future;
use std::time::Duration;

use quorate_domain::member::data_identity::DurableLsn;
use quorate_domain::member::source::{RecordHeaderBytes, ReplayedRecord};
use quorate_domain::state::ClusterState;
use quorate_domain::state::source::{FollowerWal, SourceServerState};

use super::{Error, Result};

/// Queries a cluster's source. The defaults describe a database that cannot follow one.
pub trait SourceAccess: Send + Sync + 'static {
    /// Tells the database which addresses belong to the source, and how to log in there. Called
    /// before every action and every query of the source.
    fn set_source(&self, _state: &ClusterState) {}

    /// Queries one server of the source, and maintains
    /// the member's replication slot there. Fails for another system identifier than the cluster's.
    fn query_source(
        &self,
        _address: &str,
        _wants_slot: bool,
        _timeout: Duration,
    ) -> impl Future<Output = Result<SourceServerState>> + Send {
        async { Err(Error::Host("following a source is not supported".to_owned())) }
    }

    /// Reads a record of the local WAL shortly before the standby's replay LSN.
    fn replayed_record(
        &self,
        _replayed: DurableLsn,
    ) -> impl Future<Output = Option<ReplayedRecord>> + Send {
        async { None }
    }

    /// Reads what a server of the source has in place of the header of `record`. Returns `None` if
    /// it does not have that WAL page.
    fn source_record_header(
        &self,
        _address: &str,
        _record: ReplayedRecord,
    ) -> impl Future<Output = Result<Option<RecordHeaderBytes>>> + Send {
        async { Ok(None) }
    }

    /// Returns the current end of the running standby's WAL.
    fn follower_wal(&self) -> impl Future<Output = Result<FollowerWal>> + Send {
        async { Err(Error::Host("following a source is not supported".to_owned())) }
    }
}
