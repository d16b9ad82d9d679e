#!/usr/bin/env bash
# Tests the Debian package in an isolated root (see root.sh): install, configure, start, upgrade a
# running cluster, remove, reinstall and purge.
set -Eeuo pipefail

old=/tmp/test/old.deb new=/tmp/test/new.deb
config=/etc/quorate/hanode.toml
pgdata=/var/lib/quorate/main
socket=/run/quorate/main.a/socket

step() { printf '%s\n' "-- $*" >&2; }
fail() {
  printf '%s\n' "FAILED: $*" >&2
  echo "---- daemon log" >&2
  tail -n 60 /var/log/quorate.service.log >&2 || true
  echo "---- PostgreSQL server log" >&2
  cat /var/lib/quorate/log/main.a/*.log 2>/dev/null | tail -n 20 >&2 || true
  exit 1
}
# In a command substitution, the caller reports the failure.
trap '[ "$BASH_SUBSHELL" -gt 0 ] || fail "line $LINENO: $BASH_COMMAND"' ERR

# Retries a command until it succeeds: until_true WHAT COMMAND...
until_true() {
  local what=$1 end=$((SECONDS + 90))
  shift
  until "$@" >/dev/null 2>&1; do
    [ "$SECONDS" -lt "$end" ] || fail "timed out waiting until $what"
    sleep 0.1
  done
}
assert_absent() { if [ -e "$1" ] || [ -L "$1" ]; then fail "$1 still exists"; fi; }
assert_exists() { [ -e "$1" ] || fail "$1 does not exist"; }
# Counts the processes of this name, except zombies, which only wait for PID 1 to reap them.
count() { pgrep -xc --runstates R,S,D,T,t "$1" || true; }
daemons() { count hanode; }
sql() { PGPASSWORD=superuser-of-the-test psql -XAtq -h "$socket" -U postgres -d postgres -c "$1"; }
# Prints the epoch. Fails unless `a` is the primary and has renewed its lease.
leased_epoch() {
  hactl status -o json | python3 -c '
import json, sys
cluster = json.load(sys.stdin)["clusters"][0]
assert cluster["primary"] == "a" and cluster["lease_age_ms"] is not None
print(cluster["epoch"])'
}
has_epoch() { [ "$(leased_epoch)" = "$1" ]; }
# A promoted server stays read-only until the control plane has activated its epoch, so the end of
# recovery is not enough.
open_for_writes() {
  [ "$(sql 'SHOW transaction_read_only')" = off ] && leased_epoch
}
# Lists a directory on one line.
entries() { find "$1" -mindepth 1 -maxdepth 1 -printf '%f\n' | LC_ALL=C sort | paste -sd ' '; }
# Prints the PIDs and start times of the guard and the namespace's init process, and the postmaster's
# PID inside the namespace.
server_processes() {
  grep -oE '"(guard|init)_(pid|starttime)": *[0-9]+' /run/quorate/main.a.guard/guard.json
  head -n 1 "$pgdata/postmaster.pid"
}
control_file_state() {
  "$(compgen -G '/usr/lib/postgresql/*/bin' | sort -V | tail -n 1)/pg_controldata" "$pgdata" |
    sed -n 's/^Database cluster state: *//p'
}

step "install: all files exist, and no service is started"
before=$(daemons)
dpkg -i "$old" >/tmp/test/install.log 2>&1 || fail "$(cat /tmp/test/install.log)"
grep -q 'not configured or started' /tmp/test/install.log
[ "$(daemons)" = "$before" ]
dpkg-deb -c "$old" >/tmp/test/contents
for file in /usr/bin/hanode /usr/bin/hactl /usr/lib/systemd/system/quorate.service \
  /usr/lib/systemd/system/quorate-members.service /usr/share/man/man1/hactl-status.1.gz \
  /usr/share/man/man8/hanode.8.gz /usr/share/bash-completion/completions/hactl \
  /usr/share/zsh/vendor-completions/_hactl /usr/share/fish/vendor_completions.d/hactl.fish \
  /etc/quorate/hactl.toml /etc/quorate/hanode.toml.example /var/log/quorate/README; do
  # Minimal systems tell dpkg to leave manual pages out.
  case $file in /usr/share/man/*) grep -q "$file" /tmp/test/contents ;; *) assert_exists "$file" ;; esac
done
bash -n /usr/share/bash-completion/completions/hactl
assert_absent "$config"
grep -q /etc/quorate/hactl.toml <(dpkg-query -W -f '${Conffiles}' quorate)
for dependency in libc6 ca-certificates; do
  grep -q "$dependency" <(dpkg-query -W -f '${Depends}' quorate)
done
dpkg-deb --fsys-tarfile "$old" | tar -x -C /tmp/test ./usr/share/doc/quorate
documents=/tmp/test/usr/share/doc/quorate
for notice in '^Files: \*' '^Files: vendor/'{ring,librocksdb-sys,zstd-sys,tokio}- 'The LevelDB Authors'; do
  grep -q "$notice" "$documents/copyright" || fail "the copyright file lacks $notice"
done
if grep -qE '^Files: vendor/(proptest|quorate)-|/registry/src/' "$documents/copyright"; then
  fail "the copyright file names a test dependency, a workspace crate or a build path"
fi
[ "$(dpkg-parsechangelog -l "$documents/changelog.Debian.gz" -S Version)" = "$(dpkg-deb -f "$old" Version)" ]

step "start without a configuration: the daemon does not run"
systemctl start quorate 2>/tmp/test/start.log
grep -q 'condition failed' /tmp/test/start.log
[ "$(daemons)" = "$before" ]

step "configure and start: a single-node cluster opens for writes"
install -m 0600 /dev/null /etc/quorate/secret
head -c 32 /dev/urandom | od -An -tx1 | tr -d ' \n' >/etc/quorate/secret
secret=$(cat /etc/quorate/secret)
install -m 0600 /dev/null /etc/quorate/superuser
echo superuser-of-the-test >/etc/quorate/superuser
# Long timeouts keep a slow machine from causing a failover.
cat >"$config" <<'TOML'
control_plane = "test"
secret_file = "secret"
[node]
name = "n1"
roles = ["controller", "agent"]
listen = "127.0.0.1:7400"
data_dir = "/var/lib/quorate"
run_dir = "/run/quorate"
[raft]
node_id = 1
[[controller]]
id = 1
name = "n1"
address = "127.0.0.1:7400"
[timing]
ttl_ms = 60000
suspect_ms = 50000
[[cluster]]
name = "main"
bootstrap_members = ["a"]
hba = ["host all all 127.0.0.0/8 scram-sha-256"]
[[member]]
cluster = "main"
name = "a"
address = "127.0.0.1:5432"
data_dir = "/var/lib/quorate/main"
extra_socket_dirs = ["/run/postgresql"]
superuser_peer_auth = true
log_link_dirs = ["/var/log/postgresql", "/var/log/quorate"]
superuser_password_file = "superuser"
TOML
echo 'cluster = "main"' >>/etc/quorate/hactl.toml
hanode check --config "$config"
systemctl start quorate quorate-members
until_true "the cluster opens for writes" open_for_writes
hactl status
epoch=$(hactl status -o json | python3 -c 'import json, sys; print(json.load(sys.stdin)["clusters"][0]["epoch"])')
sql "CREATE ROLE app LOGIN PASSWORD 'app'; CREATE TABLE rows (n int); GRANT ALL ON rows TO app"

[ "$(runuser -u postgres -- env --chdir=/ psql -wAt -p 5432 -c 'SELECT count(*) FROM rows')" = 0 ]
until_true "the server log is linked" grep -rq 'ready to accept' /var/log/postgresql/main.a/

step "a client writes, on a new connection each time"
# The last value of a parameter counts. A slow login on a busy machine is not a refused write.
dsn="$(hactl dsn -U app)&connect_timeout=60"
: >/tmp/test/written
(
  trap - ERR
  n=0
  while [ ! -e /tmp/test/enough ]; do
    n=$((n + 1))
    if PGPASSWORD=app psql -XAtq "$dsn" -c "INSERT INTO rows VALUES ($n)" >/dev/null 2>>/tmp/test/refused; then
      echo "$n" >>/tmp/test/written
    fi
  done
) &
writer=$!
written() { wc -l </tmp/test/written; }
more_than() { [ "$(written)" -gt "$1" ]; }
until_true "rows are written" more_than 10

step "upgrade: the daemon restarts, PostgreSQL keeps running, and no write is refused"
server_processes >/tmp/test/tree
chmod 0751 /etc/quorate /var/lib/quorate /var/log/quorate
pid=$(cat /run/fake-systemd/quorate.service.pid)
dpkg --skip-same-version --refuse-downgrade -i "$new" >/tmp/test/upgrade.log 2>&1 || fail "$(cat /tmp/test/upgrade.log)"
[ "$(cat /run/fake-systemd/quorate.service.pid)" != "$pid" ]
[ "$(dpkg-deb -f "$old" Version)" != "$(dpkg-deb -f "$new" Version)" ]
[ "$(dpkg-query -W -f '${Version}' quorate)" = "$(dpkg-deb -f "$new" Version)" ]
until_true "rows are written after the upgrade" more_than $(($(written) + 20))
until_true "the new daemon renews the lease in the same epoch" has_epoch "$epoch"
server_processes | diff - /tmp/test/tree
[ "$(stat -c %a /etc/quorate /var/lib/quorate /var/log/quorate | sort -u)" = 751 ] || fail "the upgrade reset a mode"
grep -q '^cluster = "main"' /etc/quorate/hactl.toml || fail "the operator's file was overwritten"
if grep -q 'quorate-members' /run/fake-systemd/calls && grep -qE '^(re)?start.*members' <(tail -n 3 /run/fake-systemd/calls); then
  fail "the members were restarted"
fi

step "upgrade with a configuration that the new version rejects: the old daemon keeps running"
pid=$(cat /run/fake-systemd/quorate.service.pid)
cp "$config" /tmp/test/good.toml
echo 'nonsense = 1' | cat - /tmp/test/good.toml >"$config"
dpkg -i "$new" >/tmp/test/refused.log 2>&1 || fail "$(cat /tmp/test/refused.log)"
grep -q 'the old version is still running' /tmp/test/refused.log
grep -q nonsense /tmp/test/refused.log
[ "$(cat /run/fake-systemd/quorate.service.pid)" = "$pid" ]
assert_exists "/proc/$pid"
cp /tmp/test/good.toml "$config"
until_true "rows are written after the rejected configuration" more_than $(($(written) + 10))
touch /tmp/test/enough
wait "$writer"
[ ! -s /tmp/test/refused ] || fail "writes were refused: $(cat /tmp/test/refused)"
[ "$(sql 'SELECT count(*) FROM rows')" = "$(written)" ] || fail "rows are missing"

step "aborted removal: the stopped units are started again"
# dpkg calls the scripts in this order when prerm or the removal fails.
/var/lib/dpkg/info/quorate.prerm remove
if systemctl is-active quorate; then fail "prerm did not stop the daemon"; fi
/var/lib/dpkg/info/quorate.postinst abort-remove
systemctl is-active quorate quorate-members
until_true "the cluster opens for writes after the aborted removal" open_for_writes

step "remove: PostgreSQL shuts down cleanly; configuration and state are kept"
dpkg --remove quorate >/tmp/test/remove.log 2>&1 || fail "$(cat /tmp/test/remove.log)"
[ "$(daemons)" = 0 ] || fail "$(pgrep -xa hanode)"
[ "$(count postgres)" = 0 ] || fail "$(pgrep -xa postgres)"
[ "$(control_file_state)" = "shut down" ] || fail "$(control_file_state)"
assert_absent /usr/bin/hanode
for file in "$config" /etc/quorate/secret /etc/quorate/hactl.toml /var/lib/quorate/raft; do
  assert_exists "$file"
done

step "reinstall: the cluster starts with the same data"
dpkg -i "$new" >/tmp/test/again.log 2>&1 || fail "$(cat /tmp/test/again.log)"
systemctl start quorate quorate-members
until_true "the cluster opens for writes again" open_for_writes
[ "$(sql 'SELECT count(*) FROM rows')" = "$(written)" ]

step "purge while running: PostgreSQL shuts down cleanly, the package's files are removed, PGDATA is kept"
state=/var/lib/quorate
assert_exists "$state/secret.json"
# Kept: data of other kinds, and files that are not the daemon's.
mkdir -p "$state"/{other/a,tablespace/PG_15_202209061,wal/archive_status,archive,dumps,volume} \
  "$state/backups/main/7300000000000000001/pack" "$state/member/main.a/adopted"
touch "$state"/{other/a/PG_VERSION,archive/000000010000000000000001.gz,dumps/app.sql,main.incomplete}
chown postgres "$state/dumps/app.sql"
mount -t tmpfs tmpfs "$state/volume"
touch "$state/volume/file"
ln -s /srv "$state/link"
# Removed: state that this node happens not to have, and state of a later version.
mkdir -p "$state"/{later/version,raft.damaged,log/main.a,member/main.a/spool}
touch "$state"/{later.json,.hidden,encryption-required,proxy.pem,log/main.a/postgresql.log} \
  "$state/member/main.a/spool/000000010000000000000001"
chown -R postgres "$state/log/main.a"
dpkg --purge quorate >/tmp/test/purge.log 2>&1 || fail "$(cat /tmp/test/purge.log)"
for file in /usr/bin/hanode /usr/bin/hactl /usr/lib/systemd/system/quorate.service /etc/quorate \
  /var/log/quorate /run/quorate /run/quorate.stopped-units; do
  assert_absent "$file"
done
# Files named main.* belong to the data directory.
left=$(entries "$state" | sed 's/ main\.[^ ]*//g')
[ "$left" = "archive backups dumps link main member other tablespace volume wal" ] || fail "the purge left: $left"
[ "$(entries "$state/member/main.a")" = adopted ] || fail "the purge left: $(entries "$state/member/main.a")"
for file in "$pgdata/PG_VERSION" "$state"/{main.incomplete,other/a/PG_VERSION,volume/file}; do
  assert_exists "$file"
done
if grep -rlF "$secret" "$state"; then fail "the secret is still on disk"; fi
[ "$(control_file_state)" = "shut down" ] || fail "$(control_file_state)"
[ "$(count postgres)" = 0 ] || fail "$(pgrep -xa postgres)"
grep -q 'never removed' /tmp/test/purge.log
[ -z "$(find /var/log/postgresql -type l)" ] || fail "the purge left links to the server log"

step "purge with a custom node.data_dir: only the secret is removed there"
mkdir -p /etc/quorate /srv/node
touch /srv/node/{secret.json,unrelated}
printf '[node]\ndata_dir = "/srv/node"\n' >"$config"
dpkg-deb -I "$new" postrm | sh -s purge 2>/tmp/test/elsewhere.log
[ "$(entries /srv/node)" = unrelated ]
grep -q 'kept /srv/node:' /tmp/test/elsewhere.log
step "all steps passed in $SECONDS s"
