#!/usr/bin/env bash
# Builds the optimized programs for glibc 2.28 and later, and for QUORATE_ARCH if that is set. The
# host's own libraries would tie them to its distribution, so this uses conda-forge's compiler and
# glibc, and links libstdc++ statically.
set -euo pipefail
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
cd "$root"

toolchain=$(toolchain_prefix)
tools=$toolchain/bin/$target_arch-conda-linux-gnu
programs=$(programs_dir portable)
target=() suffix=
if is_cross_build; then
  triple=$target_arch-unknown-linux-gnu
  target=(--target "$triple") suffix=-$target_arch
  export TARGET_CC=$tools-gcc TARGET_CXX=$tools-g++ TARGET_AR=$tools-ar
  export BINDGEN_EXTRA_CLANG_ARGS=--sysroot=$toolchain/$target_arch-conda-linux-gnu/sysroot
  # A standard library works only with the compiler that built it.
  if [ ! -d "$(rustc --print target-libdir --target "$triple")" ]; then
    rust=$(scripts/get-conda.sh "rust$suffix" rust=1.94 "rust-std-$triple=1.94")
    PATH=$rust/bin:$PATH
  fi
else
  export CC=$tools-gcc CXX=$tools-g++
fi
export CARGO_TARGET_DIR=$CARGO_TARGET_DIR/portable

link_dir=$CARGO_TARGET_DIR/link$suffix
mkdir -p "$link_dir"
# The linker takes a library from the first directory that has it in any form.
ln -sf "$("$tools-g++" -print-file-name=libstdc++.a)" "$link_dir/"
# By default, this compiler makes programs load libraries from its own directory.
sed -E 's/-rpath [^ }]+//g' "$("$tools-gcc" -print-file-name=specs)" >"$link_dir/specs"
# lld, which rustc selects, does not resolve the linker scripts of this glibc.
printf '#!/usr/bin/env bash\nexec %q -specs=%q -L%q -Wl,--build-id=sha1 "$@" -fuse-ld=bfd\n' \
  "$tools-gcc" "$link_dir/specs" "$link_dir" >"$link_dir/cc"
chmod +x "$link_dir/cc"
export "CARGO_TARGET_${target_arch^^}_UNKNOWN_LINUX_GNU_LINKER=$link_dir/cc"

ROCKSDB_LIB_DIR=$(native_dir)-portable$suffix
export ROCKSDB_LIB_DIR ROCKSDB_STATIC=1
[ -s "$ROCKSDB_LIB_DIR/librocksdb.a" ] || CXX=$tools-g++ AR=$tools-ar NM=$tools-nm scripts/rocksdb.sh "$ROCKSDB_LIB_DIR"

cargo build --locked --release --bin hanode --features quorate/otel "${target[@]}"
ln -sf hanode "$programs/hactl"
scripts/check-portable.sh "$programs/hanode"
# The host's server headers serve both architectures, which have the same type sizes, alignment and byte order.
CC=$link_dir/cc scripts/pool-library.sh build "$programs/pool"
