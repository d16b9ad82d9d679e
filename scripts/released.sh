#!/usr/bin/env bash
# Prints the directory with the programs of a release, which are built once.
# RELEASED names its commit, by default the latest; QUORATE_RELEASED_BIN names programs that are there already.
set -euo pipefail
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
cd "$root"

released=${RELEASED:-b3ad1af}
place=$CARGO_TARGET_DIR/released-$released
if [ -z "${QUORATE_RELEASED_BIN:-}" ] && [ ! -x "$place/target/debug/hanode" ]; then
  warn "building the released version $released in $place"
  mkdir -p "$place/source"
  git archive "$released" | tar -x -C "$place/source"
  dir=$(native_dir)
  [ -s "$dir/librocksdb.a" ] || "$root/scripts/native.sh" >&2
  (cd "$place/source" && CARGO_TARGET_DIR=$place/target ROCKSDB_LIB_DIR=$dir ROCKSDB_STATIC=1 \
    cargo build --locked --bins)
fi
say "${QUORATE_RELEASED_BIN:-$place/target/debug}"
