//! Repeated queries to a server of the cluster's source, on one connection.

use std::time::Duration;

use quorate_domain::member::data_identity::DurableLsn;
use quorate_domain::member::source::{RecordHeaderBytes, ReplayedRecord};
use quorate_domain::protocol::lineage::Lineage;
use quorate_domain::state::source::SourceServerState;
use quorate_pgwire::quote;
use quorate_types::{Epoch, SystemId, hex};

use crate::source::unsafe_setting::{UnsafeSettings, disabled_protections};
use crate::sql::assignment::{ASSIGNMENT_SQL, Assignment};
use crate::sql::connection::{Connection, Error, Row};
use crate::sql::remote::RemoteServer;
use crate::wal::Segment;
use crate::wal::layout::{self, PageHeader, RECORD_HEADER_BYTES};
use crate::wal::timeline_history::{self, TimelineHistory};

/// The query after its first column. Only superusers and monitoring roles see a WAL receiver's
/// timeline, so a standby's is read from the file names.
const STATE_SQL: &str = "\
  s.system_identifier AS system_id, r.standby,
  CASE WHEN r.standby THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_flush_lsn() END AS lsn,
  CASE WHEN r.standby THEN w.segment ELSE pg_walfile_name(pg_current_wal_flush_lsn()) END AS segment,
  current_setting('fsync')::bool AS fsync, current_setting('full_page_writes')::bool AS full_page_writes,
  strpos(current_setting('synchronous_standby_names'), '*') > 0 AS has_wildcard,
  w.newest, slot.active AS slot_active, coalesce(slot.wal_status = 'lost', false) AS slot_lost
FROM pg_control_system() s CROSS JOIN pg_is_in_recovery() r(standby)
CROSS JOIN (
  SELECT max(name COLLATE \"C\") FILTER (WHERE length(name) = 24) AS segment,
    max(name COLLATE \"C\") AS newest
  FROM pg_ls_dir('pg_wal', true, false) f(name) WHERE name ~ '^[0-9A-F]{8}([0-9A-F]{16}|[.]history)$') w
LEFT JOIN pg_get_replication_slots() slot ON slot.slot_name = ";

/// An open connection to a server of the source.
pub struct SourceProbe {
    connection: Connection,
    timeout: Duration,
    /// A primary's history, which cannot change while the connection lasts.
    lineage: Option<Lineage>,
}

/// The result of one query.
pub struct SourceSample {
    pub system_id: SystemId,
    pub server: SourceServerState,
    /// Settings that endanger data while the cluster follows this server.
    pub unsafe_settings: UnsafeSettings,
    /// Whether the server belongs to another Quorate cluster.
    is_member: bool,
    /// Whether the slot is in use; `None` if it does not exist.
    slot_active: Option<bool>,
    slot_lost: bool,
}

impl SourceProbe {
    pub async fn connect(remote: &RemoteServer, timeout: Duration) -> Result<Self, Error> {
        Ok(Self { connection: remote.connect(timeout).await?, timeout, lineage: None })
    }

    pub fn is_closed(&self) -> bool {
        self.connection.is_closed()
    }

    async fn row(&self, sql: &str) -> Result<Row, Error> {
        let mut rows = self.connection.query(sql, self.timeout).await?;
        rows.pop().ok_or_else(|| Error::InvalidColumn("a row".to_owned()))
    }

    /// Queries the server's role and WAL, and the state of `slot`.
    pub async fn sample(&mut self, slot: &str) -> Result<SourceSample, Error> {
        let slot = quote::literal(slot);
        let row =
            self.row(&format!("SELECT {ASSIGNMENT_SQL} AS assignment, {STATE_SQL}{slot}")).await?;
        let (is_standby, assignment) = (row.flag("standby")?, row.optional("assignment")?);
        let epoch = timeline_of(&row, "segment")?;
        if !is_standby && self.lineage.is_none() {
            self.lineage = Some(self.read_lineage(epoch).await?);
        }
        Ok(SourceSample {
            system_id: SystemId(row.parse::<i64>("system_id")?.cast_unsigned()),
            server: SourceServerState {
                end: DurableLsn { epoch, lsn: row.lsn("lsn")? },
                highest: timeline_of(&row, "newest")?,
                lineage: self.lineage.clone(),
                is_unassigned: !is_standby
                    && Assignment::parse(assignment).check(false, epoch.timeline()).is_err(),
            },
            is_member: assignment.is_some(),
            unsafe_settings: unsafe_settings(&row)?,
            slot_active: row.optional("slot_active")?.map(|active| active == "t"),
            slot_lost: row.flag("slot_lost")?,
        })
    }

    async fn read_lineage(&self, epoch: Epoch) -> Result<Lineage, Error> {
        if epoch == Epoch(1) {
            return Ok(Lineage::root(epoch));
        }
        let file = timeline_history::file_name(epoch.timeline());
        let row = self
            .row(&format!("SELECT encode(pg_read_binary_file('pg_wal/{file}'), 'escape') AS text"))
            .await?;
        let history = TimelineHistory::parse(epoch.timeline(), row.text("text")?);
        Ok(history.map_err(|error| Error::InvalidColumn(error.to_string()))?.lineage())
    }

    /// Reads what the server has in place of the header of `record`. Returns `None` unless it is
    /// the primary of that timeline and has that page.
    pub async fn read_record_header(
        &self,
        record: ReplayedRecord,
        segment_bytes: u64,
    ) -> Result<Option<RecordHeaderBytes>, Error> {
        let own = self.lineage.as_ref().and_then(Lineage::last);
        if own.is_none_or(|own| own.epoch != record.end.epoch) {
            return Ok(None);
        }
        let segment = Segment::containing(record.end.epoch.timeline(), record.start, segment_bytes);
        let (address, offset) =
            (layout::page_start(record.start.0), layout::page_offset(record.start.0));
        let sql = format!(
            "SELECT encode(pg_read_binary_file('pg_wal/{}', {}, {}, true), 'hex') AS page",
            segment.file_name(segment_bytes),
            address % segment_bytes,
            offset + RECORD_HEADER_BYTES
        );
        let page = self.row(&sql).await?.optional("page")?.and_then(hex::decode);
        // A page that was recycled or never written has another address.
        let page = page.filter(|page| PageHeader(page).address() == Some(address));
        Ok(page.and_then(|page| layout::field(&page, offset)))
    }

    /// Creates a wanted slot on a primary, and drops one that would retain WAL for nobody.
    pub async fn maintain_slot(
        &self,
        slot: &str,
        is_wanted: bool,
        sample: &SourceSample,
    ) -> Result<(), Error> {
        let (slot, is_primary) = (quote::literal(slot), sample.server.lineage.is_some());
        // A member of another cluster advances its copy of the slot.
        let is_useful = is_wanted && !sample.slot_lost && (is_primary || sample.is_member);
        let sql = match sample.slot_active {
            None if is_wanted && is_primary => {
                format!("SELECT pg_create_physical_replication_slot({slot}, true)")
            }
            Some(false) if !is_useful => format!("SELECT pg_drop_replication_slot({slot})"),
            _ => return Ok(()),
        };
        self.row(&sql).await.map(drop)
    }
}

fn unsafe_settings(row: &Row) -> Result<UnsafeSettings, Error> {
    if row.flag("standby")? || row.optional("assignment")?.is_some() {
        return Ok(UnsafeSettings::new());
    }
    let mut found = disabled_protections(|name| row.flag(name).is_ok_and(|is_on| !is_on));
    if row.flag("has_wildcard")? {
        found.insert(
            "synchronous_standby_names",
            "synchronous_standby_names contains *, so members acknowledge commits that a failover of \
             the source can lose; list its standbys by name, or under Patroni start a standby"
                .to_owned(),
        );
    }
    Ok(found)
}

/// Parses the timeline from the name of a file in `pg_wal`.
fn timeline_of(row: &Row, column: &str) -> Result<Epoch, Error> {
    let timeline = row.text(column)?.get(..8).and_then(|hex| u64::from_str_radix(hex, 16).ok());
    timeline.map(Epoch).ok_or_else(|| Error::InvalidColumn(column.to_owned()))
}
