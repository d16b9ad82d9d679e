//! Generates the script that undoes an adoption (Quorate taking over an existing data directory).
//! The operator runs it as root to re-enable the distribution's autostart and restore the data
//! directory's original configuration.

use std::path::Path;

use quorate_types::shell;

use crate::files;
use crate::process::os_user::OsUser;

/// The file beside the script without which it refuses to run.
pub(crate) const CLUSTER_REMOVED_FILE: &str = "cluster-removed";

/// Prefixes that identify the step lines in the adoption undo script: its function names and the
/// `systemctl` command.
const STEP_PREFIXES: [&str; 4] = ["start_conf ", "systemctl unmask ", "put_back ", "limits "];

/// Preamble of the shell script that undoes an adoption. The script reads no commands from files
/// that the PostgreSQL OS user can write, and changes that user's files as that user. It is
/// idempotent.
const PREAMBLE: &str = r#"#!/bin/sh
# Undoes an adoption: re-enables the PostgreSQL autostart that Quorate disabled, and restores the
# original configuration files. Run as root, after Quorate has stopped managing this data directory.
set -eu
umask 022
if [ ! -e "$(dirname -- "$0")/cluster-removed" ] && [ "${1-}" != --force ]; then
  echo "error: the cluster may still exist, and its other members would run a second primary" >&2
  echo "Hint: run 'hactl cluster remove CLUSTER --force' while Quorate runs on this host." >&2
  echo "If Quorate is stopped and disabled on every host, run this script with --force." >&2
  exit 1
fi
# Keeps Quorate away from the data until it is adopted again.
: > "$(dirname -- "$0")/undone"
# Restores start.conf. Arguments: UID, GID, original mode (- if there was no file), path.
start_conf() {
  as=
  if [ "$(id -u)" = 0 ] && [ "$1" != 0 ]; then
    as="setpriv --reuid=$1 --regid=$2 --clear-groups"
  fi
  $as sh -c '
    [ -d "${2%/*}" ] || exit 0
    if [ "$1" = - ]; then rm -f -- "$2"; exit; fi
    rm -f -- "$2.undo"
    printf "%s\n" "$1" > "$2.undo"
    mv -fT -- "$2.undo" "$2"' sh "$3" "$4"
}
# Restores a saved file. Arguments: PostgreSQL's UID and GID, saved copy, original path.
put_back() {
  [ -f "$3" ] || return 0
  as=
  if [ "$(id -u)" = 0 ] && [ "$1" != 0 ]; then
    as="setpriv --reuid=$1 --regid=$2 --clear-groups"
  fi
  $as sh -c '
    [ -d "${1%/*}" ] || exit 0
    umask 077
    rm -f -- "$1.undo"
    cat > "$1.undo"
    mv -fT -- "$1.undo" "$1"' sh "$4" < "$3"
}
# Raises the max_* parameters, because a standby does not start with lower values than its last
# primary had. Arguments: PostgreSQL's UID and GID, path of pg_controldata, data directory.
limits() {
  as=
  if [ "$(id -u)" = 0 ] && [ "$1" != 0 ]; then
    as="setpriv --reuid=$1 --regid=$2 --clear-groups"
  fi
  $as sh -c '
    conf="$2/postgresql.auto.conf"
    [ -f "$conf" ] || exit 0
    umask 077
    rm -f -- "$conf.undo"
    {
      grep -v " # the data needs it\$" "$conf" || :
      LC_ALL=C "$1" "$2" | sed -n "
        s/max_prepared_xacts/max_prepared_transactions/
        s/max_locks_per_xact/max_locks_per_transaction/
        s/^\(max_[a-z_]*\) setting: *\([0-9]*\)\$/\1 = \2 # the data needs it/p"
    } > "$conf.undo"
    mv -fT -- "$conf.undo" "$conf"' sh "$3" "$4"
}
"#;

/// One step of the shell script that undoes an adoption.
pub(crate) enum UndoStep<'a> {
    /// Restores the mode in `start.conf`, or removes the file for `None`.
    StartConf { path: &'a Path, mode: Option<&'static str>, by: &'a OsUser },
    /// Unmasks a systemd unit.
    Unmask(&'a str),
    /// Restores the data directory's file `path` from its saved copy.
    File { saved: &'a Path, path: &'a Path, by: &'a OsUser },
    /// Sets the `max_*` parameters, such as `max_connections`, to the values that the data in
    /// `pgdata` needs to start, as reported by `pg_controldata` (`program`). Must come after the
    /// configuration files are restored.
    Limits { program: &'a Path, pgdata: &'a Path, by: &'a OsUser },
}

impl UndoStep<'_> {
    /// Returns the end of this step's line in the undo script, which identifies the step.
    fn target_suffix(&self) -> String {
        match self {
            Self::StartConf { path, .. }
            | Self::File { path, .. }
            | Self::Limits { pgdata: path, .. } => {
                format!(" {}", shell::quote(&path.to_string_lossy()))
            }
            Self::Unmask(unit) => format!(" unmask {}", shell::quote(unit)),
        }
    }

    fn line(&self) -> String {
        match self {
            Self::StartConf { mode, by, .. } => {
                let word = mode.unwrap_or("-");
                format!("start_conf {} {} {word}{}", by.uid(), by.gid(), self.target_suffix())
            }
            Self::Unmask(_) => format!("systemctl{}", self.target_suffix()),
            Self::File { saved: kept, by, .. } => {
                let kept = shell::quote(&kept.to_string_lossy());
                format!("put_back {} {} {kept}{}", by.uid(), by.gid(), self.target_suffix())
            }
            Self::Limits { program, by, .. } => {
                let program = shell::quote(&program.to_string_lossy());
                format!("limits {} {} {program}{}", by.uid(), by.gid(), self.target_suffix())
            }
        }
    }
}

/// Lets the script in `dir` run, or forbids that. Does nothing if there is no script.
pub fn permit_undo(dir: &Path, is_permitted: bool, us: &OsUser) -> Result<(), files::Error> {
    let (script, marker) = (dir.join(super::UNDO_SCRIPT), dir.join(CLUSTER_REMOVED_FILE));
    if !files::exists(&script)? {
        return Ok(());
    }
    if is_permitted {
        return files::write_if_changed(&marker, b"", 0o600, us).map(drop);
    }
    files::remove_if_exists(&marker)?;
    // The script of an earlier release lacks the check. A full disk must not keep a member down.
    if let Err(error) = add_steps(&script, &[], us) {
        tracing::warn!(%error, "could not update the adoption's undo script");
    }
    Ok(())
}

/// Adds steps to the adoption undo script, replacing earlier steps with the same target.
pub(crate) fn add_steps(
    script: &Path,
    steps: &[UndoStep<'_>],
    us: &OsUser,
) -> Result<(), files::Error> {
    let existing = files::read_if_exists(script)?.unwrap_or_default();
    let existing = String::from_utf8_lossy(&existing);
    let suffixes: Vec<String> = steps.iter().map(UndoStep::target_suffix).collect();
    let mut text = PREAMBLE.to_owned();
    let is_step = |l: &&str| STEP_PREFIXES.iter().any(|verb| l.starts_with(verb));
    let is_retained = |l: &&str| !suffixes.iter().any(|suffix| l.ends_with(suffix.as_str()));
    let others = existing.lines().filter(|l| !l.ends_with('{')).filter(is_step).filter(is_retained);
    let new = steps.iter().map(UndoStep::line);
    for line in others.map(str::to_owned).chain(new) {
        text.push_str(&line);
        text.push('\n');
    }
    files::write_if_changed(script, text.as_bytes(), 0o600, us)?;
    Ok(())
}
