#!/usr/bin/env bash
# Builds the RocksDB static library once per machine and configures cargo to link it. Returns quickly if it exists. If
# the build fails, librocksdb-sys compiles RocksDB instead, which takes four times as long.
set -euo pipefail
"$(dirname "$0")/probe-host.sh" build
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
  fi
  exec 9>&-
fi

# Write the settings to the checkout, so that a plain `cargo build` and editors also use it.
mkdir -p .cargo
# Cargo compares only modification times. Crates read QUORATE_CHECKOUT, so that checkouts that share a target directory
# never link each other's libraries.
lines=('# Written by scripts/native.sh.' '[env]' "QUORATE_CHECKOUT = '$root'")
[ ! -s "$dir/librocksdb.a" ] || lines+=("ROCKSDB_LIB_DIR = '$dir'" "ROCKSDB_STATIC = '1'")
wanted=$(printf '%s\n' "${lines[@]}")
[ "$(cat "$config" 2>/dev/null)" = "$wanted" ] || printf '%s\n' "$wanted" >"$config"
