#!/usr/bin/env bash
# Prints the directory of a release's binaries, and builds them if necessary.
# RELEASED is the release's commit (default: the latest). QUORATE_RELEASED_BIN selects existing binaries instead.
set -euo pipefail
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
cd "$root"

released=${RELEASED:-$latest_release}
prefix=$CARGO_TARGET_DIR/released-$released
if [ -z "${QUORATE_RELEASED_BIN:-}" ] && [ ! -x "$prefix/target/debug/hanode" ]; then
  warn "Building release $released in $prefix."
  mkdir -p "$prefix/source"
  git archive "$released" | tar -x -C "$prefix/source"
  dir=$(native_dir)
  [ -s "$dir/librocksdb.a" ] || "$root/scripts/native.sh" >&2
  (cd "$prefix/source" && CARGO_TARGET_DIR=$prefix/target ROCKSDB_LIB_DIR=$dir ROCKSDB_STATIC=1 \
    cargo build --locked --bins)
fi
print_line "${QUORATE_RELEASED_BIN:-$prefix/target/debug}"
