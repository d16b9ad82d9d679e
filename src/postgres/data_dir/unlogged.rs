//! Keeps the contents of unlogged relations across a clean restart of a primary.
//!
//! Quorate starts every server as a standby. Recovery unlinks the files of unlogged relations when
//! it begins, and recreates them from their init forks when it ends.
//!
//! 1. [`prepare_start`] saves hard links to the files of a cleanly stopped primary.
//! 2. [`prepare_promotion`] enables a script that moves them back, unless WAL has followed.
//! 3. PostgreSQL runs that script as its `recovery_end_command`: after it has recreated the
//!    relations, and before recovery ends. A session could open the empty files meanwhile, or cache
//!    their pages, so the promotion must admit no client. So could a background worker, which
//!    [`check_libraries`] must rule out.
//!
//! The init forks are never touched. A crash at any later point therefore empties the relations as
//! usual, and every copy of the data directory is complete.

use std::collections::BTreeSet;
use std::io::{self, BufRead, BufReader, BufWriter, Seek, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use quorate_domain::spec::preload_libraries::{STATISTICS_LIBRARY, base_name, split_library_list};
use quorate_host::fs;
use quorate_types::{Lsn, Timeline};

use crate::config::libraries;
use crate::files;
use crate::process::os_user::OsUser;
use crate::tools::controldata::{ControlData, DbState};
use crate::upgrade::relation_file::{self, INIT_FORK};

/// Directory of the saved links in each tablespace. Backup tools and `pg_rewind` skip this prefix,
/// and PostgreSQL cleans only `pgsql_tmp` itself.
const SAVED_DIR: &str = "pgsql_tmp.quorate-unlogged";
/// Identifies the shutdown checkpoint at which the links were saved.
const CHECKPOINT_FILE: &str = "checkpoint";
/// The script before it is enabled. It exists only while the saved links are complete and unused.
const PENDING_SCRIPT: &str = "restore.pending";
const ENABLED_SCRIPT: &str = "restore.sh";
/// Maximum number of files in one command of the script.
const BATCH_FILES: usize = 1000;
/// Maximum number of files that an upgrade promises to keep. The promotion syncs up to that many,
/// which fits its deadline at 25 ms each.
const PROMISED_FILES_MAX: usize = 20_000;
/// Name of the link that [`check_saving`] creates in a tablespace.
const TRIAL_LINK: &str = "pgsql_tmp.quorate-link";
/// Maximum length of a checkpoint record, including a WAL page header inside it.
const CHECKPOINT_RECORD_BYTES_MAX: u64 = 176;
/// The last two bytes of every page of a GiST index.
const GIST_PAGE_ID: u16 = 0xFF81;
/// List of the blocks that `pg_prewarm` loads after a start.
const PREWARM_FILE: &str = "autoprewarm.blocks";
/// Libraries that read no unlogged relation during recovery. The workers of `pg_prewarm` are kept
/// from them, and the others have none or start theirs after recovery.
const HARMLESS_LIBRARIES: [&str; 5] =
    [STATISTICS_LIBRARY, "pg_cron", "pg_partman_bgw", "pg_prewarm", "timescaledb"];
/// The functions with which a library starts background workers.
const WORKER_SYMBOLS: [&[u8]; 2] =
    [b"RegisterBackgroundWorker", b"RegisterDynamicBackgroundWorker"];

/// Reason why unlogged relations cannot be kept.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Recovery resets the counter that gives such an index its page LSNs. With its old pages, an
    /// insert would loop forever.
    #[error("{} belongs to an unlogged GiST index, which cannot be kept", .0.display())]
    GistIndex(PathBuf),
    #[error("the preloaded library {0} may run a background worker that would corrupt them")]
    BackgroundWorker(String),
    #[error("they have {0} files, and the limit is {PROMISED_FILES_MAX}")]
    TooManyFiles(usize),
    #[error(transparent)]
    File(#[from] files::Error),
}

/// The unlogged relations of one database in one tablespace.
struct UnloggedFiles {
    /// Directory of the tablespace, relative to the data directory.
    tablespace: String,
    database: String,
    /// All forks and segments except the init forks.
    names: Vec<String>,
}

/// Returns the `recovery_end_command` of a server with saved relations. PostgreSQL ignores an exit
/// status up to 125, and would then open with only some of the files.
pub fn recovery_end_command() -> String {
    let script = format!("base/{SAVED_DIR}/{ENABLED_SCRIPT}");
    format!("test ! -e {script} || sh -e {script} || exit 126")
}

/// Saves the unlogged relations of a stopped server if it was a primary that shut down cleanly.
/// Returns whether any are saved, now or by an earlier start.
pub fn prepare_start(pgdata: &Path, control: &ControlData, user: &OsUser) -> Result<bool, Error> {
    files::as_user(user, pgdata, || {
        let dir = state_dir(pgdata);
        // `pg_checksums` would have skipped the saved files.
        let checkpoint =
            format!("{} {} {}", control.checkpoint, control.timeline, control.checksum_version);
        // The state is still that of the primary if an earlier start has timed out while saving.
        let is_unchanged = control.state.is_standby() || control.state == DbState::ShutDown;
        if is_unchanged && pending_checkpoint(&dir)?.as_ref() == Some(&checkpoint) {
            return Ok(true);
        }
        remove_saved(pgdata)?;
        if control.state != DbState::ShutDown {
            return Ok(false);
        }
        let found = find_files(pgdata)?;
        if found.is_empty() {
            return Ok(false);
        }
        create_dir(&dir)?;
        for unlogged in &found {
            unlogged.link(pgdata)?;
        }
        exclude_from_prewarm(pgdata, &found)?;
        files::write_atomic(&dir.join(CHECKPOINT_FILE), checkpoint.as_bytes(), 0o600, user)?;
        files::write_atomic(
            &dir.join(PENDING_SCRIPT),
            render_script(&found).as_bytes(),
            0o600,
            user,
        )?;
        Ok(true)
    })
}

/// Checks, beside a running primary, that its next start and promotion can keep its unlogged
/// relations.
pub fn check_saving(pgdata: &Path, user: &OsUser) -> Result<(), Error> {
    files::as_user(user, pgdata, || {
        let mut count = 0;
        for tablespace in tablespace_dirs(pgdata)? {
            let tablespace = pgdata.join(tablespace);
            for database in list_numbered(&tablespace, "")? {
                count += try_linking(&tablespace.join(database), &tablespace.join(TRIAL_LINK))?;
            }
        }
        if count > PROMISED_FILES_MAX { Err(Error::TooManyFiles(count)) } else { Ok(()) }
    })
}

/// Checks that no library of the `shared_preload_libraries` value `list` can run a background worker
/// while the relations are restored. `path` is `dynamic_library_path`.
pub fn check_libraries(
    list: &str,
    path: &str,
    libdir: Option<&Path>,
    pgdata: &Path,
) -> Result<(), Error> {
    let may_have_worker = |library: &String| {
        let file = libdir.and_then(|libdir| libraries::find(library, path, libdir, pgdata));
        // A linker may store a symbol's name as the end of a longer one.
        let is_symbol = |text: &[u8]| WORKER_SYMBOLS.iter().any(|symbol| text.ends_with(symbol));
        let content = file.and_then(|file| fs::read(file).ok());
        content.is_none_or(|content| content.split(|byte| *byte == 0).any(is_symbol))
    };
    let mut all = split_library_list(list);
    all.retain(|library| !HARMLESS_LIBRARIES.contains(&base_name(library)));
    all.into_iter().find(may_have_worker).map_or(Ok(()), |name| Err(Error::BackgroundWorker(name)))
}

/// Links one unlogged file of a database to `link`. Returns the number of its unlogged files.
fn try_linking(database: &Path, link: &Path) -> Result<usize, files::Error> {
    let all = list(database)?;
    let is_unlogged = |name: &&String| {
        relation_file::split(name).is_some_and(|(node, fork)| {
            !fork.starts_with(INIT_FORK) && all.contains(&format!("{node}{INIT_FORK}"))
        })
    };
    for file in all.iter().filter(is_unlogged).map(|name| database.join(name)) {
        files::remove_if_exists(link)?;
        match fs::hard_link(&file, link) {
            // The relation has just been dropped.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            linked => linked.map_err(|error| files::Error::new("link", &file, error))?,
        }
        files::remove_if_exists(link)?;
        break;
    }
    Ok(all.iter().filter(is_unlogged).count())
}

/// Checks whether the data directory has unlogged relations that a clean restart keeps.
pub fn has_relations(pgdata: &Path) -> Result<bool, Error> {
    find_files(pgdata).map(|found| !found.is_empty())
}

/// Checks whether the data directory has saved relations, or remains of them.
pub fn is_saved(pgdata: &Path) -> Result<bool, files::Error> {
    files::exists(&state_dir(pgdata))
}

/// Lets the coming promotion restore the saved relations, if the WAL of the sealed standby still
/// ends with their shutdown checkpoint. Returns whether this call has enabled that.
pub fn prepare_promotion(
    pgdata: &Path,
    timeline: Timeline,
    replayed: Lsn,
    user: &OsUser,
) -> Result<bool, files::Error> {
    files::as_user(user, pgdata, || {
        let dir = state_dir(pgdata);
        let checkpoint = pending_checkpoint(&dir)?.unwrap_or_default();
        let mut fields = checkpoint.split(' ');
        let start = fields.next().and_then(|lsn| lsn.parse::<Lsn>().ok());
        let bytes = start.and_then(|start| replayed.0.checked_sub(start.0));
        if bytes.is_some_and(|bytes| bytes <= CHECKPOINT_RECORD_BYTES_MAX)
            && fields.next() == Some(timeline.to_string().as_str())
        {
            files::rename(&dir.join(PENDING_SCRIPT), &dir.join(ENABLED_SCRIPT))?;
            return Ok(true);
        }
        Ok(false)
    })
}

/// Checks whether [`prepare_promotion`] has enabled the script in this run of the server.
pub fn is_enabled(pgdata: &Path) -> Result<bool, files::Error> {
    files::exists(&state_dir(pgdata).join(ENABLED_SCRIPT))
}

/// Frees the disk space of the saved relations.
pub fn discard(pgdata: &Path, user: &OsUser) -> Result<(), files::Error> {
    files::as_user(user, pgdata, || remove_saved(pgdata))
}

/// Returns the directory of the script. It is created first and removed last.
fn state_dir(pgdata: &Path) -> PathBuf {
    pgdata.join("base").join(SAVED_DIR)
}

fn pending_checkpoint(dir: &Path) -> Result<Option<String>, files::Error> {
    if !files::exists(&dir.join(PENDING_SCRIPT))? {
        return Ok(None);
    }
    let content = files::read_if_exists(&dir.join(CHECKPOINT_FILE))?;
    Ok(content.and_then(|content| String::from_utf8(content).ok()))
}

fn remove_saved(pgdata: &Path) -> Result<(), files::Error> {
    if !is_saved(pgdata)? {
        return Ok(());
    }
    for script in [PENDING_SCRIPT, ENABLED_SCRIPT] {
        files::remove_if_exists(&state_dir(pgdata).join(script))?;
    }
    for tablespace in tablespace_dirs(pgdata)?.iter().rev() {
        let dir = pgdata.join(tablespace).join(SAVED_DIR);
        if files::exists(&dir)? {
            fs::remove_dir_all(&dir).map_err(|e| files::Error::new("remove", &dir, e))?;
            files::sync_parent(&dir)?;
        }
    }
    Ok(())
}

fn list(dir: &Path) -> Result<BTreeSet<String>, files::Error> {
    let name = |entry: fs::DirEntry| entry.file_name().to_string_lossy().into_owned();
    fs::read_dir(dir)
        .and_then(|entries| entries.map(|entry| entry.map(name)).collect())
        .map_err(|e| files::Error::new("list", dir, e))
}

/// Lists the entries that consist of `prefix` and a number. These need no quoting in the script.
fn list_numbered(dir: &Path, prefix: &str) -> Result<BTreeSet<String>, files::Error> {
    let mut names = list(dir)?;
    names.retain(|name| name.strip_prefix(prefix).is_some_and(|n| n.parse::<u32>().is_ok()));
    Ok(names)
}

/// Lists the directories that contain database directories, starting with `base`.
fn tablespace_dirs(pgdata: &Path) -> Result<Vec<String>, files::Error> {
    // Servers of other versions can share the location of a tablespace.
    let version = files::read_if_exists(&pgdata.join("PG_VERSION"))?.unwrap_or_default();
    let prefix = format!("PG_{}_", String::from_utf8_lossy(&version).trim());
    let mut dirs = vec!["base".to_owned()];
    for oid in list_numbered(&pgdata.join("pg_tblspc"), "")? {
        let location = format!("pg_tblspc/{oid}");
        let own = list_numbered(&pgdata.join(&location), &prefix)?;
        dirs.extend(own.iter().map(|name| format!("{location}/{name}")));
    }
    Ok(dirs)
}

/// Finds the files of all unlogged relations. They are kept together or not at all, because only the
/// catalogs tell which of them belong together.
fn find_files(pgdata: &Path) -> Result<Vec<UnloggedFiles>, Error> {
    let mut found = Vec::new();
    for tablespace in tablespace_dirs(pgdata)? {
        for database in list_numbered(&pgdata.join(&tablespace), "")? {
            let dir = pgdata.join(&tablespace).join(&database);
            let all = list(&dir)?;
            let forks = || all.iter().filter_map(|name| relation_file::split(name));
            let nodes: BTreeSet<&str> =
                forks().filter(|(_, fork)| *fork == INIT_FORK).map(|(node, _)| node).collect();
            for node in &nodes {
                let init = dir.join(format!("{node}{INIT_FORK}"));
                // An upgraded standby and a cold backup have only the init forks. The listing can
                // miss a file that a running server is creating.
                if !all.contains(*node) && !files::exists(&dir.join(node))? && files::exists(&init)?
                {
                    return Ok(Vec::new());
                }
                if is_gist_index(&init).map_err(|e| files::Error::new("read", &init, e))? {
                    return Err(Error::GistIndex(init));
                }
            }
            let names: Vec<String> = forks()
                .filter(|(node, fork)| nodes.contains(node) && !fork.starts_with(INIT_FORK))
                .map(|(node, fork)| format!("{node}{fork}"))
                .collect();
            if !names.is_empty() {
                found.push(UnloggedFiles { tablespace: tablespace.clone(), database, names });
            }
        }
    }
    Ok(found)
}

fn is_gist_index(init_fork: &Path) -> io::Result<bool> {
    let Some(offset) = fs::metadata(init_fork)?.len().checked_sub(2) else { return Ok(false) };
    let mut id = [0; 2];
    fs::open(init_fork)?.read_exact_at(&mut id, offset)?;
    Ok(u16::from_ne_bytes(id) == GIST_PAGE_ID)
}

fn create_dir(dir: &Path) -> Result<(), files::Error> {
    let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(dir);
    created.map_err(|e| files::Error::new("create", dir, e))?;
    files::sync_parent(dir)
}

impl UnloggedFiles {
    fn link(&self, pgdata: &Path) -> Result<(), files::Error> {
        let tablespace = pgdata.join(&self.tablespace);
        let saved = tablespace.join(SAVED_DIR).join(&self.database);
        create_dir(files::parent(&saved))?;
        create_dir(&saved)?;
        for name in &self.names {
            let file = tablespace.join(&self.database).join(name);
            fs::hard_link(&file, saved.join(name))
                .map_err(|e| files::Error::new("link", &file, e))?;
        }
        files::sync_dir(&saved)
    }
}

/// Renders the script that moves the files back. It names each file, so a missing one is an error.
fn render_script(found: &[UnloggedFiles]) -> String {
    let mut script = String::new();
    for UnloggedFiles { tablespace, database, names } in found {
        for batch in names.chunks(BATCH_FILES) {
            let batch = batch.join(" ");
            script.push_str(&format!(
                "(cd ./{tablespace}/{SAVED_DIR}/{database}; mv -f {batch} ../../{database}/)\n"
            ));
        }
        script.push_str(&format!("sync {tablespace}/{database}\n"));
    }
    script
}

/// Removes the relations from the list of `pg_prewarm`. Its worker runs during recovery, and could
/// cache a page of an empty index just before the script replaces the file.
fn exclude_from_prewarm(pgdata: &Path, found: &[UnloggedFiles]) -> Result<(), files::Error> {
    let (path, temp) = (pgdata.join(PREWARM_FILE), state_dir(pgdata).join(PREWARM_FILE));
    if !path.is_file() {
        return Ok(());
    }
    let unlogged: BTreeSet<(&str, &str)> = found
        .iter()
        .flat_map(|dir| dir.names.iter().map(|name| (dir.database.as_str(), name.as_str())))
        .collect();
    let filter = || -> io::Result<()> {
        let (mut output, mut count) = (BufWriter::new(fs::create(&temp)?), 0_u32);
        writeln!(output, "<<{count:010}>>")?;
        for line in BufReader::new(fs::open(&path)?).lines().skip(1) {
            // The fields are database, tablespace, file node, fork and block.
            let line = line?;
            let mut fields = line.split(',');
            if !fields.next().zip(fields.nth(1)).is_some_and(|file| unlogged.contains(&file)) {
                writeln!(output, "{line}")?;
                count += 1;
            }
        }
        output.rewind()?;
        writeln!(output, "<<{count:010}>>")?;
        output.into_inner()?.sync_all()
    };
    filter().map_err(|e| files::Error::new("rewrite", &path, e))?;
    files::rename(&temp, &path)
}
