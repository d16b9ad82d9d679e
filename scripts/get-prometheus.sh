#!/usr/bin/env bash
# Prints the directory of Debian's prometheus and promtool, and downloads them if necessary:
#   get-prometheus.sh
# They are unpacked outside the checkout, because installing the package would start a server.
set -euo pipefail
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"

if command -v prometheus >/dev/null 2>&1; then
  dirname "$(command -v prometheus)"
  exit
fi

# Updates the package lists and retries if the download fails.
fetch() {
  apt-get download -q prometheus >&2 && return
  if [ "$(id -u)" -eq 0 ]; then apt-get update -q >&2; else sudo apt-get update -q >&2; fi
  apt-get download -q prometheus >&2
}

cache=${XDG_CACHE_HOME:-$HOME/.cache}/quorate
prefix=$cache/prometheus
if [ ! -x "$prefix/usr/bin/prometheus" ]; then
  has apt-get || die "prometheus not found" "install Prometheus, with promtool, in a directory in PATH"
  mkdir -p "$cache"
  # A concurrent run waits, and then finds the download.
  exec 9>"$cache/prometheus.lock"
  flock 9
  if [ ! -x "$prefix/usr/bin/prometheus" ]; then
    warn "Downloading Prometheus into $prefix."
    new=$(mktemp -d "$cache/prometheus.XXXXXX")
    (cd "$new" && fetch && dpkg-deb -x prometheus_*.deb .)
    rm -rf "$prefix" "$new"/prometheus_*.deb
    mv "$new" "$prefix"
  fi
  exec 9>&-
fi
print_line "$prefix/usr/bin"
