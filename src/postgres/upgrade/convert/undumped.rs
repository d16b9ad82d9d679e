//! Carries the state that `pg_upgrade` omits into the converted catalogs: replication origins, the
//! settings of `ALTER ROLE ALL`, and from versions before 17 the state of subscriptions.
//!
//! Both sides run in single-user mode, which starts no worker that could contact a publisher. The
//! state is part of the package, so every member and every backup has it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use quorate_types::hex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::Error;
use crate::process::binaries::Binaries;
use crate::process::os_user::OsUser;
use crate::upgrade::inventory::summarize;
use crate::upgrade::skeleton::{Skeleton, Source, blocking_as, pg_class, server};

/// The OIDs of `pg_replication_origin`, `pg_subscription` and `pg_db_role_setting`, each with the
/// first bytes of the rows to carry. `ALTER ROLE ALL` stores 0 as the database and as the role.
const CARRIED_ROWS: [(u32, &[u8]); 3] = [(6000, &[]), (6100, &[]), (2964, &[0; 8])];
/// The first major version with `subtwophasestate` and `subskiplsn`.
const TWO_PHASE_MAJOR: u32 = 15;
/// The first major version with `subpasswordrequired`.
const PASSWORD_REQUIRED_MAJOR: u32 = 16;

/// Origins named `pg_OID` belong to subscriptions, whose OIDs change.
const READ_SHARED: &str = "jsonb_build_object(
 'databases', ARRAY(SELECT datname FROM pg_database
  WHERE oid IN (SELECT subdbid FROM pg_subscription)),
 'settings', (SELECT setconfig::text FROM pg_db_role_setting WHERE setdatabase = 0 AND setrole = 0),
 'origins', (SELECT coalesce(jsonb_object_agg(roname,
   coalesce(pg_replication_origin_progress(roname, false), '0/0')), '{}')
  FROM pg_replication_origin WHERE roname !~ '^pg_[0-9]+(_[0-9]+)?$'))";

const WRITE_SHARED: &str = "
DELETE FROM pg_db_role_setting WHERE setdatabase = 0 AND setrole = 0;
INSERT INTO pg_db_role_setting SELECT 0, 0, s::text[] FROM jsonb_extract_path_text($old, 'settings') s
 WHERE s IS NOT NULL;
SELECT pg_replication_origin_create(key) FROM jsonb_each_text($old -> 'origins')
 WHERE pg_replication_origin_oid(key) IS NULL;
SELECT pg_replication_origin_advance(key, value::pg_lsn) FROM jsonb_each_text($old -> 'origins');";

const READ_SUBSCRIPTIONS: &str = "to_jsonb(ARRAY(SELECT jsonb_build_object(
  'name', subname, 'enabled', subenabled,
  'two_phase', coalesce(to_jsonb(s) ->> 'subtwophasestate', 'd'),
  'skip_lsn', coalesce(to_jsonb(s) ->> 'subskiplsn', '0/0'),
  'progress', coalesce((SELECT remote_lsn FROM pg_replication_origin_status
   WHERE external_id = 'pg_' || s.oid), '0/0'),
  'tables', ARRAY(SELECT jsonb_build_object('oid', srrelid::bigint, 'state', srsubstate,
   'lsn', srsublsn) FROM pg_subscription_rel WHERE srsubid = s.oid ORDER BY srrelid))
 FROM pg_subscription s WHERE $own ORDER BY subname))";

/// Tables keep their OIDs.
const WRITE_SUBSCRIPTIONS: &str = "
DELETE FROM pg_subscription_rel;
INSERT INTO pg_subscription_rel (srsubid, srrelid, srsubstate, srsublsn)
 SELECT s.oid, c.oid, (t ->> 'state')::\"char\", (t ->> 'lsn')::pg_lsn
 FROM pg_subscription s, jsonb_array_elements($old) o, jsonb_array_elements(o -> 'tables') t,
  pg_class c
 WHERE $own AND subname = o ->> 'name' AND c.oid = (t ->> 'oid')::oid;
SELECT pg_replication_origin_advance('pg_' || s.oid, (o ->> 'progress')::pg_lsn)
 FROM pg_subscription s, jsonb_array_elements($old) o WHERE $own AND subname = o ->> 'name';
UPDATE pg_subscription SET subenabled = (o ->> 'enabled')::bool $columns
 FROM jsonb_array_elements($old) o WHERE $own AND subname = o ->> 'name';";
const TWO_PHASE_COLUMNS: &str =
    ", subtwophasestate = (o ->> 'two_phase')::\"char\", subskiplsn = (o ->> 'skip_lsn')::pg_lsn";
/// Only a superuser could create the subscription. It would stop if its owner no longer is one.
const PASSWORD_COLUMN: &str =
    ", subpasswordrequired = (SELECT rolsuper FROM pg_authid WHERE oid = subowner)";
const OWN_DATABASE: &str =
    "subdbid = (SELECT oid FROM pg_database WHERE datname = current_database())";

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
struct SharedState {
    /// The databases that have subscriptions.
    databases: BTreeSet<String>,
    /// The settings of all roles, as an array literal.
    settings: Option<String>,
    /// The remote LSN of each origin.
    origins: BTreeMap<String, String>,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Subscription {
    name: String,
    enabled: bool,
    two_phase: String,
    skip_lsn: String,
    progress: String,
    tables: Vec<SubscribedTable>,
}

/// A row of `pg_subscription_rel`.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct SubscribedTable {
    oid: u32,
    state: char,
    lsn: Option<String>,
}

impl Subscription {
    /// A table that is being copied has a slot on the publisher, named after the system identifier
    /// and the subscription's OID. Both change.
    fn is_copying(&self) -> bool {
        self.tables.iter().any(|table| !matches!(table.state, 'i' | 's' | 'r'))
    }
}

/// The state of the old data that no dump has.
#[derive(Debug, Default)]
pub(super) struct UndumpedState {
    shared: SharedState,
    /// By database.
    subscriptions: BTreeMap<String, Vec<Subscription>>,
}

impl UndumpedState {
    /// Reads the skeleton, which `pg_upgrade` has not yet made unstartable.
    pub async fn read(skeleton: &Skeleton) -> Result<Self, Error> {
        let (Source { binaries, user, .. }, pgdata) = (&skeleton.source, skeleton.pgdata());
        // Starting a server lengthens the write pause.
        let dir = pgdata.clone();
        if blocking_as(user, &pgdata, move || pg_class::lacks_shared_rows(&dir, &CARRIED_ROWS))
            .await?
        {
            return Ok(Self::default());
        }
        let old = StoppedServer { binaries, user, pgdata: &pgdata };
        let shared: SharedState = old.query("template1", "", READ_SHARED).await?;
        let (mut subscriptions, mut copying) = (BTreeMap::new(), Vec::new());
        for database in &shared.databases {
            let found: Vec<Subscription> = old.query(database, "", READ_SUBSCRIPTIONS).await?;
            let unfinished = found.iter().filter(|subscription| subscription.is_copying());
            copying.extend(unfinished.map(|s| format!("{} in database {database}", s.name)));
            subscriptions.insert(database.clone(), found);
        }
        match copying.is_empty() {
            true => Ok(Self { shared, subscriptions }),
            false => Err(Error::TablesCopying { subscriptions: summarize(&copying) }),
        }
    }

    /// Writes the state to the converted catalogs in `pgdata`, and verifies it.
    pub async fn write(&self, old: &Source, new: &Binaries, pgdata: &Path) -> Result<(), Error> {
        let (from, to) = (old.binaries.major(), new.major());
        let new = StoppedServer { binaries: new, user: &old.user, pgdata };
        if !self.shared.origins.is_empty() || self.shared.settings.is_some() {
            let sql = WRITE_SHARED.replace("$old", &json_literal(&self.shared)?);
            if new.query::<SharedState>("template1", &sql, READ_SHARED).await? != self.shared {
                return Err(unusable("the origins or role settings differ from the old ones"));
            }
        }
        let columns = [
            (from >= TWO_PHASE_MAJOR).then_some(TWO_PHASE_COLUMNS),
            (from + 1..=to).contains(&PASSWORD_REQUIRED_MAJOR).then_some(PASSWORD_COLUMN),
        ];
        let sql = WRITE_SUBSCRIPTIONS
            .replace("$columns", &String::from_iter(columns.into_iter().flatten()));
        for (database, expected) in &self.subscriptions {
            let sql = sql.replace("$old", &json_literal(expected)?);
            let found: Vec<Subscription> = new.query(database, &sql, READ_SUBSCRIPTIONS).await?;
            if found != *expected {
                return Err(unusable(format!(
                    "the subscriptions in database {database} differ from the old ones"
                )));
            }
        }
        Ok(())
    }

    /// Returns the databases that have an enabled subscription.
    pub fn subscribing_databases(&self) -> BTreeSet<String> {
        let enabled = self.subscriptions.iter().filter(|(_, all)| all.iter().any(|s| s.enabled));
        enabled.map(|(database, _)| database.clone()).collect()
    }
}

fn unusable(why: impl ToString) -> Error {
    Error::Unusable { why: why.to_string() }
}

/// Hexadecimal is the same in every encoding, and has no line break, which would end the command.
fn json_literal(value: &impl Serialize) -> Result<String, Error> {
    let json = serde_json::to_vec(value).map_err(unusable)?;
    Ok(format!("convert_from(decode('{}', 'hex'), 'UTF8')::jsonb", hex::encode(json)))
}

struct StoppedServer<'a> {
    binaries: &'a Binaries,
    user: &'a OsUser,
    pgdata: &'a Path,
}

impl StoppedServer<'_> {
    /// Runs `statements`, and returns the value of the JSON `expression`.
    async fn query<T: DeserializeOwned>(
        &self,
        database: &str,
        statements: &str,
        expression: &str,
    ) -> Result<T, Error> {
        // Users can define functions and operators in other schemas.
        let sql = format!(
            "SET search_path = pg_catalog; {statements} \
             SELECT 'json:' || encode(convert_to(({expression})::text, 'UTF8'), 'hex')"
        );
        let sql = sql.replace("$own", OWN_DATABASE).replace('\n', " ");
        let (Self { binaries, user, pgdata }, action) =
            (self, "carry over subscriptions, origins and role settings");
        let arguments = ["-c".to_owned(), "log_min_error_statement=panic".to_owned()];
        let run =
            server::single_user_in(binaries, user, pgdata, database, &arguments, &sql, action);
        server::parse_json(&run.await?)
            .ok_or_else(|| unusable("could not parse the state of subscriptions"))
    }
}
