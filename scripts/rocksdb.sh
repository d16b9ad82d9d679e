#!/usr/bin/env bash
# Compiles the sources of RocksDB that the locked crate librocksdb-sys brings into one archive, which
# every profile links: rocksdb.sh DIRECTORY. Several sources are compiled as one unit, since most of
# the time goes into headers that all of them include: a quarter of the time of the crate's own build.
# Ends with status 3 where this machine is not one it knows; the crate then builds for itself.
set -euo pipefail
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
cd "$root"

[ $# -eq 1 ] || die "usage: scripts/rocksdb.sh DIRECTORY"
target=$1
files_a_unit=25

case "$(uname -s)-$(uname -m)" in
  # What rustc's default processor has, as the crate passes it on.
  Linux-x86_64) processor=(-msse2) ;;
  Linux-aarch64) processor=() ;;
  *) exit 3 ;;
esac

source=$(cargo metadata --locked --format-version 1 |
  grep -o '"manifest_path":"[^"]*/librocksdb-sys-[^"]*/Cargo.toml"' | head -n 1 | cut -d'"' -f4)
source=${source%/Cargo.toml}
[ -s "$source/rocksdb_lib_sources.txt" ] || exit 3

work=$target.work
rm -rf "$work"
mkdir -p "$work"
# The crate has a version of its own of this one.
grep -v '^util/build_version.cc$' "$source/rocksdb_lib_sources.txt" | grep . >"$work/sources"
split -l "$files_a_unit" -d --additional-suffix=.list "$work/sources" "$work/unit-"
for list in "$work"/unit-*.list; do
  sed 's|.*|#include "rocksdb/&"|' "$list" >"${list%.list}.cc"
done
cp "$source/build_version.cc" "$work/unit-version.cc"

# The definitions and options of the crate's build script, for the features that are in use here. For size,
# unlike there: it is a third smaller, and a write waits for the disk either way.
options=("${processor[@]}" -Os -ffunction-sections -fdata-sections -fPIC -std=c++20 -w
  -include cstdint -fno-omit-frame-pointer
  -DNDEBUG=1 -DHAVE_ALIGNED_NEW -DHAVE_UINT128_EXTENSION -DOS_LINUX
  -DROCKSDB_PLATFORM_POSIX -DROCKSDB_LIB_IO_POSIX -DROCKSDB_SCHED_GETCPU_PRESENT
  -DROCKSDB_AUXV_GETAUXVAL_PRESENT -DROCKSDB_FALLOCATE_PRESENT -DROCKSDB_RANGESYNC_PRESENT
  "-I$source/rocksdb/include" "-I$source/rocksdb" "-I$source")

units=("$work"/unit-*.cc)
say "Compiling RocksDB in ${#units[@]} units, once a machine."
export total=${#units[@]} work
# shellcheck disable=SC2016 # expanded by the shell that xargs starts
printf '%s\0' "${units[@]}" | xargs -0 -P "$(nproc)" -I '{}' bash -c '
  unit=$1; shift
  "${CXX:-c++}" "$@" -c "$unit" -o "${unit%.cc}.o" || exit 255
  printf "  %d of %d\n" "$(find "$work" -name "*.o" -size +0 | wc -l)" "$total"
' unit '{}' "${options[@]}"

rm -f "$work/librocksdb.a"
ar crs "$work/librocksdb.a" "$work"/unit-*.o

# Complete: whatever one part of RocksDB uses of another is there, and so is all of its C interface.
missing=$(
  {
    nm -g "$work/librocksdb.a" 2>/dev/null
    grep -oE '^extern ROCKSDB_LIBRARY_API [^(]*\(' "$source/rocksdb/include/rocksdb/c.h" |
      grep -oE 'rocksdb_[a-z0-9_]+\($' | sed 's/($//; s/^/U /'
  } | awk '
    $1 == "U" && $2 ~ /rocksdb/ { used[$2] }
    NF == 3 { defined[$3] }
    END { for (name in used) if (!(name in defined)) print name }'
)
[ -z "$missing" ] || die "the archive of RocksDB lacks: $(head -n 5 <<<"$missing" | tr '\n' ' ')"
mkdir -p "$target"
mv "$work/librocksdb.a" "$target/librocksdb.a"
