#!/usr/bin/env bash
# Prints the directory that contains MinIO's server and client (minio and mc), and fetches them if necessary.
#
# Uses the first of: MINIO_BIN, an earlier download, conda-forge through micromamba. Nothing is installed on the
# machine. Exits with 3 if MinIO is not available.
set -euo pipefail
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"

is_complete() { [ -x "$1/minio" ] && [ -x "$1/mc" ]; }

if [ -n "${MINIO_BIN:-}" ]; then
  is_complete "$MINIO_BIN" || die "MINIO_BIN=$MINIO_BIN does not contain both minio and mc"
  print_line "$MINIO_BIN"
  exit
fi

if ! prefix=$("$root/scripts/get-conda.sh" minio minio-server minio-client); then
  warn "hint: or install minio and mc, and set MINIO_BIN to their directory"
  exit 3
fi
print_line "$prefix/bin"
