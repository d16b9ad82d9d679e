#!/usr/bin/env bash
# The test runner's wrapper around every test: run-test.sh plain|server|cluster PROGRAM ARGUMENT...
#
# Records the outcome, wall time and CPU time in $QUORATE_TEST_RESULTS for test-report.py. Servers detach from their
# test, so their CPU time is complete only where a cgroup can be created.
#
# Where namespaces are permitted, a test of a server or a cluster gets:
# - private shared memory. PostgreSQL removes a killed server's segments only when it restarts in the same data
#   directory. Tests delete that directory, and Linux allows only 4,096 segments.
# - a private tmpfs. On a shared disk, one test's fsync stalls the Raft log of another. With QUORATE_TEST_KEEP, the
#   directories stay in /tmp.
# - for a cluster, a private loopback interface, on which a copy of a template finds its addresses.
set -u
kind=$1
shift

run_isolated() {
  local namespaces=(--ipc --mount)
  if ! unshare "${namespaces[@]}" mount -t tmpfs tmpfs /dev/shm 2>/dev/null; then
    # A container's /dev/shm is often too small, or forbids the scripts that tests write.
    if [ -z "${QUORATE_TEST_KEEP:-}" ] && [ "$(df --output=avail /dev/shm | tail -n 1)" -gt 4000000 ] &&
      ! grep -q ' /dev/shm .*noexec' /proc/self/mounts; then
      export QUORATE_TEST_DIR=${QUORATE_TEST_DIR:-/dev/shm}
    fi
    exec "$@"
  fi
  if [ "$kind" = cluster ] && unshare --net ip link set lo up 2>/dev/null; then
    namespaces+=(--net)
    export QUORATE_TEST_OWN_NETWORK=1
  fi
  # shellcheck disable=SC2016 # The inner shell expands the variables.
  exec unshare "${namespaces[@]}" sh -euc '
    mount -t tmpfs -o mode=1777 tmpfs /dev/shm
    [ -z "${QUORATE_TEST_OWN_NETWORK:-}" ] || ip link set lo up
    if [ -z "${QUORATE_TEST_KEEP:-}" ]; then
      export QUORATE_TEST_DIR=/tmp/quo
      mkdir -p "$QUORATE_TEST_DIR"
      mount -t tmpfs -o mode=1777 tmpfs "$QUORATE_TEST_DIR"
    fi
    exec "$@"' sh "$@"
}

create_cgroup() {
  local mount_point type
  while read -r _ mount_point type _; do
    if [ "$type" = cgroup2 ] && mkdir "$mount_point/quorate-test-$$" 2>/dev/null; then
      cgroup=$mount_point/quorate-test-$$
      return
    fi
  done </proc/self/mounts
}

# Sets cpu_ms.
read_cpu_time() {
  local usage=0 stat
  if [ -n "$cgroup" ]; then
    read -r _ usage <"$cgroup/cpu.stat"
    # This also ends whatever the test has left running.
    { echo 1 >"$cgroup/cgroup.kill"; } 2>/dev/null
    for _ in {1..20}; do
      rmdir "$cgroup" 2>/dev/null && break
      sleep 0.05
    done
  fi
  # Fields 16 and 17 are the times of the children that were waited for, in ticks of 10 ms.
  read -ra stat </proc/$$/stat
  cpu_ms=$((usage > 0 ? usage / 1000 : (stat[15] + stat[16]) * 10))
}

# Sets now_ms.
read_clock() {
  read -r now_ms _ </proc/uptime
  now_ms=$((10#${now_ms/./} * 10))
}

results=${QUORATE_TEST_RESULTS:-}
export QUORATE_SKIP_FILE=${results:-/tmp}/quorate-skip-$$-$RANDOM
cgroup=
[ "$kind" = plain ] || create_cgroup
# At a timeout or an interrupt, the runner signals the whole process group. The failure must still be recorded.
trap : INT TERM
read_clock
started_ms=$now_ms
if [ "$kind" = plain ]; then
  "$@"
else
  (
    [ -z "$cgroup" ] || { echo 0 >"$cgroup/cgroup.procs"; } 2>/dev/null
    run_isolated "$@"
  )
fi
status=$?
read_clock
read_cpu_time

outcome=passed reason=
if [ -e "$QUORATE_SKIP_FILE" ]; then
  outcome=skipped
  read -r reason <"$QUORATE_SKIP_FILE"
  rm "$QUORATE_SKIP_FILE"
fi
[ "$status" -eq 0 ] || outcome=failed
[ -z "$results" ] || printf '%s\t%s\t%s\t%s\t%s\t%s\n' "$outcome" "${NEXTEST_BINARY_ID:-${1##*/}}" \
  "${NEXTEST_TEST_NAME:-${3:-}}" $((now_ms - started_ms)) "$cpu_ms" "$reason" >>"$results/tests.tsv"
exit "$status"
