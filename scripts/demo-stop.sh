#!/usr/bin/env bash
# Stops the demo's daemons, guards and PostgreSQL servers, and keeps the data.
# SIGTERM is not enough: to allow upgrades, hanode leaves PostgreSQL running under its guard.
set -euo pipefail
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
# shellcheck source=scripts/demo-lib.sh
. "$(dirname "$0")/demo-lib.sh"

dir=$(demo_dir)
[ -e "$dir/.quorate-demo" ] || {
  print_line "There is no demo in $dir."
  exit 0
}

# Waits up to $1 seconds for the listed processes to exit.
wait_for_exit() {
  local deadline=$((SECONDS + $1)) pid alive
  shift
  while :; do
    alive=
    for pid in "$@"; do
      if is_demo_process "$pid"; then
        alive=yes
      fi
    done
    [ -n "$alive" ] || return 0
    [ "$SECONDS" -lt "$deadline" ] || return 1
    sleep 0.1
  done
}

stop_restored_server
mapfile -t pids < <(all_pids)
if [ ${#pids[@]} -gt 0 ]; then
  # Stop all nodes in parallel: stopping them in turn would cause failovers.
  stops=()
  for node in "${nodes[@]}"; do
    timeout 60 "$dir/bin/hanode" stop --config "$dir/$node.toml" >>"$dir/$node.log" 2>&1 &
    stops+=($!)
  done
  for pid in "${stops[@]}"; do
    wait "$pid" || true
  done
fi

# Stop the remaining processes by PID: daemons gracefully, then guards. Killing a guard kills its init process, and
# with it every process in that PID namespace.
for node in "${nodes[@]}"; do
  pid=$(daemon_pid "$node")
  if [ -n "$pid" ]; then
    kill -TERM "$pid" 2>/dev/null || true
    wait_for_exit 10 "$pid" || kill -KILL "$pid" 2>/dev/null || true
  fi
  rm -f "$dir/$node.pid"
done
mapfile -t pids < <(all_pids)
if [ ${#pids[@]} -gt 0 ] && ! wait_for_exit 5 "${pids[@]}"; then
  mapfile -t pids < <(all_pids)
  warn "killing processes that did not exit after a clean shutdown: ${pids[*]}"
  for pid in "${pids[@]}"; do
    if is_demo_process "$pid"; then
      kill -KILL "$pid" 2>/dev/null || true
    fi
  done
  wait_for_exit 10 "${pids[@]}" || die "processes ${pids[*]} did not exit after SIGKILL" "check for a hung file system"
fi
print_line "Stopped the demo in $dir."
