//! Status queries for a running server: replication state, walsenders and slots.
//!
//! The queries call the underlying functions instead of the system views, because the views join
//! catalogs that WAL replay can lock on a standby.

use std::collections::BTreeMap;

use crate::sql::connection::{Error, PreparedQuery, Row};
pub use quorate_types::pg_status::{
    ClientLoad, PrimaryStatus, ReplicationSlot, StandbyStatus, Walsender,
};
use quorate_types::{Lsn, OpenTransaction, Timeline, WallMillis};

use crate::sql::session::{SqlSession, single_row};

/// A replication slot, with the fields that a member compares with its primary's slots.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SlotEntry {
    pub name: String,
    pub physical: bool,
    pub temporary: bool,
    /// Whether a process is using the slot.
    pub active: bool,
    /// `restart_lsn`, from which WAL is retained. `None` if the slot was never used.
    pub restart: Option<Lsn>,
    /// Whether WAL that the slot needs has been removed.
    pub lost: bool,
    /// Whether the slot is synchronized to standbys (logical slots on PostgreSQL 17 and later).
    pub failover: bool,
    /// Whether the slot is, or was, synchronized from a primary.
    pub synced: bool,
}

/// Query for [`slot_entries`]. Requires no privileges.
pub(crate) const SLOT_ENTRIES: &str = "\
SELECT slot_name, slot_type = 'physical' AS physical, temporary, active, restart_lsn,
 coalesce(wal_status = 'lost', false) AS lost,
 coalesce((to_jsonb(s) ->> 'failover')::boolean, false) AS failover,
 coalesce((to_jsonb(s) ->> 'synced')::boolean, false) AS synced
FROM pg_get_replication_slots() s ORDER BY slot_name";

/// Parses the result of `SLOT_ENTRIES`.
pub(crate) fn slot_entries(rows: &[Row]) -> Result<Vec<SlotEntry>, Error> {
    let entry = |row: &Row| {
        Ok(SlotEntry {
            name: row.text("slot_name")?.to_owned(),
            physical: row.flag("physical")?,
            temporary: row.flag("temporary")?,
            active: row.flag("active")?,
            restart: row.parse_optional("restart_lsn")?,
            lost: row.flag("lost")?,
            failover: row.flag("failover")?,
            synced: row.flag("synced")?,
        })
    };
    rows.iter().map(entry).collect()
}

/// In recent minor releases, a WAL receiver that starts ahead of its upstream waits instead of failing,
/// and calls that streaming. The WAL that it waits for may never come.
const STANDBY_STATUS_QUERY: PreparedQuery = PreparedQuery(&[(
    "standby",
    "\
SELECT pg_is_in_recovery() AS in_recovery, pg_last_wal_replay_lsn() AS replay,
 pg_last_wal_receive_lsn() AS receive, r.received_tli, r.latest_end_lsn,
 CASE WHEN (SELECT wait_event FROM pg_stat_get_activity(coalesce(r.pid, 0))) = 'WalReceiverUpstreamCatchup'
  THEN 'waiting' ELSE r.status END AS receiver_status,
 EXISTS (SELECT FROM pg_stat_get_activity(NULL) WHERE backend_type = 'walreceiver')
  OR r.pid IS NOT NULL AS has_receiver,
 CASE WHEN pg_is_in_recovery() THEN pg_is_wal_replay_paused() ELSE false END AS paused,
 s.wait_event, s.wait_event_type, s.pid AS startup_pid,
 (extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint AS start_us,
 (extract(epoch FROM pg_last_xact_replay_timestamp()) * 1000000)::bigint AS replayed_us,
 (extract(epoch FROM c.checkpoint_time) * 1000000)::bigint AS checkpoint_us,
 c.timeline_id AS checkpoint_tli,
 greatest(c.timeline_id, m.min_recovery_end_timeline) AS control_tli,
 current_setting('quorate.role', true) AS role, current_setting('quorate.epoch', true) AS epoch
FROM pg_control_checkpoint() c CROSS JOIN pg_control_recovery() m
LEFT JOIN pg_stat_get_wal_receiver() r ON true
LEFT JOIN LATERAL (SELECT pid, wait_event, wait_event_type FROM pg_stat_get_activity(NULL)
 WHERE backend_type = 'startup') s ON true",
)]);

/// Omits the walsenders that only run our own SQL, which a failover must not terminate or wait for.
/// The condition must agree with [`super::session::IS_OURS`].
const PRIMARY_STATUS_QUERY: PreparedQuery = PreparedQuery(&[
    (
        "server",
        "\
SELECT 'server' AS kind, pg_is_in_recovery() AS in_recovery,
 CASE WHEN NOT pg_is_in_recovery() THEN pg_current_wal_lsn() END AS write,
 CASE WHEN NOT pg_is_in_recovery() THEN pg_current_wal_flush_lsn() END AS flush,
 CASE WHEN NOT pg_is_in_recovery()
  THEN ('x' || substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8))::bit(32)::bigint END AS tli,
 (extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint AS start_us,
 current_setting('synchronous_standby_names') AS names,
 current_setting('quorate.read_only', true) AS read_only,
 current_setting('quorate.role', true) AS role, current_setting('quorate.epoch', true) AS epoch",
    ),
    (
        "walsenders",
        "\
SELECT 'walsender' AS kind, w.pid, a.application_name, host(a.client_addr) AS client, s.slot_name,
 coalesce(s.temporary, false) AS temporary, w.state,
 (extract(epoch FROM a.backend_start) * 1000000)::bigint AS start_us,
 w.sent_lsn, w.write_lsn, w.flush_lsn, w.replay_lsn, w.sync_state, w.sync_priority,
 (extract(epoch FROM w.reply_time) * 1000000)::bigint AS reply_us
FROM pg_stat_get_wal_senders() w JOIN pg_stat_get_activity(NULL) a USING (pid)
LEFT JOIN pg_get_replication_slots() s ON s.active_pid = w.pid
WHERE (w.state = 'startup' AND a.datid IS NOT NULL AND a.application_name = 'quorate'
 AND a.usesysid IN (10, (SELECT usesysid FROM pg_stat_get_activity(pg_backend_pid())))) IS NOT TRUE
ORDER BY w.pid",
    ),
    (
        "slots",
        "\
SELECT 'slot' AS kind, slot_name, slot_type = 'physical' AS physical, temporary, active_pid,
 restart_lsn, wal_status, xmin IS NOT NULL OR catalog_xmin IS NOT NULL AS holds_xmin
FROM pg_get_replication_slots() ORDER BY slot_name",
    ),
]);

/// Query for a primary's client load. It counts transactions by their IDs, because
/// `pg_stat_database` would count the agent's own queries, and before PostgreSQL 15 reading it can
/// wait seconds for the statistics collector.
const CLIENTS_QUERY: PreparedQuery = PreparedQuery(&[(
    "clients",
    "\
WITH c AS (SELECT usesysid, application_name, client_addr, xact_start
 FROM pg_stat_get_activity(NULL)
 WHERE NOT pg_is_in_recovery() AND backend_type = 'client backend' AND application_name <> 'quorate')
SELECT n.connections, pg_snapshot_xmax(pg_current_snapshot()) AS next_xid,
 hashtext(concat(split_part(pg_current_snapshot()::text, ':', 3), ' ',
  (SELECT count(*) FROM pg_prepared_xact()))) AS open_digest,
 CASE WHEN getdatabaseencoding() IN ('UTF8', 'LATIN1') THEN pg_get_userbyid(o.usesysid)::text
  ELSE encode(replace(pg_get_userbyid(o.usesysid), chr(92), repeat(chr(92), 2))::bytea, 'escape') END AS usename,
 o.application_name, host(o.client_addr) AS client,
 (extract(epoch FROM o.xact_start) * 1000)::bigint AS began_ms
FROM (SELECT count(*) AS connections FROM c) n
LEFT JOIN (SELECT * FROM c WHERE xact_start < clock_timestamp() - interval '1 second'
 ORDER BY xact_start LIMIT 1) o ON true",
)]);

const PRIMARY_WITH_CLIENTS_QUERY: PreparedQuery = {
    const STATUS: &[(&str, &str)] = PRIMARY_STATUS_QUERY.0;
    PreparedQuery(&[STATUS[0], STATUS[1], STATUS[2], CLIENTS_QUERY.0[0]])
};

/// The activity of a primary's clients.
#[derive(Debug, Clone)]
pub struct Clients {
    pub load: ClientLoad,
    /// The oldest client transaction that has been open for at least one second.
    pub oldest: Option<OpenTransaction>,
    /// A digest of the open and prepared write transactions before `load.next_xid`.
    pub open_digest: i32,
}

impl SqlSession {
    /// Queries a standby's status.
    pub async fn standby_status(&mut self) -> Result<StandbyStatus, Error> {
        self.query_status(&STANDBY_STATUS_QUERY, parse_standby_status).await
    }

    /// Queries a primary's status.
    pub async fn primary_status(&mut self) -> Result<PrimaryStatus, Error> {
        self.query_status(&PRIMARY_STATUS_QUERY, parse_primary_status).await
    }

    /// Queries a primary's status and its clients in one round trip.
    pub async fn primary_status_with_clients(&mut self) -> Result<(PrimaryStatus, Clients), Error> {
        let parse = |mut rows: Vec<Row>| {
            let clients = parse_clients(&single_row(rows.pop().into_iter().collect())?)?;
            Ok((parse_primary_status(rows)?, clients))
        };
        self.query_status(&PRIMARY_WITH_CLIENTS_QUERY, parse).await
    }

    async fn query_status<T>(
        &mut self,
        query: &PreparedQuery,
        parse: fn(Vec<Row>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        match self.query_prepared(query).await.and_then(parse) {
            // The role has lost privileges and sees incomplete data. Reconnect, since another role
            // may have them.
            Err(Error::InvalidColumn(_)) => {
                self.close();
                parse(self.query_prepared(query).await?)
            }
            result => result,
        }
    }

    /// Lists the replication slots for comparison between members.
    pub async fn slot_entries(&mut self) -> Result<Vec<SlotEntry>, Error> {
        slot_entries(&self.query(SLOT_ENTRIES).await?)
    }

    /// Lists the replication slots by name. Also works on a standby.
    pub async fn slots(&mut self) -> Result<BTreeMap<String, ReplicationSlot>, Error> {
        Ok(self.primary_status().await?.slots)
    }
}

fn parse_standby_status(rows: Vec<Row>) -> Result<StandbyStatus, Error> {
    let row = single_row(rows)?;
    let text = |column: &str| -> Result<_, Error> { Ok(row.optional(column)?.map(str::to_owned)) };
    Ok(StandbyStatus {
        in_recovery: row.flag("in_recovery")?,
        replay: row.parse_optional("replay")?,
        receive: row.parse_optional("receive")?,
        received_timeline: row.parse_optional("received_tli")?.map(Timeline),
        primary_end: row.parse_optional("latest_end_lsn")?,
        has_receiver: row.flag("has_receiver")?,
        receiver_status: text("receiver_status")?,
        replay_paused: row.flag("paused")?,
        startup_wait: text("wait_event")?,
        startup_wait_type: text("wait_event_type")?,
        startup_pid: row.parse_optional("startup_pid")?,
        postmaster_start_us: row.parse("start_us")?,
        last_replayed_commit_us: row.parse_optional("replayed_us")?,
        checkpoint_us: row.parse_optional("checkpoint_us")?,
        checkpoint_timeline: Timeline(row.parse("checkpoint_tli")?),
        control_timeline: Timeline(row.parse("control_tli")?),
        role: text("role")?,
        epoch: parse_epoch(&row)?,
    })
}

fn parse_primary_status(rows: Vec<Row>) -> Result<PrimaryStatus, Error> {
    let mut server = None;
    let mut walsenders = Vec::new();
    let mut slots = BTreeMap::new();
    for row in rows {
        match row.text("kind")? {
            "server" => server = Some(row),
            "walsender" => walsenders.push(parse_walsender(&row)?),
            _ => {
                let slot = parse_slot(&row)?;
                slots.insert(slot.name.clone(), slot);
            }
        }
    }
    let row = server.ok_or_else(|| Error::InvalidColumn("kind".to_owned()))?;
    Ok(PrimaryStatus {
        in_recovery: row.flag("in_recovery")?,
        write: row.parse_optional("write")?,
        flush: row.parse_optional("flush")?,
        timeline: row.parse_optional("tli")?.map(Timeline),
        postmaster_start_us: row.parse("start_us")?,
        synchronous_standby_names: row.text("names")?.to_owned(),
        read_only: row.optional("read_only")? != Some("off"),
        role: row.optional("role")?.map(str::to_owned),
        epoch: parse_epoch(&row)?,
        walsenders,
        slots,
    })
}

fn parse_clients(row: &Row) -> Result<Clients, Error> {
    let load =
        ClientLoad { connections: row.parse("connections")?, next_xid: row.parse("next_xid")? };
    let oldest = row.optional("began_ms")?.map(|_| parse_transaction(row)).transpose()?;
    Ok(Clients { load, oldest, open_digest: row.parse("open_digest")? })
}

fn parse_epoch(row: &Row) -> Result<Option<u64>, Error> {
    // A setting that was removed from the file reads as an empty string.
    Ok(row.optional("epoch")?.and_then(|e| e.parse().ok()))
}

fn parse_transaction(row: &Row) -> Result<OpenTransaction, Error> {
    let text = |column: &str| -> Result<_, Error> {
        Ok(row.optional(column)?.unwrap_or_default().to_owned())
    };
    Ok(OpenTransaction {
        user: row.label("usename")?.unwrap_or_default().to_owned(),
        application: text("application_name")?,
        address: text("client")?,
        began: WallMillis(row.parse("began_ms")?),
    })
}

fn parse_walsender(row: &Row) -> Result<Walsender, Error> {
    Ok(Walsender {
        pid: row.parse("pid")?,
        application_name: row.optional("application_name")?.unwrap_or_default().to_owned(),
        client_address: row.optional("client")?.map(str::to_owned),
        slot: row.optional("slot_name")?.map(str::to_owned),
        slot_is_temporary: row.flag("temporary")?,
        state: row.optional("state")?.unwrap_or_default().to_owned(),
        backend_start_us: row.parse("start_us")?,
        sent: row.parse_optional("sent_lsn")?,
        write: row.parse_optional("write_lsn")?,
        flush: row.parse_optional("flush_lsn")?,
        replay: row.parse_optional("replay_lsn")?,
        sync_state: row.optional("sync_state")?.unwrap_or_default().to_owned(),
        sync_priority: row.parse_optional("sync_priority")?.unwrap_or(0),
        reply_time_us: row.parse_optional("reply_us")?,
    })
}

fn parse_slot(row: &Row) -> Result<ReplicationSlot, Error> {
    Ok(ReplicationSlot {
        name: row.text("slot_name")?.to_owned(),
        physical: row.flag("physical")?,
        temporary: row.flag("temporary")?,
        active_pid: row.parse_optional("active_pid")?,
        restart_lsn: row.parse_optional("restart_lsn")?,
        wal_status: row.optional("wal_status")?.map(str::to_owned),
        holds_xmin: row.flag("holds_xmin")?,
    })
}
