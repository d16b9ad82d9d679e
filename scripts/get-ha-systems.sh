#!/usr/bin/env bash
# Prints the directory of the systems that `make compare` compares with Quorate, and downloads them if necessary:
# etcd, repmgr and pg_auto_failover from Debian, Patroni from PyPI. They are unpacked outside the checkout, because
# installing some of the packages would start a server.
set -euo pipefail
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"

cache=$(servers_cache)
prefix=$cache/peers
umask 022

# The extensions must match the PostgreSQL version that the benchmarks start.
major=$(find /usr/lib/postgresql -path '*/bin/postgres' -printf '%P\n' 2>/dev/null | cut -d/ -f1 | sort -n | tail -n 1)
[ -n "$major" ] || die "PostgreSQL not found in /usr/lib/postgresql" "run: scripts/setup.sh run"
packages=(etcd-server repmgr-common "postgresql-$major-repmgr" pg-auto-failover-cli "postgresql-$major-auto-failover")
patroni='patroni[psycopg3,etcd3]'
wanted="${packages[*]} $patroni"

# Updates the package lists and retries if the download fails.
fetch() {
  apt-get download -q "${packages[@]}" && return
  if [ "$(id -u)" -eq 0 ]; then apt-get update -q; else sudo apt-get update -q; fi
  apt-get download -q "${packages[@]}"
}

is_up_to_date() { [ "$(cat "$prefix/made" 2>/dev/null)" = "$wanted" ]; }
if ! is_up_to_date; then
  mkdir -p "$cache"
  # A concurrent run waits, and then finds the download.
  exec 9>"$cache/peers.lock"
  flock 9
  if ! is_up_to_date; then
    warn "Downloading Patroni, etcd, repmgr and pg_auto_failover into $prefix."
    rm -rf "$prefix"
    mkdir -p "$prefix/packages"
    (cd "$prefix/packages" && fetch) >&2
    for package in "$prefix"/packages/*.deb; do
      dpkg-deb -x "$package" "$prefix"
    done
    rm -r "$prefix/packages"
    # Use the system Python: the postgres user cannot enter another user's home directory.
    /usr/bin/python3 -m venv "$prefix/patroni"
    "$prefix/patroni/bin/pip" install --quiet --disable-pip-version-check "$patroni" >&2
    printf '%s\n' "$wanted" >"$prefix/made"
  fi
  exec 9>&-
fi
print_line "$prefix"
