#!/usr/bin/env bash
# Runs Node.js with the packages in tests/clients/package.json. Installs them outside the checkout if they are missing
# or the list has changed:
#   run-nodejs.sh SCRIPT [ARGUMENT...]
set -euo pipefail
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"

wanted=$root/tests/clients/package.json
cache=${XDG_CACHE_HOME:-$HOME/.cache}/quorate
packages=$cache/node
if ! cmp -s "$wanted" "$packages/made.json"; then
  mkdir -p "$cache"
  # A concurrent run waits, and then finds the packages.
  exec 9>"$cache/node.lock"
  flock 9
  if ! cmp -s "$wanted" "$packages/made.json"; then
    warn "Installing Node.js packages in $packages."
    rm -rf "$packages"
    mkdir "$packages"
    cp "$wanted" "$packages/package.json"
    npm install --prefix "$packages" --silent --no-audit --no-fund --no-package-lock >&2
    cp "$wanted" "$packages/made.json"
  fi
  exec 9>&-
fi
[ $# -gt 0 ] || exit 0
NODE_PATH=$packages/node_modules exec node "$@"
