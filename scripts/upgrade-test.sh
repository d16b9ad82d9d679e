#!/usr/bin/env bash
# Tests a rolling upgrade from each release to this version under write load, and the released hactl against current
# servers. RELEASED lists the commits. QUORATE_RELEASED_BIN selects the binaries of one release instead.
set -euo pipefail
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
cd "$root"

releases=${RELEASED:-28092b2 b3ad1af c8ca20c1}
[ -z "${QUORATE_RELEASED_BIN:-}" ] || releases=given
for release in $releases; do
  programs=$(RELEASED=$release scripts/released.sh)
  print_line "==> upgrade from $programs"
  QUORATE_RELEASED_BIN=$programs scripts/nextest.sh --test it --run-ignored all \
    -E 'test(/^cluster::upgrade::/) + test(/^released::programs::/)'
done
