#!/usr/bin/env bash
# Takes the running demo through a switchover, a failover and point-in-time recovery while a client writes through the
# proxy. Prints each outage and the rows lost as that client saw them, and fails if an acknowledged row is missing.
# Further clients transfer money during the failover, and their books must balance.
# Changes only the schema "tour". With a major version as its argument, it also upgrades the demo: demo-tour.sh [MAJOR]
set -euo pipefail
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
# shellcheck source=scripts/demo-lib.sh
. "$(dirname "$0")/demo-lib.sh"

dir=$(demo_dir)
[ -e "$dir/n1.toml" ] || die "there is no demo in $dir" "run: make demo"
has_proxy_and_backups ||
  die "the demo in $dir has no proxy or no backups" "to delete its data and create a new one, run: make clean-demo demo"
for node in "${nodes[@]}"; do
  [ -n "$(daemon_pid "$node")" ] || die "node $node of the demo is not running" "run: make demo"
  [ "$(option "$node" proxy.cluster resolve_commits)" = true ] ||
    die "the tour needs resolve_commits = true in $dir/$node.toml" "to add the option, run: make demo-stop demo"
done
[ -s "$dir/password" ] || die "the demo in $dir has not finished starting" "run: make demo"
exec 9>"$dir/tour.lock"
flock -n 9 || die "another tour is running in $dir" "wait for it to finish"

umask 022
upgrade_to=${1:-}
if [ -n "$upgrade_to" ]; then
  [[ $upgrade_to =~ ^[1-9][0-9]*$ ]] || die "invalid major version: $upgrade_to" "run: make demo-tour UPGRADE=18"
  upgrade_from=$(<"$dir/n1/main/PG_VERSION")
  [ "$upgrade_to" -gt "$upgrade_from" ] ||
    die "the demo already runs PostgreSQL $upgrade_from" "choose a later version, or run: make demo-tour"
  grep -q '^bin_dir = .*{major}' "$dir/n1.toml" ||
    die "the demo in $dir has no bin_dir for several versions" "to delete its data and create a new one, run: make clean-demo demo"
  print_line "Looking for PostgreSQL $upgrade_to, which is downloaded if it is not installed."
  new_bin_dir=$("$root/scripts/get-majors.sh" --retry "$upgrade_to" 9>&-)
  link_binaries "$upgrade_to" "$new_bin_dir"
fi

cd "$dir"
use_demo
PGPASSWORD=$(<password)
export PGPASSWORD PGCONNECT_TIMEOUT=10
pooled_uri=$(proxy_uri pool_port)
# One line per acknowledged commit: the time in hundredths of a second, and the ID of the row.
acks=tour/acknowledged
restored=$dir/tour/restored
# The PID of the client, and the node that is down.
writer='' killed=''
# The PID of each customer's transfer client.
transfer_pids=()
customers=(1 2 3 4)
opening_balance=1000000
# PostgreSQL does not run as root.
as_postgres=()
[ "$(id -u)" -ne 0 ] || as_postgres=(runuser -u postgres --)

step() { printf '\n%s\n' "$*"; }
result() { printf '   %s\n' "$*"; }

# Prints a command as it could be typed.
show() {
  local word line=''
  for word in "$@"; do
    if [[ $word =~ ^[[:alnum:]_./:@,=+-]+$ ]]; then line+=" $word"; else line+=" ${word@Q}"; fi
  done
  result "\$$line"
}

# Prints a command and runs it. Its output is shown only if it fails.
run() {
  show "$@"
  "$@" >tour/command.log 2>&1 9>&- || {
    cat tour/command.log >&2
    die "the command failed" "see $dir/n*.log, and run: $dir/bin/hactl doctor"
  }
}

sql() { psql -XAtq -v ON_ERROR_STOP=1 "$pooled_uri" "$@"; }

# Inserts a row every 10 ms, and reconnects after an error. psql prints a row's ID only after the commit. The IDs are
# random: a sequence could repeat the ID of a lost row after a failover, which would hide the loss.
write_rows() {
  local id uptime
  keep_writing() { [ -e tour/writing ] && kill -0 $$; }
  while keep_writing; do
    sql <<<'INSERT INTO tour.orders DEFAULT VALUES RETURNING id \watch 0.01' | while read -r id; do
      # Unlike the time of day, this clock never jumps.
      read -r uptime _ </proc/uptime
      [ -z "$id" ] || print_line "${uptime/./} $id" >>"$acks"
      keep_writing || break
    done || sleep 0.02
  done
}

stop_writer() {
  rm -f tour/writing
  [ -z "$writer" ] || wait "$writer" || true
  writer=
}

ack_count() { wc -l <"$acks"; }
has_acks() { [ "$(ack_count)" -ge "$1" ]; }
wait_for_writes() {
  wait_for "the client to commit rows (its errors are in $dir/tour/client.log)" has_acks $(($(ack_count) + 10))
}

# Sets `acknowledged` and `lost`, and exits if the primary lacks an acknowledged row.
check_rows() {
  # Take the list first: a row that is acknowledged later may be newer than the query's snapshot.
  acknowledged=$(ack_count)
  head -n "$acknowledged" "$acks" | cut -d ' ' -f 2 | LC_ALL=C sort >tour/expected
  wait_for "the primary to list the rows" sql -c 'SELECT id FROM tour.orders' -o tour/present
  LC_ALL=C sort tour/present | LC_ALL=C comm -23 tour/expected - >tour/lost
  lost=$(wc -l <tour/lost)
  [ "$lost" -eq 0 ] || die "rows lost: $lost of $acknowledged acknowledged" "their IDs are in $dir/tour/lost"
}

# Prints the outage, which is the longest time between two acknowledgments since number $1, and the rows lost.
report() {
  local outage
  wait_for_writes
  check_rows
  outage=$(awk -v first="$1" -v last="$acknowledged" '
    NR > first && NR <= last && $1 - previous > longest { longest = $1 - previous }
    { previous = $1 }
    END { printf "%d.%02d", longest / 100, longest % 100 }
  ' "$acks")
  result "Outage: $outage s. Rows lost: $lost of $acknowledged acknowledged."
}

# Starts the transfer clients on the proxy of node $1.
start_transfers() {
  local customer uri
  uri=postgresql://$db_user@$host:$(option "$1" proxy.cluster pool_port)/$database
  : >tour/transferring
  for customer in "${customers[@]}"; do
    : >"tour/transfers.$customer"
    "$root/scripts/demo-transfers.sh" "$uri" "$customer" tour/transferring \
      >>"tour/transfers.$customer" 2>>tour/transfers-errors.log 9>&- &
    transfer_pids[customer]=$!
  done
}

transfer_count() { grep -c committed "tour/transfers.$1" || true; }
has_transfers_or_exited() { [ "$(transfer_count "$1")" -ge "$2" ] || ! kill -0 "${transfer_pids[$1]}"; }
wait_for_transfers() {
  local customer
  for customer in "${customers[@]}"; do
    wait_for "transfers to commit" has_transfers_or_exited "$customer" $(($(transfer_count "$customer") + 10))
  done
}

# Stops the transfer clients, and exits unless each account has changed by exactly what its client saw committed.
check_books() {
  local customer count balances total=0 retries
  rm tour/transferring
  for customer in "${customers[@]}"; do
    wait "${transfer_pids[customer]}" ||
      die "a transfer client lost its session, or got an error other than 40001" "see $dir/tour/transfers-errors.log"
    count=$(transfer_count "$customer")
    balances=$(sql -R ' and ' -c "SELECT balance FROM tour.accounts WHERE customer = $customer ORDER BY kind")
    [ "$balances" = "$((opening_balance - count)) and $count" ] ||
      die "the books do not balance: customer $customer has $balances after $count transfers" "see $dir/n*.log"
    total=$((total + count))
  done
  retries=$(awk '/retried/ { n++ } END { print n + 0 }' tour/transfers.*)
  result "The books balance: $total transfers, each applied once. Retries after 40001: $retries. Sessions lost: 0."
}

# Succeeds if both standbys are synchronous and can be promoted.
redundant() { healthy && members_with synchronous 2 && members_with counts 3; }

# Succeeds if a member other than $1 is primary.
replaced() { has_primary && [ "$primary" != "$1" ]; }

# Prints the PIDs of a node's daemon, proxy, backup process and guard. PostgreSQL dies with its guard.
node_pids() {
  local pid command
  for pid in $(all_pids); do
    command=$(tr '\0' '\n' 2>/dev/null <"/proc/$pid/cmdline") || continue
    [[ $command != *"$dir/$1"[./]* ]] || print_line "$pid"
  done
}

# Succeeds if the repository has the WAL up to a time, in milliseconds since 1970.
archived() { [[ $(status_json) =~ \"until_unix_ms\":([0-9]+) ]] && [ "${BASH_REMATCH[1]}" -ge "$1" ]; }

now_ms() { date +%s%3N; }
is_past() { [ "$(now_ms)" -gt "$1" ]; }

# Also after an error or Ctrl-C, leave three nodes running and nothing else.
clean_up() {
  rm -f tour/transferring
  stop_writer
  stop_restored_server
  rm -rf "$restored"
  [ -z "$killed" ] || start_node "$killed"
}
trap clean_up EXIT
trap 'exit 130' INT TERM

stop_restored_server
rm -rf tour
mkdir tour
wait_for "a primary and two synchronous standbys" redundant
wait_for "a base backup" has_backup
sql -v customers="${#customers[@]}" -v opening_balance="$opening_balance" <<'SQL'
BEGIN;
SET LOCAL client_min_messages = warning;
DROP SCHEMA IF EXISTS tour CASCADE;
CREATE SCHEMA tour;
CREATE TABLE tour.orders (id uuid PRIMARY KEY DEFAULT gen_random_uuid(), created timestamptz DEFAULT now());
CREATE TABLE tour.customers (id int PRIMARY KEY, name text);
INSERT INTO tour.customers SELECT n, md5(random()::text) FROM generate_series(1, 1000) n;
CREATE TABLE tour.accounts (customer int, kind text, balance int NOT NULL, PRIMARY KEY (customer, kind));
INSERT INTO tour.accounts
  SELECT * FROM generate_series(1, :customers), (VALUES ('checking', :opening_balance), ('savings', 0)) kinds;
COMMIT;
SQL
created_ms=$(now_ms)
sql -c 'TABLE tour.customers' | LC_ALL=C sort >tour/customers.before

print_line "The commands run in $dir. An outage is the longest time between two commits that the client saw."

step "1. Start a client that inserts a row every 10 ms through the pooled port and records each acknowledged commit."
result "\$ psql $pooled_uri"
result '  => INSERT INTO tour.orders DEFAULT VALUES RETURNING id \watch 0.01'
: >"$acks"
: >tour/writing
write_rows 2>tour/client.log 9>&- &
writer=$!
wait_for_writes

old=$primary
step "2. Switchover: move the primary away from $old. The proxy holds new transactions until the new primary is ready."
first=$(ack_count)
run hactl switchover --yes
wait_for "a new primary" replaced "$old"
result "$primary is primary."
report "$first"
wait_for "$old to become a synchronous standby" redundant

survivor=$old old=$primary
step "3. Failover: kill all processes of $old, the primary, as if its host had crashed."
result "Meanwhile ${#customers[@]} clients transfer money through the proxy of $survivor. They retry after SQLSTATE 40001, and never reconnect."
mapfile -t pids < <(node_pids "$old")
start_transfers "$survivor"
wait_for_transfers
first=$(ack_count)
killed=$old
rm "$old.pid"
show kill -KILL "${pids[@]}"
# Killing the guard may terminate its child before that gets its own signal.
kill -KILL "${pids[@]}" 2>/dev/null || true
wait_for "a new primary" replaced "$old"
result "$primary was promoted automatically."
wait_for_transfers
check_books
report "$first"

step "4. Start $old again. It rejoins as a standby, with pg_rewind if necessary."
first=$(ack_count)
show hanode run --config "$old.toml"
killed=
start_node "$old"
wait_for "$old to become a synchronous standby" redundant
result "$old is streaming."
report "$first"

step "5. Drop a table by mistake."
# The table must have existed a second before.
wait_for "a second to pass" is_past $((created_ms + 1000))
first=$(ack_count)
target=$(date -u -d '1 second ago' '+%F %T.%3N+00')
run psql -X "$pooled_uri" -c 'DROP TABLE tour.customers'
dropped_ms=$(now_ms)

step "6. Point-in-time recovery: restore a copy of the cluster to the second before, and copy the table back."
wait_for "the WAL to be archived" archived "$dropped_ms"
run hactl restore --config n1.toml --into tour/restored --time "$target"
run "${as_postgres[@]}" pg_ctl start -D tour/restored -l tour/restored/server.log
port=$(sed -n 4p "$restored/postmaster.pid")
run pg_dump -h "$restored" -p "$port" -U postgres --table tour.customers --file tour/customers.sql "$database"
run "${as_postgres[@]}" pg_ctl stop -D tour/restored
run psql -X "$(proxy_uri rw_port)" --single-transaction -v ON_ERROR_STOP=1 --file tour/customers.sql
sql -c 'TABLE tour.customers' | LC_ALL=C sort >tour/customers.after
[ "$(<tour/customers.before)" = "$(<tour/customers.after)" ] ||
  die "the restored table differs from the dropped one" "run: diff $dir/tour/customers.before $dir/tour/customers.after"
result "Rows restored: $(wc -l <tour/customers.after) of $(wc -l <tour/customers.before), all unchanged."
report "$first"

if [ -n "$upgrade_to" ]; then
  step "7. Major upgrade: rehearse it, then move all members from PostgreSQL $upgrade_from to $upgrade_to."
  wait_for "a primary and two synchronous standbys" redundant
  run hactl upgrade --to "$upgrade_to" --check
  sed -n '/^Upgrade from/,$s/^./   &/p' tour/command.log
  first=$(ack_count)
  run hactl upgrade --to "$upgrade_to" --yes
  wait_for "a primary and two synchronous standbys" redundant
  result "$primary is primary on PostgreSQL $(sql -c 'SHOW server_version')."
  report "$first"
  wait_for "a base backup of the new version" has_backup
fi

stop_writer
check_rows
wait_for "a primary and two synchronous standbys" redundant
step "Done. Rows lost: $lost of $acknowledged acknowledged. \`hactl history\` and the web UI show each event."
print_line
show_status
