#!/usr/bin/env bash
# Builds the optimized programs for glibc 2.28 and later into $CARGO_TARGET_DIR/portable/release. The
# host's own libraries would tie them to its distribution, so this uses conda-forge's compiler and
# glibc, and links libstdc++ statically.
set -euo pipefail
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
cd "$root"

arch=$(uname -m)
toolchain=$(toolchain_prefix)
export CC=$toolchain/bin/$arch-conda-linux-gnu-gcc CXX=$toolchain/bin/$arch-conda-linux-gnu-g++
export CARGO_TARGET_DIR=$CARGO_TARGET_DIR/portable

link_dir=$CARGO_TARGET_DIR/link
mkdir -p "$link_dir"
# The linker takes a library from the first directory that has it in any form.
ln -sf "$("$CXX" -print-file-name=libstdc++.a)" "$link_dir/"
# By default, this compiler makes programs load libraries from its own directory.
sed -E 's/-rpath [^ }]+//g' "$("$CC" -print-file-name=specs)" >"$link_dir/specs"
# lld, which rustc selects, does not resolve the linker scripts of this glibc.
printf '#!/usr/bin/env bash\nexec %q -specs=%q -L%q -Wl,--build-id=sha1 "$@" -fuse-ld=bfd\n' \
  "$CC" "$link_dir/specs" "$link_dir" >"$link_dir/cc"
chmod +x "$link_dir/cc"
export "CARGO_TARGET_${arch^^}_UNKNOWN_LINUX_GNU_LINKER=$link_dir/cc"

ROCKSDB_LIB_DIR=$(native_dir)-portable
export ROCKSDB_LIB_DIR ROCKSDB_STATIC=1
[ -s "$ROCKSDB_LIB_DIR/librocksdb.a" ] || scripts/rocksdb.sh "$ROCKSDB_LIB_DIR"

cargo build --locked --release --bin hanode --features quorate/otel
ln -sf hanode "$CARGO_TARGET_DIR/release/hactl"
scripts/check-portable.sh "$CARGO_TARGET_DIR/release/hanode"
CC=$link_dir/cc scripts/pool-library.sh build "$CARGO_TARGET_DIR/release/pool"
