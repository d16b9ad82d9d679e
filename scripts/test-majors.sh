#!/usr/bin/env bash
# Runs the tests that start servers against other major versions of PostgreSQL than the machine's own:
#   test-majors.sh [--short] [MAJOR|DIRECTORY]...
# Without a version it is every one that the product supports, and with --short the newest and the
# oldest that can be had. --short: a few tests that go through everything once, in two minutes each.
# A version that cannot be had is named, and is no failure: see get-majors.sh.
set -euo pipefail
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
cd "$root"

# One number of src/postgres/binaries.rs: bound MAJOR_MIN
bound() { sed -n "s/^pub const $1: u32 = \([0-9]*\);/\1/p" src/postgres/binaries.rs; }

# Everything that starts a server.
tests='test(/^(cluster|driver|guard::postgres|postgres|python|pool_isolation|pool_leaving|pool_logins)::/)'
conformance=yes
if [ "${1:-}" = --short ]; then
  shift
  conformance=
  # Bootstrap, switchover, failover with a rewind, copies, settings, and the proxy's catalog queries.
  tests='test(=cluster::bootstrap::a_new_cluster_is_complete)
    or test(=cluster::switchovers::there_and_back_under_load)
    or test(=cluster::takeovers::a_diverged_primary_is_rewound)
    or test(=cluster::jobs::members_are_restarted_reloaded_and_copied_anew)
    or test(=driver::settings::what_no_start_survives_is_never_written)
    or test(=pool_isolation::what_a_trigger_leaves_stays_with_its_client)
    or test(=pool_logins::a_new_login_gets_what_a_direct_login_gets)
    or test(=reads::what_only_the_primary_knows_is_answered_by_the_primary)'
  short=yes
fi

# The machine's own version is what all other test runs are about.
own=$(find /usr/lib/postgresql -mindepth 1 -maxdepth 1 -printf '%f\n' 2>/dev/null | sort -n | tail -n 1) || own=
mapfile -t all < <(seq "$(bound MAJOR_MIN)" "$(bound MAJOR_MAX)" | grep -vx "${own:-none}")

missing=() found=()
# Looks for the programs of a version: have MAJOR
have() {
  local dir
  if dir=$(scripts/get-majors.sh "$1"); then found+=("$dir"); else missing+=("$1") && return 1; fi
}
if [ $# -gt 0 ]; then
  for wanted in "$@"; do
    if [ -d "$wanted" ]; then found+=("$(realpath "$wanted")"); else have "$wanted" || true; fi
  done
elif [ -n "${short:-}" ]; then
  # From each end inwards, as far as it takes.
  for major in $(printf '%s\n' "${all[@]}" | sort -rn); do have "$major" && break; done
  newest=${major:-}
  for major in "${all[@]}"; do
    [ "$major" != "$newest" ] || break
    ! have "$major" || break
  done
else
  for major in "${all[@]}"; do have "$major" || true; done
fi

failed=()
for dir in "${found[@]}"; do
  version=$("$dir/postgres" --version)
  say "==> $version in $dir"
  export PGBIN=$dir
  # The packages of `make test`: with fewer, cargo would compile them again.
  cargo nextest run --locked --profile "${NEXTEST_PROFILE:-default}" --workspace \
    --exclude quorate-model --exclude quorate-sim --exclude quorate-world --test it --test real -E "$tests" ||
    failed+=("$version")
  [ -z "$conformance" ] || cargo nextest run --locked --profile "${NEXTEST_PROFILE:-default}" \
    -p quorate-world --test conformance -E 'test(/^real::/)' || failed+=("$version, as a twin of the simulated one")
done
[ ${#missing[@]} -eq 0 ] || warn "NOT TESTED, since they cannot be had here: PostgreSQL ${missing[*]}"
[ ${#failed[@]} -eq 0 ] || die "failed with: $(printf '%s; ' "${failed[@]}")"
