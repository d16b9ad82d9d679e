#!/usr/bin/env bash
# Compiles the RocksDB sources of the locked librocksdb-sys into one static library for all profiles:
#   rocksdb.sh DIRECTORY
# This is a unity build. Most compile time goes into shared headers, so it takes a quarter of the time of the crate's
# build. Exits with 3 on an unsupported platform; the crate then builds RocksDB.
set -euo pipefail
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
cd "$root"

[ $# -eq 1 ] || die "usage: scripts/rocksdb.sh DIRECTORY"
target=$1
files_per_unit=25

case "$(uname -s)-$target_arch" in
  # The features of rustc's default target CPU, as the crate passes them.
  Linux-x86_64) cpu_flags=(-msse2) ;;
  Linux-aarch64) cpu_flags=() ;;
  *) exit 3 ;;
esac

source=$(cargo metadata --locked --format-version 1 |
  grep -o '"manifest_path":"[^"]*/librocksdb-sys-[^"]*/Cargo.toml"' | head -n 1 | cut -d'"' -f4)
source=${source%/Cargo.toml}
[ -s "$source/rocksdb_lib_sources.txt" ] || exit 3

work=$target.work
rm -rf "$work"
mkdir -p "$work"
# The crate provides its own build_version.cc.
grep -v '^util/build_version.cc$' "$source/rocksdb_lib_sources.txt" | grep . >"$work/sources"
split -l "$files_per_unit" -d --additional-suffix=.list "$work/sources" "$work/unit-"
for list in "$work"/unit-*.list; do
  sed 's|.*|#include "rocksdb/&"|' "$list" >"${list%.list}.cc"
done
cp "$source/build_version.cc" "$work/unit-version.cc"

# The defines and options of the crate's build script for the features in use, except for -Os: the library is a third
# smaller, and writes are disk-bound anyway. With -Og, which suffices for tests, the build is a third faster.
options=("${cpu_flags[@]}" "${QUORATE_ROCKSDB_OPTIMIZATION:--Os}" -ffunction-sections -fdata-sections -fPIC -std=c++20 -w
  -include cstdint -fno-omit-frame-pointer
  -DNDEBUG=1 -DHAVE_ALIGNED_NEW -DHAVE_UINT128_EXTENSION -DOS_LINUX
  -DROCKSDB_PLATFORM_POSIX -DROCKSDB_LIB_IO_POSIX -DROCKSDB_SCHED_GETCPU_PRESENT
  -DROCKSDB_AUXV_GETAUXVAL_PRESENT -DROCKSDB_FALLOCATE_PRESENT -DROCKSDB_RANGESYNC_PRESENT
  "-I$source/rocksdb/include" "-I$source/rocksdb" "-I$source")
# xxHash forces inlining that GCC cannot do with -Og.
[ "${QUORATE_ROCKSDB_OPTIMIZATION:-}" != -Og ] || options+=(-DXXH_NO_INLINE_HINTS=1)

units=("$work"/unit-*.cc)
print_line "Compiling RocksDB in ${#units[@]} units. This is needed once per machine."
export total=${#units[@]} work
# shellcheck disable=SC2016 # expanded by the shell that xargs starts
printf '%s\0' "${units[@]}" | xargs -0 -P "$(nproc)" -I '{}' bash -c '
  unit=$1; shift
  "${CXX:-c++}" "$@" -c "$unit" -o "${unit%.cc}.o" || exit 255
  printf "  %d of %d\n" "$(find "$work" -name "*.o" -size +0 | wc -l)" "$total"
' unit '{}' "${options[@]}"

rm -f "$work/librocksdb.a"
"${AR:-ar}" crs "$work/librocksdb.a" "$work"/unit-*.o

# Check that the library defines every RocksDB symbol that it references, and the whole C API.
missing=$(
  {
    "${NM:-nm}" -g "$work/librocksdb.a" 2>/dev/null
    grep -oE '^extern ROCKSDB_LIBRARY_API [^(]*\(' "$source/rocksdb/include/rocksdb/c.h" |
      grep -oE 'rocksdb_[a-z0-9_]+\($' | sed 's/($//; s/^/U /'
  } | awk '
    $1 == "U" && $2 ~ /rocksdb/ { used[$2] }
    NF == 3 { defined[$3] }
    END { for (name in used) if (!(name in defined)) print name }'
)
[ -z "$missing" ] || die "symbols are missing from the RocksDB library: $(head -n 5 <<<"$missing" | tr '\n' ' ')"
mkdir -p "$target"
mv "$work/librocksdb.a" "$target/librocksdb.a"
