#!/usr/bin/env bash
# Probes the host, and installs what the given tasks need and do not find:
#   setup.sh [TASK...]
#   build          compilers
#   run            a PostgreSQL server; PGBIN selects one
#   test           both, and the tools of `make test`
#   test-all       also linters, client drivers, a browser, and the systems that Quorate is tested with (the default)
#   bench          the systems that `make bench` compares with Quorate
#   compare        host tools for `make compare`; scripts/get-ha-systems.sh fetches the other systems
#   package        compilers and Debian's packaging tools
#   dist           also rpmbuild
#   test-packages  container tools for `make test-packages`
# Installing requires apt, and root or sudo. Without them, the script lists what is missing, and fails unless all of
# that is optional. Up to the probe, it must work with macOS's bash 3.2.
set -euo pipefail

tasks=()
[ $# -gt 0 ] || set -- test-all
for task in "$@"; do
  case $task in
    build | run | bench | compare) ;;
    test) tasks+=(build run) ;;
    test-all) tasks+=(build run test) ;;
    package) tasks+=(build) ;;
    dist) tasks+=(build package) ;;
    test-packages) tasks+=(run) ;;
    *)
      echo "error: unknown argument: $task" >&2
      echo "hint: run: scripts/setup.sh [build] [run] [test] [test-all] [bench] [compare] [package] [dist] [test-packages]" >&2
      exit 1
      ;;
  esac
  tasks+=("$task")
done
"$(dirname "$0")/probe-host.sh" "${tasks[@]}"

# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
# shellcheck source=scripts/prerequisites.sh
. "$(dirname "$0")/prerequisites.sh"

as_root() { if [ "$(id -u)" -eq 0 ]; then "$@"; else sudo "$@"; fi; }

# Asks for a password only if something required is missing.
can_install() {
  has apt-get || return 1
  [ "$(id -u)" -ne 0 ] || return 0
  has sudo && { sudo -n true 2>/dev/null || { [ ${#required[@]} -gt 0 ] && sudo true; }; }
}

apt_install() { as_root env DEBIAN_FRONTEND=noninteractive apt-get install -y -q --no-install-recommends "$@"; }

# Prints "PACKAGE VERSION" for each of the given packages that apt can install.
apt_candidates() {
  LC_ALL=C apt-cache policy "$@" |
    awk '/^[^ ]/ { name = $1; sub(/:$/, "", name) } $1 == "Candidate:" && $2 != "(none)" { print name, $2 }'
}

# Debian's package would create and start a cluster on port 5432.
disable_default_cluster() {
  local conf=/etc/postgresql-common/createcluster.conf
  apt_install postgresql-common || return 1
  grep -qE '^[[:space:]]*create_main_cluster[[:space:]]*=[[:space:]]*false' "$conf" ||
    echo 'create_main_cluster = false' | as_root tee -a "$conf" >/dev/null
}

# Installs those of `packages` that the distribution has. Ubuntu, for example, has no chromium-headless-shell.
install_packages() {
  local name version available=()
  # One unreachable repository should not prevent installing from the others.
  as_root apt-get update -q || true
  while read -r name version; do
    case $name in
      cargo | rust-clippy | rustfmt) version_at_least "$version" "$rust_min" || continue ;;
    esac
    available+=("$name")
  done < <(apt_candidates "${packages[@]}")
  [ ${#available[@]} -gt 0 ] || return 0
  [[ " ${available[*]} " != *' postgresql '* ]] || disable_default_cluster || return 1
  apt_install "${available[@]}"
}

find_missing
hint="install them, then run this command again"
if [ ${#packages[@]} -gt 0 ]; then
  if can_install; then
    install_packages || warn "warning: apt could not install all packages"
    find_missing
  elif has apt-get; then
    hint="run as root: apt-get install --no-install-recommends ${packages[*]}"
  fi
fi
if [ ${#optional[@]} -gt 0 ]; then
  warn "warning: optional prerequisites are missing, so the tests that need them are skipped:"
  printf '  %s\n' "${optional[@]}" >&2
fi
[ ${#required[@]} -eq 0 ] || die "prerequisites are missing:$(printf '\n  %s' "${required[@]}")" "$hint"

# The rest goes into the user's own directories.
! wants test || "$root/scripts/get-nextest.sh"
# The tests of major upgrades are skipped if their target version is unavailable.
upgrade_to=${QUORATE_UPGRADE_TO:-18}
if wants test-all; then
  "$root/scripts/run-python.sh"
  "$root/scripts/run-nodejs.sh"
  "$root/scripts/get-prometheus.sh" >/dev/null
  "$root/scripts/get-linters.sh"
  "$root/scripts/get-majors.sh" --retry "$upgrade_to" >/dev/null || [ $? -eq 3 ]
elif wants test && has micromamba; then
  "$root/scripts/get-majors.sh" "$upgrade_to" >/dev/null || true
fi
