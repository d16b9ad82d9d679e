#!/usr/bin/env bash
# Prints the prefix of a cached set of conda-forge packages, and fetches it if necessary:
#   get-conda.sh NAME PACKAGE...
# Nothing is installed on the machine. Exits with 3 if the packages are not available.
set -euo pipefail
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"

[ $# -ge 2 ] || die "usage: scripts/get-conda.sh NAME PACKAGE..."
prefix=$(servers_cache)/$1
shift
umask 022

mkdir -p "${prefix%/*}"
# A concurrent run waits, and then finds the download.
exec 9>"$prefix.lock"
flock 9
# The marker distinguishes a finished download from an interrupted one, and from one of other packages.
if [ "$(cat "$prefix/complete" 2>/dev/null)" != "$*" ]; then
  rm -rf "$prefix"
  if ! micromamba create -y -q -p "$prefix" -c conda-forge "$@" >"$prefix.log" 2>&1; then
    rm -rf "$prefix"
    tail -n 3 "$prefix.log" >&2
    warn "error: could not fetch $* from conda-forge"
    warn "hint: install micromamba (https://mamba.readthedocs.io), and check the network"
    exit 3
  fi
  print_line "$*" >"$prefix/complete"
fi
print_line "$prefix"
