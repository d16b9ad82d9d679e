#!/usr/bin/env bash
# Shared functions of the demo scripts. Source this file after lib.sh.
# shellcheck disable=SC2034 # used by the scripts that source this file

nodes=(n1 n2 n3)
# The database and the role that `make demo` creates.
database=demo
db_user=demo
# Bounds every wait, so that a broken demo fails instead of hanging.
deadline_s=${QUORATE_DEMO_DEADLINE_S:-120}

# Maximum length of the demo directory, in bytes. A Unix socket path is limited to 107 bytes, and the longest one is
# that of a test restore, in n1/main.trial/data.recovery.
demo_dir_bytes_max=64

# Succeeds if a path is too long for a new demo. An existing demo stays where it is.
too_long() { [ "$(printf %s "$1" | wc -c)" -gt "$demo_dir_bytes_max" ] && [ ! -d "$1/n1/main" ]; }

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
      if too_long "$dir" || ! traversable "$root"; then
        dir=/var/lib/quorate-demo
      fi
    elif too_long "$dir" || [ ! -w "$root" ]; then
      dir=${XDG_STATE_HOME:-$HOME/.local/state}/quorate-demo
    fi
  fi
  ! too_long "$dir" ||
    die "path $dir is too long for Unix sockets" "set QUORATE_DEMO_DIR to a path of at most $demo_dir_bytes_max bytes"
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

# Prints the PIDs of all of the demo's hanode processes: daemons, proxies, backup processes, guards and init processes.
all_pids() {
  local proc exe
  # find fails for processes of other users, and for those that exit meanwhile.
  { find /proc/[0-9]*/exe -maxdepth 0 -printf '%h %l\n' 2>/dev/null || true; } | while read -r proc exe; do
    [ "${exe% (deleted)}" != "$dir/bin/hanode" ] || print_line "${proc#/proc/}"
  done
}

# Prints an option from a node's configuration file, or nothing if it is not set: option NODE SECTION NAME
option() {
  awk -v section="$2" -v name="$3" '
    /^\[/ { current = $1; gsub(/[][]/, "", current) }
    current == section && $1 == name && $2 == "=" { gsub(/"/, "", $3); print $3; exit }
  ' "$dir/$1.toml"
}

# Adds an option to a node's configuration file, unless it is set: set_default NODE SECTION NAME VALUE
set_default() { [ -n "$(option "$1" "$2" "$3")" ] || sed -Ei "/^\[+$2\]/a $3 = $4" "$dir/$1.toml"; }

# Succeeds if the demo has a proxy and backups. A directory that an earlier version created has neither.
has_proxy_and_backups() {
  [ -n "$(option n1 proxy.cluster rw_port)" ] && grep -q '^\[\[backup\.' "$dir/n1.toml"
}

# Points hactl and PostgreSQL's client programs at the demo, whatever the caller's environment says.
use_demo() {
  local node endpoints='' version
  unset "${!PG@}" "${!HACTL_@}"
  for node in "${nodes[@]}"; do
    endpoints+=,$(option "$node" node listen)
  done
  export HACTL_ENDPOINTS=${endpoints#,} HACTL_CLUSTER=main
  host=${HACTL_ENDPOINTS%%:*}
  # Debian does not put pg_ctl on the PATH, and pg_dump must be as new as the server.
  version=$(cat "$dir/n1/main/PG_VERSION" 2>/dev/null) || version=none
  PATH=$dir/bin:$dir/postgresql/$version/bin:/usr/lib/postgresql/$version/bin:$PATH
}

# Makes a version of PostgreSQL available under the demo's bin_dir: link_binaries MAJOR BIN_DIR
link_binaries() {
  mkdir -p "$dir/postgresql/$1"
  ln -sfn "$2" "$dir/postgresql/$1/bin"
}

# Prints a connection URI without a password for one kind of proxy port: proxy_uri rw_port
# It lists all three proxies, so that clients can connect while a node is down.
proxy_uri() {
  local node hosts=''
  for node in "${nodes[@]}"; do
    hosts+=,$host:$(option "$node" proxy.cluster "$1")
  done
  print_line "postgresql://$db_user@${hosts#,}/$database"
}

# Starts the daemon of a node that is not running.
start_node() {
  local address
  address=$(option "$1" node listen)
  require_free "$1" "$address"
  # Descriptor 9 is the tour's lock, which the daemon must not inherit.
  setsid "$dir/bin/hanode" run --config "$dir/$1.toml" >>"$dir/$1.log" 2>&1 </dev/null 9>&- &
  echo $! >"$dir/$1.pid"
  # Otherwise bash reports the daemon's exit, and `wait` waits for it.
  disown $!
}

# Exits if a program listens on an address that a node needs: require_free NODE HOST:PORT
require_free() {
  local port=${2##*:}
  [ -z "$(ss -Hltn "sport = :$port and ( src ${2%:*} or src 0.0.0.0 )")" ] ||
    die "could not start node $1: address $2 is in use" "find the program with: ss -ltnp 'sport = :$port'"
}

# Prints the cluster's status as JSON without white space.
status_json() { hactl status --timeout 5s -o json 2>/dev/null | tr -d ' \t\n'; }

# Succeeds if a primary accepts writes. Sets `primary` to its name and `status` to the cluster's status.
has_primary() {
  status=$(status_json) && [[ $status == *'"stage":"active"'* && $status =~ \"primary\":\"([^\"]+)\" ]] &&
    primary=${BASH_REMATCH[1]}
}

# Succeeds if a field of `status` is true for at least a number of members: members_with FIELD COUNT
members_with() { [ "$(grep -o "\"$1\":true" <<<"$status" | wc -l)" -ge "$2" ]; }

healthy() { has_primary && members_with streaming 2; }

# Prints the cluster's status, and a warning if a member in `status` has best-effort fencing.
show_status() {
  hactl status
  [[ $status != *'"fencing":"best-effort"'* ]] || cat <<TEXT

Warning: this host cannot create PID namespaces, so the demo uses best-effort fencing. Failover works, but the kernel
does not guarantee that an old primary has stopped. Do not run a production cluster this way.
TEXT
}

# Repeats a command until it succeeds: wait_for DESCRIPTION COMMAND...
# Exits at the deadline, or as soon as a node that was started has exited.
wait_for() {
  local what=$1 deadline=$((SECONDS + deadline_s)) node
  shift
  until "$@" 2>"$dir/wait.log"; do
    for node in "${nodes[@]}"; do
      # daemon_pid would not work: right after the fork, the process is not yet hanode.
      if [ -e "$dir/$node.pid" ] && ! kill -0 "$(cat "$dir/$node.pid")" 2>/dev/null; then
        tail -n 20 "$dir/$node.log" >&2
        die "node $node exited; its log is $dir/$node.log" "fix the error above, then run: make demo"
      fi
    done
    if [ "$SECONDS" -ge "$deadline" ]; then
      cat "$dir/wait.log" >&2
      hactl status >&2 || true
      die "timed out after $deadline_s s waiting for $what" "see $dir/n*.log, and run: $dir/bin/hactl explain"
    fi
    sleep 0.2
  done
}

# Succeeds if the cluster has a recovery window.
has_backup() { [[ $(status_json) == *'"backups":{"from_unix_ms":'[0-9]* ]]; }

# Stops the server that the tour restored, if it is running.
stop_restored_server() {
  local pid deadline=$((SECONDS + deadline_s))
  pid=$(head -n 1 "$dir/tour/restored/postmaster.pid" 2>/dev/null) || return 0
  # The file may be stale. A postmaster's working directory is its data directory.
  while [ "/proc/$pid/cwd" -ef "$dir/tour/restored" ] && [ "$SECONDS" -lt "$deadline" ]; do
    kill -QUIT "$pid" 2>/dev/null || true
    sleep 0.1
  done
}
