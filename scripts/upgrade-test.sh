#!/usr/bin/env bash
# Upgrades a cluster of each release to this version, node by node, while clients write; runs the
# released hactl beside today's servers. RELEASED names the commits; QUORATE_RELEASED_BIN names a
# directory with the programs of one release instead.
set -euo pipefail
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
cd "$root"

releases=${RELEASED:-28092b2 b3ad1af}
[ -z "${QUORATE_RELEASED_BIN:-}" ] || releases=given
for release in $releases; do
  programs=$(RELEASED=$release scripts/released.sh)
  say "==> upgrade from $programs"
  QUORATE_RELEASED_BIN=$programs cargo nextest run --locked --test it --run-ignored all \
    -E 'test(/^cluster::upgrade::/) + test(/^released::programs::/)'
done
