#!/usr/bin/env bash
# Runs a command while a make target runs in the background at the lowest priority:
#   with-background-make.sh TARGET COMMAND...
# Cluster tests are idle half of the time. Prints the target's output when both have finished. Fails if either fails.
set -euo pipefail
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
cd "$root"

[ $# -ge 2 ] || die "usage: scripts/with-background-make.sh TARGET COMMAND..."
target=$1
shift

output=$(mktemp)
# Use a new session: with Linux autogroup scheduling, niceness applies only within a session.
# shellcheck disable=SC2016 # The inner shell expands it.
setsid sh -c '(echo 19 >/proc/$$/autogroup) 2>/dev/null; exec nice -n 19 ionice -t -c 3 make "$1"' sh "$target" \
  >"$output" 2>&1 </dev/null &
background_pid=$!
trap 'kill -- "-$background_pid" 2>/dev/null || true; rm -f "$output"' EXIT

status=0
"$@" || status=$?
print_line "==> output of make $target, which ran in the background"
wait "$background_pid" || status=$?
cat "$output"
exit "$status"
