#!/usr/bin/env bash
# Prints the directory that contains MinIO's server and client (minio and mc), and fetches them if necessary.
#
# Uses the first of: MINIO_BIN, an earlier download, conda-forge through micromamba. Nothing is installed on the
# machine. Exits with 3 if MinIO is not available.
set -euo pipefail
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"

prefix=$(servers_cache)/minio
umask 022

is_complete() { [ -x "$1/minio" ] && [ -x "$1/mc" ]; }

if [ -n "${MINIO_BIN:-}" ]; then
  is_complete "$MINIO_BIN" || die "MINIO_BIN=$MINIO_BIN does not contain both minio and mc"
  print_line "$MINIO_BIN"
  exit
fi

mkdir -p "$(dirname "$prefix")"
# A concurrent run waits, and then finds the download.
exec 9>"$prefix.lock"
flock 9
# The marker distinguishes a finished download from an interrupted one.
if ! { [ -e "$prefix/complete" ] && is_complete "$prefix/bin"; }; then
  rm -rf "$prefix"
  if ! micromamba create -y -q -p "$prefix" -c conda-forge minio-server minio-client >"$prefix.log" 2>&1 ||
    ! is_complete "$prefix/bin"; then
    rm -rf "$prefix"
    tail -n 3 "$prefix.log" >&2
    warn "could not fetch MinIO with micromamba: install minio and mc, and set MINIO_BIN to their directory."
    exit 3
  fi
  touch "$prefix/complete"
fi
print_line "$prefix/bin"
