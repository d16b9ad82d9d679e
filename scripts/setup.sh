#!/usr/bin/env bash
# Installs the missing dependencies of the given tasks:
#   setup.sh [build] [run] [test] [bench] [compare] [package] [dist] [test-packages]
#   build    compilers
#   run      a PostgreSQL server
#   test     both, and the tools that the tests run
#   bench    the systems that `make bench` compares with Quorate
#   compare  host tools for `make compare`; scripts/get-ha-systems.sh fetches the other systems
#   package  Debian packaging tools, which come with the compilers
#   dist     also rpmbuild
#   test-packages  container tools for `make test-packages`
# The default is test. Requires Debian or a derivative with apt, and root or sudo.
set -euo pipefail
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"

build='' run='' test='' bench='' compare='' dist='' containers=''
[ $# -gt 0 ] || set -- test
for part in "$@"; do
  case $part in
    build) build=yes ;;
    run) run=yes ;;
    test) build=yes run=yes test=yes ;;
    bench) bench=yes ;;
    compare) compare=yes ;;
    package) build=yes ;;
    dist) build=yes dist=yes ;;
    test-packages) run=yes containers=yes ;;
    *) die "unknown argument: $part" "run: scripts/setup.sh [build] [run] [test] [bench] [compare] [package] [dist] [test-packages]" ;;
  esac
done

as_root=()
if [ "$(id -u)" -ne 0 ]; then
  as_root=(sudo)
fi

updated=
apt_install() {
  command -v apt-get >/dev/null 2>&1 ||
    die "apt-get not found" "install your distribution's equivalents of these Debian packages: $*"
  if [ ${#as_root[@]} -gt 0 ] && ! command -v sudo >/dev/null 2>&1; then
    die "installing packages requires root, and sudo was not found" "run as root: apt-get install --no-install-recommends $*"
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
# Tests adopt a server created by pg_createcluster (postgresql-common), route through HAProxy and PgBouncer, back up
# with pgBackRest, and open the web UI in Chromium, whose headless build is half the size.
[ -z "$test" ] || packages+=(curl iptables xz-utils python3 python3-venv postgresql-common haproxy pgbouncer
  chromium-headless-shell libfaketime pgbackrest)
# Tests freeze an ext4 file system and clone files on XFS, and the package test counts processes.
[ -z "$test" ] || packages+=(e2fsprogs xfsprogs procps)
[ -z "$bench" ] || packages+=(iptables haproxy pgbouncer pgpool2 pgbackrest python3-venv)
[ -z "$compare" ] || packages+=(iproute2 iptables python3-venv)
[ -z "$dist" ] || packages+=(rpm)
[ -z "$containers" ] || packages+=(aardvark-dns buildah conntrack containernetworking-plugins crun iptables jq mmdebstrap
  netavark openssh-client openssl podman podman-compose runc systemd-container)
# Client drivers. Node.js and Java are large and may come from elsewhere, so any existing installation is used.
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

# Debian's package creates and starts a cluster on port 5432 by default, so disable that before the first
# installation. An existing installation is not changed.
if [ -n "$run" ] && ! compgen -G '/usr/lib/postgresql/*/bin/postgres' >/dev/null &&
  ! command -v postgres >/dev/null 2>&1; then
  apt_install postgresql-common
  conf=/etc/postgresql-common/createcluster.conf
  if ! grep -qE '^[[:space:]]*create_main_cluster[[:space:]]*=[[:space:]]*false' "$conf" 2>/dev/null; then
    echo 'create_main_cluster = false' | "${as_root[@]}" tee -a "$conf" >/dev/null
  fi
  apt_install postgresql
fi

# Uses Debian's Rust toolchain if it is recent enough.
install_rust() {
  local wanted current candidate
  wanted=$(awk -F'"' '/^rust-version =/ { print $2; exit }' "$root/Cargo.toml")
  new_enough() { [ "$(printf '%s\n%s\n' "$wanted" "$1" | sort -V | head -n 1)" = "$wanted" ]; }
  current=$(cargo --version 2>/dev/null | awk '{ print $2 }') || current=
  if [ -z "$current" ]; then
    candidate=$(apt-cache policy cargo 2>/dev/null | awk '$1 == "Candidate:" { print $2 }') || candidate=
    if [ -n "$candidate" ] && [ "$candidate" != "(none)" ] && new_enough "$candidate"; then
      apt_install cargo rustc rust-clippy rustfmt
      current=$(cargo --version | awk '{ print $2 }')
    fi
  fi
  if [ -z "$current" ] || ! new_enough "$current"; then
    local problem="Rust $wanted or newer is required (installed: ${current:-none}), and Debian's package is too old"
    if command -v rustup >/dev/null 2>&1; then
      die "$problem" "run: rustup toolchain install stable --component clippy,rustfmt && rustup default stable"
    fi
    die "$problem" "install it from https://rustup.rs with the components clippy and rustfmt, then try again"
  fi
}
[ -z "$build" ] || install_rust

if [ -n "$test" ] && ! cargo nextest --version >/dev/null 2>&1; then
  print_line "Installing cargo-nextest, the test runner."
  env -u CARGO_TARGET_DIR cargo install cargo-nextest --locked
fi
# Python and Node.js client packages, and Prometheus.
[ -z "$test" ] || "$root/scripts/run-python.sh"
[ -z "$test" ] || "$root/scripts/run-nodejs.sh"
[ -z "$test" ] || "$root/scripts/get-prometheus.sh" >/dev/null
# The target of the major upgrade tests, which skip themselves if it is unavailable (exit code 3).
[ -z "$test" ] || "$root/scripts/get-majors.sh" "${QUORATE_UPGRADE_TO:-18}" >/dev/null || [ $? -eq 3 ]
