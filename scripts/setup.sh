#!/usr/bin/env bash
# Installs what is missing on this machine for what is asked for, and changes nothing where all is
# there: setup.sh [build] [run] [test] [bench] [compare] [package]
#   build    compilers
#   run      a PostgreSQL server
#   test     both, and what the tests call
#   bench    what `make bench` measures beside Quorate
#   compare  what the hosts of `make compare` need; scripts/peers.sh fetches the other systems
#   package  what makes the Debian package, which comes with compilers
# Without a word it is all of it.
# Debian and its relatives, by apt, as root or through sudo.
set -euo pipefail
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"

build='' run='' test='' bench='' compare=''
[ $# -gt 0 ] || set -- test
for part in "$@"; do
  case $part in
    build) build=yes ;;
    run) run=yes ;;
    test) build=yes run=yes test=yes ;;
    bench) bench=yes ;;
    compare) compare=yes ;;
    package) build=yes ;;
    *) die "usage: scripts/setup.sh [build] [run] [test] [bench] [compare] [package]; not $part" ;;
  esac
done

as_root=()
if [ "$(id -u)" -ne 0 ]; then
  as_root=(sudo)
fi

updated=
apt_install() {
  command -v apt-get >/dev/null 2>&1 ||
    die "apt-get is not there; install the counterparts of these Debian packages: $*"
  if [ ${#as_root[@]} -gt 0 ] && ! command -v sudo >/dev/null 2>&1; then
    die "neither root nor sudo; run as root: apt-get install --no-install-recommends $*"
  fi
  if [ -z "$updated" ]; then
    "${as_root[@]}" apt-get update -q
    updated=yes
  fi
  "${as_root[@]}" env DEBIAN_FRONTEND=noninteractive \
    apt-get install -y -q --no-install-recommends "$@"
}

installed() { dpkg-query -W -f '${Status}' "$1" 2>/dev/null | grep -q '^install ok installed$'; }

packages=()
[ -z "$build" ] || packages+=(build-essential libclang-dev)
[ -z "$run" ] || packages+=(iproute2)
# Tests adopt a server of pg_createcluster, which is in postgresql-common, have HAProxy and PgBouncer lead to
# servers, and look at the page in a browser. The one without windows is half as large. pgBackRest backs a cluster up.
[ -z "$test" ] || packages+=(iptables xz-utils python3 python3-venv postgresql-common haproxy pgbouncer
  chromium-headless-shell libfaketime pgbackrest)
# Tests freeze an ext4 file system, and the package test counts processes.
[ -z "$test" ] || packages+=(e2fsprogs procps)
[ -z "$bench" ] || packages+=(iptables haproxy pgbouncer pgpool2 pgbackrest python3-venv)
[ -z "$compare" ] || packages+=(iproute2 iptables python3-venv)
# Drivers of other languages. Node.js and Java are not always Debian's, and large: what is there will do.
if [ -n "$test" ]; then
  packages+=(libpostgresql-jdbc-java libhikaricp-java)
  command -v npm >/dev/null 2>&1 || packages+=(nodejs npm)
  command -v javac >/dev/null 2>&1 || packages+=(default-jdk-headless)
fi
missing=()
for name in "${packages[@]}"; do
  installed "$name" || missing+=("$name")
done
[ ${#missing[@]} -eq 0 ] || apt_install "${missing[@]}"

# The server. Debian's package makes and starts a cluster of its own on port 5432 unless told not
# to, so it is told before its first installation. An installation that is there is not touched.
if [ -n "$run" ] && ! compgen -G '/usr/lib/postgresql/*/bin/postgres' >/dev/null &&
  ! command -v postgres >/dev/null 2>&1; then
  apt_install postgresql-common
  conf=/etc/postgresql-common/createcluster.conf
  if ! grep -qE '^[[:space:]]*create_main_cluster[[:space:]]*=[[:space:]]*false' "$conf" 2>/dev/null; then
    echo 'create_main_cluster = false' | "${as_root[@]}" tee -a "$conf" >/dev/null
  fi
  apt_install postgresql
fi

# Rust. Debian's own is taken where it is new enough.
install_rust() {
  local wanted have candidate
  wanted=$(awk -F'"' '/^rust-version/ { print $2; exit }' "$root/Cargo.toml")
  new_enough() { [ "$(printf '%s\n%s\n' "$wanted" "$1" | sort -V | head -n 1)" = "$wanted" ]; }
  have=$(cargo --version 2>/dev/null | awk '{ print $2 }') || have=
  if [ -z "$have" ]; then
    candidate=$(apt-cache policy cargo 2>/dev/null | awk '$1 == "Candidate:" { print $2 }') || candidate=
    if [ -n "$candidate" ] && [ "$candidate" != "(none)" ] && new_enough "$candidate"; then
      apt_install cargo rustc rust-clippy rustfmt
      have=$(cargo --version | awk '{ print $2 }')
    fi
  fi
  if [ -z "$have" ] || ! new_enough "$have"; then
    warn "Rust $wanted or newer is needed; ${have:-none} is there, and Debian's is too old."
    if command -v rustup >/dev/null 2>&1; then
      die "run: rustup toolchain install stable --component clippy,rustfmt && rustup default stable"
    fi
    die "install it as https://rustup.rs says, with the components clippy and rustfmt, and run this again"
  fi
}
[ -z "$build" ] || install_rust

if [ -n "$test" ] && ! cargo nextest --version >/dev/null 2>&1; then
  say "Installing cargo-nextest, the test runner."
  env -u CARGO_TARGET_DIR cargo install cargo-nextest --locked
fi
# What the clients in Python need, and who reads metrics.
[ -z "$test" ] || "$root/scripts/python.sh"
[ -z "$test" ] || "$root/scripts/node.sh"
[ -z "$test" ] || "$root/scripts/prometheus.sh" >/dev/null
