//! Queries for copying logical replication slots from a primary to its standbys.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_domain::member::logical_slots::{ConsumerLsns, LogicalSlot, StandbyWal};
use quorate_pgwire::quote;
use quorate_types::{Lsn, hex};

use crate::data_dir::slot_image::{self, SlotImage};
use crate::sql::connection::{Error, Row};
use crate::sql::remote::RemoteServer;
use crate::sql::session::{IS_OURS, SqlSession};
use crate::sql::xid_bound::DECLARE_OWN_XID;
use crate::wal::Segment;

/// Maximum total size of the files that a copy of a slot needs.
const IMAGE_BYTES_MAX: u64 = 64 << 20;

/// Returns at least one row. `to_jsonb` reads the columns that older versions lack.
const SLOTS_SQL: &str = "\
SELECT CASE WHEN NOT pg_is_in_recovery() THEN current_setting('quorate.epoch', true) END AS epoch,
 s.slot_name, s.slot_type = 'logical' AS logical, s.plugin, s.datoid, s.temporary, s.active,
 (SELECT datname FROM pg_database WHERE oid = s.datoid) AS database,
 s.catalog_xmin, s.restart_lsn, s.confirmed_flush_lsn,
 coalesce(s.wal_status = 'lost', false) AS lost,
 coalesce((to_jsonb(s) ->> 'two_phase')::boolean, false) AS two_phase,
 coalesce((to_jsonb(s) ->> 'failover')::boolean, false) AS failover
FROM (SELECT) AS one LEFT JOIN pg_get_replication_slots() s ON true";

const WAL_SQL: &str = "\
SELECT pg_last_wal_replay_lsn() AS replay, r.pid,
 (extract(epoch FROM pg_last_xact_replay_timestamp()) * 1000000)::bigint AS replayed_us,
 (extract(epoch FROM r.last_msg_send_time) * 1000000)::bigint AS streamed_us,
 pg_size_bytes(current_setting('wal_segment_size')) AS segment_bytes,
 (SELECT string_agg(name, ' ') FROM pg_ls_dir('pg_wal') AS f(name)) AS files
FROM (SELECT) AS one LEFT JOIN pg_stat_get_wal_receiver() r ON r.status = 'streaming'";

/// Only the text of a walsender's command shows the LSN that its client asked for. That text is in
/// the encoding of another database, so only the C collation can process it.
const CONSUMERS_SQL: &str = "\
SELECT s.slot_name, s.confirmed_flush_lsn, s.restart_lsn, pg_current_wal_insert_lsn() AS wal_end,
 substring(upper(a.query COLLATE \"C\") FROM
  '[[:space:]]LOGICAL[[:space:]]+([0-9A-F]{1,8}/[0-9A-F]{1,8})')::pg_lsn AS requested
FROM pg_get_replication_slots() s
LEFT JOIN pg_stat_get_activity(NULL) a ON a.pid = s.active_pid AND a.backend_type = 'walsender'
WHERE s.confirmed_flush_lsn IS NOT NULL";

/// The record of consumers follows this text in the comment on the tablespace `pg_default`. A
/// comment is replicated with the WAL, needs no table, and is not part of any dump.
const CONSUMER_RECORD_PREFIX: &str = "quorate.consumers ";

/// The replication slots of one server.
#[derive(Debug, Clone, Default)]
pub struct SlotListing {
    /// The server's epoch, if it is a primary.
    pub primary_epoch: Option<u64>,
    pub logical: BTreeMap<String, LogicalSlot>,
    /// The `catalog_xmin` of each physical slot.
    pub physical: BTreeMap<String, Option<u32>>,
    /// The logical slots that cannot be copied, because we cannot log in to their databases.
    pub unreachable: Vec<String>,
}

fn listing(rows: &[Row]) -> Result<SlotListing, Error> {
    let mut listing = SlotListing::default();
    for row in rows {
        listing.primary_epoch = row.optional("epoch")?.and_then(|epoch| epoch.parse().ok());
        let Some(name) = row.optional("slot_name")?.map(str::to_owned) else { continue };
        let catalog_xmin = row.parse_optional("catalog_xmin")?;
        if !row.flag("logical")? {
            listing.physical.insert(name, catalog_xmin);
            continue;
        }
        let slot = LogicalSlot {
            name: name.clone(),
            database_oid: row.parse("datoid")?,
            database: row.label("database")?.unwrap_or_default().to_owned(),
            plugin: row.optional("plugin")?.unwrap_or_default().to_owned(),
            two_phase: row.flag("two_phase")?,
            temporary: row.flag("temporary")?,
            active: row.flag("active")?,
            lost: row.flag("lost")?,
            native: row.flag("failover")?,
            catalog_xmin,
            restart: row.parse_optional("restart_lsn")?.unwrap_or_default(),
            confirmed: row.parse_optional("confirmed_flush_lsn")?.unwrap_or_default(),
        };
        if slot.is_kept() && row.is_unreadable("database") {
            listing.unreachable.push(name.clone());
        }
        listing.logical.insert(name, slot);
    }
    Ok(listing)
}

/// Returns the start of the unbroken run of WAL segments that ends with the last replayed byte.
fn contiguous_from<'a>(
    files: impl Iterator<Item = &'a str>,
    replay: Lsn,
    segment_bytes: u64,
) -> Lsn {
    let segments = files.filter_map(|name| Segment::parse(name, segment_bytes));
    let numbers: BTreeSet<u64> = segments.map(|segment| segment.number).collect();
    let last = replay.0.saturating_sub(1) / segment_bytes.max(1);
    let first = (0..=last).rev().take_while(|number| numbers.contains(number)).last();
    first.map_or(replay, |number| Lsn(number * segment_bytes))
}

impl SqlSession {
    /// Lists the replication slots, with the details of the logical ones.
    pub async fn slot_listing(&mut self) -> Result<SlotListing, Error> {
        listing(&self.query(SLOTS_SQL).await?)
    }

    /// Returns the LSN at which a primary inserts its next WAL record.
    pub async fn next_record_lsn(&mut self) -> Result<Lsn, Error> {
        self.row("SELECT pg_current_wal_insert_lsn() AS lsn").await?.lsn("lsn")
    }

    /// Returns the LSNs of the consumer of each logical slot of a primary.
    pub async fn consumer_lsns(&mut self) -> Result<BTreeMap<String, ConsumerLsns>, Error> {
        let entry = |row: &Row| {
            let lsns = ConsumerLsns {
                requested: row.parse_optional("requested")?,
                confirmed: row.lsn("confirmed_flush_lsn")?,
                restart: row.parse_optional("restart_lsn")?,
                wal_end: row.lsn("wal_end")?,
            };
            Ok((row.text("slot_name")?.to_owned(), lsns))
        };
        self.query(CONSUMERS_SQL).await?.iter().map(entry).collect()
    }

    /// Returns the record of the consumers that need a check, if a primary has stored one.
    pub async fn consumer_record(&mut self) -> Result<Option<String>, Error> {
        let (_, record) = self.default_tablespace_comment().await?;
        Ok(record)
    }

    /// Replaces that record if it differs, and keeps an administrator's own comment before it. Fails
    /// if that is invalid in this database's encoding.
    pub async fn set_consumer_record(&mut self, record: &str) -> Result<(), Error> {
        let (own, stored) = self.default_tablespace_comment().await?;
        if stored.as_deref() == Some(record) {
            return Ok(());
        }
        let record = format!(" {CONSUMER_RECORD_PREFIX}{record}");
        let comment = [own.trim_ascii_end(), record.as_bytes()].concat();
        let escape = |byte: &u8| match byte {
            b' '..=b'~' if !b"'\\".contains(byte) => char::from(*byte).to_string(),
            _ => format!("\\x{byte:02x}"),
        };
        let escaped: String = comment.trim_ascii_start().iter().map(escape).collect();
        let sql = format!(
            "SET LOCAL lock_timeout = 100; COMMENT ON TABLESPACE pg_default IS E'{escaped}'; \
             SELECT {DECLARE_OWN_XID}"
        );
        self.query(&sql).await.map(drop)
    }

    /// Returns an administrator's own comment, and the record after it. A shared comment is stored
    /// in the encoding of the database that it was written from, so it is read as bytes.
    async fn default_tablespace_comment(&mut self) -> Result<(Vec<u8>, Option<String>), Error> {
        let sql = "SET LOCAL lock_timeout = 100; \
                   SELECT encode(replace(shobj_description(1663, 'pg_tablespace'), \
                                         chr(92), repeat(chr(92), 2))::bytea, 'hex') AS bytes";
        let row = self.row(sql).await?;
        let mut own = row.optional("bytes")?.and_then(hex::decode).unwrap_or_default();
        let prefix = CONSUMER_RECORD_PREFIX.as_bytes();
        let start = own.windows(prefix.len()).position(|window| window == prefix);
        let record = start.map(|start| own.split_off(start));
        Ok((
            own,
            record.map(|record| String::from_utf8_lossy(&record[prefix.len()..]).into_owned()),
        ))
    }

    /// Returns the state of a standby's WAL, and the PID of its WAL receiver if that is streaming.
    pub async fn standby_wal(&mut self) -> Result<(StandbyWal, Option<i32>), Error> {
        let row = self.row(WAL_SQL).await?;
        let replay = row.lsn("replay")?;
        let files = row.optional("files")?.unwrap_or_default().split(' ');
        let wal = StandbyWal {
            from: contiguous_from(files, replay, row.parse("segment_bytes")?),
            replay,
            replayed_us: row.parse_optional("replayed_us")?,
            streamed_us: row.parse_optional("streamed_us")?,
        };
        Ok((wal, row.parse_optional("pid")?))
    }

    /// Signals the processes that use these slots to exit. Does not wait for them.
    pub async fn terminate_slot_users(&mut self, names: &[&str]) -> Result<(), Error> {
        self.terminate_slot_users_if(names, "true").await
    }

    /// Like [`Self::terminate_slot_users`], but only for our own sessions.
    pub async fn terminate_slot_jobs(&mut self, names: &[&str]) -> Result<(), Error> {
        let condition = format!(
            "EXISTS (SELECT FROM pg_stat_get_activity(active_pid) a \
             WHERE a.backend_type = 'client backend' AND {IS_OURS})"
        );
        self.terminate_slot_users_if(names, &condition).await
    }

    async fn terminate_slot_users_if(
        &mut self,
        names: &[&str],
        condition: &str,
    ) -> Result<(), Error> {
        let names: Vec<String> = names.iter().map(|name| quote::literal(name)).collect();
        let sql = format!(
            "SELECT pg_terminate_backend(active_pid) FROM pg_get_replication_slots() \
             WHERE active_pid IS NOT NULL AND slot_name = ANY (ARRAY[{}]::name[]) AND {condition}",
            names.join(", ")
        );
        self.query(&sql).await.map(drop)
    }

    /// Runs a statement that decodes WAL, which can outlast the session's `statement_timeout`. The
    /// session must be connected to the slot's database, and keeps the new settings.
    pub async fn decode(&mut self, sql: &str, timeout: Duration) -> Result<(), Error> {
        // Each start of decoding would add six lines to the server log.
        let millis = timeout.as_millis();
        self.query(&format!("SET statement_timeout = {millis}; SET log_min_messages = fatal"))
            .await?;
        self.query_with_timeout(sql, timeout).await.map(drop)
    }

    /// Ends the primary's current WAL segment unless its WAL has reached `lsn`. Returns whether it
    /// had.
    pub async fn switch_wal_below(&mut self, lsn: Lsn, timeout: Duration) -> Result<bool, Error> {
        // PostgreSQL does not switch away from an empty segment.
        let sql = format!(
            "SELECT pg_logical_emit_message(false, 'quorate', 'gap'), pg_switch_wal() \
             WHERE pg_current_wal_insert_lsn() < '{lsn}'"
        );
        Ok(self.query_with_timeout(&sql, timeout).await?.is_empty())
    }
}

impl RemoteServer {
    /// Lists the server's replication slots, with the details of the logical ones.
    pub async fn slot_listing(&self, timeout: Duration) -> Result<SlotListing, Error> {
        listing(&self.query(SLOTS_SQL, timeout).await?)
    }

    /// Reads the files from which a standby can load a copy of a logical slot. Returns `None` if the
    /// slot is no longer at `restart` on disk. `timeout` applies to each of two queries.
    pub async fn slot_image(
        &self,
        name: &str,
        restart: Lsn,
        timeout: Duration,
    ) -> Result<Option<SlotImage>, Error> {
        // Without the snapshot at its restart LSN, decoding would reach consistency too late and
        // silently omit transactions. There is none if decoding needs none.
        let snapshot = quote::literal(&slot_image::snapshot_path(restart));
        let sql = format!(
            "SELECT path, CASE WHEN sum(s.size) OVER () <= {IMAGE_BYTES_MAX} \
              THEN encode(pg_read_binary_file(path, 0, s.size, true), 'hex') END AS content \
             FROM (SELECT {snapshot} UNION ALL SELECT '{dir}/' || f.name \
              FROM pg_ls_dir('{dir}', true, false) AS f(name)) AS p(path) \
             CROSS JOIN LATERAL pg_stat_file(path, true) s WHERE s.size IS NOT NULL",
            dir = slot_image::MAPPINGS_DIR
        );
        let mut files = BTreeMap::new();
        for row in self.query(&sql, timeout).await? {
            files.insert(row.text("path")?.to_owned(), hex_column(&row)?);
        }
        // The state is read last: if it still has that LSN, none of the files had been removed.
        let path = quote::literal(&format!("pg_replslot/{name}/state"));
        let sql = format!("SELECT encode(pg_read_binary_file({path}), 'hex') AS content");
        let state = self.query(&sql, timeout).await?.first().map(hex_column).transpose()?;
        let image = state.and_then(|state| SlotImage::new(name, state, files));
        let image =
            image.ok_or_else(|| Error::InvalidColumn("the slot's state file".to_owned()))?;
        Ok((image.restart == restart).then_some(image))
    }
}

fn hex_column(row: &Row) -> Result<Vec<u8>, Error> {
    let text = row.text("content")?;
    let byte = |at: usize| u8::from_str_radix(text.get(at..at + 2)?, 16).ok();
    let bytes: Option<Vec<u8>> = (0..text.len()).step_by(2).map(byte).collect();
    bytes.ok_or_else(|| Error::InvalidColumn("content".to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wal_counts_only_back_to_the_first_missing_segment() {
        const MIB: u64 = 1 << 20;
        let files = "000000010000000000000001 000000010000000000000003 000000020000000000000004 \
                     000000020000000000000009 00000002.history archive_status";
        let from = |replay| contiguous_from(files.split(' '), Lsn(replay * MIB), 16 * MIB).0 / MIB;
        assert_eq!([from(70), from(80), from(20), from(100)], [48, 48, 16, 100]);
    }
}
