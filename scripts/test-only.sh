#!/usr/bin/env bash
# Runs the tests of both tiers whose name contains NAME: test-only.sh NAME [NEXTEST_ARGUMENT...]
# Builds only the test programs whose sources mention it.
set -euo pipefail
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
cd "$root"

[[ ${1:-} =~ ^[A-Za-z0-9_:]+$ ]] || die "invalid test name: ${1:-}" "give part of one name, as in: make test ONLY=failovers::"
name=$1
shift

# A program must mention every part of the path.
targets_with() {
  grep -rlF --include='*.rs' -- "$1" src tests benches/common | sed -E '
    s#^tests/it/.*#--test=it#; t
    s#^tests/(proxy|backup|[^/]+/tests)/([^/.]+).*#--test=\2#; t
    s#^(src/bin|tests/model)/.*#--bins#; t
    s#.*#--lib#' | sort -u
}
read -ra parts <<<"${name//:/ }"
mapfile -t targets < <(for part in "${parts[@]}"; do targets_with "$part" || true; done | sort | uniq -c |
  awk -v parts=${#parts[@]} '$1 == parts { print $2 }')
[ ${#targets[@]} -gt 0 ] || die "no test has $name in its name"
exec scripts/nextest.sh "${targets[@]}" --status-level pass -E "test($name)" "$@"
