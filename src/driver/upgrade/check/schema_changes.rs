//! Refuses an upgrade whose schema is no longer the one that was checked and rehearsed.
//!
//! Clients that bypass the proxy can run DDL until the shutdown, so only the comparison with the
//! stopped catalogs is final. The one before the shutdown merely avoids a restart.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use quorate_agent::driver::CheckScope;
use quorate_domain::state::upgrade::MemberCheck;
use quorate_postgres::sql::connection::{Error, LocalTarget};
use quorate_postgres::sql::session::SqlSession;
use quorate_postgres::upgrade::convert;
use quorate_postgres::upgrade::inventory::{self, ComputedObject, summarize};
use quorate_postgres::upgrade::skeleton::Skeleton;
use quorate_types::lock::MutexExt;

use super::scratch_server::{Purpose, ScratchServer};
use super::{QUERY_TIMEOUT, failed, printable};
use crate::maintenance::quoted;
use crate::{PgDatabase, error};

/// The objects of all databases that an upgrade can leave stale or lose.
#[derive(Debug, Clone, Default)]
pub(crate) struct Schema {
    computed: BTreeSet<ComputedObject>,
    /// The objects that users have created or changed in the system schemas.
    system: BTreeSet<String>,
}

impl Schema {
    pub(super) async fn read(server: &LocalTarget) -> Result<Self, Error> {
        let mut all = Self::default();
        let mut session = SqlSession::new(server.clone(), QUERY_TIMEOUT);
        for database in inventory::databases(&mut session).await? {
            let session = &mut SqlSession::new(server.with_database(&database), QUERY_TIMEOUT);
            let located = |name: String| format!("{name} in database {}", quoted(&database));
            for mut object in inventory::computed_objects(session).await? {
                object.name = located(object.name);
                all.computed.insert(object);
            }
            all.system
                .extend(inventory::system_schema_changes(session).await?.into_iter().map(located));
        }
        Ok(all)
    }

    /// Returns a digest by which two members compare the objects that a rehearsal examines.
    pub(super) fn digest(&self) -> String {
        inventory::digest(&self.computed)
    }

    /// Describes a change since `checked` that neither the rehearsal nor the operator has seen.
    fn unchecked_change(&self, checked: &Self, scope: &CheckScope) -> Option<String> {
        let computed = inventory::unexamined(&checked.computed, &self.computed);
        let system = Vec::from_iter(self.system.difference(&checked.system).cloned());
        let (objects, names) = if !computed.is_empty() {
            ("objects with computed values", &computed)
        } else if !system.is_empty() && !scope.accept_catalog_loss {
            ("objects in a system schema", &system)
        } else {
            return None;
        };
        Some(format!(
            "{objects} were created or changed during the check: {}; run the upgrade again",
            summarize(names)
        ))
    }
}

impl PgDatabase {
    /// Remembers the schema that the rehearsal is about to examine.
    pub(super) async fn record_checked_schema(
        &self,
        scope: CheckScope,
        check: &mut MemberCheck,
    ) -> Result<(), Error> {
        let schema = Schema::read(&self.target()).await?;
        check.objects_digest = Some(schema.digest());
        *self.upgrade_state.checked_schema.lock_unpoisoned() = Some((scope, schema));
        Ok(())
    }

    /// Fails unless `now` is the checked schema.
    pub(in crate::upgrade) fn require_checked_schema(&self, now: &Schema) -> error::Result<()> {
        let change = match &*self.upgrade_state.checked_schema.lock_unpoisoned() {
            Some((scope, checked)) => now.unchecked_change(checked, scope),
            None => Some("hanode has restarted since the check; run the upgrade again".to_owned()),
        };
        change.map_or(Ok(()), |text| Err(failed(printable(&text))))
    }

    /// Reads the schema of stopped catalogs. Also returns how long that took.
    pub(in crate::upgrade) async fn read_skeleton_schema(
        &self,
        skeleton: &Skeleton,
    ) -> error::Result<(Schema, Duration)> {
        let (started, binaries, dir) = (Instant::now(), &self.binaries, &skeleton.pgdata());
        let config = convert::server_conf(skeleton, binaries.major()).map_err(failed)?;
        let server = ScratchServer { binaries, dir, config, purpose: Purpose::Conversion };
        let read = async |target: &LocalTarget| Schema::read(target).await.map_err(error::sql);
        Ok((self.with_scratch_server(server, read).await?, started.elapsed()))
    }
}
