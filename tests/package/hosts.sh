#!/usr/bin/env bash
# Tests the local tools, the logs and a join on three virtual hosts, with the mistakes that the manual warns of.
#   hosts.sh HANODE [--rotate-secret]
set -Eeuo pipefail
# shellcheck source=tests/package/virtual-hosts.sh
. "$(dirname "$0")/virtual-hosts.sh"

config=/etc/quorate/hanode.toml
for i in 1 2 3; do create_host $i; done
# On n1, /run/postgresql is missing, as on a host without systemd-tmpfiles.
for host in n2 n3; do on $host install -d -m 2775 -o postgres -g postgres /run/postgresql; done

step "hactl init, and hanode check before the repository is mounted"
on n1 hactl init --closed --proxy --backup /mnt/backup --node n1=10.0.0.1 --node n2=10.0.0.2 \
  --zone n1=a --zone n2=b --clients 10.0.0.1/32 --clients 10.0.0.2/32 >"$WORK/init.out"
grep -q 'hactl backup key' "$WORK/init.out"
for host in n1 n2; do
  # Long timeouts keep a slow machine from causing a failover.
  printf '[timing]\nttl_ms = 60000\nsuspect_ms = 50000\n' >>"$WORK/quorate-nodes/$host/hanode.toml"
  on $host cp -p "$WORK/quorate-nodes/$host"/* /etc/quorate/
  shows 'file system of /mnt/backup is not mounted' on $host hanode check --config $config
  on $host mount /mnt/backup
  on $host hanode check --config $config >/dev/null
  on $host systemctl enable --now quorate quorate-members
done

step "the local tools work on the primary and on the standby"
recovery='SELECT pg_is_in_recovery()'
for host in n1 n2; do
  eventually shows '^CREATE ROLE$' as_postgres $host hactl psql -- -w -c "CREATE ROLE $host LOGIN PASSWORD 'p'"
done
primary=n1 standby=n2
shows '^f$' as_postgres n1 psql -wAtc "$recovery" || primary=n2 standby=n1
shows '^f$' as_postgres $primary psql -wAtc "$recovery"
eventually shows '^t$' as_postgres $standby psql -wAtc "$recovery"
for host in n1 n2; do
  shows 'accepting connections' on $host runuser -u nobody -- env --chdir=/ pg_isready
  shows 'Peer authentication failed' on $host runuser -u nobody -- env --chdir=/ psql -w -U postgres
  shows '^f$' on $host hactl psql -- -wAtc "$recovery"
  shows '^postgres$' on $host env "PGPASSFILE=/var/lib/quorate/member/main.$host/superuser.pgpass" \
    psql -wAt -h "/run/quorate/main.$host/socket" -U postgres -c 'SELECT current_user'
done

step "the server log is in /var/log and at its own path, also after logrotate"
major=$(as_postgres n1 psql -wAtc "SELECT current_setting('server_version_num')::int / 10000")
log=/var/log/postgresql/postgresql-$major-main.log
shows 'does not exist' as_postgres n1 psql -wc 'SELECT first_marker'
eventually shows first_marker on n1 cat "$log"
# logrotate skips symbolic links.
on n1 test -L "$log"
if command -v logrotate >/dev/null; then on n1 logrotate --force --state /run/logrotate /etc/logrotate.d/postgresql-common; fi
eventually shows first_marker on n1 cat "/var/log/quorate/${log##*/}"
shows first_marker on n1 grep -r first_marker /var/lib/quorate/log/main.n1

step "after a crash, a lock file with the PID of a live process does not prevent the start"
started() { as_postgres "$1" psql -wAtc 'SELECT extract(epoch FROM pg_postmaster_start_time())' 2>/dev/null; }
restarted() { now=$(started "$1") && [ "$now" != "$2" ]; }
before=$(started $standby)
guard=$(on $standby grep -oP '"guard_pid": *\K[0-9]+' "/run/quorate/main.$standby.guard/guard.json")
on $standby sh -c 'echo 1 >/run/postgresql/.s.PGSQL.5432.lock; chown root /run/postgresql/.s.PGSQL.5432.lock'
kill -KILL "$guard"
eventually restarted $standby "$before"

step "add a node on whose host a Debian cluster has the socket, and the repository is not mounted"
add=(hactl node add n3 --address 10.0.0.3:7400 --roles "controller,agent,proxy")
shows 'add --zone' on n1 "${add[@]}"
shows 'again with --clients 10.0.0.3/32' on n1 "${add[@]}" --zone c --out first.toml
on n1 "${add[@]}" --zone c --clients 10.0.0.3/32 >/dev/null
on n3 pg_createcluster "$major" other --port 5432 -- --no-sync >/dev/null
on n3 pg_ctlcluster "$major" other start -o '-c listen_addresses='
on n3 hanode join --file n3.join.toml --no-start >/dev/null
for line in '^zone = "c"' '^initial_access = "closed"' '^run_dir = "/run/quorate"' '^listen = "0.0.0.0:7400"'; do
  shows "$line" on n3 cat $config
done
shows 10.0.0.1:7400 on n3 cat /etc/quorate/hactl.toml
on n3 systemctl enable --now quorate quorate-members
eventually shows '^n3 .*streaming' on n3 hactl status
eventually shows '^f$' on n1 psql -wAt 'postgresql://n1:p@10.0.0.3:6434/postgres' -c "$recovery"
eventually shows 'another server is listening on /run/postgresql' on n3 hactl doctor
shows "^$major/other$" as_postgres n3 psql -wAtc 'SHOW cluster_name'
eventually shows 'main.n3.log|main.log' on n3 ls /var/log/postgresql
eventually shows 'file system of /mnt/backup is not mounted' on n3 hactl backup list
[ -z "$(on n3 ls /mnt/backup)" ]
on n3 mount /mnt/backup
on n3 hanode check --config $config >/dev/null

step "one command updates the lists on the other nodes"
eventually shows 'n3 .*voter' on n1 hactl node list
shows 'wrote the controllers n1, n2, n3' on n1 hactl node sync-config
shows 'already list' on n1 hactl node sync-config
shows 10.0.0.3:7400 on n1 cat /etc/quorate/hactl.toml
on n1 hanode check --config $config >/dev/null

step "a changed socket_dir is pending a restart, and both paths work meanwhile"
before=$(started $standby)
on $standby sed -i '/^superuser_peer_auth/a socket_dir = "/run/moved"' $config
on $standby systemctl restart quorate
eventually shows "$standby.*restart.*unix_socket_directories" on $primary hactl doctor
for dir in /run/moved "/run/quorate/main.$standby/socket"; do
  shows '^t$' as_postgres $standby psql -wAt -h "$dir" -c "$recovery"
done
[ "$(started $standby)" = "$before" ]
on $primary hactl restart $standby --yes >"$WORK/last" 2>&1
eventually shows '^/run/moved,/run/postgresql$' as_postgres $standby psql -wAtc 'SHOW unix_socket_directories'

if [ "${2:-}" = --rotate-secret ]; then
  step "a new secret changes the derived password of postgres, but not one that the operator has set"
  rotate() {
    od -An -N32 -tx1 /dev/urandom | tr -d ' \n' >"$WORK/secret"
    for host in n1 n2 n3; do on $host install -m 0600 secret /etc/quorate/secret; done
    eventually shows "^$1$" on $primary grep -c 'rotated the passwords' /var/log/quorate.service.log
  }
  verifier() { as_postgres $primary psql -wAtc "SELECT rolpassword FROM pg_authid WHERE rolname = 'postgres'"; }
  before=$(verifier)
  rotate 1
  [ "$(verifier)" != "$before" ]
  eventually shows '^ALTER ROLE$' as_postgres $standby hactl psql -- -w -c "ALTER ROLE postgres PASSWORD 'own'"
  before=$(verifier)
  rotate 2
  [ "$(verifier)" = "$before" ]
fi
step "all steps passed"
