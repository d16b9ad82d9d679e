#!/usr/bin/env bash
# Prints a cached directory with what the tests need from Debian, so that they can run without a network:
#   minimal/     a root file system, the base of the image
#   host/        one with systemd, sshd, Python and rpm
#   repository/  PostgreSQL and other packages; both systems expect it at /srv/repository
#   containerd/  that package, unpacked so that no service starts
set -euo pipefail
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/../../scripts/lib.sh"

base=$(servers_cache)/package-tests
umask 022
mkdir -p "${base%/*}"
exec 9>"$base.lock"
flock 9
if ! cmp -s "$0" "$base/complete"; then
  rm -rf --one-file-system "$base"
  mkdir -p "$base"/repository/partial
  {
    mmdebstrap --variant=apt bookworm "$base/minimal"
    mmdebstrap --variant=apt --include=systemd-sysv,dbus,openssh-server,python3-apt,procps,rpm bookworm "$base/host"
    apt=(apt-get -q -o "Dir=$base/minimal" -o "Dir::State::status=$base/minimal/var/lib/dpkg/status"
      -o "Dir::Cache::archives=$base/repository" -o APT::Sandbox::User=root)
    "${apt[@]}" update
    "${apt[@]}" install -y --download-only --no-install-recommends postgresql-15 ca-certificates curl jq xz-utils
    (cd "$base/repository" && dpkg-scanpackages . >Packages)
    (cd "$base" && "${apt[@]}" download containerd && dpkg-deb -x containerd_*.deb containerd)
  } >&2
  for system in "$base"/{minimal,host}; do
    rm -rf "$system"/var/lib/apt/lists/* "$system"/var/cache/apt/*.bin
    mkdir "$system/srv/repository"
    echo 'deb [trusted=yes] file:/srv/repository ./' >"$system/etc/apt/sources.list"
  done
  cp "$0" "$base/complete"
fi
print_line "$base"
