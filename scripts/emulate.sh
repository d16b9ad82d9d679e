#!/usr/bin/env bash
# Runs a program that was cross-built for QUORATE_ARCH: emulate.sh PROGRAM [ARGUMENT...]
set -euo pipefail
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"

toolchain=$(toolchain_prefix)
glibc=$toolchain/$target_arch-conda-linux-gnu/sysroot/lib64
libgcc=$(dirname "$("$toolchain/bin/$target_arch-conda-linux-gnu-gcc" -print-file-name=libgcc_s.so.1)")
# QEMU_LD_PREFIX would also redirect "/", from which the programs resolve their paths.
exec "qemu-$target_arch" "$glibc"/ld-linux-*.so.? --library-path "$glibc:$libgcc" "$@"
