#!/usr/bin/env bash
# Runs tests of the workspace, and reports their cost and the skipped ones: nextest.sh NEXTEST_ARGUMENT...
# Cargo compiles shared dependencies again for each selection of packages, so this selects all. Narrow it with -E.
set -euo pipefail
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"

[ -n "${QUORATE_TEST_RESULTS:-}" ] || exec "$root/scripts/with-test-report.sh" "$0" "$@"
cd "$root"

# Tests of servers wait half of the time. More of them take longer in total, because a waiting cluster uses CPU time too.
# Each may use a gigabyte of memory, mostly for its tmpfs.
slots=$((2 * $(nproc) - ${QUORATE_RESERVED_SLOTS:-0}))
memory_gb=$(awk '$1 == "MemAvailable:" { print int($2 / 1048576) + 1 }' /proc/meminfo)
export NEXTEST_TEST_THREADS=${NEXTEST_TEST_THREADS:-$((slots < memory_gb ? slots : memory_gb))}
export PROPTEST_RNG_SEED=${PROPTEST_RNG_SEED:-1}

# A killed run leaves its report. That of a concurrent run is moved at once.
[ ! -d target/nextest ] || find target/nextest -name junit.xml -mmin +1 -delete

status=0
cargo nextest run --locked --workspace --no-tests fail "$@" || status=$?
for report in target/nextest/*/junit.xml; do
  [ ! -e "$report" ] || mv "$report" "$QUORATE_TEST_RESULTS/$$-$RANDOM.xml"
done
exit "$status"
