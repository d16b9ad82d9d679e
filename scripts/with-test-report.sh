#!/usr/bin/env bash
# Runs a command that runs tests, and then prints one report for all of them: with-test-report.sh COMMAND...
# In nested calls, only the outermost one reports.
set -euo pipefail
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"

[ -z "${QUORATE_TEST_RESULTS:-}" ] || exec "$@"

mkdir -p "$CARGO_TARGET_DIR/test-results"
find "$CARGO_TARGET_DIR/test-results" -mindepth 1 -maxdepth 1 -mtime +7 -exec rm -r {} +
QUORATE_TEST_RESULTS=$(realpath "$(mktemp -d "$CARGO_TARGET_DIR/test-results/$(date +%F-%H%M%S)-XXX")")
export QUORATE_TEST_RESULTS
status=0
"$@" || status=$?
"$root/scripts/test-report.py" "$QUORATE_TEST_RESULTS"
exit "$status"
