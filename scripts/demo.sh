#!/usr/bin/env bash
# Starts three nodes on this machine with proxy, pooling, backups and the web UI, creates a database, and prints how
# to connect. Reuses existing data.
#   QUORATE_DEMO_DIR      the demo directory; see demo_dir in demo-lib.sh
#   QUORATE_DEMO_HOST     the loopback address of a new demo (default: 127.0.0.1), to run several demos at once
#   QUORATE_DEMO_BIN_DIR  the directory of hanode and hactl (default: the development build)
#   PGBIN                 the directory of PostgreSQL's programs (default: the newest installed version)
set -euo pipefail
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
# shellcheck source=scripts/demo-lib.sh
. "$(dirname "$0")/demo-lib.sh"

dir=$(demo_dir)
new_host=${QUORATE_DEMO_HOST:-127.0.0.1}
[[ $new_host =~ ^127(\.[0-9]{1,3}){3}$ ]] ||
  die "QUORATE_DEMO_HOST=$new_host is not a loopback address" "use an address such as 127.0.0.2"
# The path is written into TOML files.
[[ $dir != *[\"\\]* ]] || die "path $dir contains a quote or a backslash" "set QUORATE_DEMO_DIR to another directory"

# The postgres user must be able to traverse the directories. Secrets get their own modes.
umask 022
mkdir -p "$dir/bin" "$dir/backups"
: >"$dir/.quorate-demo"
[ "$(id -u)" -ne 0 ] || traversable "$dir" ||
  die "user postgres cannot access $dir" "set QUORATE_DEMO_DIR to a directory that all users can traverse"

# Copy the binaries: the next build replaces the originals, and /root may be inaccessible.
for program in hanode hactl; do
  built=${QUORATE_DEMO_BIN_DIR:-$CARGO_TARGET_DIR/debug}/$program
  [ -x "$built" ] || die "$built does not exist" "run: make build"
  cp -u --remove-destination "$built" "$dir/bin/$program"
done
"$root/scripts/secret.sh" "$dir/secret" >/dev/null
# The members find their binaries through links, so that the tour can add a version that is not installed.
# The preferred directory of a version comes last, and replaces the others.
while read -r bin; do
  if major=$(postgres_major "$bin"); then link_binaries "$major" "$(realpath "$bin")"; fi
done <<<"${PGBIN:-$(postgres_dirs | tac)}"
[ -d "$dir/postgresql" ] || die "could not find a supported PostgreSQL server${PGBIN:+ in $PGBIN}" "run: scripts/setup.sh run"
for node in "${nodes[@]}"; do
  # Keep an existing file, which may have been edited.
  if [ ! -e "$dir/$node.toml" ]; then
    config=$(<"$root/cluster-configs/local/$node.toml")
    config=${config//127.0.0.1:/"$new_host:"}
    config=${config/'[[member]]'/$'[[member]]\nbin_dir = "/var/lib/quorate-demo/postgresql/{major}/bin"'}
    print_line "${config//\/var\/lib\/quorate-demo/"$dir"}" >"$dir/$node.toml"
  fi
  can_unshare --pid || set_default "$node" member fencing '"best-effort"  # this host cannot create PID namespaces'
  can_unshare --net || set_default "$node" backup verify_days '0  # test restores need a network namespace'
done
use_demo

# With nothing of the demo running, any listener on one of its ports is another program.
if [ -z "$(all_pids)" ]; then
  for node in "${nodes[@]}"; do
    for address in "$(option "$node" node listen)" "$(option "$node" http listen)" "$(option "$node" member address)"; do
      [[ $address != *:* ]] || require_free "$node" "$address"
    done
    for kind in rw_port ro_port pool_port auto_port; do
      port=$(option "$node" proxy.cluster "$kind")
      [ -z "$port" ] || require_free "$node" "$host:$port"
    done
  done
fi

started=0
for node in "${nodes[@]}"; do
  if [ -z "$(daemon_pid "$node")" ]; then
    # The tour needs this option, which the files of an older demo lack.
    set_default "$node" proxy.cluster resolve_commits true
    start_node "$node"
    started=$((started + 1))
  fi
done
print_line "Started $started of ${#nodes[@]} nodes in $dir. Waiting for a primary and two standbys."
wait_for "a primary and two streaming standbys" healthy
# Again, because the PostgreSQL version of a new demo is known only now.
use_demo

superuser_pgpass=$dir/n1/member/main.$(option n1 member name)/superuser.pgpass
web_address=$(option n1 http listen)
web_ui=http://${web_address:-$host:8008}/
# hactl finds 127.0.0.1:7401 without being told.
printf -v ctl %q "$dir/bin/hactl"
[ "$host" = 127.0.0.1 ] || ctl+=" -e $host:7401"
printf -v superuser_psql 'PGPASSFILE=%q %s psql -U postgres' "$superuser_pgpass" "$ctl"

if ! has_proxy_and_backups; then
  show_status
  cat <<TEXT

Web UI:     $web_ui
Superuser:  $superuser_psql

This demo was created without a proxy and backups, which \`make demo-tour\` needs.
To delete its data and create a complete one, run: make clean-demo demo
TEXT
  exit 0
fi

# A scheduled backup begins with a spread checkpoint. After CREATE DATABASE that would take minutes.
print_line "Waiting for a base backup."
wait_for "a base backup" has_backup

# Other users of this machine can reach loopback, so the password is random.
if [ ! -s "$dir/password" ]; then
  (umask 077 && od -An -N8 -tx1 /dev/urandom | tr -d ' \n' >"$dir/password")
fi
password=$(<"$dir/password")

create_database() {
  PGPASSFILE=$superuser_pgpass hactl psql -U postgres -- -Xq -v ON_ERROR_STOP=1 <<SQL
SELECT 'CREATE ROLE $db_user LOGIN PASSWORD ''$password''' WHERE to_regrole('$db_user') IS NULL \gexec
SELECT 'CREATE DATABASE $database OWNER $db_user' WHERE NOT EXISTS (SELECT FROM pg_database WHERE datname = '$database') \gexec
SQL
}
wait_for "database $database to be created" create_database

can_connect() { PGPASSWORD=$password PGCONNECT_TIMEOUT=5 psql -X "$(proxy_uri rw_port)" -c ''; }
wait_for "the proxy to accept connections" can_connect
# In a resumed demo, the first wait may have ended before a failover.
wait_for "a primary and two streaming standbys" healthy

uri() {
  local plain
  plain=$(proxy_uri "$1")
  print_line "${plain/@/:$password@}"
}

print_line
show_status
cat <<TEXT

Web UI:   $web_ui
Backups:  $dir/backups

Connect through the proxy. Each node runs one, and the client uses the first that responds:
  psql $(uri rw_port)

  read-only, on a standby:  $(uri ro_port)
  transaction pooling:      $(uri pool_port)
  read/write splitting:     $(uri auto_port)
  as superuser:             $superuser_psql

Next:
  make demo-tour    # switchover, failover and point-in-time recovery while a client writes
  make demo-stop    # stop the demo and keep its data
  make clean-demo   # stop the demo and delete its data
  $ctl top    # live view; also try status, switchover, history and doctor
TEXT
