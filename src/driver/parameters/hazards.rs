//! Early warnings: conditions that do no harm yet, but will stop writes, lose rows or fail a copy
//! later.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use quorate_domain::spec::preload_libraries::{SHARED_SETTING, base_name, split_library_list};
use quorate_domain::spec::settings_catalog::parse_bool;
use quorate_domain::state::alarm::{Alarm, AlarmCode};
use quorate_host::fs;
use quorate_postgres::data_dir::adopt::SLOT_LIBRARY;
use quorate_postgres::process::os_user::OsUser;
use quorate_postgres::sql::connection::{self, Row};
use quorate_postgres::sql::session::SqlSession;

use crate::error::{self, Result};
use crate::maintenance::quoted;
use crate::{PgDatabase, blocking};

/// Minimum age of a data directory file before it is reported as unreadable, because a file is
/// created before it gets its owner.
const FILE_AGE_MIN: Duration = Duration::from_secs(2);

/// Query for the database whose transaction ID age is furthest beyond its wraparound warning
/// threshold. Autovacuum starts freezing only at `*_freeze_max_age`, so a lower age is normal.
const OLDEST_DATABASE: &str = "\
SELECT d.datname, a.kind, a.age FROM pg_database d, LATERAL (VALUES
 ('transaction', age(d.datfrozenxid), 'autovacuum_freeze_max_age'),
 ('multixact', mxid_age(d.datminmxid), 'autovacuum_multixact_freeze_max_age')) AS a(kind, age, setting)
WHERE d.datconnlimit <> -2 AND a.age > greatest(1000000000, current_setting(a.setting)::bigint + 100000000)
ORDER BY a.age DESC LIMIT 1";

/// Subscriptions whose apply worker does not wait for a standby's flush. The default is `off`.
const ASYNCHRONOUS_SUBSCRIPTIONS: &str = "\
SELECT s.subname, d.datname, s.subsynccommit FROM pg_subscription s JOIN pg_database d ON d.oid = s.subdbid
WHERE lower(s.subsynccommit) NOT IN ('on', 'true', 'yes', '1', 'remote_apply')
ORDER BY d.datname, s.subname LIMIT 8";

/// The first setting that shows a file format other than the standard one.
const FORMAT_SETTINGS: &str = "\
SELECT name, value FROM (VALUES ('pg_tde.wal_encrypt', 'off'), ('data_encryption_version', '0'),
 ('wal_block_size', '8192'), ('block_size', '8192')) AS s(name, standard),
 current_setting(name, true) AS value
WHERE value NOT IN (standard, '') LIMIT 1";

/// Reports a format that would be refused for a new cluster. An earlier version of Quorate may have
/// accepted it, and `ALTER SYSTEM` can enable encryption.
pub(crate) async fn unsupported_build(session: &mut SqlSession) -> Result<Option<Alarm>> {
    let alarm = |row: &Row| -> std::result::Result<Alarm, connection::Error> {
        let (name, value) = (row.text("name")?, row.text("value")?);
        let consequence = match name {
            "wal_block_size" | "block_size" => "backups and major version upgrades need 8192",
            _ => "encrypted WAL cannot be read, so this member cannot take part in a failover",
        };
        Ok(Alarm::new(AlarmCode::UnsupportedBuild, format!("{name} is {value}; {consequence}")))
    };
    let rows = session.query(FORMAT_SETTINGS).await.map_err(error::sql)?;
    rows.first().map(alarm).transpose().map_err(error::sql)
}

/// Warns long before PostgreSQL stops assigning transaction IDs.
pub(crate) async fn wraparound(session: &mut SqlSession) -> Result<Option<Alarm>> {
    let alarm = |row: &Row| -> std::result::Result<Alarm, connection::Error> {
        let (database, kind) = (row.label("datname")?.unwrap_or_default(), row.text("kind")?);
        // Rounded, so that the text does not change with every transaction.
        let millions = row.parse::<u64>("age")? / 10_000_000 * 10;
        let text = format!(
            "database {database} has a {kind} ID age of over {millions} million and is \
             approaching wraparound; PostgreSQL refuses writes at about 2140 million"
        );
        Ok(Alarm::new(AlarmCode::Wraparound, text))
    };
    let rows = session.query(OLDEST_DATABASE).await.map_err(error::sql)?;
    rows.first().map(alarm).transpose().map_err(error::sql)
}

/// Subscriptions that lose rows at a failover. They are not altered automatically: `off` may be
/// deliberate, and waiting for standbys slows the apply worker down.
pub(crate) async fn asynchronous_subscriptions(session: &mut SqlSession) -> Result<Vec<Alarm>> {
    let alarm = |row: &Row| -> std::result::Result<Alarm, connection::Error> {
        let (name, database) =
            (row.label("subname")?.unwrap_or_default(), row.label("datname")?.unwrap_or_default());
        let text = format!(
            "subscription {name} has synchronous_commit = {}, so a failover can lose rows that the \
             publisher will not send again; run in database {database}: ALTER SUBSCRIPTION {} SET \
             (synchronous_commit = on)",
            row.text("subsynccommit")?,
            quoted(name)
        );
        let subject = format!("subscription {name} in database {database}");
        Ok(Alarm::with_subject(AlarmCode::WeakenedCommits, subject, text))
    };
    let rows = session.query(ASYNCHRONOUS_SUBSCRIPTIONS).await.map_err(error::sql)?;
    rows.iter().map(alarm).collect::<std::result::Result<_, _>>().map_err(error::sql)
}

/// Reports parameters that an adoption leaves out, but that earlier releases imported. They stay in
/// effect, because the operator may have set them deliberately.
pub(crate) fn harmful_parameters(parameters: &BTreeMap<String, String>) -> Vec<Alarm> {
    let value = |name: &str| {
        let found = parameters.iter().find(|(key, _)| key.eq_ignore_ascii_case(name));
        found.map(|(_, value)| value.as_str()).filter(|value| !value.is_empty())
    };
    let mut alarms = Vec::new();
    let archives = value("archive_mode").is_some_and(|mode| parse_bool(mode) != Some(false));
    if archives && value("archive_cleanup_command").is_some() {
        let text = "archive_cleanup_command is set, so every standby deletes archived WAL that \
                    backups may need; run `hactl config set --unset archive_cleanup_command`";
        alarms.push(Alarm::with_subject(AlarmCode::SettingsChanged, "archive cleanup", text));
    }
    let preloaded = split_library_list(value(SHARED_SETTING).unwrap_or_default());
    if preloaded.iter().any(|library| base_name(library) == SLOT_LIBRARY) {
        let text = format!(
            "{SLOT_LIBRARY} is preloaded, and can hold logical consumers back for standbys that no \
             longer exist; remove it from {SHARED_SETTING}, and turn on failover_slots"
        );
        alarms.push(Alarm::with_subject(AlarmCode::SettingsChanged, SLOT_LIBRARY, text));
    }
    alarms
}

impl PgDatabase {
    /// Warns of a file at the top of the data directory that `pg_basebackup` and `pg_rewind` would
    /// fail on.
    pub(crate) async fn uncopyable_file(&self) -> Result<Option<Alarm>> {
        let (pgdata, user) = (self.settings.layout.pgdata.clone(), self.user.clone());
        let found = blocking(move || copy_obstacle(&pgdata, &user)).await?;
        Ok(found.map(|text| Alarm::with_subject(AlarmCode::CopyFailing, "unreadable file", text)))
    }
}

/// Describes the first entry of `pgdata` that would fail a copy, with its fix.
pub(crate) fn copy_obstacle(pgdata: &Path, user: &OsUser) -> Option<String> {
    let entries = fs::read_dir(pgdata).ok()?.flatten();
    let entries: BTreeMap<_, _> =
        entries.filter_map(|entry| Some((entry.path(), entry.metadata().ok()?))).collect();
    if let Some((path, _)) = entries.iter().find(|(_, file)| is_unreadable(file, user.uid())) {
        let (name, path) = (user.name(), path.display());
        return Some(format!(
            "user {name} cannot read {path}, so this member can be neither rewound nor copied; \
             move it out of the data directory, or chown it to {name}"
        ));
    }
    // `pg_basebackup` gives a directory its mode before it fills it.
    let (dir, _) = entries.iter().find(|(path, file)| {
        let is_read_only = file.is_dir() && file.mode() & 0o200 == 0;
        is_read_only && fs::read_dir(path).is_ok_and(|mut all| all.next().is_some())
    })?;
    Some(format!(
        "the directory {} is read-only, so this member cannot be copied; run chmod u+w on it",
        dir.display()
    ))
}

fn is_unreadable(file: &fs::Metadata, uid: u32) -> bool {
    // Group bits count as readable: they also stand for ACL entries.
    let read_bits = if file.uid() == uid { 0o400 } else { 0o044 };
    let age = file.modified().ok().and_then(|at| at.elapsed().ok());
    file.mode() & read_bits == 0 && age.is_none_or(|age| age >= FILE_AGE_MIN)
}
