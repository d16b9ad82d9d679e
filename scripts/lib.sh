#!/usr/bin/env bash
# Shared functions. Source this file; do not run it.

# Root of the checkout.
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)

# Build outside the checkout, so that several checkouts share the native build.
CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-${XDG_CACHE_HOME:-$HOME/.cache}/quorate/target}
export CARGO_TARGET_DIR

# rustup's directory is not in every shell's PATH.
if ! command -v cargo >/dev/null 2>&1 && [ -x "$HOME/.cargo/bin/cargo" ]; then
  PATH=$HOME/.cargo/bin:$PATH
fi
# Debian leaves programs such as iptables out of an ordinary user's PATH.
PATH=$PATH:/usr/local/sbin:/usr/sbin:/sbin

has() { command -v "$1" >/dev/null 2>&1; }

print_line() { printf '%s\n' "$*"; }
warn() { printf '%s\n' "$*" >&2; }

# Prints an error and exits: die MESSAGE [HINT]
die() {
  printf 'error: %s\n' "$1" >&2
  [ $# -lt 2 ] || printf 'hint: %s\n' "$2" >&2
  exit 1
}

# Prints the cache directory for server binaries. Under root, servers run as postgres, which cannot enter root's home.
servers_cache() {
  if [ "$(id -u)" -eq 0 ]; then print_line /var/cache/quorate; else print_line "${XDG_CACHE_HOME:-$HOME/.cache}/quorate"; fi
}

# Succeeds if a version is not older than another: version_at_least VERSION MINIMUM
version_at_least() { [[ $1 == [0-9]* ]] && printf '%s\n' "$2" "$1" | sort -C -V; }

# Succeeds if this user can create namespaces, directly or inside a user namespace: can_unshare --pid
can_unshare() { { unshare "$@" --fork true || unshare --user --map-root-user "$@" --fork true; } 2>/dev/null; }

# Prints the Python that creates virtual environments. Others than the system's may lack the ensurepip module.
system_python() { if [ -x /usr/bin/python3 ]; then print_line /usr/bin/python3; else print_line python3; fi; }

# The supported major versions of PostgreSQL.
postgres_major_min=13 postgres_major_max=19

# Prints the major version of the PostgreSQL server in a directory, and fails if it is not supported: postgres_major DIR
postgres_major() {
  local pattern='\(PostgreSQL\) ([0-9]+)'
  [[ $("$1/postgres" --version 2>/dev/null) =~ $pattern ]] &&
    ((BASH_REMATCH[1] >= postgres_major_min && BASH_REMATCH[1] <= postgres_major_max)) &&
    print_line "${BASH_REMATCH[1]}"
}

# Prints the directories of the installed PostgreSQL servers in hanode's order of preference: those of Debian, PGDG's
# RPMs and SUSE, newest first, and then the one in PATH, as on Fedora and Arch.
postgres_dirs() {
  local major bin
  for ((major = postgres_major_max; major >= postgres_major_min; major--)); do
    for bin in "/usr/lib/postgresql/$major/bin" "/usr/pgsql-$major/bin" "/usr/lib/postgresql$major/bin"; do
      [ ! -x "$bin/postgres" ] || print_line "$bin"
    done
  done
  ! has postgres || dirname "$(realpath "$(command -v postgres)")"
}

# Prints the directory of the PostgreSQL server to use, or nothing if none is installed. PGBIN overrides the search.
postgres_dir() { print_line "${PGBIN:-$(postgres_dirs | sed -n 1p)}"; }

# Prints the version of a package in Cargo.lock: locked_version NAME
locked_version() {
  awk -v name="$1" '
    $1 == "name" { found = ($3 == "\"" name "\"") }
    $1 == "version" && found { gsub(/"/, "", $3); print $3; exit }
  ' "$root/Cargo.lock"
}

# Prints the directory of the RocksDB static library for the locked version. It is outside the target directory, so
# that all checkouts share it.
native_dir() {
  local version
  version=$(locked_version librocksdb-sys)
  [ -n "$version" ] || die "librocksdb-sys is not in Cargo.lock"
  printf '%s/quorate/native/librocksdb-sys-%s\n' "${XDG_CACHE_HOME:-$HOME/.cache}" "$version${QUORATE_ROCKSDB_OPTIMIZATION:-}"
}

# The commit of the latest release.
# shellcheck disable=SC2034 # used by the scripts that source this file
latest_release=c8ca20c1

product_version() { awk -F'"' '/^version =/ { print $2; exit }' "$root/Cargo.toml"; }

# Prints VERSION-REVISION for the packages of a program: package_version HANODE
# The revision identifies the other packaged files, unless they are from the program's commit.
package_version() {
  local version files
  version=$(${QUORATE_EMULATOR:+"$QUORATE_EMULATOR"} "$1" --version) || return
  files=$("$root/scripts/source-id.sh" LICENSE README.md cluster-configs docs packaging scripts) || return
  if [ "${version#*+}" = "$files" ]; then print_line "${version#* }-1"; else print_line "${version#* }-1.$files"; fi
}

# Prints the time of the sources, in seconds since 1970.
source_date() {
  print_line "${SOURCE_DATE_EPOCH:-$(git -C "$root" log -1 --format=%ct 2>/dev/null || stat -c %Y "$root/Cargo.toml")}"
}

# The architecture to build and package for, as `uname -m` names it.
target_arch=${QUORATE_ARCH:-$(uname -m)}
is_cross_build() { [ "$target_arch" != "$(uname -m)" ]; }

# Prints the directory of the programs of a cargo profile, or of "portable": programs_dir PROFILE
programs_dir() {
  case $1 in
  dev) print_line "$CARGO_TARGET_DIR/debug" ;;
  portable) print_line "$CARGO_TARGET_DIR/portable$(! is_cross_build || echo "/$target_arch-unknown-linux-gnu")/release" ;;
  *) print_line "$CARGO_TARGET_DIR/$1" ;;
  esac
}

# Print the prefixes of the tools that lint and test the chart and the role.
helm_prefix() { "$root/scripts/get-conda.sh" helm kubernetes-helm; }
ansible_prefix() { "$root/scripts/get-conda.sh" ansible ansible-core ansible-lint; }

# Prints the prefix of a compiler for glibc 2.28.
toolchain_prefix() {
  local platform=linux-${target_arch#x86_} name=toolchain
  ! is_cross_build || name+=-$target_arch
  "$root/scripts/get-conda.sh" "$name" "gxx_impl_$platform=14" "sysroot_$platform=2.28"
}

# Sets `binutils` to the prefix of the names of strip and its like. For a cross build, also selects the emulator,
# because packaging runs the program for its version and its manual pages.
select_target_tools() {
  local toolchain
  binutils=
  is_cross_build || return 0
  toolchain=$(toolchain_prefix)
  # shellcheck disable=SC2034 # used by the caller
  binutils=$toolchain/bin/$target_arch-conda-linux-gnu-
  export QUORATE_EMULATOR=$root/scripts/emulate.sh
  has "qemu-$target_arch" || die "qemu-$target_arch not found" "install qemu-user"
}
