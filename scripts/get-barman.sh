#!/usr/bin/env bash
# Prints the directory of Barman's binaries, which `make bench` compares with Quorate. Installs them from PyPI if
# necessary, because Debian 12's python3-snappy does not work.
set -euo pipefail
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"

prefix=$(servers_cache)/barman
umask 022
if [ ! -e "$prefix/made" ]; then
  warn "Downloading Barman into $prefix."
  rm -rf "$prefix"
  # Use the system Python: the postgres user cannot enter another user's home directory.
  /usr/bin/python3 -m venv "$prefix"
  pip=("$prefix/bin/pip" install --quiet --disable-pip-version-check)
  # The prebuilt driver needs no development headers.
  "${pip[@]}" boto3 python-dateutil python-snappy psycopg2-binary >&2
  "${pip[@]}" --no-deps barman >&2
  touch "$prefix/made"
fi
print_line "$prefix/bin"
