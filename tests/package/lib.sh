#!/usr/bin/env bash
# Functions for the tests in the sandbox. A test defines `hactl` and `show_logs`.
set -Eeuo pipefail

# Failures are reported here even if a command is redirected.
exec 3>&2

step() { printf -- '-- %3d s: %s\n' "$SECONDS" "$*"; }

fail() {
  trap - ERR
  exec 2>&3
  echo "FAILED: $*" >&2
  show_logs >&2 || true
  [ -z "$QUORATE_TEST_KEEP" ] || { echo "waiting in $PWD" >&2 && sleep 3600; }
  exit 1
}
trap '[ "$BASH_SUBSHELL" -gt 0 ] || fail "${BASH_SOURCE[0]}:$LINENO: $BASH_COMMAND"' ERR

# Repeats a command until it succeeds.
eventually() {
  local deadline=$((SECONDS + 180))
  until "$@" >eventually.out 2>&1; do
    [ "$SECONDS" -lt "$deadline" ] || fail "timed out: $*: $(tail -n 20 eventually.out)"
    sleep 1
  done
}

# Succeeds if a command prints exactly this text: prints TEXT COMMAND...
prints() {
  local found
  found=$("${@:2}") || return 1
  [ "$found" = "$1" ] || { echo "${*:2}: expected \"$1\", found \"$found\"" >&2 && return 1; }
}

# Succeeds if a command's output contains this text: mentions TEXT COMMAND...
mentions() {
  local found
  found=$("${@:2}" 2>&1) || true
  [[ $found == *"$1"* ]] || { echo "${*:2}: expected \"$1\" in: $found" >&2 && return 1; }
}

# Succeeds if a command fails with this text: refuses TEXT COMMAND...
refuses() {
  if "${@:2}" >refused.out 2>&1; then fail "${*:2} succeeded"; fi
  mentions "$1" cat refused.out
}

cluster() { hactl status -o json | jq -r ".clusters[0] | $1"; }

# Succeeds if the cluster has a primary and this many members, all others streaming and synchronous.
is_healthy() {
  prints "$1 1 $(($1 - 1))" cluster '.members | [length, (map(select(.role == "primary" and .fencing == "pid-namespace")) | length),
    (map(select(.streaming and .synchronous)) | length)] | join(" ")'
}

# Runs a statement as the application: sql HOST:PORT STATEMENT
sql() { psql -XAtq -v ON_ERROR_STOP=1 "postgresql://app@$1/app?connect_timeout=30" "${@:3}" ${2:+-c "$2"}; }

create_application() {
  export PGPASSWORD=password-of-the-test
  hactl psql -- -q -c "CREATE ROLE app LOGIN PASSWORD '$PGPASSWORD'" -c 'CREATE DATABASE app OWNER app'
}

# Inserts rows until `stop_writers`, in one session or each in a new one: start_writer held|fresh HOST:PORT
writers=()
start_writer() {
  local insert='INSERT INTO written DEFAULT VALUES RETURNING id;' out=acknowledged.${#writers[@]}
  eventually sql "$2" 'CREATE TABLE IF NOT EXISTS written (id uuid DEFAULT gen_random_uuid())'
  touch writing
  if [ "$1" = held ]; then
    while [ -e writing ]; do echo "$insert" && sleep 0.1; done | sql "$2" >"$out" &
  else
    while [ -e writing ]; do sql "$2" "$insert" && sleep 0.2 || exit 1; done >"$out" &
  fi
  writers+=($!)
  eventually test -s "$out"
}

# Fails if a writer has had any error, or if an acknowledged row is missing: stop_writers HOST:PORT
stop_writers() {
  local writer
  rm writing
  for writer in "${writers[@]}"; do wait "$writer" || fail "a client had an error"; done
  writers=()
  cat acknowledged.* >>acknowledged
  rm acknowledged.*
  has_all_rows "$1"
  echo "no client error; $(wc -l <acknowledged) rows so far, none lost"
}

has_all_rows() {
  sql "$1" 'SELECT id FROM written' | sort >stored && prints '' comm -23 <(sort acknowledged) stored
}

# Mounts a writable copy of a root file system of base-system.sh: mount_system minimal|host DIRECTORY
mount_system() {
  mkdir -p "$2"{,.upper,.work}
  mount -t overlay overlay -o "lowerdir=$BASE/$1,upperdir=$2.upper,workdir=$2.work" "$2"
}
