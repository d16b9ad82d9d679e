#!/usr/bin/env bash
# Runs the tests that start servers against PostgreSQL major versions other than the installed one:
#   test-majors.sh [--short] [MAJOR|DIRECTORY]...
# The default is every supported version. --short runs a few broad tests, about two minutes per version, and defaults
# to the newest and oldest available versions. An unavailable version is counted as a skip; see get-majors.sh.
#
# Major upgrades are tested between each pair of these versions and the installed one. The slow upgrade tests run once,
# from the installed version. --short upgrades only the oldest version to the newest.
set -euo pipefail
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"

[ -n "${QUORATE_TEST_RESULTS:-}" ] || exec "$root/scripts/with-test-report.sh" "$0" "$@"
cd "$root"

# All tests that start a server.
tests='(test(/^(cluster|driver|guard::postgres|postgres|python)::/)'
tests+=' or (package(quorate-proxy) and binary(real) and not test(/^(drivers|pgbouncer)::/)))'
# Upgrade tests choose their own versions.
upgrade_tests='test(/(^|::)major_upgrade::/)'
tests+=" and not $upgrade_tests"
conformance=yes
if [ "${1:-}" = --short ]; then
  shift
  conformance=
  # Bootstrap, switchover, failover with a rewind, re-cloning, settings, WAL decoding, and the proxy's catalog queries.
  names=(
    cluster::bootstrap::new_cluster_has_expected_settings_slots_and_permissions
    cluster::switchovers::switchover_and_back_under_load
    cluster::failovers::a_diverged_primary_is_rewound
    cluster::operations::members_are_restarted_reloaded_and_reinitialized
    driver::settings::settings_that_prevent_startup_are_never_written
    postgres::wal_decoder::decoder_agrees_with_pg_waldump
    pool_isolation::state_set_by_a_trigger_stays_with_its_client
    pool_logins::a_pooled_login_matches_a_direct_login
    reads::primary_only_state_is_read_on_the_primary
  )
  tests='none()'
  for name in "${names[@]}"; do
    # nextest silently ignores a name that matches no test.
    module=${name%::*}
    grep -qsw "fn ${name##*::}" {tests/it,tests/proxy/real}/"${module//:://}.rs" || die "test $name does not exist"
    tests+=" or test(=$name)"
  done
  short=yes
fi

# All other test runs cover the installed version.
installed=$(postgres_major "$(postgres_dir)") || installed=
mapfile -t all < <(seq "$postgres_major_min" "$postgres_major_max" | grep -vx "${installed:-none}")

# Adds a skip to the report, in the format of run-test.sh: record_skip REASON
record_skip() { printf 'skipped\ttest-majors\t-\t0\t0\t%s\n' "$1" >>"$QUORATE_TEST_RESULTS/tests.tsv"; }

found=()
# Adds a version to `found`, or records a skip: locate_version MAJOR
locate_version() {
  local dir
  dir=$(scripts/get-majors.sh "$1") || {
    [ $? -eq 3 ] || die "scripts/get-majors.sh $1 failed"
    record_skip "all tests on PostgreSQL $1, which is not available"
    return 1
  }
  found+=("$dir")
}
if [ $# -gt 0 ]; then
  for wanted in "$@"; do
    if [ -d "$wanted" ]; then found+=("$(realpath "$wanted")"); else locate_version "$wanted" || true; fi
  done
elif [ -n "${short:-}" ]; then
  # Find the newest available version, then the oldest.
  for major in $(printf '%s\n' "${all[@]}" | sort -rn); do locate_version "$major" && break; done
  newest=${major:-}
  for major in "${all[@]}"; do
    [ "$major" != "$newest" ] || break
    ! locate_version "$major" || break
  done
else
  for major in "${all[@]}"; do locate_version "$major" || true; done
fi

failed=()
for dir in "${found[@]}"; do
  version=$("$dir/postgres" --version)
  print_line "==> $version in $dir"
  export PGBIN=$dir
  library='binary(differential) and test(library)'
  scripts/pool-library.sh install || {
    [ $? -eq 3 ] || failed+=("$version, building the pool's library")
    record_skip "the pool's library on $version"
    library='none()'
  }
  scripts/nextest.sh --test it --test real --test differential -E "($tests) or ($library)" || failed+=("$version")
  [ -z "$conformance" ] || scripts/nextest.sh --test conformance -E 'test(/^real::/)' ||
    failed+=("$version, as a twin of the simulated one")
done

# Runs upgrade tests between two versions: test_upgrade FROM TO NEXTEST_ARGUMENT...
test_upgrade() {
  print_line "==> upgrade from PostgreSQL $1 to $2"
  QUORATE_UPGRADE_FROM=$1 QUORATE_UPGRADE_TO=$2 scripts/nextest.sh --test it --test real "${@:3}" ||
    failed+=("upgrade from $1 to $2")
}
unset PGBIN
majors=()
for dir in "${found[@]}"; do
  major=$("$dir/postgres" --version | sed 's/.*(PostgreSQL) \([0-9]*\).*/\1/')
  export "PGBIN_$major=$dir"
  majors+=("$major")
done
mapfile -t majors < <(printf '%s\n' "${majors[@]}" "$installed" | grep . | sort -nu)
main_test='test(=cluster::major_upgrade::upgrade_keeps_data_sessions_and_standbys)'
if [ ${#majors[@]} -lt 2 ]; then
  record_skip "all major upgrades, because only one version is available"
elif [ -n "${short:-}" ]; then
  test_upgrade "${majors[0]}" "${majors[-1]}" -E "$main_test"
else
  slow_from=${installed:-${majors[0]}}
  [ "$slow_from" != "${majors[-1]}" ] || slow_from=${majors[0]}
  for from in "${majors[@]}"; do
    for to in "${majors[@]}"; do
      if [ "$from $to" = "$slow_from ${majors[-1]}" ]; then
        test_upgrade "$from" "$to" --run-ignored all -E "$upgrade_tests"
      elif [ "$from" -lt "$to" ]; then
        test_upgrade "$from" "$to" -E "$main_test"
      fi
    done
  done
fi

[ ${#failed[@]} -eq 0 ] || die "tests failed with: $(printf '%s; ' "${failed[@]}")"
