#!/usr/bin/env bash
# Runs a command, and beside it a make target that gets only the time which the command leaves:
#   beside.sh TARGET COMMAND...
# Tests of clusters wait half of their time. What the target says is shown when both have ended. Fails if either does.
set -euo pipefail
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
cd "$root"

[ $# -ge 2 ] || die "usage: scripts/beside.sh TARGET COMMAND..."
target=$1
shift

said=$(mktemp)
# A session of its own: where Linux shares processors between sessions, niceness counts only within one.
# shellcheck disable=SC2016 # The inner shell expands it.
setsid sh -c '(echo 19 >/proc/$$/autogroup) 2>/dev/null; exec nice -n 19 ionice -t -c 3 make "$1"' sh "$target" \
  >"$said" 2>&1 </dev/null &
beside=$!
trap 'kill -- "-$beside" 2>/dev/null || true; rm -f "$said"' EXIT

status=0
"$@" || status=$?
say "==> make $target, which ran beside that"
wait "$beside" || status=$?
cat "$said"
exit "$status"
