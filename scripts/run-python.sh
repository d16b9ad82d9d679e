#!/usr/bin/env bash
# Runs Python in a virtual environment with the requirements of examples/python and the tests. Creates it outside the
# checkout if it is missing or the requirements have changed:
#   run-python.sh SCRIPT [ARGUMENT...]
set -euo pipefail
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"

wanted=$(cat "$root/examples/python/requirements.txt" "$root/tests/it/requirements.txt")
cache=${XDG_CACHE_HOME:-$HOME/.cache}/quorate
environment=$cache/python
is_up_to_date() { [ "$(cat "$environment/requirements.txt" 2>/dev/null)" = "$wanted" ]; }
if ! is_up_to_date; then
  mkdir -p "$cache"
  # A concurrent run waits, and then finds the environment.
  exec 9>"$cache/python.lock"
  flock 9
  if ! is_up_to_date; then
    warn "Creating a Python virtual environment in $environment."
    rm -rf "$environment"
    "$(system_python)" -m venv "$environment"
    printf '%s\n' "$wanted" >"$environment/wanted.txt"
    "$environment/bin/pip" install --quiet --disable-pip-version-check --requirement "$environment/wanted.txt"
    mv "$environment/wanted.txt" "$environment/requirements.txt"
  fi
  exec 9>&-
fi
[ $# -gt 0 ] || exit 0
exec "$environment/bin/python" "$@"
