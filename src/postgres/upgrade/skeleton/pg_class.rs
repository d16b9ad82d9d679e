//! Reads `pg_class` from its files, without a server.
//!
//! File numbers do not tell catalogs from tables: `VACUUM FULL` gives a catalog a high one. Dead
//! row versions are read too, which avoids the transaction status. The result is therefore a
//! superset of the existing relations.

use std::io::{self, Read};
use std::path::Path;

use quorate_host::fs;

use super::Error;
use super::copy::DatabaseDir;
use crate::files;

/// The file with the file numbers of the catalogs that `pg_class` cannot describe, such as itself.
pub(super) const MAP_FILE: &str = "pg_filenode.map";
const MAP_MAGIC: u32 = 0x59_2717;

/// `FirstNormalObjectId`: lower OIDs are assigned by `initdb`.
const FIRST_USER_OID: u32 = 16384;
const PG_CLASS_OID: u32 = 1259;
/// `pg_largeobject` and its index, whose files `pg_upgrade` takes over like those of a table.
const LARGE_OBJECT_OIDS: [u32; 2] = [2613, 2683];

// PostgreSQL manual, "Database Page Layout".
const PAGE_BYTES: usize = 8192;
const PD_LOWER_OFFSET: usize = 12;
const PAGE_HEADER_BYTES: usize = 24;
const LP_NORMAL: u32 = 1;
const T_HOFF_OFFSET: usize = 22;

// Offsets of columns in a row.
const RELNAME: std::ops::Range<usize> = 4..68;
const RELFILENODE_OFFSET: usize = 88;
const RELTABLESPACE_OFFSET: usize = 92;
const RELPERSISTENCE_OFFSET: usize = 114;
/// The first major version with the four-byte column `relallfrozen` before `relpersistence`.
const RELALLFROZEN_MAJOR: u32 = 18;

/// Identifies the files of a relation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::upgrade) struct FileId {
    tablespace: u32,
    database: u32,
    node: u32,
}

impl FileId {
    pub fn new(dir: &DatabaseDir, node: u32) -> Self {
        Self { tablespace: dir.tablespace, database: dir.database, node }
    }
}

/// A row version of `pg_class`.
#[derive(Debug)]
pub(in crate::upgrade) struct Relation {
    oid: u32,
    pub name: String,
    pub file: FileId,
    kind: u8,
    persistence: u8,
}

impl Relation {
    pub fn is_catalog(&self) -> bool {
        self.oid < FIRST_USER_OID
    }

    fn is_user_data(&self) -> bool {
        !self.is_catalog() || LARGE_OBJECT_OIDS.contains(&self.oid)
    }

    /// Whether `pg_dump` may read the relation during an upgrade: a catalog or a sequence.
    pub fn is_dumped(&self) -> bool {
        !self.is_user_data() || self.kind == b'S'
    }

    /// Whether the relation's files must be taken over from the old version.
    pub fn is_linked(&self) -> bool {
        self.is_user_data() && b"rmti".contains(&self.kind) && self.persistence == b'p'
    }
}

/// Returns the query for the paths of the relations that satisfy [`Relation::is_dumped`].
pub(super) fn dumped_files_sql() -> String {
    let [table, index] = LARGE_OBJECT_OIDS;
    format!(
        "SELECT pg_relation_filepath(oid) AS path FROM pg_class \
         WHERE oid < {FIRST_USER_OID} AND oid NOT IN ({table}, {index}) OR relkind = 'S'"
    )
}

fn u32_at(bytes: &[u8], offset: usize) -> Option<u32> {
    Some(u32::from_ne_bytes(*bytes.get(offset..)?.first_chunk()?))
}

/// Returns the relations of the database whose default tablespace has the directory `dir`, and none
/// for any other directory.
pub(in crate::upgrade) fn read(
    pgdata: &Path,
    dir: &DatabaseDir,
    major: u32,
) -> Result<Vec<Relation>, Error> {
    let home = pgdata.join(&dir.path);
    let map_path = home.join(MAP_FILE);
    let Some(map) = files::read_if_exists(&map_path)? else { return Ok(Vec::new()) };
    let invalid = || Error::Corrupt { path: map_path.clone(), why: "invalid file map".to_owned() };
    let mapped = parse_map(&map).ok_or_else(invalid)?;
    let (_, own) = *mapped.iter().find(|(oid, _)| *oid == PG_CLASS_OID).ok_or_else(invalid)?;
    let catalog = |(oid, node)| {
        let file = FileId::new(dir, node);
        Relation { oid, name: String::new(), file, kind: b'r', persistence: b'p' }
    };
    let mut found: Vec<Relation> = mapped.into_iter().map(catalog).collect();
    let mut page = vec![0; PAGE_BYTES];
    for segment in 0.. {
        let path =
            home.join(if segment == 0 { own.to_string() } else { format!("{own}.{segment}") });
        let mut file = match fs::open(&path) {
            Ok(file) => file,
            Err(e) if e.kind() == io::ErrorKind::NotFound => break,
            Err(e) => return Err(files::Error::new("open", &path, e).into()),
        };
        loop {
            match file.read_exact(&mut page) {
                Ok(()) => found.extend(rows(&page).filter_map(|row| parse_row(row, dir, major))),
                Err(e) if e.kind() == io::ErrorKind::UnexpectedEof => break,
                Err(e) => return Err(files::Error::new("read", &path, e).into()),
            }
        }
    }
    // Guards against a version whose columns have moved.
    if found.iter().any(|r| r.oid == PG_CLASS_OID && (r.persistence, r.kind) != (b'p', b'r')) {
        let why = format!("pg_class does not have the layout of PostgreSQL {major}");
        return Err(Error::Corrupt { path: home.join(own.to_string()), why });
    }
    Ok(found)
}

/// Checks whether each shared catalog, given by OID, is known to have no row version that starts with
/// the given bytes.
pub(in crate::upgrade) fn lacks_shared_rows(
    pgdata: &Path,
    wanted: &[(u32, &[u8])],
) -> Result<bool, Error> {
    let global = pgdata.join("global");
    let map = files::read_if_exists(&global.join(MAP_FILE))?;
    let mapped = map.and_then(|map| parse_map(&map)).unwrap_or_default();
    for (oid, prefix) in wanted {
        let Some((_, node)) = mapped.iter().find(|(own, _)| own == oid) else { return Ok(false) };
        let file = files::read_if_exists(&global.join(node.to_string()))?;
        let has_row = |page: &[u8]| rows(page).any(|row| row.starts_with(prefix));
        if file.is_none_or(|file| file.chunks(PAGE_BYTES).any(has_row)) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Parses a `RelMapFile` into pairs of OID and file number.
fn parse_map(bytes: &[u8]) -> Option<Vec<(u32, u32)>> {
    let count = u32_at(bytes, 4).filter(|_| u32_at(bytes, 0) == Some(MAP_MAGIC))? as usize;
    (1..=count).map(|n| u32_at(bytes, 8 * n).zip(u32_at(bytes, 8 * n + 4))).collect()
}

/// Returns the column data of each row version in a heap page.
fn rows(page: &[u8]) -> impl Iterator<Item = &[u8]> {
    let lower = page.get(PD_LOWER_OFFSET..).and_then(<[u8]>::first_chunk::<2>);
    let lower = lower.map_or(0, |bytes| usize::from(u16::from_ne_bytes(*bytes)));
    (PAGE_HEADER_BYTES..lower).step_by(4).filter_map(move |at| {
        let item = u32_at(page, at)?;
        let (low, state, high) = (item & 0x7fff, (item >> 15) & 3, item >> 17);
        let (offset, length) = if cfg!(target_endian = "big") { (high, low) } else { (low, high) };
        let row = page.get(offset as usize..(offset + length) as usize)?;
        row.get(usize::from(*row.get(T_HOFF_OFFSET)?)..).filter(|_| state == LP_NORMAL)
    })
}

fn parse_row(row: &[u8], dir: &DatabaseDir, major: u32) -> Option<Relation> {
    let persistence = RELPERSISTENCE_OFFSET + if major >= RELALLFROZEN_MAJOR { 4 } else { 0 };
    let name = row.get(RELNAME)?.split(|byte| *byte == 0).next()?;
    let tablespace = match u32_at(row, RELTABLESPACE_OFFSET)? {
        0 => dir.tablespace,
        other => other,
    };
    Some(Relation {
        oid: u32_at(row, 0)?,
        name: String::from_utf8_lossy(name).into_owned(),
        file: FileId { tablespace, database: dir.database, node: u32_at(row, RELFILENODE_OFFSET)? },
        kind: *row.get(persistence + 1)?,
        persistence: *row.get(persistence)?,
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn torn_pages_and_maps_do_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..9000)) {
            let dir = DatabaseDir { tablespace: 1663, database: 5, path: "base/5".into() };
            for relation in rows(&bytes).filter_map(|row| parse_row(row, &dir, 18)) {
                prop_assert_eq!(relation.file.database, 5);
            }
            let map = [&MAP_MAGIC.to_ne_bytes()[..], &bytes[..]].concat();
            prop_assert!(parse_map(&map).is_none_or(|pairs| pairs.len() * 8 < map.len()));
        }
    }
}
