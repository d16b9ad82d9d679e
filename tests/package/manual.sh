#!/usr/bin/env bash
# Runs the shell and SQL examples of the manual on virtual hosts, and checks their effects.
#   manual.sh HANODE [PART...]
# The quick start creates the cluster, and the parts continue with it. The default is all parts.
# A block is named PAGE#ANCHOR, with :2 for the second under that heading.
# `upgrade` needs the binaries of PostgreSQL 18 in UPGRADE_BIN_DIR.
set -Eeuo pipefail
# shellcheck source=tests/package/virtual-hosts.sh
. "$(dirname "$0")/virtual-hosts.sh"

# Prints a block, and fails if the manual lacks it.
block() {
  awk -v wanted="${1#*#}" '
    /^ *```/ {
      inside = !inside
      indent = index($0, "`")
      selected = inside && /```(sh|sql)$/ && wanted == anchor (++count > 1 ? ":" count : "")
      next
    }
    selected { print substr($0, indent); found = 1 }
    !inside && sub(/^#+ /, "") { anchor = tolower($0); gsub(/[^a-z0-9_ -]/, "", anchor); gsub(/ /, "-", anchor); count = 0 }
    END { exit !found }' "$here/../../docs/${1%#*}.md"
}

# What the reader does besides typing a block: confirm, accept the doctor's warnings, and enter passwords.
cat >"$WORK/reader" <<'END'
hactl() {
  case " $* " in
    ' doctor '*)
      # The members report the effect of the previous command a moment after it returns.
      until command hactl "$@" >"$WORK/doctor" || [ $? = 1 ]; do
        cat "$WORK/doctor" >&3
        [ "$SECONDS" -lt 60 ] || return
        sleep 1
      done
      ;;
    ' psql '* | *' --dry-run '* | *' --check '*) command hactl "$@" ;;
    *) if [[ $(command hactl "$@" -h) = *' --yes '* ]]; then command hactl "$@" --yes; else command hactl "$@"; fi ;;
  esac
}
psql() { PGPASSWORD=choose-one command psql "$@"; }
scp() { local to=${!#}; to=${to#root@}; cp -p "${@:1:$#-1}" "$WORK/${to/:/}"; }
END
export no_proxy='*'
major=$(find /usr/lib/postgresql/*/bin/postgres | cut -d / -f 5 | sort -n | tail -n 1)

# Runs a shell block. A sed script replaces its example values: run HOST BLOCK [SED]
# `|| return` delays the error trap until its output is no longer redirected.
run() {
  step "$2 on $1"
  local script
  script=$(block "$2" | sed -e "s|/root/|$WORK/|g; s|postgresql/15/|postgresql/$major/|g" -e "${3:-}") || fail "there is no such block"
  on "$1" env BASH_ENV="$WORK/reader" timeout 600 bash -eu -o pipefail -c "$script" 3>&2 </dev/null >"$WORK/last" 2>&1 || return
}
# Runs an SQL block: run_sql BLOCK PSQL-COMMAND...
run_sql() {
  step "$1"
  block "$1" | "${@:2}" -X -v ON_ERROR_STOP=1 >"$WORK/last" 2>&1
}
printed() { grep -qE -- "$1" "$WORK/last"; }
quietly() { "$@" >"$WORK/last" 2>&1 || return; }
sql() { on n1 hactl psql -- -XAtq -v ON_ERROR_STOP=1 -c "$1"; }
app_psql() { on n1 env PGPASSWORD=choose-one psql "$@"; }
# Waits for a primary with this many synchronous standbys.
healthy() {
  eventually shows "ANY 1 \(n.(, n.){$((${1:-2} - 1))}\), ${1:-2} streaming" on n1 hactl status
  eventually shows '^off$' sql 'SHOW transaction_read_only'
}
make_primary() {
  healthy
  shows "^$1 +primary" on n1 hactl status || quietly on n1 hactl switchover --to "$1" --yes
  healthy
}
boot() {
  create_host "$1"
  ln -sfn "/proc/${holder[n$1]}/root" "$WORK/10.0.0.$1"
  on "n$1" mount /mnt/backup
  on "n$1" install -d -m 2775 -o postgres -g postgres /run/postgresql
}
power_off() {
  local network process
  network=$(readlink "/proc/${holder[$1]}/ns/net")
  on "$1" ip link delete eth0
  disown "${holder[$1]}"
  for process in /proc/[0-9]*; do
    [ "$(readlink "$process/ns/net")" != "$network" ] || kill -KILL "${process#/proc/}" 2>/dev/null || true
  done
  unset "holder[$1]"
}
# Copies the files of `hactl init` to the hosts, and starts the nodes.
start_nodes() {
  for host in n1 n2 n3; do
    # Long timeouts keep a slow machine from causing a failover or an election.
    printf '[timing]\nttl_ms = 30000\nsuspect_ms = 25000\n' >>"$WORK/quorate-nodes/$host/hanode.toml"
    sed -i '/^\[raft\]/a election_min_ms = 2000\nelection_max_ms = 3000' "$WORK/quorate-nodes/$host/hanode.toml"
  done
  run n1 quickstart#2-write-the-configuration:2
  for host in n1 n2 n3; do run $host quickstart#3-start-the-nodes; done
}
# Applies a sed script to the file of each node, and restarts its daemon.
edit_node_files() {
  for host in n1 n2 n3; do
    on $host sed -i "$1" /etc/quorate/hanode.toml
    quietly on $host systemctl restart quorate
    healthy
  done
}
# Restarts n3 at another address: change_address OLD NEW
change_address() {
  quietly on n3 sh -ec "systemctl stop quorate-members quorate
    ip address delete $1/24 dev eth0; ip address add $2/24 dev eth0
    sed -i s/$1:/$2:/ /etc/quorate/hanode.toml
    systemctl start quorate quorate-members"
}
# Replaces n2 and n3, after a recovery has left n1 alone.
replace_controllers() {
  for i in 2 3; do
    quietly on n1 hactl node add n$i --address 10.0.0.$i:7400 --roles controller,agent,proxy
    join_as $i
    eventually shows "n$i .*voter" on n1 hactl node list
  done
}
join_as() {
  boot "$1"
  run "n$1" operations#add-a-node:2 "s/n4/n$1/"
  rm -f "$WORK/n$1.join.toml"
  eventually shows "^n$1 .*streaming" on n1 hactl status
}

quick_start() {
  for i in 1 2 3; do boot $i; done
  run n1 quickstart#2-write-the-configuration
  start_nodes
  healthy
  shows 'failsafe armed, early failover on' on n1 hactl status
  run n1 concepts#early-failover
  run n2 quickstart#4-create-a-database-and-connect
  run n2 quickstart#4-create-a-database-and-connect:2
  local before
  before=$(grep -oE '10\.0\.0\.[123]' "$WORK/last")
  run n1 quickstart#5-store-the-encryption-key
  run n1 quickstart#6-test-a-failover
  run n2 quickstart#4-create-a-database-and-connect:2
  printed "10\.0\.0\.[^${before##*.}]"
}

part_install() {
  run n1 install#configure-the-nodes
  grep -q /srv/pg/main "$WORK/quorate-nodes/n2/hanode.toml"
  rm -r "$WORK/quorate-nodes"
  (umask 077 && echo secret >"$WORK/password")
  for name in disaster-recovery#set-up-a-standby-cluster reference/configuration#initdb-options reference/following#other-sources; do
    run n1 "$name" s/de_DE/C/
    rm -r "$WORK/quorate-nodes"
  done
}

part_connect() {
  run n1 routing#connect-applications
  run n1 routing#what-clients-see-in-a-failover-or-switchover
  run n1 routing#connection-pooling
  run n1 routing#inspect-and-control-the-pools
  run_sql routing#read-from-standbys app_psql 'host=10.0.0.1 port=6435 user=app dbname=shop'
  run n1 routing#connect-without-the-proxy
  shows '^f$' app_psql "$(head -n 1 "$WORK/last")" -Atc 'SELECT pg_is_in_recovery()'

  boot 5
  run n1 routing#run-the-proxy-on-an-application-host
  on n5 mv proxy.toml /etc/quorate/
  run n5 routing#run-the-proxy-on-an-application-host:2 's|$| >/var/log/quorate.service.log 2>\&1 \&|'
  eventually on n5 test -S /run/quorate-proxy/.s.PGSQL.6434
  run n5 routing#run-the-proxy-on-an-application-host:3
  run n5 reference/proxy#unix-socket
  power_off n5

  run n1 routing#logical-replication-and-change-data-capture
  shows '^logical$' sql 'SHOW wal_level'
  quietly sql "CREATE SUBSCRIPTION orders CONNECTION '' PUBLICATION orders WITH (connect = false, slot_name = NONE)"
  run_sql routing#logical-replication-and-change-data-capture:2 on n1 hactl psql --
  sql 'CREATE TABLE orders (); CREATE TABLE order_lines ()'
  block reference/restore#subscriptions-after-a-restore | sed "s/'...'/''/; s/WITH (/&connect = false, slot_name = NONE, /" >"$WORK/copy.sql"
  quietly sql '\i copy.sql'
  sql 'DROP SUBSCRIPTION orders; DROP TABLE orders, order_lines'
}

part_monitor() {
  run n2 monitoring#monitor
  printed '^patroni_primary'
  run n1 monitoring#logs-and-events
  run n1 troubleshooting#troubleshoot
  # The leader lists a stopped proxy for some seconds.
  eventually quietly on n1 hactl proxy pools
  run n1 troubleshooting#clients-cannot-connect
  run n1 troubleshooting#the-disk-is-full
  run n1 troubleshooting#postgresql-does-not-start
  run n1 troubleshooting#an-unexpected-failover
  printed 'is no longer primary'
  run n1 troubleshooting#backups-are-failing
  run n1 troubleshooting#transaction-id-wraparound
  run n1 troubleshooting#collect-a-report
  run n1 troubleshooting#commits-are-blocked
  run n1 operations#grow-from-one-node-to-three
}

part_operate() {
  run n1 operations#operate
  make_primary n1
  run n1 operations#switchover
  shows '^n2 +primary' on n1 hactl status
  # shellcheck disable=SC2016 # the block's shell expands it
  run n1 operations#switchover:2 's/cancel ID/cancel "$(hactl operation list | grep -oPm 1 "^ *\\K\\d+")"/'
  run n1 operations#restart-postgresql
  run n1 operations#change-parameters
  quietly on n1 hactl config set archive_mode=on archive_command=true --yes
  run n1 operations#change-parameters:2
  shows '^500$' sql 'SHOW max_connections'
  run n1 migrate#from-pgbackrest
  shows '^off$' sql 'SHOW archive_mode'
  run n1 operations#change-pg_hbaconf
  run n1 operations#change-a-nodes-file
  healthy
  run n1 upgrade#upgrade-quorate:2
  run n1 operations#patch-the-operating-system
  run n1 operations#start-and-stop-a-node
  run n1 operations#patch-the-operating-system:2
  make_primary n1
  run n1 operations#maintenance-mode
  run n1 operations#reinitialize-a-standby
  eventually shows main.aside- on n1 hactl old-data
}

part_back_up() {
  run n1 backup#set-up-backups
  local name first second times
  name=$(grep -oE '[0-9]{8}T[0-9]{6}Z-[0-9a-f]+' "$WORK/last" | tail -n 1)
  run n1 backup#keep-the-key
  run n1 backup#schedule-and-retention "s/20261224T020000Z-3f9a/$name/"
  run n1 backup#verify-backups
  sql 'CREATE TABLE orders (id int PRIMARY KEY); INSERT INTO orders VALUES (1), (2)'
  first=$(sql 'SELECT now()')
  sql 'INSERT INTO orders VALUES (3)'
  second=$(sql 'SELECT now()')
  times="s/2026-12-01 12:00:00+00/$first/; s/2026-12-01 12:05:00+00/$second/"
  sql 'DROP TABLE orders'
  run n1 backup#restore-a-copy-to-a-point-in-time "$times"
  run n1 backup#restore-one-table "$times"
  shows '^3$' sql 'SELECT sum(id) FROM orders'
  sql 'DELETE FROM orders WHERE id = 1; INSERT INTO orders VALUES (10)'
  run n1 backup#restore-deleted-rows "$times"
  shows '^13$' sql 'SELECT sum(id) FROM orders'
  run n1 backup#find-the-right-moment "$times"
  on n1 rm -r /srv/search
  boot 5
  printf '[[backup.repository]]\naddress = "/mnt/backup"\n' >"$WORK/restore.toml"
  run n5 backup#restore-on-a-machine-without-a-node
  power_off n5
  run n1 reference/restore#the-restored-server 's|/var/lib/quorate|/srv|; s/4GB/64MB/'
  on n1 rm -r /srv/restored
  run n1 reference/restore#restore-across-a-major-version-upgrade "s/2026-12-01 12:00 UTC/$first/; s|/opt/pg|/usr/lib/postgresql|"
  run n1 reference/backups#export "s/20261224T020000Z-3f9a/$name/"
  run n1 reference/backups#export:2 '1!d'
  run n1 reference/backups#export:3 "s/2026-12-24 08:00:00+00/$first/"
  run n1 reference/backups#export:2 '2!d; s|start -D /srv/data|& -l /var/log/postgresql/export.log|'
  eventually shows '^3$' as_postgres n1 psql -h /srv/data -Atc 'SELECT sum(id) FROM orders'
  run n1 reference/backups#export:2 '3!d'
  quietly as_postgres n1 "/usr/lib/postgresql/$major/bin/pg_ctl" stop -D /srv/data
  on n1 rm -r /srv/{restored,data,wal,base.tar}
  run n1 reference/standby-clusters#the-cluster-configuration
  run n1 reference/backup-stores#append-only-repositories 's/ --yes//; s/expire.toml/hanode.toml/'
  run n1 backup#restore-the-whole-cluster-in-place "$times"
  shows '^3$' sql 'SELECT sum(id) FROM orders'
  run n1 reference/backup-keys#rotate-the-key
  run n1 reference/backup-stores#a-repository-is-missing-or-was-replaced
}

part_secure() {
  run n1 security#close-the-api
  run n1 security#api-tokens
  TOKEN=$(sed -n 's/^key = "\(.*\)"/\1/p' "$WORK/anna.toml") run n1 reference/threat-model#tokens-and-tls
  printed anna
  run n1 reference/threat-model#tls-between-nodes
  run n1 security#audit-log
  printed grafana
  run n1 security#tls-for-postgresql
  local verified='host=10.0.0.2 user=app dbname=shop sslmode=verify-full sslrootcert=ca.crt'
  quietly app_psql "$verified" -c ''
  run n1 security#change-the-superuser-password
  run n1 security#rotate-the-shared-secret
  for host in n1 n2 n3; do run $host security#rotate-the-shared-secret:2; done
  eventually grep -qs 'rotated the passwords' "$WORK"/10.0.0.[123]/var/log/quorate.service.log
  quietly app_psql "$verified" -c ''
}

part_reference() {
  run n1 reference/hanode#local-tools-and-logs "s/tail -F/tail/; s/-15-/-$major-/; s/sudo -u postgres/runuser -u postgres --/"
  # shellcheck disable=SC2016 # the block's shell expands it
  run n1 reference/hanode#processes-and-pids 's/target PID/target $(hactl ps | grep -oP "^ *\\d+(?= +1 )")/; s/COMMAND/kill -HUP 2/'
  run n1 reference/status#events 's/^hactl.*--follow -o json/timeout 2 & || [ $? = 124 ]/'
  run n1 reference/failover#cache-warming
  run n1 reference/failover#autovacuum-after-a-promotion
  run n1 reference/replication#replication-timeouts
  shows '^5min$' sql 'SHOW wal_sender_timeout'
  run n1 reference/replication#hot-standby-feedback
  run n1 reference/zones#when-all-other-zones-are-down
  edit_node_files '1i zone = "eu-west-1a"'
  eventually run n1 reference/zones#prefer-a-zone-for-the-primary
  quietly on n1 hactl config set --unset preferred_zone --yes
  edit_node_files 1d
  run_sql reference/pooling#custom-settings on n1 hactl psql --
  run_sql reference/standby-clusters#streaming-replication-between-data-centers on n1 hactl psql --

  block reference/backup-tools#archive-wal:2 | sed "s|/backup|$WORK|" | install -D /dev/stdin /usr/local/bin/archive
  install -d -o postgres "$WORK/wal"
  run n1 reference/backup-tools#archive-wal
  eventually test -f "$WORK/wal/$(sql 'CREATE TABLE archived (); SELECT pg_walfile_name(pg_switch_wal())')"
  quietly on n1 hactl config set archive_command=true --yes

  echo 'bootstrap_members = ["s1"]' >"$WORK/second.toml"
  run n1 reference/nodes#several-clusters
  run n1 reference/nodes#remove-a-cluster
  make_primary n1
  run n1 reference/storage#a-missing-or-failed-disk
  healthy
  run n1 reference/nodes#remove-a-standby
  quietly on n3 systemctl stop quorate-members quorate
  run n3 reference/hanode#without-systemd 's/^hanode run[^#]*/& \& until pg_isready; do sleep 1; done /'
  quietly on n3 systemctl start quorate quorate-members
  healthy
  change_address 10.0.0.3 10.0.0.13
  run n1 reference/nodes#change-the-address-of-a-node s/10.0.1.3/10.0.0.13/
  healthy
  change_address 10.0.0.13 10.0.0.3
  run n3 reference/nodes#change-the-address-of-a-node:2 s/10.0.1.3/10.0.0.3/
}

part_nodes() {
  make_primary n1
  run n1 operations#add-a-node
  join_as 4
  run n4 reference/nodes#delayed-standby
  quietly on n1 hactl resume
  run n1 operations#remove-a-node
  power_off n4
  power_off n3
  run n1 operations#replace-a-node-that-is-lost
  join_as 3
  eventually shows 'n3 .*voter' on n1 hactl node list
  run n1 operations#add-a-node:3
}

part_upgrade() {
  # A package update replaces the file under the running servers.
  local postgres=/usr/lib/postgresql/$major/bin/postgres
  cp "$postgres" "$postgres.new"
  mv "$postgres.new" "$postgres"
  eventually shows binaries-replaced on n1 hactl doctor
  run n1 upgrade#minor-upgrade-of-postgresql
  ln -s "${UPGRADE_BIN_DIR%/bin}" /usr/lib/postgresql/18
  make_primary n1
  run n1 reference/major-upgrade#set-parameters-of-the-new-version 's/$/ --check/'
  run n1 reference/major-upgrade#replication-slots 's/$/ --check/'
  sql "ALTER DATABASE shop SET quorate.stale_data = 'orders'"
  run_sql reference/major-upgrade#stored-values-to-recompute as_postgres n1 psql -h /run/postgresql shop
  run n1 upgrade#major-upgrade-of-postgresql
  run n1 upgrade#major-upgrade-of-postgresql:2
  run n1 upgrade#revert-an-upgrade
  shows "^$major" sql 'SHOW server_version'
  make_primary n1
  run n1 upgrade#major-upgrade-of-postgresql:2
  run n1 upgrade#major-upgrade-of-postgresql:3
  shows '^18' sql 'SHOW server_version'
}

part_disaster() {
  run n1 operations#change-the-lease-timing
  run n1 disaster-recovery#prepare
  make_primary n1
  power_off n2
  power_off n3
  eventually shows 'no response' on n1 pg_isready
  run n1 disaster-recovery#two-of-three-nodes-are-lost
  eventually shows 'hactl failover --accept-data-loss' on n1 hactl explain
  run n1 disaster-recovery#two-of-three-nodes-are-lost:2
  # That block ends with this one, which cannot run twice.
  [[ $(block disaster-recovery#two-of-three-nodes-are-lost:2) = *"$(block troubleshooting#force-a-failover-and-accept-data-loss)" ]]
  sql 'CREATE TABLE after_the_loss ()'
  replace_controllers
  run n1 disaster-recovery#two-of-three-nodes-are-lost:3
}

part_quorum_loss() {
  make_primary n1
  sql 'CREATE TABLE recovered AS SELECT 5'
  quietly on n1 hactl config set write_quorum_min=0 --yes
  power_off n3
  eventually quietly on n1 hactl snapshot save ready.snapshot
  rm -f "$WORK/quorate.snapshot"
  run n1 reference/quorum-loss#back-up-the-control-plane /--local/d
  quietly on n2 systemctl stop quorate
  quietly on n1 systemctl stop quorate
  run n1 reference/quorum-loss#back-up-the-control-plane '/--local/!d'
  run n2 reference/quorum-loss#recover-from-a-surviving-controller
  run n1 reference/quorum-loss#recover-from-a-surviving-controller:2
  for host in n1 n2; do quietly on $host systemctl start quorate; done
  eventually quietly sql 'INSERT INTO recovered VALUES (6)'

  power_off n2
  quietly on n1 systemctl stop quorate
  on n1 rm -r /var/lib/quorate/raft
  run n1 reference/quorum-loss#restore-from-a-snapshot
  quietly on n1 systemctl start quorate
  eventually shows 'hactl failover --accept-data-loss' on n1 hactl explain
  run n1 reference/quorum-loss#can-data-be-lost
  shows '^11$' sql 'SELECT sum(n) FROM recovered r (n)'
  replace_controllers
}

# Replaces the cluster, so it must be the last part.
part_migrate() {
  for i in 1 2 3; do power_off n$i && boot $i; done
  rm -f /usr/lib/postgresql/18
  quietly on n1 pg_createcluster "$major" main -- --no-sync
  echo 'host all all samenet scram-sha-256' >>"$WORK/10.0.0.1/etc/postgresql/$major/main/pg_hba.conf"
  on n1 pg_ctlcluster "$major" main start
  quietly as_postgres n1 psql -c "SELECT pg_create_physical_replication_slot('old_standby', true)"
  run n1 migrate#adopt-an-existing-server
  start_nodes
  run n1 migrate#adopt-an-existing-server:2 || printed 'ready once the servers are stopped'
  on n1 pg_ctlcluster "$major" main stop
  run n1 migrate#adopt-an-existing-server:3
  run n1 migrate#adopt-an-existing-server:4
  make_primary n2
  sql 'CREATE TABLE adopted AS SELECT 7'
  run n1 migrate#roll-back
  run n1 migrate#roll-back:2
  on n1 pg_ctlcluster "$major" main start
  run_sql migrate#roll-back:3 as_postgres n1 psql
  shows '^7$' as_postgres n1 psql -Atc 'TABLE adopted'
}

parts=("${@:2}")
[ $# -gt 1 ] || parts=(install connect monitor operate back_up secure reference nodes upgrade disaster quorum_loss migrate)
quick_start
for part in "${parts[@]}"; do
  healthy
  "part_$part"
done
step "all examples passed"
