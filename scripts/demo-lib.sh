#!/usr/bin/env bash
# Shared functions of the demo scripts. Source this file after lib.sh.
# shellcheck disable=SC2034 # used by the scripts that source this file

# The nodes, and the gRPC port of each.
nodes=(n1 n2 n3)
ports=(7401 7402 7403)

# Maximum length of the demo directory, in bytes. "/n1/run/main.a/socket/.s.PGSQL.5501" is appended to it, and a Unix
# socket path is limited to 107 bytes.
demo_dir_bytes_max=70

# Succeeds if all users can traverse $1 and its ancestors.
traversable() {
  local at=$1 mode
  while :; do
    mode=$(stat -c %a "$at") || return 1
    [ $((0$mode & 1)) -eq 1 ] || return 1
    [ "$at" != / ] || return 0
    at=$(dirname "$at")
  done
}

# Prints the demo directory, which is the same on every call:
# - QUORATE_DEMO_DIR, if set;
# - demo/ in the checkout, if socket paths are short enough and, when run as root, the postgres user
#   can reach it (postgres owns the data and usually cannot enter /root);
# - otherwise /var/lib/quorate-demo for root and ~/.local/state/quorate-demo for other users.
demo_dir() {
  local dir
  if [ -n "${QUORATE_DEMO_DIR:-}" ]; then
    dir=$(realpath -m -- "$QUORATE_DEMO_DIR")
  else
    # shellcheck disable=SC2154 # root comes from lib.sh
    dir=$root/demo
    if [ "$(id -u)" -eq 0 ]; then
      if [ ${#dir} -gt "$demo_dir_bytes_max" ] || ! traversable "$root"; then
        dir=/var/lib/quorate-demo
      fi
    elif [ ${#dir} -gt "$demo_dir_bytes_max" ] || [ ! -w "$root" ]; then
      dir=${XDG_STATE_HOME:-$HOME/.local/state}/quorate-demo
    fi
  fi
  [ ${#dir} -le "$demo_dir_bytes_max" ] ||
    die "$dir is too long for Unix sockets; set QUORATE_DEMO_DIR to $demo_dir_bytes_max bytes or less"
  printf '%s\n' "$dir"
}

# Succeeds if process $1 runs the demo's hanode. A PID alone is not enough, because PIDs are reused.
is_demo_process() {
  local exe
  exe=$(readlink "/proc/$1/exe" 2>/dev/null) || return 1
  # shellcheck disable=SC2154 # dir is set by the script
  [ "${exe% (deleted)}" = "$dir/bin/hanode" ]
}

# Prints the PID of node $1, if it is running.
daemon_pid() {
  local pid
  pid=$(cat "$dir/$1.pid" 2>/dev/null) || return 0
  case $pid in '' | *[!0-9]*) return 0 ;; esac
  if is_demo_process "$pid"; then
    printf '%s\n' "$pid"
  fi
}

# Prints the PIDs of all of the demo's hanode processes: daemons, guards and init processes.
all_pids() {
  local proc pid
  for proc in /proc/[0-9]*; do
    pid=${proc#/proc/}
    if is_demo_process "$pid"; then
      printf '%s\n' "$pid"
    fi
  done
}

export HACTL_ENDPOINTS=127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403

hactl() { "$dir/bin/hactl" "$@"; }
