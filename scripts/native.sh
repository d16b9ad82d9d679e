#!/usr/bin/env bash
# Builds the RocksDB static library once per machine and configures cargo to link it. Returns quickly if it exists. If
# the build fails, librocksdb-sys compiles RocksDB instead, which takes four times as long.
set -euo pipefail
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
cd "$root"

dir=$(native_dir)
config=.cargo/config.toml

if [ ! -s "$dir/librocksdb.a" ]; then
  mkdir -p "${dir%/*}"
  # A concurrent run waits, and then finds the library.
  exec 9>"$dir.lock"
  flock 9
  if [ ! -s "$dir/librocksdb.a" ] && ! scripts/rocksdb.sh "$dir"; then
    warn "The unity build of RocksDB failed. Cargo will compile RocksDB instead, which takes longer."
    rm -f "$config"
    exit 0
  fi
  exec 9>&-
fi

# Write the setting to the checkout, so that a plain `cargo build` and editors also use it.
mkdir -p .cargo
wanted=$(printf '%s\n' \
  '# Written by scripts/native.sh: the archive of RocksDB that is linked.' \
  '[env]' \
  "ROCKSDB_LIB_DIR = '$dir'" \
  "ROCKSDB_STATIC = '1'")
[ "$(cat "$config" 2>/dev/null)" = "$wanted" ] || printf '%s\n' "$wanted" >"$config"
