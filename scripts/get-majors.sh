#!/usr/bin/env bash
# Prints the binary directory of each given PostgreSQL major version, one per line, and downloads missing versions:
#   get-majors.sh [--retry] MAJOR...
#
# Uses the first of: PGBIN_MAJOR (for example PGBIN_19=DIR), an installed server, PGBIN, an earlier download,
# conda-forge through micromamba, Debian's packages through apt. Nothing is installed on the machine. Exits with 3 and a
# hint if a version is not available. Many tests ask for the same version, so a failed download is repeated only after
# an hour, or with --retry.
set -euo pipefail
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"

# The binaries that Quorate and its tests run.
programs=(postgres initdb pg_basebackup pg_rewind pg_controldata pg_ctl pg_receivewal psql pgbench)

cache=$(servers_cache)/postgresql
umask 022

# Succeeds if a directory contains all required binaries: is_complete DIR
is_complete() {
  local program
  for program in "${programs[@]}"; do
    [ -x "$1/$program" ] || return 1
  done
}

fetch_with_conda() {
  command -v micromamba >/dev/null 2>&1 || return 1
  # The prefix is embedded in the binaries, so the directory cannot be moved afterwards.
  micromamba create -y -q -p "$cache/$1" -c conda-forge "postgresql=$1" >"$cache/$1.log" 2>&1
}

# Unpacks the packages without installing them, which would change the system's default version.
fetch_with_apt() {
  local packages=("postgresql-$1" "postgresql-client-$1") package
  command -v dpkg-deb >/dev/null 2>&1 && apt-cache show "${packages[@]}" >/dev/null 2>&1 || return 1
  mkdir -p "$cache/$1/packages" && (cd "$cache/$1/packages" && apt-get download -q "${packages[@]}") \
    >"$cache/$1.log" 2>&1 || return 1
  for package in "$cache/$1/packages"/*.deb; do
    dpkg-deb -x "$package" "$cache/$1" || return 1
  done
  rm -r "$cache/$1/packages"
  ln -s "usr/lib/postgresql/$1/bin" "$cache/$1/bin"
}

unavailable() {
  [ ! -s "$cache/$1.log" ] || tail -n 3 "$cache/$1.log" >&2
  warn "could not download PostgreSQL $1 with micromamba or apt"
  warn "hint: set PGBIN_$1 to the directory of its programs, or run: scripts/get-majors.sh --retry $1"
  exit 3
}

# Prints the binary directory of one version: find_bin_dir MAJOR
find_bin_dir() {
  local major=$1 override_var=PGBIN_$1 failed=$cache/$1.failed bin method
  if [ -n "${!override_var:-}" ]; then
    is_complete "${!override_var}" || die "$override_var=${!override_var} does not contain all of: ${programs[*]}"
    printf '%s\n' "${!override_var}"
    return
  fi
  while read -r bin; do
    if is_complete "$bin" && [ "$(postgres_major "$bin")" = "$major" ]; then
      print_line "$bin"
      return
    fi
  done <<<"$(postgres_dirs && print_line "${PGBIN:-}")"
  mkdir -p "$cache"
  # A concurrent run waits, and then finds the download.
  exec 9>"$cache/$major.lock"
  flock 9
  for method in cached fetch_with_conda fetch_with_apt; do
    if [ "$method" != cached ]; then
      [ -n "$retry" ] || [ -z "$(find "$failed" -mmin -60 2>/dev/null)" ] || unavailable "$major"
      rm -rf "${cache:?}/$major"
      "$method" "$major" || continue
    fi
    if is_complete "$cache/$major/bin" && "$cache/$major/bin/postgres" --version >/dev/null 2>&1; then
      exec 9>&-
      printf '%s\n' "$cache/$major/bin"
      return
    fi
  done
  rm -rf "${cache:?}/$major"
  touch "$failed"
  unavailable "$major"
}

retry=
if [ "${1:-}" = --retry ]; then
  retry=yes
  shift
fi
[ $# -gt 0 ] || die "usage: scripts/get-majors.sh [--retry] MAJOR..."
for major in "$@"; do
  [[ $major =~ ^[0-9]+$ ]] || die "invalid major version: $major" "use a number such as 17"
  find_bin_dir "$major"
done
