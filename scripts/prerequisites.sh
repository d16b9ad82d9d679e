#!/usr/bin/env bash
# What each task of setup.sh needs. Probes look for programs, headers and libraries, and never ask a package manager, so
# they work on any distribution. Source this file after lib.sh.
# shellcheck disable=SC2154 # variables of lib.sh and setup.sh

rust_min=$(awk -F'"' '/^rust-version =/ { print $2; exit }' "$root/Cargo.toml")

wants() { [[ " ${tasks[*]} " == *" $1 "* ]]; }

# Records something that was not found: missing required|optional DESCRIPTION [DEBIAN_PACKAGE]
missing() {
  local -n list=$1
  list+=("$2${3:+ (Debian package: $3)}")
  [[ -z ${3:-} || " ${packages[*]} " == *" $3 "* ]] || packages+=("$3")
}

# Probes for programs: programs required|optional PROGRAM[:DEBIAN_PACKAGE]...
programs() {
  local entry
  for entry in "${@:2}"; do
    has "${entry%:*}" || missing "$1" "${entry%:*}" "${entry#*:}"
  done
}

any_exists() {
  local path
  for path in "$@"; do
    [ ! -e "$path" ] || return 0
  done
  return 1
}

# Succeeds if a compiler finds a header: has_header HEADER COMMAND
has_header() {
  # shellcheck disable=SC2086 # the command has arguments
  $2 -fsyntax-only - <<<"#include <$1>" 2>/dev/null
}

# bindgen loads libclang, which needs Clang's own headers. Debian packages the two separately.
has_libclang() {
  local dir
  if [ -n "${LIBCLANG_PATH:-}" ]; then
    [ -f "$LIBCLANG_PATH" ] || any_exists "$LIBCLANG_PATH"/libclang{,-[0-9]*}.so*
    return
  fi
  for dir in /usr{,/local}/lib{,64}{,/llvm*/lib*,/llvm/*/lib*} "$(llvm-config --libdir 2>/dev/null)"; do
    if any_exists "$dir"/libclang{,-[0-9]*}.so* && any_exists {"$dir",/usr/lib}/clang/*/include/stddef.h; then
      return 0
    fi
  done
  return 1
}

probe_build() {
  local version
  programs required ar:binutils nm:binutils find:findutils flock:util-linux
  has_header errno.h "${CC:-cc} -x c" || missing required "${CC:-cc}, a C compiler with its headers" build-essential
  has_header version "${CXX:-c++} -x c++ -std=c++20" ||
    missing required "${CXX:-c++}, a C++20 compiler with its headers" build-essential
  has_libclang || missing required "libclang with its headers${LIBCLANG_PATH:+, in LIBCLANG_PATH=$LIBCLANG_PATH}" libclang-dev
  version=$(cargo --version 2>/dev/null | awk '{ print $2 }') || version=
  if version_at_least "$version" "$rust_min"; then
    return
  elif has rustup; then
    missing required "Rust $rust_min or later (found: ${version:-none}); run: rustup update stable && rustup default stable"
  else
    missing required "Rust $rust_min or later (found: ${version:-none}), from https://rustup.rs or the distribution" cargo
  fi
}

probe_run() {
  local bin name server="PostgreSQL $postgres_major_min to $postgres_major_max"
  local names=(initdb pg_basebackup pg_controldata pg_ctl pg_dump pg_rewind psql)
  ! wants test || names+=(pg_receivewal pg_waldump pgbench)
  programs required ss:iproute2 setsid:util-linux unshare:util-linux
  [ "$(id -u)" -ne 0 ] || programs required runuser:util-linux
  bin=$(postgres_dir)
  if [ -z "$bin" ]; then
    missing required "a server of $server; set PGBIN if one is installed" postgresql
  elif ! postgres_major "$bin" >/dev/null; then
    missing required "a server of $server in $bin; set PGBIN to another directory"
  else
    for name in "${names[@]}"; do
      [ -x "$bin/$name" ] || missing required "$bin/$name, from PostgreSQL's server, client or contrib package"
    done
  fi
}

probe_test() {
  programs required curl gzip ip:iproute2 iptables openssl pgrep:procps python3 setpriv:util-linux tar
  # Tests freeze an ext4 file system, clone files on XFS, and shift the wall clock.
  programs optional mkfs.ext4:e2fsprogs mkfs.xfs:xfsprogs
  any_exists /usr/lib{,64,/*-linux-gnu}/{,lib}faketime/libfaketimeMT.so.1 || missing optional libfaketime libfaketime
}

probe_venv() {
  "$(system_python)" -S -c 'from importlib.machinery import PathFinder; assert PathFinder.find_spec("ensurepip")' 2>/dev/null ||
    missing required "Python's modules venv and ensurepip" python3-venv
}

# Probes for a part of the Rust toolchain: rust_component PROGRAM COMPONENT DEBIAN_PACKAGE
rust_component() {
  if "$1" --version >/dev/null 2>&1; then
    return
  elif has rustup; then
    missing required "$2; run: rustup component add $2"
  else
    missing required "$2" "$3"
  fi
}

probe_test_all() {
  local jar
  programs required cmp:diffutils haproxy javac:default-jdk-headless node:nodejs npm pgbackrest pgbouncer xz:xz-utils
  for jar in postgresql:libpostgresql-jdbc-java HikariCP:libhikaricp-java slf4j-{api,nop}:libslf4j-java; do
    [ -e "/usr/share/java/${jar%:*}.jar" ] || missing required "/usr/share/java/${jar%:*}.jar" "${jar#*:}"
  done
  probe_venv
  rust_component cargo-clippy clippy rust-clippy
  rust_component rustfmt rustfmt rustfmt
  # These are downloaded into the cache where that is possible.
  has micromamba || programs required shellcheck
  has apt-get || programs required prometheus
  programs optional pg_createcluster:postgresql-common
  has "${CHROMIUM:-chromium-headless-shell}" ||
    missing optional "${CHROMIUM:-chromium-headless-shell}; set CHROMIUM to use another Chromium or Chrome" chromium-headless-shell
}

probe_bench() {
  programs required haproxy iptables pgbackrest pgbouncer pgpool:pgpool2
  probe_venv
}

probe_compare() {
  programs required haproxy ip:iproute2 iptables pgbouncer
  probe_venv
}

probe_package() { programs required dpkg-deb:dpkg dpkg-shlibdeps:dpkg-dev; }

probe_dist() {
  programs required rpmbuild:rpm
  ! is_cross_build || programs required "qemu-$target_arch:qemu-user"
}

probe_test_packages() {
  local plugin
  programs required buildah conntrack crun iptables jq mmdebstrap openssl podman podman-compose runc \
    ssh:openssh-client systemd-nspawn:systemd-container
  for plugin in podman/aardvark-dns:aardvark-dns podman/netavark:netavark cni/bridge:containernetworking-plugins; do
    any_exists /usr/lib{,exec}/"${plugin%:*}" || missing required "/usr/lib/${plugin%:*}" "${plugin#*:}"
  done
}

# Sets `required` and `optional` to what `tasks` lack, and `packages` to the Debian packages that provide it.
find_missing() {
  local task
  # shellcheck disable=SC2034 # used by setup.sh
  required=() optional=() packages=()
  for task in $(printf '%s\n' "${tasks[@]}" | sort -u); do
    "probe_${task//-/_}"
  done
}
