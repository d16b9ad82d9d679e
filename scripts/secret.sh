#!/usr/bin/env bash
# Generates the secret shared by all nodes of a control plane: secret.sh FILE
# Does not overwrite an existing file. Copy the same file to every node.
set -euo pipefail

[ $# -eq 1 ] || {
  echo "usage: scripts/secret.sh FILE" >&2
  exit 2
}
if [ -e "$1" ]; then
  echo "$1 already exists and was not changed."
  exit 0
fi
umask 077
# 32 random bytes as 64 hexadecimal digits. The rename keeps readers from seeing a partial file.
od -An -N32 -tx1 /dev/urandom | tr -d ' \n' >"$1.new"
echo >>"$1.new"
mv "$1.new" "$1"
echo "Created $1."
