#!/usr/bin/env bash
# Prints a cached directory with what the tests need from Debian, so that they can run without a network:
#   minimal/     a root file system, the base of the image
#   host/        one with systemd, sshd, Python and rpm
#   repository/  PostgreSQL and other packages; both systems expect it at /srv/repository
#   containerd/  that package, unpacked so that no service starts
#   debian-13/   minimal/ and repository/ of Debian 13, which has pgvector
set -euo pipefail
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/../../scripts/lib.sh"

# Creates minimal/ and repository/, and sets `apt` to a command for that system: bootstrap SUITE DIRECTORY PACKAGE...
bootstrap() {
  mkdir -p "$2/repository/partial"
  mmdebstrap --variant=apt "$1" "$2/minimal"
  apt=(apt-get -q -o "Dir=$2/minimal" -o "Dir::State::status=$2/minimal/var/lib/dpkg/status"
    -o "Dir::Cache::archives=$2/repository" -o APT::Sandbox::User=root)
  "${apt[@]}" update
  "${apt[@]}" install -y --download-only --no-install-recommends ca-certificates curl jq locales xz-utils "${@:3}"
  (cd "$2/repository" && dpkg-scanpackages . >Packages)
}

base=$(servers_cache)/package-tests
umask 022
mkdir -p "${base%/*}"
exec 9>"$base.lock"
flock 9
if ! cmp -s "$0" "$base/complete"; then
  rm -rf --one-file-system "$base"
  {
    bootstrap trixie "$base/debian-13" postgresql-17-pgvector
    # pg_upgrade can reject a security update that is newer than conda-forge's next major version.
    bootstrap bookworm "$base" postgresql{,-client}-{15,common}/bookworm
    mmdebstrap --variant=apt --include=systemd-sysv,dbus,openssh-server,python3-apt,procps,rpm bookworm "$base/host"
    (cd "$base" && "${apt[@]}" download containerd && dpkg-deb -x containerd_*.deb containerd)
  } >&2
  for system in "$base"/{minimal,host,debian-13/minimal}; do
    rm -rf "$system"/var/lib/apt/lists/* "$system"/var/cache/apt/*.bin
    mkdir "$system/srv/repository"
    echo 'deb [trusted=yes] file:/srv/repository ./' >"$system/etc/apt/sources.list"
  done
  cp "$0" "$base/complete"
fi
print_line "$base"
